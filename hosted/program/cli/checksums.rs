//! `outrider checksums`: shows, adds and turns off the checksums of file data.

mod show;

use super::check::parse_rate;
use crate::admin::bad_data::BadData;
use crate::admin::checksums::pass::{Inodes, Pass, Unverifiable, failure, open};
use crate::admin::checksums::{Files, Found};
use crate::admin::connection::Target;
use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::{output, size};
use clap::{Args, Subcommand};
use outrider_api::checksums::Unit;
use outrider_api::{Error, FileKind, Ino, resolve};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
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
    /// The state is on, doubted (for a while after a crash), none (until they are added), off, or
    /// default for a directory that is not off. Holes and offline data are not counted.
    /// With -r, it lists each file and directory, and the totals.
    Show(Selection),
    /// Compute the missing checksums from the data as it is now, and undo off.
    ///
    /// This also ends the doubts that a crash has left.
    /// A file that outrider bad-data lists is verified first. If it is still bad, it is left as it
    /// is, and the exit code has bit 4 set.
    Add {
        /// Skip the files that have changed in this time, such as 7d, or are off.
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
        Action::Show(selection) => show::run(selection),
        Action::Add { idle, unit, rate, selection } => {
            change(selection, *rate, Listed::VerifyFirst, |files, ino, found| {
                files.add(ino, *unit, *idle, found)
            })
        }
        Action::Off(selection) => change(selection, None, Listed::Accept, Files::turn_off),
    }
}

/// Says that the files in a directory were left out.
fn note_skipped(dir: &Path) {
    let dir = plain(dir.display());
    log::warn(&format!("the files in {dir} were not examined; use -r to include them"));
}

/// What a change does with the files that are in the list of bad data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Listed {
    /// It leaves out those that are still bad, whose data must not get fresh checksums.
    VerifyFirst,
    /// It makes their corrupt data readable, so only unreadable data keeps them listed.
    Accept,
}

/// Verifies those of the files that are listed as bad, and removes the sound ones from the list.
/// Returns those.
fn update_list(files: &Files, inodes: &Inodes, pass: &mut Pass) -> Vec<Ino> {
    let list = Target::find(files.volume.path()).and_then(|target| BadData::open(&target.device));
    // A container may have the mount, but not its device.
    list.and_then(|list| {
        let inos =
            pass.verify_listed(files, &list, Unverifiable::Stays, |ino| inodes.contains(ino))?;
        list.release(&inos).map(|()| inos)
    })
    .inspect_err(|it| log::warn(&format!("the list of bad data is unchanged: {}", it.what)))
    .unwrap_or_default()
}

fn change(
    Selection { json, recursive, paths }: &Selection,
    rate: Option<NonZeroU64>,
    listed: Listed,
    work: impl Fn(&Files, Ino, &mut Found) -> Result<(), Error> + Sync,
) -> Result<u8, Failure> {
    let (files, mut left) = (open(&paths[0], rate)?, Vec::new());
    let (mut pass, mut inodes, volume) = (Pass::new(*json), Inodes::default(), &files.volume);
    let mut skipped = Vec::new();
    for path in paths {
        let file = resolve::open(path).map_err(|error| system_error(path, "access", &error))?;
        let stat = volume.ino_of(file).and_then(|ino| volume.stat(ino)).map_err(failure(path))?;
        if ![FileKind::Regular, FileKind::Directory].contains(&stat.kind) {
            return Err(failure(path)(Error::Invalid));
        }
        skipped.extend((stat.kind == FileKind::Directory && !recursive).then_some(path));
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
    if listed == Listed::VerifyFirst {
        update_list(&files, &inodes, &mut pass);
    }
    let bad = pass.reported().clone();
    let work = |ino, found: &mut Found| match bad.contains(ino) {
        true => files.count(ino, found),
        false => work(&files, ino, found),
    };
    let done = pass.run(&files, &inodes, work, drop);
    done.and(files.sync().map_err(failure(volume.path())))?;
    if listed == Listed::Accept {
        // As JSON, this pass prints nothing.
        for Ino(ino) in update_list(&files, &inodes, &mut Pass::new(true)) {
            log::warn(&format!("inode {ino} was listed as bad; its data now reads unverified"));
        }
    }
    let (status, mut value) = pass.finish(1)?;
    value["directories_skipped"] = skipped.len().into();
    skipped.into_iter().for_each(|dir| note_skipped(dir));
    if *json { output::show(&value, true).map(|()| status) } else { Ok(status) }
}
