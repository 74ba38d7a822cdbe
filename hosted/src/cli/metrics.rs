//! `outrider metrics`: prints or serves the metrics of a volume and a mount.

use super::output;
use crate::admin::metrics::collect;
use crate::daemon::metrics_http;
use crate::failure::Failure;
use clap::Args;
use outrider_hosted::mount::metrics_address;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Show what a volume and a mount do, as Prometheus reads it.
///
/// For a path in a mount: what that mount has done, and how long it took; for a device, and for a
/// path too: what the leader says of the volume. Without --listen it is printed once, as the node
/// exporter's textfile collector takes it.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Serve it at http://ADDRESS:PORT/metrics, until interrupted. A port alone is one of this host
    /// that no other reaches.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// A path in a mount, or the block device or file of a volume.
    pub(super) path: PathBuf,
}

pub(crate) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    metrics_address(text).ok_or_else(|| "give an address and a port, or a port".to_owned())
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Some(at) = options.listen else { return output::put(&collect(&options.path)?) };
    // What can't be told of now is no page to serve.
    collect(&options.path)?;
    metrics_http::run(&metrics_http::listen(at)?, || collect(&options.path));
    Ok(())
}
