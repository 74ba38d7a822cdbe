//! The server's network side, apart from its sessions. Its state outlives terms.

pub(super) mod leaving;
pub(super) mod link;
pub(super) mod listener;
pub(super) mod reach_probes;
