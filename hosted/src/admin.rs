//! Clients of a running leader and of a running mount, for the admin commands.

pub(crate) mod activity;
pub(crate) mod age;
pub(crate) mod archiver;
pub(crate) mod bad_blocks;
pub(crate) mod bad_data;
pub(crate) mod check;
pub(crate) mod checksums;
pub(crate) mod clone;
pub(crate) mod connection;
pub(crate) mod incidents;
pub(crate) mod leader_status;
pub(crate) mod local_mounts;
pub(crate) mod lock_holders;
pub(crate) mod long_extents;
pub(crate) mod metrics;
pub(crate) mod pin;
pub(crate) mod quotas;
pub(crate) mod reachability;
pub(crate) mod remount;
pub(crate) mod retries;
pub(crate) mod served;
pub(crate) mod settings;
pub(crate) mod snapshot_files;
pub(crate) mod snapshots;
mod throttle;
pub(crate) mod unmount;
pub(crate) mod virtual_xattr;
