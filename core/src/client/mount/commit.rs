//! Durability: when a transaction is committed, and when the journal is written.

pub(super) mod syncs;
pub(super) mod transactions;
