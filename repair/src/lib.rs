//! Offline repair of a volume.
#![allow(dead_code)]

mod block_map;
mod device;
mod error;
mod items;
mod options;
mod overlay;
pub mod report;

pub use device::{Device, Memory, REQUEST_BLOCKS};
pub use error::Error;
pub use options::{Options, Phase, Progress};
pub use overlay::{Overlay, View};

use outrider_core::error::Corruption;
use outrider_core::format::ClientId;
use outrider_core::format::quorum::{SLOTS, SlotRecord};
use outrider_core::format::records::ClientRecord;
use outrider_core::format::super_block::Super;
use report::Report;

/// What the caller needs in order to prove that the volume is not in use.
#[derive(Debug, Clone)]
pub struct Survey {
    /// The newer of the valid super block and spare.
    pub volume: Super,
    /// The parsed quorum blocks. An unreadable one counts as having a wrong checksum.
    pub slots: [Result<Option<SlotRecord>, Corruption>; SLOTS],
    /// The clients in the newest root, as far as they are readable.
    pub clients: Vec<(ClientId, ClientRecord)>,
    /// Whether `clients` is known to be complete.
    pub has_all_clients: bool,
}

/// Reads the fixed blocks and the tree of clients.
pub fn survey(_: &mut dyn Device) -> Result<Survey, Error> {
    Err(Error::NoManifest)
}

/// Plans a repair into `overlay`, and only reads the device. The overlay stays empty if the volume
/// is clean.
pub fn plan(
    _device: &mut dyn Device,
    _overlay: &mut Overlay<'_>,
    _options: &Options,
    _progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    Err(Error::NoManifest)
}

/// Whether the old contents of the blocks are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Undo {
    /// They are saved in the overlay's store, which becomes an undo file.
    Save,
    /// They are not.
    Skip,
}

/// Writes a planned overlay to the device.
pub fn apply(
    _device: &mut dyn Device,
    _overlay: &mut Overlay<'_>,
    _undo: Undo,
    _progress: &mut dyn FnMut(Progress),
) -> Result<(), Error> {
    Err(Error::NoManifest)
}

/// Plans and applies a repair, and plans again around blocks that cannot be written.
pub fn repair(
    _device: &mut dyn Device,
    _overlay: &mut Overlay<'_>,
    _options: &Options,
    _undo: Undo,
    _progress: &mut dyn FnMut(Progress),
) -> Result<Report, Error> {
    Err(Error::NoManifest)
}

/// Puts back the old contents from an undo file, which [`Overlay::open`] has verified.
pub fn revert(
    _device: &mut dyn Device,
    _undo: &mut Overlay<'_>,
    _progress: &mut dyn FnMut(Progress),
) -> Result<(), Error> {
    Err(Error::NoManifest)
}

/// The result of [`enable_redundancy`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Enabled {
    /// Whether the feature was off before.
    pub was_off: bool,
    /// The number of runs that were rewritten with a parity block.
    pub runs_rewritten: u64,
}

/// Enables redundancy on a clean volume, and rewrites the runs that have no parity block. `scratch`
/// holds each batch of new blocks.
pub fn enable_redundancy(
    _device: &mut dyn Device,
    _scratch: &mut Overlay<'_>,
    _options: &Options,
    _progress: &mut dyn FnMut(Progress),
) -> Result<Enabled, Error> {
    Err(Error::NoManifest)
}
