//! Services for programs that watch the volume: pinned roots, and the table of waiters.

pub(super) mod readers;
pub(super) mod waiters;
pub(super) mod watch;
