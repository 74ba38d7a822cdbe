//! The server process: start-up and shutdown, in order.
//!
//! A mount's embedded server is this process too. It is connected to the mount by its standard
//! input and output; see [`super::embedded_server`].
//!
//! # Invariants
//!
//! * Nothing is written to the device unless it holds a volume that this program may write, `slot`
//!   has an address, and no other server on this host holds the slot.
//! * All memory is allocated before the node's first step.
//! * The exit code is 0 only if a shutdown was requested and the quorum block records it.

mod address;
mod driver;
mod event_log;
pub(crate) mod io_lifetime;
mod link;
mod main_loop;
mod peers;
pub(crate) mod setup;

use super::embedded_server::FAILED;
use super::fence::{fencer, is_program, start_obstacle};
use super::metrics_exporter::MetricsExporter;
use super::watchdog::{Watchdog, server_grace};
use crate::daemon::incident_reporter;
use crate::failure::Failure;
use crate::volume::device::reservation::start_keeper;
use crate::volume::device::stateful_layers::{self, Newcomer};
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::exclusive::acquire::{check_writable, hold};
use crate::volume::exclusive::holders::device_number;
use crate::volume::servers::address::GivenAddress;
pub(crate) use address::check_slot;
use driver::ServerDriver;
use event_log::EventLog;
use io_lifetime::IoLifetime;
use outrider_core::format::quorum::Slot;
use outrider_core::quorum::ManualFence;
use outrider_core::reservation::Duty;
use outrider_core::server::Server;
use outrider_hal::Endpoint;
use outrider_hosted::platform::generation;
use outrider_hosted::platform::memory::keep_resident;
use outrider_hosted::platform::node::Runner;
use outrider_hosted::platform::pause::{start_detection, warn_if_undetectable};
use outrider_hosted::platform::requirements;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::control::{self, log_filter::Role};
use outrider_hosted::sys::host::machine;
use outrider_hosted::sys::log::{self};
use outrider_hosted::sys::priority;
use outrider_hosted::sys::signals::Signals;
use peers::Peers;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

type Node = Server<'static>;

/// The server's exit result: success, or a message for the operator.
type Outcome = Result<(), String>;

/// The parameters of a server.
pub(crate) struct Config<'a> {
    pub(crate) device: &'a Path,
    pub(crate) slot: Slot,
    /// The slot's new address.
    pub(crate) address: Option<GivenAddress>,
    /// The address to listen on, if it is not the slot's.
    pub(crate) listen: Option<SocketAddr>,
    /// The operator's confirmation that the slot's previous server is fenced.
    pub(crate) fenced: Option<ManualFence>,
    /// The fencing program.
    pub(crate) fence: Option<&'a Path>,
    /// The limit for a courtesy client, if it is not the default.
    pub(crate) courtesy_ms: Option<u32>,
    pub(crate) metrics: Option<SocketAddr>,
    pub(crate) watchdog: bool,
    /// Other hosts reach the volume through this host's layers, and run none of their own.
    pub(crate) has_shared_layers: bool,
    /// The parent process is a mount.
    pub(crate) embedded: bool,
    /// The parent process is the Kubernetes driver, which reads an error from standard output.
    pub(crate) supervised: bool,
    /// The watchdog logs to the system log.
    pub(crate) system_log: bool,
}

/// Runs the server until it shuts down, and returns the exit code. An embedded server reports its
/// error to the mount instead of returning it.
pub(crate) fn run(config: &Config<'_>) -> Result<u8, Failure> {
    match serve(config) {
        Ok(()) => Ok(0),
        Err(Failure { status, what }) if config.embedded => {
            main_loop::send_to_parent(&format!("{FAILED}{what}"));
            Ok(status)
        }
        Err(failure) if config.supervised => {
            main_loop::send_to_parent(&failure.what);
            Err(failure)
        }
        Err(failure) => Err(failure),
    }
}

fn serve(config: &Config<'_>) -> Result<(), Failure> {
    let Config { device, slot, .. } = *config;
    let failed = |error| system_error(device, "serve", &error);
    priority::raise();
    priority::exempt_from_oom_killer();
    log::start_thread();
    let volume = DeviceReader::open(device)?.volume_to_serve()?;
    let address = address::choose(config, &volume)?;
    let configured = address.endpoint;
    if let Some(program) = config.fence.filter(|program| !is_program(program)) {
        let program = program.display();
        return Err(Failure::new(format!("--fence: {program} is not an executable file")));
    }
    // A volume without a server is worse off than one without fencing.
    if let Some(program) = config.fence
        && let Some(why) = start_obstacle(program, Path::new("/"))
    {
        log::warn(&format!("the fencing program {} {why}, so it cannot start", program.display()));
    }
    check_writable(device, "")?;
    // A mount has made this check for its own server.
    if !config.has_shared_layers && !config.embedded {
        let newcomer = Newcomer::Server { slot, is_predecessor_fenced: config.fenced.is_some() };
        stateful_layers::check_alone(device, &volume, newcomer)?;
    }
    let metrics = config.metrics.map(MetricsExporter::listen).transpose()?;
    let _exclusive = hold(device, &volume)?;
    let slot_locks = setup::lock_slot(device, &volume, slot, config.embedded)?;
    let lifetime = IoLifetime::of(device, &volume);
    let identity = slot_locks.identity(&volume, config.fenced)?;
    let node_config = setup::node_config(config, &volume, address, identity, &lifetime)?;
    if !volume.has_marks() {
        lifetime.log(device, slot);
    }
    device_number(device).into_iter().for_each(requirements::warn);
    let (node_waker, main_waker) = (Waker::new().map_err(failed)?, Waker::new().map_err(failed)?);
    let role = Role::Server(slot.number().into());
    control::serve(device, &role, node_waker.clone()).map_err(failed)?;
    let mut signals = Signals::catch().map_err(failed)?;

    generation::watch(device).map_err(failed)?;
    let mut pump = setup::build_node(device, &node_config, &node_waker)?;
    let grace = server_grace(Duration::from_millis(node_config.quorum.lease_ms.into()));
    let watchdog = config.watchdog.then(|| Watchdog::start(grace, config.system_log, None));
    let watchdog = watchdog.transpose().map_err(|error| {
        let remedy = "use --no-watchdog to run without one";
        Failure::new(format!("cannot start a watchdog: {error}; {remedy}"))
    })?;
    let own = machine(&volume).map_err(failed)?;
    let (fence_queue, fencer) = config.fence.map(|path| fencer(path, device, &volume, own)).unzip();
    let log = EventLog::new(slot, config.listen.map_or(configured, Endpoint::from));
    let keeper =
        start_keeper(device, &volume, Duty::Server, pump.device_mut().barrier(), &node_waker)?;
    let peers = Arc::new(Mutex::new(Peers::new(&volume, slot)));
    let (mut driver, outcome) =
        ServerDriver::new(config, log, watchdog, fence_queue, Arc::clone(&peers), &main_waker);
    driver.keeper = keeper;
    let runner = Runner::start(pump, node_waker, driver).map_err(failed)?;
    if let Some(metrics) = metrics {
        metrics.serve(device.to_owned(), || None).map_err(failed)?;
    }
    incident_reporter::start(device, &volume, move || locked(&peers).next_candidate())
        .map_err(failed)?;
    address::follow_name(runner.handle(), slot, address).map_err(failed)?;
    let node = runner.handle();
    let on_result = move |client, is_fenced| {
        node.with(|server, now| server.fenced(now, client, is_fenced));
    };
    let fencer = fencer.map(|fencer| fencer.start(on_result)).transpose().map_err(failed)?;
    let listen = config.listen.filter(|listen| !listen.ip().is_unspecified());
    let (address, node) = (listen.unwrap_or(configured.into()).ip(), runner.handle());
    link::watch(address, move |is_up| node.with(|server, _| server.set_link(is_up)))
        .map_err(failed)?;
    start_detection().map_err(failed)?;
    warn_if_undetectable();
    keep_resident();

    let outcome = match config.embedded {
        true => main_loop::embedded(runner, &mut signals, &main_waker, &outcome),
        false if config.supervised => {
            main_loop::supervised(runner, &mut signals, &main_waker, &outcome)
        }
        false => main_loop::standalone(runner, &mut signals, &main_waker, &outcome, device),
    };
    let outcome = outcome.map_err(failed)?;
    if !signals.is_repeated() {
        incident_reporter::finish();
    }
    // The thread kills a fencing program that still runs. After a second signal, do not wait.
    drop(fencer.filter(|_| outcome.is_ok()).map(JoinHandle::join));
    outcome.map_err(|what| Failure::new(format!("{}: {what}", device.display())))
}
