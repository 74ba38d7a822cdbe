//! Volumes in memory: corruption, power cuts, `check`, and a second reader.

pub(crate) mod check_findings;
pub(crate) mod corruption;
pub(crate) mod every_block;
pub(crate) mod inconsistent_items;
pub(crate) mod power_cuts;
pub(crate) mod repair;
pub(crate) mod replica;
pub(crate) mod second_reader;
pub(crate) mod sharing_model;
pub(crate) mod write_behind;
