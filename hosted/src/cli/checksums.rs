//! `outrider checksums`: shows, adds and turns off the checksums of file data.

pub(super) mod pass;

use super::check::parse_rate;
use super::output;
use crate::admin::checksums::{Files, Found};
use crate::admin::virtual_xattr::volume_of;
use crate::failure::Failure;
use crate::size;
use clap::{Args, Subcommand};
use outrider_api::checksums::{ChecksumAction, Checksums, Unit};
use outrider_api::{Error, FileKind, Ino, OFlags, ROOT};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use pass::{Inodes, Pass, failure};
use rustix::fs::Mode;
use serde_json::json;
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

/// Show, add or turn off the checksums of file data.
///
/// add and off need `CAP_SYS_ADMIN`, and a writable mount without subdir.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show how much of a file's data has checksums.
    ///
    /// The state is on, none (until they are added), off, or default
    /// for a directory that is not off. Holes and offline data are not counted.
    Show {
        /// Report as JSON.
        #[arg(long)]
        json: bool,
        /// Files or directories that you can read.
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
    },
    /// Compute the missing checksums from the data as it is now, and undo off.
    ///
    /// A file that any host has locked or exported fails, and the others are still done.
    Add {
        /// Skip the files that have changed in this time, such as 7d, are locked, or are off.
        #[arg(long, value_name = "SECONDS", value_parser = outrider_hosted::duration::seconds)]
        idle: Option<u32>,
        /// Let one checksum cover 4K or 64K. A directory passes that on to new files. A file is
        /// verified first. If it is corrupt, it keeps its unit, and the exit code has bit 4 set.
        #[arg(long, value_name = "SIZE", value_parser = parse_unit)]
        unit: Option<Unit>,
        /// Add checksums to at most SIZE bytes per second.
        #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
        rate: Option<NonZeroU64>,
        #[command(flatten)]
        selection: Selection,
    },
    /// Remove a file's checksums, and give it no new ones. Its corrupt data can then be read.
    ///
    /// A directory passes that on to new files and directories.
    Off(Selection),
}

#[derive(Debug, Args)]
struct Selection {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Include all that is below a directory.
    #[arg(short, long)]
    recursive: bool,
    /// Files or directories.
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
}

fn parse_unit(text: &str) -> Result<Unit, String> {
    Unit::of_bytes(size::parse(text)?).ok_or_else(|| "expected 4K or 64K".to_owned())
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    match &options.action {
        Action::Show { json, paths } => show(paths, *json),
        Action::Add { idle, unit, rate, selection } => {
            change(selection, *rate, |files, ino, found| files.add(ino, *unit, *idle, found))
        }
        Action::Off(selection) => change(selection, None, Files::turn_off),
    }
}

/// The mount of `path`, if it serves this caller's calls and its volume has the feature.
pub(super) fn open(path: &Path, rate: Option<NonZeroU64>) -> Result<Files, Failure> {
    let volume = volume_of(path)?;
    let served = volume.checksums(ROOT, 0..0, ChecksumAction::Verify);
    match served.and_then(|_| volume.identity()).map_err(failure(path))?.has_checksums {
        true => Ok(Files::new(volume, rate)),
        false => Err(failure(path)(Error::NotSupported)),
    }
}

fn examine(path: &Path) -> Result<(&'static str, Checksums), Failure> {
    let volume = volume_of(path)?;
    let attempt = || {
        let stat = Some(path.metadata()?).filter(|it| it.is_file() || it.is_dir());
        let is_dir = stat.ok_or(Error::Invalid)?.is_dir();
        let found =
            volume.checksums_of(rustix::fs::open(path, OFlags::NONBLOCK, Mode::empty())?)?;
        let states = [(found.is_excluded, "off"), (found.is_on, "on"), (is_dir, "default")];
        Ok((states.iter().find(|(is, _)| *is).map_or("none", |(_, name)| name), found))
    };
    attempt().map_err(failure(path))
}

fn show(paths: &[PathBuf], is_json: bool) -> Result<u8, Failure> {
    let mut rows = vec![output::heading(["state", "unit", "protected", "unprotected", "path"])];
    let (mut files, mut text) = (Vec::new(), String::new());
    for path in paths {
        let examined = examine(path).inspect_err(|failure| log::error(&failure.what));
        let Ok((state, Checksums { unit, protected, unprotected, .. })) = examined else {
            continue;
        };
        let sizes = [unit.map(Unit::bytes), Some(protected), Some(unprotected)];
        files.push(json!({
            "path": path.display().to_string(),
            "state": state,
            "unit_bytes": sizes[0],
            "protected_bytes": protected,
            "unprotected_bytes": unprotected,
        }));
        let sizes = sizes.map(|bytes| bytes.map_or("-".to_owned(), size::show));
        rows.push([&[state.to_owned()], &sizes[..], &[plain(path.display())]].concat());
    }
    if is_json {
        output::show(&json!({ "files": files }), true)?;
    } else if !files.is_empty() {
        output::table(&mut text, &rows);
        output::put(text.as_bytes())?;
    }
    Ok((files.len() < paths.len()).into())
}

fn change(
    Selection { json, recursive, paths }: &Selection,
    rate: Option<NonZeroU64>,
    work: impl Fn(&Files, Ino, &mut Found) -> Result<(), Error> + Sync,
) -> Result<u8, Failure> {
    let (files, mut left) = (open(&paths[0], rate)?, Vec::new());
    let (mut pass, mut inodes, volume) = (Pass::new(*json), Inodes::default(), &files.volume);
    for path in paths {
        let stat = volume.ino_at(path).and_then(|ino| volume.stat(ino)).map_err(failure(path))?;
        if ![FileKind::Regular, FileKind::Directory].contains(&stat.kind) {
            return Err(failure(path)(Error::Invalid));
        }
        left.push((stat.ino, stat.kind));
    }
    while let Some((ino, kind)) = left.pop() {
        if kind == FileKind::Regular {
            inodes.insert(ino);
        } else if kind == FileKind::Directory {
            // It changes before it is listed, so that later entries inherit the change.
            let changed = work(&files, ino, &mut Found::default());
            let listed = if *recursive { volume.children(ino) } else { Ok(Vec::new()) };
            left.extend(listed.iter().flatten().map(|(ino, _, kind)| (*ino, *kind)));
            pass.note(&files, ino, changed.and(listed).map(drop), &Found::default())?;
        }
    }
    let done = pass.run(&files, &inodes, |ino, found| work(&files, ino, found), drop);
    done.and(files.sync().map_err(failure(volume.path())))?;
    let (status, value) = pass.finish(1)?;
    if *json { output::show(&value, true).map(|()| status) } else { Ok(status) }
}
