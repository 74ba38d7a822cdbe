//! The leader's lock services: cluster locks, file locks, and the query for unused orphans.

pub(super) mod cluster_locks;
pub(super) mod file_locks;
pub(super) mod orphans;
