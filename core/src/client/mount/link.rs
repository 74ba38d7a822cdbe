//! The connection to the leader: discovery, messages, the lease, and the checks that both use one
//! device.

pub(super) mod client_info;
pub(super) mod device_check;
pub(super) mod leader;
pub(super) mod messages;
pub(super) mod reach_probe;
