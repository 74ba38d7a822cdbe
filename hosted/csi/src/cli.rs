//! The command line.

use crate::controller::{self, trash};
use crate::kubernetes::api::Endpoint;
use crate::kubernetes::objects::check_unused;
use crate::rollout::Rollout;
use crate::state::State;
use crate::{guards, node, process, server, supervisor};
use clap::Parser;
use outrider_hosted::sys::log;
use std::path::PathBuf;
use std::process::ExitCode;

/// The Kubernetes driver of Outrider. Its Helm chart runs these commands.
#[derive(Debug, Parser)]
#[command(name = "outrider-csi", version)]
enum Command {
    /// Run a metadata server, after formatting the disk if that is asked for.
    Server(server::Options),
    /// Keep the volume mounted on this node.
    Mount(supervisor::Options),
    /// Publish claims to the pods of this node, and upgrade its mount.
    Node(node::Options),
    /// Create, expand and delete claims and their snapshots.
    Controller {
        #[command(flatten)]
        options: controller::Options,
        /// Also complete the rollouts of this Helm release.
        #[arg(long, env = "OUTRIDER_RELEASE")]
        release: Option<String>,
    },
    /// Wait until the volume exists, and meanwhile replace the pods of a failed install.
    AwaitVolume {
        #[command(flatten)]
        endpoint: Endpoint,
        /// The Helm release.
        #[arg(long)]
        release: String,
        /// The ConfigMap that records the volume's UUID.
        #[arg(long)]
        record: String,
    },
    /// List, restore or remove deleted claims.
    Trash {
        #[command(flatten)]
        state: State,
        #[command(subcommand)]
        action: trash::Action,
    },
    /// List, adopt or delete the directories of claims.
    Claims(controller::claims::Options),
    /// List or delete the files of VolumeSnapshots.
    Snapshots(controller::snapshots::Options),
    /// Exit with 0 if a slot's server leads or stands by.
    ServerReady {
        #[command(flatten)]
        slot: server::Slot,
        /// Ask for the server at this address instead, which may be in a spare slot.
        #[arg(long, env = "NODE_IP")]
        ip: Option<std::net::IpAddr>,
    },
    /// Exit with 0 if the volume is mounted on this node.
    MountReady(State),
    /// Exit with 0 unless the mount has yet to reload this image's program.
    NodeReady(State),
    /// Exit with 0 if no PersistentVolume or VolumeSnapshotContent names the driver.
    Unused {
        #[command(flatten)]
        endpoint: Endpoint,
        /// The name of the CSIDriver object.
        #[arg(long, env = "OUTRIDER_DRIVER")]
        driver: String,
    },
    #[command(hide = true)]
    TryProgram { pid: String, program: PathBuf },
    #[command(hide = true)]
    Background { arguments: Vec<String> },
    #[command(hide = true)]
    Guard,
}

/// Runs the command in this process's arguments.
pub fn run() -> ExitCode {
    log::init();
    let result = match Command::parse() {
        Command::Server(options) => server::run(options),
        Command::Mount(options) => supervisor::run(options),
        Command::Node(options) => node::run(options),
        Command::Controller { options, release } => release
            .map_or(Ok(()), |it| Rollout::new(&options.endpoint, it).map(Rollout::start))
            .and_then(|()| controller::run(options)),
        Command::AwaitVolume { endpoint, release, record } => {
            Rollout::new(&endpoint, release).map(|it| it.run_until_recorded(&record))
        }
        Command::Trash { state, action } => trash::run(&state, &action),
        Command::Claims(options) => controller::claims::run(&options),
        Command::Snapshots(options) => controller::snapshots::run(&options),
        Command::ServerReady { slot, ip } => slot.check_ready(ip),
        Command::MountReady(state) => state.volume().map(drop),
        Command::NodeReady(state) => node::upgrade::check_done(&state),
        Command::Unused { endpoint, driver } => {
            endpoint.connect().and_then(|api| check_unused(&api, &driver))
        }
        Command::TryProgram { pid, program } => node::upgrade::try_program(&pid, &program),
        Command::Guard => guards::run(),
        Command::Background { arguments } => {
            let Err(error) = process::exec_background(&arguments);
            log::command_error(error.message());
            // As a shell does. For a scrub, 1 would count as success.
            return ExitCode::from(126);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            log::command_error(error.message());
            ExitCode::FAILURE
        }
    }
}
