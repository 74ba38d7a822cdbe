//! The mount's virtual extended attributes: status, counters, latencies and queries.

pub(super) mod latency;
pub(super) mod queries;
pub(super) mod quotas;
pub(super) mod status;
