//! The server's network side: the listener, incoming messages, reachability probes, and leaving the
//! quorum.

pub(super) mod incoming;
pub(super) mod leaving;
pub(super) mod listener;
pub(super) mod reach_probes;
