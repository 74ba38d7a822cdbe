//! What the leader provides to admin connections: status reports and pinned roots.

pub(super) mod readers;
pub(super) mod reports;
