//! The metrics exporter that runs inside a mount or server process.

use super::metrics_http;
use crate::admin::metrics::{Told, render};
use crate::failure::Failure;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::thread;

/// An exporter that is bound but not serving yet. It binds at startup, so that an address in use is
/// reported before any other work is done.
pub(crate) struct Beside(TcpListener);

impl Beside {
    pub(crate) fn listen(at: SocketAddr) -> Result<Beside, Failure> {
        metrics_http::listen(at).map(Beside)
    }

    /// Starts a thread that serves the volume's and the mount's metrics until the process exits.
    pub(crate) fn serve(
        self,
        device: PathBuf,
        mount: impl Fn() -> Option<Told> + Send + 'static,
    ) -> io::Result<()> {
        let serve = move || metrics_http::run(&self.0, || render(&device, mount().as_ref()));
        thread::Builder::new().name("metrics".to_owned()).spawn(serve).map(drop)
    }
}
