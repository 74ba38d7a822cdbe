//! The long-running processes: a mount, a server, and the watchdog beside each.

mod bad_data_list;
pub(crate) mod embedded_server;
pub(crate) mod exit_report;
pub(crate) mod fence;
pub(crate) mod incident_reporter;
pub(crate) mod metrics_exporter;
pub(crate) mod mount;
pub(crate) mod server;
pub(crate) mod serverless;
pub(crate) mod shutdown;
pub(crate) mod superblock;
pub(crate) mod syncfs;
pub(crate) mod watchdog;
mod withheld;
