//! The identity of a mount in a history of operations.

use crate::sim::trace::HostId;

/// Identifies one mount, from mounting to unmount or crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MountInstance {
    /// Its host.
    pub host: HostId,
    /// The mount's number on its host.
    pub number: u32,
}
