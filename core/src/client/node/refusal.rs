//! The reasons why a mount fails for good. Any part of the node can find one, and the
//! [membership](super::membership) records it.

use crate::format::quorum::Slot;
use crate::format::wire::ErrorCode;
use outrider_hal::Endpoint;

/// The reason why a mount has failed without being evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The server has repeatedly refused its requests with this error.
    Disagreement(ErrorCode),
    /// The server at this address leads the volume on another device.
    OtherDevice(Endpoint),
    /// The device no longer holds the volume.
    VolumeGone,
    /// The volume has a later transaction, loan or journal entry of this client than its memory.
    Reverted,
    /// The server in this slot uses the volume of a [serverless mount](super::ServerlessVolume).
    InUse(Slot),
    /// The volume has grown beyond the size that this host sees.
    SmallDevice {
        /// Blocks of the volume.
        volume: u64,
        /// Blocks of the device.
        device: u64,
    },
    /// The volume's settings have these features, which this program does not support.
    UnknownFeatures(u64),
    /// The device may have lost an [initializing](crate::client::op::Transfer::is_initializing)
    /// write, so the client has withdrawn. Its state is `Evicted`: a new client can replace it.
    LostWrite,
}
