//! The commands of the program.

pub(crate) mod archiver;
pub(crate) mod bad_blocks;
pub(crate) mod check_live;
pub(crate) mod debug_log;
pub(crate) mod errors;
pub(crate) mod freeze;
pub(crate) mod health;
pub(crate) mod json;
pub(crate) mod metrics;
pub(crate) mod mount_helpers;
pub(crate) mod named_volume;
pub(crate) mod odd_names;
pub(crate) mod offline;
pub(crate) mod offline_data;
pub(crate) mod online;
pub(crate) mod quota;
pub(crate) mod remount;
pub(crate) mod repair;
pub(crate) mod reserve;
pub(crate) mod server;
pub(crate) mod servers;
pub(crate) mod snapshots;
pub(crate) mod subdir;
pub(crate) mod tags;
pub(crate) mod trim;
pub(crate) mod tune;
