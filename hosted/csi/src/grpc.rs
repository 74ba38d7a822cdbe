//! The gRPC server: it runs blocking functions for the calls on a Unix socket.
//!
//! # Invariants
//!
//! * A function runs to its end, even if the caller has gone.
//! * Only the socket's owner can connect.

pub(crate) mod access;
pub(crate) mod in_progress;

use crate::error::{Context, Result, unless};
use crate::messages::{Capabilities, Capability, Empty, Enumerated, GetPluginInfoResponse};
use crate::metrics::CALLS;
use crate::process::{POLL_INTERVAL, Stop};
use outrider_hosted::sys::log;
use prost::Message;
use rustix::fs::{Mode, fchmod, unlink};
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::collections::HashMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Code, Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

/// The plugin's capabilities.
const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;
/// The calls that run at once. During an outage, one may wait for each claim and target.
const THREADS_MAX: usize = 4096;

type Reply = Pin<Box<dyn Future<Output = http::Response<Body>> + Send>>;
type Handler = Box<dyn Fn(http::Request<Body>) -> Reply + Send + Sync>;

/// The methods of a server, and the value `S` that they share.
pub(crate) struct Services<S> {
    shared: Arc<S>,
    methods: HashMap<&'static str, Handler>,
}

impl<S: Send + Sync + 'static> Services<S> {
    /// A server with the Identity service.
    pub(crate) fn new(driver: &str, shared: Arc<S>) -> Services<S> {
        let info = GetPluginInfoResponse {
            name: driver.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let mut all = Capabilities::of(&[CONTROLLER_SERVICE]);
        let volume_expansion = Some(Enumerated { value: ONLINE_EXPANSION });
        all.capabilities.push(Capability { service: None, volume_expansion });
        Services { shared, methods: HashMap::new() }
            .constant("/csi.v1.Identity/GetPluginInfo", info)
            .constant("/csi.v1.Identity/GetPluginCapabilities", all)
            // A failed probe asks for a restart, which would not bring a mount back.
            .constant("/csi.v1.Identity/Probe", Empty {})
    }

    /// Adds a method whose reply never changes.
    pub(crate) fn constant<R: Message + Clone + 'static>(
        self,
        path: &'static str,
        reply: R,
    ) -> Self {
        self.method(path, move |_, _: &Empty| Ok(reply.clone()))
    }

    /// Adds a method.
    pub(crate) fn method<Q: Message + Default + 'static, R: Message + 'static>(
        mut self,
        path: &'static str,
        function: impl Fn(&S, &Q) -> Result<R> + Send + Sync + 'static,
    ) -> Self {
        let shared = Arc::clone(&self.shared);
        let call = Arc::new(move |request: &Q| record(path, function(&shared, request)));
        let service = service_fn(move |request: Request<Q>| {
            let call = Arc::clone(&call);
            let thread = tokio::task::spawn_blocking(move || call(request.get_ref()));
            async { thread.await.cannot("run the call")?.map(Response::new) }
        });
        let handler = move |request| -> Reply {
            let service = service.clone();
            Box::pin(async { Grpc::new(ProstCodec::default()).unary(service, request).await })
        };
        self.methods.insert(path, Box::new(handler));
        self
    }

    /// Serves the calls until the process ends.
    pub(crate) fn serve(self, socket: &Path) -> Result<()> {
        let methods = Arc::new(self.methods);
        let router = service_fn(move |request: http::Request<Body>| {
            let reply = methods.get(request.uri().path()).map(|handler| handler(request));
            async {
                Ok::<_, !>(match reply {
                    Some(reply) => reply.await,
                    None => Status::unimplemented("this socket has no such method").into_http(),
                })
            }
        });
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().max_blocking_threads(THREADS_MAX).build();
        runtime.cannot("start the server")?.block_on(async {
            let listener = listen(socket).cannot(format!("listen at {socket:?}"))?;
            remove_on_stop(socket)?;
            log::notice(&format!("serving CSI at {}", socket.display()));
            let server = tonic::transport::Server::builder();
            let served = server.serve_with_incoming(router, UnixListenerStream::new(listener));
            served.await.map_err(|error| Status::from_error(error.into()))
        })
    }
}

/// Ends the process on SIGTERM, without its socket, which kubelet would keep trying to register.
fn remove_on_stop(socket: &Path) -> Result<()> {
    let inode = |path: &Path| path.symlink_metadata().map(|it| it.ino()).ok();
    let (stop, own, socket) = (Stop::catch()?, inode(socket), socket.to_owned());
    std::thread::spawn(move || {
        while !stop.is_requested() {
            std::thread::sleep(POLL_INTERVAL);
        }
        // The successor of a pod that was deleted by force may have replaced it.
        if inode(&socket) == own
            && let Err(error) = unlink(&socket)
        {
            log::warn(&format!("cannot remove {socket:?}: {error}"));
        }
        std::process::exit(0);
    });
    Ok(())
}

/// Counts a call, and logs its error.
fn record<R>(path: &str, result: Result<R>) -> Result<R> {
    let method = path.rsplit('/').next().unwrap_or(path);
    let code = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
    CALLS.with_label_values(&[method, &format!("{code:?}")]).inc();
    result.inspect_err(|error| log::warn(&format!("{method}: {}", error.message())))
}

/// Replaces the socket of an earlier process.
fn listen(path: &Path) -> std::io::Result<UnixListener> {
    if path.symlink_metadata().is_ok_and(|it| it.file_type().is_socket()) {
        unless(Errno::NOENT, unlink(path))?;
    }
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    // The file gets this mode, so it is never open to others.
    fchmod(&socket, Mode::RUSR | Mode::WUSR)?;
    net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    net::listen(&socket, 1024)?;
    UnixListener::from_std(socket.into())
}
