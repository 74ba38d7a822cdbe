//! The server's configuration and start errors.

use super::LimitsError;
use crate::arena::ArenaFull;
use crate::format::address::Address;
use crate::format::quorum::Slot;
use crate::format::super_block::Super;
use crate::{net, quorum};
use core::time::Duration;
use outrider_hal::Endpoint;

/// The server's delays and timeouts.
#[derive(Debug, Clone, Copy)]
pub struct ServerTiming {
    /// Group commit delay: a commit starts this long after the first request joined it.
    pub group_commit: Duration,
    /// A commit starts this long after the first background change, for which no request waits.
    pub background_commit: Duration,
    /// Retry interval after listening on the endpoint failed.
    pub listen_retry: Duration,
    /// Retry interval for the last flush of a term.
    pub flush_retry: Duration,
    /// The recovery window: a client that is unresponsive for this long, while the leader listens,
    /// is evicted as soon as that helps another client.
    pub recovery: Duration,
    /// A client that is unresponsive for this long is evicted even without a conflict. A value
    /// below `recovery` counts as `recovery`.
    pub courtesy: Duration,
    /// The I/O lifetime: after this time, an evicted client's submitted writes have completed or
    /// never will, so its retained write locks are released.
    pub io_lifetime: Duration,
    /// Whether the device's drivers keep to the I/O lifetime. If not, the files that an evicted
    /// client has declared are retained until it is fenced.
    pub is_io_bounded: bool,
    /// The lease of a pin on an older root.
    pub pin: Duration,
}

impl ServerTiming {
    /// For real devices.
    pub const NORMAL: ServerTiming = ServerTiming {
        group_commit: Duration::from_millis(1),
        background_commit: Duration::from_secs(1),
        listen_retry: Duration::from_secs(1),
        flush_retry: Duration::from_millis(200),
        recovery: Duration::from_secs(30),
        courtesy: Duration::from_secs(600),
        io_lifetime: Duration::from_secs(60),
        is_io_bounded: true,
        pin: Duration::from_secs(15),
    };

    /// The timing that a volume's super block specifies.
    #[must_use]
    pub fn of(volume: &Super) -> ServerTiming {
        let limits = &volume.fields().limits;
        ServerTiming {
            recovery: limits.recovery(),
            io_lifetime: Duration::from_millis(limits.io_lifetime_ms.get().into()),
            ..ServerTiming::NORMAL
        }
    }
}

/// The server's configuration.
#[derive(Debug, Clone, Copy)]
pub struct ServerConfig {
    /// The verified super block.
    pub volume: Super,
    /// The server's quorum slot.
    pub slot: Slot,
    /// The slot's address, in place of the super block's. Ignored without the feature `settings`.
    pub address: Option<Address>,
    /// The address to listen on, if it differs from the slot's address because connections are
    /// forwarded.
    pub listen: Option<Endpoint>,
    /// The identity of this server instance.
    pub identity: quorum::Identity,
    /// Election timing.
    pub quorum: quorum::Timing,
    /// Connection timing.
    pub net: net::Timing,
    /// The server's own timing.
    pub timing: ServerTiming,
    /// The random seed of the challenges sent to clients.
    pub secret: [u8; 32],
}

/// The reason why a server cannot be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartError {
    /// The memory is too small.
    Memory,
    /// The limits are invalid.
    Limits(LimitsError),
    /// The volume has no voter in this slot, or the election timing is inconsistent.
    Voter(quorum::ConfigError),
    /// This version cannot write the volume.
    ReadOnly,
    /// The volume [needs a conversion](crate::format::super_block::Super::needs_conversion).
    Unconverted,
}

impl From<ArenaFull> for StartError {
    fn from(_: ArenaFull) -> StartError {
        StartError::Memory
    }
}
