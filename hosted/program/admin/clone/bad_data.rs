//! The warning for clones of data that is known to be bad.
//!
//! A clone reads no data. So a restore from a snapshot succeeds even if the snapshot has the very
//! blocks that made the file bad. The command therefore compares its result with the volume's list
//! of bad data, and reads the blocks that are in both. A read that fails also makes the mount list
//! the clone.
//!
//! # Invariants
//!
//! * Only a failed read gives a warning, because listed blocks may have been freed and used again.
//! * While the list is empty, the result is not walked.

use super::node::{Node, Result};
use crate::admin::bad_data::{BadData, bytes};
use crate::admin::connection::Target;
use crate::volume::metadata::files_with_bad_blocks::part_in;
use outrider_api::{Errno, ExtentKind, Volume};
use outrider_core::format::bad_data::BadRange;
use outrider_core::format::extent::Extent;
use outrider_core::format::key::FileBlock;
use outrider_core::format::{Block, BlockNo};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use rustix::fs::{Access, Mode, OFlags, access, open};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// Warns of each file that has listed bad data, in the finished clone with this name in `dir`.
pub(super) fn warn(dir: &Node, name: &OsStr) {
    if let Err(why) = compare(dir, name) {
        log::warn(&format!("the clone was not compared with the list of bad data: {why}"));
    }
}

fn compare(dir: &Node, name: &OsStr) -> Result<()> {
    let volume = dir.check(Volume::open(dir.path()))?;
    let device = Target::find(volume.path()).map_err(|failure| failure.what)?.device;
    // The list is on the device, which ordinary users and containers cannot read.
    if access(&device, Access::READ_OK).is_err() {
        return Ok(());
    }

    let list = BadData::open(&device).map_err(|failure| failure.what)?;
    let entries = Vec::from_iter(list.entries.into_values().flatten());
    if entries.is_empty() {
        return Ok(());
    }
    dir.child(name)?.map_or(Ok(()), |clone| walk(&volume, &entries, &clone))
}

fn walk(volume: &Volume, entries: &[BadRange], node: &Node) -> Result<()> {
    node.check_depth()?;
    if node.stat.is_file() && has_bad_data(volume, entries, node)? {
        log::warn(&format!(
            "{} has the corrupt or unreadable blocks of its source, and gives EIO; restore it from \
             a backup, or from a snapshot with another version",
            plain(node.shown.display())
        ));
    }

    for name in node.names()? {
        if let Some(child) = node.child(name)?
            && !child.is_mount_point()?
        {
            walk(volume, entries, &child)?;
        }
    }
    Ok(())
}

fn has_bad_data(volume: &Volume, entries: &[BadRange], node: &Node) -> Result<bool> {
    // The mount's cache may have a sound copy of a block that other hosts cannot read.
    let flags = OFlags::DIRECT | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match open(node.path(), flags, Mode::empty()) {
        // A snapshot's offline file cannot be opened, and is never cloned.
        Err(rustix::io::Errno::NODATA) => return Ok(false),
        opened => File::from(node.check(opened)?),
    };

    let mut is_bad = false;
    for extent in node.check(volume.extents_of(&file))? {
        let (ExtentKind::Online, Some(start)) = (extent.kind, extent.device_block) else {
            continue;
        };
        let blocks = Extent::new(BlockNo(start), extent.blocks);

        // Each range is read, so that the mount lists each.
        for entry in entries {
            if let Some(range) = part_in(entry, node.ino(), FileBlock(extent.block), blocks) {
                is_bad |= node.check(gives_eio(&file, &range))?;
            }
        }
    }
    Ok(is_bad)
}

fn gives_eio(file: &File, range: &BadRange) -> io::Result<bool> {
    let mut block = Box::new(Block::ZERO);
    for offset in bytes(range).step_by(block.0.len()) {
        match file.read_at(&mut block.0, offset) {
            Ok(_) => {}
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => return Ok(true),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}
