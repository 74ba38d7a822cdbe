//! `outrider bad-data`: lists, verifies and accepts the files with corrupt or unreadable data.

use super::check::parse_rate;
use crate::admin::bad_data::BadData;
use crate::admin::check::{CLEAN, ERRORS};
use crate::admin::checksums::Files;
use crate::admin::checksums::pass::{Pass, Unverifiable, failure};
use crate::admin::connection::Target;
use crate::admin::virtual_xattr::volume_of;
use crate::failure::Failure;
use crate::health::bad_data::BadFiles;
use crate::output::{self, heading, table};
use crate::volume::metadata::reader::Volume;
use clap::{Args, Subcommand};
use outrider_api::checksums::ChecksumAction;
use outrider_api::{Ino, ROOT};
use std::num::NonZeroU64;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// List, verify or accept the files with corrupt or unreadable data.
///
/// A mount or a scrub that meets such data records it on the volume. The volume is then degraded
/// until the file is deleted, replaced, verified or accepted. Clones and snapshots that still have
/// its bad blocks then take its place in the list.
///
/// Each action ends by printing the list. list and verify exit with 4 if it is not empty.
#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the list, as outrider status does. This needs no server.
    List(Place),
    /// Read the listed files again, and remove those from the list that are sound now.
    ///
    /// Before it removes a file, it reads the volume's metadata, and lists the other files that
    /// have the bad blocks. Data that has lost its checksum is taken to be restored. It needs
    /// `CAP_SYS_ADMIN`, and a path in a mount without subdir.
    Verify {
        /// Read at most SIZE bytes of protected data per second.
        #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
        rate: Option<NonZeroU64>,
        #[command(flatten)]
        place: Place,
    },
    /// Remove files from the list without reading them.
    ///
    /// Their bad data still gives EIO, and is listed again when it is met. outrider checksums off
    /// accepts corrupt data for good, and makes it readable.
    Accept {
        /// Empty the list.
        #[arg(long, conflicts_with = "files")]
        all: bool,
        #[command(flatten)]
        place: Place,
        /// The files: their inode numbers, or their paths in a mount.
        #[arg(value_name = "INO|FILE", required_unless_present = "all")]
        files: Vec<PathBuf>,
    },
}

#[derive(Debug, Args)]
struct Place {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    path: PathBuf,
}

impl Options {
    /// The argument that may name a device.
    pub(super) fn path(&mut self) -> &mut PathBuf {
        let (Action::List(place) | Action::Verify { place, .. } | Action::Accept { place, .. }) =
            &mut self.action;
        &mut place.path
    }
}

pub(crate) fn run(Options { action }: &Options) -> Result<u8, Failure> {
    let (Action::List(place) | Action::Verify { place, .. } | Action::Accept { place, .. }) =
        action;
    let target = Target::find(&place.path)?;
    let open = || target.check_served().and_then(|()| BadData::open(&target.device));
    match action {
        Action::List(_) => list(&target.device, place.json),
        Action::Verify { rate, .. } => {
            let files = Files::new(volume_of(&place.path)?, *rate);
            files
                .volume
                .checksums(ROOT, 0..0, ChecksumAction::Verify)
                .map_err(failure(&place.path))?;
            let listed = open()?;
            listed.release(&Pass::new(place.json).verify_listed(
                &files,
                &listed,
                Unverifiable::Leaves,
                |_| true,
            )?)?;
            list(&target.device, place.json)
        }
        Action::Accept { all, files, .. } => {
            let listed = open()?;
            match all {
                true => listed.forget(&Vec::from_iter(listed.entries.keys().copied()))?,
                false => accept(&target.device, &listed, files)?,
            }
            list(&target.device, place.json).map(|_| CLEAN)
        }
    }
}

/// The inode that an argument means.
fn ino_of(device: &Path, file: &Path) -> Result<Ino, Failure> {
    if let Some(number) = file.to_str().and_then(|text| text.parse().ok()) {
        return Ok(Ino(number));
    }

    // An image file is a target too, but not one that is mounted.
    let fsid = |device: &Path| Volume::open(device).ok().map(|volume| volume.super_block.fsid());
    let is_inside =
        |target: Target| target.mounted.is_some() && fsid(&target.device) == fsid(device);
    let found = file.metadata().ok().filter(|_| Target::find(file).is_ok_and(is_inside));
    found.map(|found| Ino(found.ino())).ok_or_else(|| {
        Failure::new(format!(
            "{} is no file of this volume; give its path in a mount, or its inode number from \
             outrider bad-data list",
            file.display()
        ))
    })
}

fn accept(device: &Path, listed: &BadData, files: &[PathBuf]) -> Result<(), Failure> {
    let inos = files.iter().map(|file| ino_of(device, file)).collect::<Result<Vec<_>, _>>()?;
    let heirs = report(device)?.heirs;

    let is_listed = |ino: &Ino| {
        listed.entries.contains_key(ino) || heirs.iter().any(|heir| heir.range.ino == *ino)
    };
    if let Some(Ino(ino)) = inos.iter().find(|ino| !is_listed(ino)) {
        return Err(Failure::new(format!("inode {ino} is not listed; see outrider bad-data list")));
    }

    listed.accept(&inos, &heirs)
}

fn report(path: &Path) -> Result<BadFiles, Failure> {
    let volume = Volume::open(path)?;
    Ok(BadFiles::new(path, &volume, Ok(&volume.admin_state()?)))
}

fn list(path: &Path, is_json: bool) -> Result<u8, Failure> {
    let files = report(path)?;
    match is_json {
        true => output::show(&files.value(), true)?,
        false if files.is_empty() => {
            output::put(b"no bad data is known; outrider scrub --data looks for it\n")?;
        }
        false => output::put(text(&files).as_bytes())?,
    }
    Ok(if files.is_empty() { CLEAN } else { ERRORS })
}

/// The table of the files.
pub(super) fn text(files: &BadFiles) -> String {
    let mut rows = vec![heading(["INODE", "BAD DATA", "OFFSET", "BYTES", "FILE"])];
    rows.extend(files.rows().into_iter().map(Vec::from));
    let mut text = String::new();
    table(&mut text, &rows);
    text
}
