//! `outrider metrics`: prints or serves the metrics of a volume and a mount.

use crate::admin::metrics::collect;
use crate::failure::Failure;
use crate::output;
use clap::Args;
use outrider_hosted::sys::log::notice;
use outrider_util::metrics_http;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Show the metrics of a volume and a mount in Prometheus' text format.
///
/// Prints the leader's metrics of the volume and, for a path in a mount, that mount's counters and
/// latencies. Without --listen they are printed once, as for the node exporter's textfile
/// collector. For a replica, it prints the age of its state and the result of its comparison.
///
/// Those of a mount need root. The HTTP server ignores a query string. It keeps up to 64
/// connections, and a further one replaces the oldest. A peer has 5 s to send its request, of at
/// most 16 KiB, and 5 s to read the response.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Serve the metrics at http://ADDRESS:PORT/metrics until interrupted. A port alone listens on
    /// 127.0.0.1.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = metrics_http::parse_address)]
    listen: Option<SocketAddr>,
    /// A path in a mount, or the block device or image file of a volume or a replica.
    pub(super) path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Some(at) = options.listen else { return output::put(&collect(&options.path)?) };
    // Fail at startup if the metrics cannot be collected.
    collect(&options.path)?;
    let listener = metrics_http::listen(at, notice).map_err(Failure::new)?;
    metrics_http::run(&listener, || collect(&options.path).map_err(|failure| failure.what));
    Ok(())
}
