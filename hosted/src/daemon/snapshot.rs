//! What a mount has to know of a volume that nobody uses, since there is no server to tell it.
//!
//! # Invariants
//!
//! * Nothing is written, and nobody is asked.
//! * A root that lacks what servers have confirmed is refused.
//!
//! What this module deliberately doesn't know: whether somebody uses the volume after all. The
//! mount finds out.

use crate::failure::Failure;
use crate::volume::device::Image;
use crate::volume::journals::{self, Journal};
use crate::volume::reader::Volume;
use outrider_core::client::mount::Frozen;
use outrider_core::format::Seq;
use outrider_core::format::super_block::Super;
use std::path::Path;

/// Looks for what there is to know.
pub(crate) fn read(path: &Path, found: &Super) -> Result<Frozen<'static>, Failure> {
    let volume = Volume { image: Image::open(path)?, found: *found };
    let root = volume.confirmed_root()?;
    // Where these can't be read, files still can.
    let open = volume.first_open(&root).unwrap_or(Some(Seq(0)));
    let lent = volume.lent(&root).unwrap_or(0);
    // Without these, files would be missing that were synced. They live as long as the mount.
    let logged: Vec<_> = journals::read(&volume, &root)?.iter().flat_map(Journal::runs).collect();
    Ok(Frozen::new(&root, found.blocks(), open, lent, logged.leak()))
}
