//! The controller: it creates, expands and deletes claims and their snapshots, empties the trash,
//! and runs timers.
//!
//! It watches the API server itself, and calls the functions of its CSI Controller service.

mod adoption;
pub(crate) mod claims;
mod contents;
mod copies;
mod jobs;
mod parameters;
mod provisioner;
mod purge;
mod runner;
mod service;
pub(crate) mod snapshots;
mod sources;
mod table;
mod timers;
pub(crate) mod trash;
mod watch;

use crate::error::Result;
use crate::grpc::Services;
use crate::kubernetes::api::Endpoint;
use crate::kubernetes::nodes::Nodes;
use crate::messages::Capabilities;
use crate::state::State;
use jobs::Jobs;
use provisioner::Provisioner;
use purge::{Purge, Retention};
use service::Controller;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, mpsc};

const CREATE_DELETE_VOLUME: i32 = 1;
const CREATE_DELETE_SNAPSHOT: i32 = 5;
const LIST_SNAPSHOTS: i32 = 6;
const CLONE_VOLUME: i32 = 7;
const EXPAND_VOLUME: i32 = 9;
const SINGLE_NODE_MULTI_WRITER: i32 = 13;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    state: State,
    #[command(flatten)]
    pub(crate) endpoint: Endpoint,
    /// The name of the CSIDriver object.
    #[arg(long, env = "OUTRIDER_DRIVER")]
    driver: String,
    /// Serve the CSI Controller service on this socket.
    #[arg(long)]
    socket: Option<PathBuf>,
    /// Do not use the API server, because sidecars call the socket.
    #[arg(long, requires = "socket")]
    no_watch: bool,
    #[command(flatten)]
    nodes: Nodes,
    #[command(flatten)]
    retention: Retention,
    #[command(flatten)]
    timers: timers::Timers,
    #[command(flatten)]
    rules: jobs::Rules,
    /// Serve the driver's metrics at this address and port. A port alone listens on 127.0.0.1.
    #[arg(long, value_parser = outrider_util::metrics_http::parse_address)]
    metrics: Option<SocketAddr>,
}

pub(crate) fn run(options: Options) -> Result<()> {
    let Options { state, driver, retention, rules, .. } = options;
    options.metrics.map(|at| crate::metrics::serve(at, String::new)).transpose()?;
    options.timers.start(&state);
    let (jobs, events) = Jobs::new(rules);
    let controller = Arc::new(Controller::new(state, jobs));
    let api = (!options.no_watch).then(|| options.endpoint.connect()).transpose()?;
    let purge = Purge::new(Arc::clone(&controller), api.clone(), &retention);
    let (changed, paths) = mpsc::channel();
    runner::start(&controller, events, api.clone().map(|api| (api, changed.clone())));
    if let Some(api) = api {
        let controller = Arc::clone(&controller);
        let provisioner = Provisioner::new(api.clone(), &driver, controller, options.nodes);
        std::thread::spawn(move || watch::run(&api, &provisioner, &changed, &paths));
    }
    let Some(socket) = options.socket else { purge.run() };
    std::thread::spawn(move || purge.run());
    let mut all = vec![CREATE_DELETE_VOLUME, EXPAND_VOLUME, SINGLE_NODE_MULTI_WRITER];
    let mut services = Services::new(&driver, controller);
    if rules.volume_snapshots {
        all.extend([CREATE_DELETE_SNAPSHOT, LIST_SNAPSHOTS, CLONE_VOLUME]);
        services = services
            .method("/csi.v1.Controller/CreateSnapshot", Controller::create_snapshot)
            .method("/csi.v1.Controller/DeleteSnapshot", Controller::delete_snapshot)
            .method("/csi.v1.Controller/ListSnapshots", Controller::list_snapshots);
    }
    services
        .constant("/csi.v1.Controller/ControllerGetCapabilities", Capabilities::of(&all))
        .method("/csi.v1.Controller/CreateVolume", Controller::create)
        .method("/csi.v1.Controller/DeleteVolume", Controller::delete)
        .method("/csi.v1.Controller/ControllerExpandVolume", Controller::expand)
        .method("/csi.v1.Controller/ValidateVolumeCapabilities", Controller::validate)
        .serve(&socket)
}
