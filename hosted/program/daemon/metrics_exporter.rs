//! The metrics exporter that runs inside a mount or server process.

use crate::admin::metrics::{MountMetrics, render};
use crate::failure::Failure;
use outrider_hosted::sys::log::notice;
use outrider_util::metrics_http;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::thread;

/// An exporter that is bound but not serving yet. It binds at startup, so that an address in use is
/// reported before any other work is done.
pub(crate) struct MetricsExporter(TcpListener);

impl MetricsExporter {
    pub(crate) fn listen(at: SocketAddr) -> Result<MetricsExporter, Failure> {
        metrics_http::listen(at, notice).map(MetricsExporter).map_err(Failure::new)
    }

    /// Starts a thread that serves the volume's and the mount's metrics until the process exits.
    pub(crate) fn serve(
        self,
        device: PathBuf,
        mount: impl Fn() -> Option<MountMetrics> + Send + 'static,
    ) -> io::Result<()> {
        let page = move || render(&device, mount().as_ref()).map_err(|failure| failure.what);
        let serve = move || metrics_http::run(&self.0, page);
        thread::Builder::new().name("metrics".to_owned()).spawn(serve).map(drop)
    }
}
