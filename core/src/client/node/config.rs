//! A mount's configuration and timeouts.

use super::DiscardUnit;
use super::limits::LimitsError;
use crate::arena::ArenaFull;
use crate::client::fs::{ChecksumPolicy, ShownSnapshots, SyncPolicy};
use crate::format::super_block::Super;
use crate::format::wire::greeting::Machine;
use crate::{net, quorum};
use core::time::Duration;

/// The mount's timeouts and intervals.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MountTiming {
    /// Duration of the lease, from when its renewal was sent. Shorter than the time after which the
    /// leader evicts an unresponsive client.
    pub lease: Duration,
    /// Interval between lease renewals.
    pub renew: Duration,
    /// Maximum age of an uncommitted change, if a server is reachable.
    pub dirty_age: Duration,
    /// Maximum age of the cached statfs figures.
    pub statfs_age: Duration,
    /// Delay after the first failed attempt to reach a server. Doubles with each further failure.
    pub redial: Duration,
    /// Upper bound on that delay.
    pub redial_max: Duration,
    /// Retry delay after a refused request or a failed read.
    pub retry: Duration,
    /// Interval between scans for unlinked inodes that no client uses.
    pub orphan_scan: Duration,
    /// A region of a file stays marked for one to two such periods after its last overwrite.
    pub mark_period: Duration,
    /// Base interval between an idle client's empty transactions while other clients commit. They
    /// let the change feeds advance.
    pub empty_commit: Duration,
    /// Interval between background trims of the space that was freed recently; `None` for none.
    pub discard: Option<Duration>,
}

impl MountTiming {
    /// The defaults for real devices.
    pub const NORMAL: MountTiming = MountTiming {
        lease: Duration::from_secs(10),
        renew: Duration::from_secs(2),
        dirty_age: Duration::from_secs(1),
        statfs_age: Duration::from_millis(100),
        redial: Duration::from_millis(50),
        redial_max: Duration::from_secs(2),
        retry: Duration::from_millis(500),
        orphan_scan: Duration::from_secs(60),
        mark_period: Duration::from_secs(30),
        empty_commit: Duration::from_secs(1),
        discard: None,
    };

    /// The usual value of [`discard`](Self::discard), if it is on.
    pub const DISCARD: Duration = Duration::from_secs(5);

    /// The timing for a volume with this recovery window. The lease is a third of it, so that a
    /// client whose lease has expired has time to report that, or to be killed, before its locks
    /// are reassigned.
    #[must_use]
    pub fn of_recovery(recovery: Duration) -> MountTiming {
        MountTiming { lease: recovery / 3, renew: recovery / 15, ..MountTiming::NORMAL }
    }

    /// Whether the intervals are consistent, and the lease is renewed in time.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let MountTiming {
            lease,
            renew,
            redial,
            redial_max,
            retry,
            orphan_scan,
            mark_period,
            empty_commit,
            ..
        } = *self;
        // The lease must survive two lost renewals.
        renew.saturating_mul(3) <= lease
            && redial <= redial_max
            && [renew, redial, retry, orphan_scan, mark_period, empty_commit]
                .iter()
                .all(|time| !time.is_zero())
    }
}

/// A mount's configuration.
#[derive(Debug, Clone, Copy)]
pub struct MountConfig {
    /// The verified super block.
    pub volume: Super,
    /// Election timing, which sets the poll interval for finding the leader.
    pub quorum: quorum::Timing,
    /// Connection timeouts.
    pub net: net::Timing,
    /// The mount's own timeouts.
    pub timing: MountTiming,
    /// Random and unique per mount. Identifies the client when it reconnects.
    pub nonce: [u8; 16],
    /// The host's identity. Servers use it to fence the client once the host has rebooted.
    pub machine: Machine,
    /// Random seed for the nonces in greetings.
    pub secret: [u8; 32],
    /// The mount offers encryption even if the volume does not require it.
    pub encrypts: bool,
    /// The mount is read-only.
    pub read_only: bool,
    /// The changes that are durable before their reply.
    pub sync_policy: SyncPolicy,
    /// How it treats checksums.
    pub checksum_policy: ChecksumPolicy,
    /// The snapshots that the mount shows.
    pub shown_snapshots: ShownSnapshots,
    /// The unit in which the device frees space.
    pub discard_unit: DiscardUnit,
}

/// The reason why a mount cannot be created.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartError {
    /// The arena is too small.
    Memory,
    /// The limits are invalid.
    Limits(LimitsError),
    /// The timeouts are inconsistent.
    Timing,
    /// This version can mount the volume only read-only.
    ReadOnly,
}

impl From<ArenaFull> for StartError {
    fn from(_: ArenaFull) -> StartError {
        StartError::Memory
    }
}
