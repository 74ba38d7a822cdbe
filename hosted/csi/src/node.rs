//! The node plugin: it registers with kubelet, serves the Node service, and upgrades the mount. It
//! keeps no state in memory, so pods do not notice its restart.

mod bind;
mod read_only;
mod statistics;
mod targets;
pub(crate) mod upgrade;
mod written;

use crate::error::{Context, Result};
use crate::grpc::Services;
use crate::messages::{Capabilities, Empty, NodeGetInfoResponse, PluginInfo, RegistrationStatus};
use crate::state::State;
use outrider_hosted::sys::log;
use statistics::Statistics;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use targets::Targets;
use written::Written;

const GET_VOLUME_STATS: i32 = 2;
const VOLUME_CONDITION: i32 = 4;
const SINGLE_NODE_MULTI_WRITER: i32 = 5;
/// Kubelet then passes a pod's `fsGroup`, and does not walk the claim to apply it.
const VOLUME_MOUNT_GROUP: i32 = 6;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    state: State,
    /// The name of the CSIDriver object.
    #[arg(long, env = "OUTRIDER_DRIVER")]
    driver: String,
    /// The name of this node.
    #[arg(long)]
    node: String,
    /// The socket, in kubelet's directory `plugins_registry`, by its path on the host.
    ///
    /// Its name needs an @, as in DRIVER@csi.sock. Kubelet sends the percent-encoded path as the
    /// HTTP/2 authority, where the server accepts a percent sign only before an @.
    #[arg(long)]
    socket: PathBuf,
    /// Let kubelet give all files of a claim to a pod's fsGroup, and not only the top directory.
    #[arg(long, env = "OUTRIDER_RECURSIVE_FS_GROUP")]
    recursive_fs_group: bool,
    /// Serve the metrics of the driver and of the read-only mount at this address and port. A port
    /// alone listens on 127.0.0.1.
    #[arg(long, value_parser = outrider_util::metrics_http::parse_address)]
    metrics: Option<SocketAddr>,
}

pub(crate) fn run(options: Options) -> Result<()> {
    let Options { state, driver, node, socket, recursive_fs_group, metrics } = options;
    if let (Some(at), state) = (metrics, state.clone()) {
        crate::metrics::serve(at, move || read_only::metrics(&state))?;
    }
    let info = PluginInfo {
        kind: "CSIPlugin".to_owned(),
        name: driver.clone(),
        endpoint: std::path::absolute(&socket).cannot("find the socket")?.display().to_string(),
        supported_versions: vec!["1.0.0".to_owned()],
    };
    let mut all = vec![GET_VOLUME_STATS, VOLUME_CONDITION, SINGLE_NODE_MULTI_WRITER];
    all.extend((!recursive_fs_group).then_some(VOLUME_MOUNT_GROUP));
    let written = Arc::new(Written::new(state.clone(), node.clone()));
    let targets = Targets::new(state.clone(), Arc::clone(&written));
    let statistics = Statistics::new(state.clone());
    std::thread::spawn(move || written.watch());
    std::thread::spawn(move || upgrade::run(&state));
    Services::new(&driver, Arc::new(targets))
        .constant("/pluginregistration.Registration/GetInfo", info)
        .method("/pluginregistration.Registration/NotifyRegistrationStatus", on_registration)
        .constant("/csi.v1.Node/NodeGetInfo", NodeGetInfoResponse { node_id: node })
        .constant("/csi.v1.Node/NodeGetCapabilities", Capabilities::of(&all))
        .method("/csi.v1.Node/NodePublishVolume", Targets::publish)
        .method("/csi.v1.Node/NodeUnpublishVolume", Targets::unpublish)
        .method("/csi.v1.Node/NodeGetVolumeStats", move |_, request| statistics.read(request))
        .serve(&socket)
}

fn on_registration(_: &Targets, status: &RegistrationStatus) -> Result<Empty> {
    if !status.plugin_registered {
        // Kubelet tries again only for a new socket, which the restarted container creates.
        log::command_error(&format!("kubelet has refused the driver: {}", status.error));
        std::process::exit(1);
    }
    log::notice("registered with kubelet");
    Ok(Empty {})
}
