//! The leader's clients: membership, eviction, fencing, and replay of their journals.

pub(super) mod client_info;
pub(super) mod duplicate_machine_id;
pub(super) mod eviction_epoch;
pub(super) mod evictions;
pub(super) mod fence;
pub(super) mod members;
pub(super) mod replays;
