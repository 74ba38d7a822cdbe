//! The first process of a server pod: it keeps `outrider server` running in the pod's slot.
//!
//! # Invariants
//!
//! * A server starts only on the recorded volume.
//! * Only an operator confirms that a predecessor is fenced, and by its id. A deleted pod or node
//!   proves nothing.
//! * After SIGTERM the last server stays while the volume has mounts, unless its StatefulSet waits
//!   for this pod to end. If its node shuts down and another can take the pod, it stays only for
//!   that node's mounts.

mod evicted_mounts;
mod pod;
mod record;
mod slots;

use crate::error::{Context, ErrorLog, Result};
use crate::process::{
    POLL_INTERVAL, RETRY_DELAY, Stop, exempt_from_oom_killer, output, outrider, report, terminate,
};
use crate::reports::{ClusterStatus, Reservations, Server, Servers};
use crate::volume::device;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::log;
use outrider_util::command;
use pod::{Pod, Warnings};
use slots::Slots;
use std::io::{ErrorKind, read_to_string};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;
use tonic::Status;
use uuid::Uuid;

/// The reason in the events of a server that cannot start, or not in its own slot.
const BLOCKED: &str = "ServerBlocked";
/// Each attempt to turn reservations on involves all nodes.
const RESERVE_INTERVAL: Duration = Duration::from_secs(60);
/// The interval at which a pod with a spare slot looks whether it still needs that.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Slot {
    /// The shared disk.
    #[arg(long)]
    device: PathBuf,
    /// The quorum slot, or the name of a pod that ends with it.
    #[arg(long = "slot", env = "OUTRIDER_SLOT", value_parser = parse_slot)]
    number: u8,
}

fn parse_slot(text: &str) -> std::result::Result<u8, &'static str> {
    let number = text.rsplit('-').next().and_then(|number| number.parse().ok());
    number.filter(|number| *number <= 6).ok_or("a volume has the slots 0 to 6")
}

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    slot: Slot,
    /// The address of this node.
    #[arg(long)]
    ip: IpAddr,
    /// The server's port.
    #[arg(long)]
    port: u16,
    #[command(flatten)]
    record: record::Record,
    /// A directory in which the file with a slot's number holds the id of its fenced server.
    #[arg(long)]
    fenced_dir: Option<PathBuf>,
    /// The name of this pod. Without it, there are no events and no spare slots, and SIGTERM stops
    /// even the last server.
    #[arg(long, env = "OUTRIDER_POD")]
    pod: Option<String>,
    /// Turn persistent reservations on.
    #[arg(long)]
    reservations: bool,
    /// Further arguments of `outrider server`.
    #[arg(last = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: Options) -> Result<()> {
    device::verify_machine_id()?;
    exempt_from_oom_killer();
    let (options, stop) = (Arc::new(options), Stop::catch()?);
    let pod = options.pod.as_ref().map(|name| Pod::new(&options.record, name)).transpose()?;
    let (mut warnings, mut service) = (Warnings::start(pod.clone(), BLOCKED), None);
    while !stop.is_requested() {
        service = service.or_else(|| warnings.check(Service::start(&options, pod.clone())));
        if let Some(service) = &service {
            warnings.check(service.serve(&stop));
        }
        stop.sleep(RETRY_DELAY);
    }
    Ok(())
}

/// What the pod has once its volume is known.
struct Service {
    options: Arc<Options>,
    uuid: Uuid,
    pod: Option<Pod>,
    slots: Option<Arc<Mutex<Slots>>>,
    /// The server should restart in another slot. Changes under the lock of `slots`.
    is_misplaced: Arc<AtomicBool>,
    /// Takes the slot of each server that has started.
    started: Sender<u8>,
}

impl Service {
    fn start(options: &Arc<Options>, pod: Option<Pod>) -> Result<Service> {
        let slot = options.slot.clone();
        let uuid = options.record.volume(&slot.device, slot.number, options.address())?;
        let slots = pod.clone().map(|pod| Slots::load(Arc::clone(options), pod)).transpose()?;
        let (slots, is_misplaced) =
            (slots.map(Mutex::new).map(Arc::new), Arc::<AtomicBool>::default());
        if let Some(slots) = slots.clone() {
            let (is_misplaced, device) = (Arc::clone(&is_misplaced), slot.device.clone());
            let mut warnings = Warnings::start(pod.clone(), BLOCKED);
            thread::spawn(move || {
                loop {
                    thread::sleep(REVIEW_INTERVAL);
                    let mut slots = locked(&slots);
                    if !slots.is_plain() {
                        let reviewed = device::verify(&device, uuid).and_then(|()| slots.review());
                        is_misplaced
                            .store(warnings.check(reviewed) == Some(true), Ordering::Relaxed);
                    }
                }
            });
        }
        if let (Some(pod), options) = (pod.clone(), Arc::clone(options)) {
            thread::spawn(move || evicted_mounts::watch(&options, pod));
        }
        let ((started, starts), reserves) = (channel(), options.reservations && slot.number == 0);
        thread::spawn(move || slot.configure(uuid, reserves, &starts));
        Ok(Service { options: Arc::clone(options), uuid, pod, slots, is_misplaced, started })
    }

    /// Runs one server process to its end.
    fn serve(&self, stop: &Stop) -> Result<()> {
        device::verify(&self.options.slot.device, self.uuid)?;
        let slot =
            self.slots.as_deref().map(locked).map_or(Ok(self.options.slot.number), |mut it| {
                self.is_misplaced.store(false, Ordering::Relaxed);
                it.choose()
            })?;
        let mut child = self.options.spawn(slot)?;
        self.started.send(slot).expect("the thread outlives the sender");
        let is_wanted = || !stop.is_requested() && !self.is_misplaced.load(Ordering::Relaxed);
        while is_wanted() && child.try_wait().cannot("wait for the server")?.is_none() {
            thread::sleep(POLL_INTERVAL);
        }
        // The end of its input stops even the last server.
        let input = child.stdin.take();
        match self.pod.clone().filter(|_| stop.is_requested()) {
            Some(pod) => {
                let options = Arc::clone(&self.options);
                thread::spawn(move || {
                    pod.wait_until_dismissed(|| options.has_local_mounts());
                    drop(input);
                });
            }
            None => drop(input),
        }
        let status = terminate(&mut child)?;
        if status.success() {
            return Ok(());
        }
        let why = child.stdout.map(read_to_string).transpose().cannot("read the server's error")?;
        let Some(id) = why.as_deref().and_then(unfenced_id) else {
            let why = why.filter(|it| !it.is_empty()).unwrap_or(status.to_string());
            return Err(Status::internal(format!("the server has exited: {}", why.trim())));
        };
        self.slots.iter().try_for_each(|slots| locked(slots).on_refusal(slot, id))?;
        Err(unfenced(slot, id))
    }
}

/// The id for which a message of `outrider` asks a confirmation.
fn unfenced_id(message: &str) -> Option<&str> {
    message.rsplit_once(" --fenced ")?.1.split_whitespace().next().filter(|id| id.len() == 32)
}

fn unfenced(slot: u8, id: &str) -> Status {
    Status::failed_precondition(format!(
        "the last server of slot {slot} did not stop cleanly on another node, and may still write; \
         that node releases the slot when it returns. Otherwise make sure that it is off, and run \
         helm upgrade with --reuse-values {option}",
        option = command!("--set-string {}", format!("fenced.{slot}={id}"))
    ))
}

impl Options {
    fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }

    /// Whether a mount of this node still needs a server.
    fn has_local_mounts(&self) -> Result<bool> {
        let ClusterStatus { leader, voters } = report(&mut self.slot.command(&["status"])?)?;
        let own = voters.into_iter().find(|it| it.endpoint == Some(self.address()));
        let unknown = || Status::unavailable("no slot has the address of this server");
        let host = own.and_then(|it| it.host).ok_or_else(unknown)?;
        Ok(leader.mounts.iter().any(|it| it.host == host && it.standing != "evicted"))
    }

    fn spawn(&self, slot: u8) -> Result<Child> {
        let (number, address) = (slot.to_string(), self.address().to_string());
        // A server that cannot listen would count as ready, and could become the leader.
        TcpListener::bind(self.address()).cannot(format!("listen at {address}"))?;
        let mut server =
            self.slot.command(&["server", "--slot", &number, "--address", &address])?;
        server.args(self.fenced(slot)?.map(|id| format!("--fenced={id}"))).args(&self.arguments);
        server.arg("--supervised").stdin(Stdio::piped()).stdout(Stdio::piped());
        server.spawn().cannot("start the server")
    }

    fn fenced(&self, slot: u8) -> Result<Option<String>> {
        let Some(dir) = &self.fenced_dir else { return Ok(None) };
        let path = dir.join(slot.to_string());
        match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Ok(id) if id.trim() == "any" => Err(Status::invalid_argument(
                "the value `fenced` needs an id, because `any` would also hold for later crashes",
            )),
            id => Ok(Some(id.cannot(format!("read {path:?}"))?.trim().to_owned())),
        }
    }
}

impl Slot {
    fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = outrider(arguments)?;
        command.arg(&self.device);
        Ok(command)
    }

    fn servers(&self) -> Result<Vec<Server>> {
        Ok(report::<Servers>(&mut self.command(&["servers", "list"])?)?.servers)
    }

    /// Fails unless a server leads or stands by: that of a node in any slot, or else this slot's.
    pub(crate) fn check_ready(&self, node: Option<IpAddr>) -> Result<()> {
        let servers = self.servers()?;
        let is_own = |it: &Server| match node {
            Some(_) => it.endpoint.map(|at| at.ip()) == node,
            None => it.slot == self.number,
        };
        if servers.iter().any(|it| is_own(it) && it.is_serving()) {
            return Ok(());
        }
        let own = servers.iter().find(|server| server.slot == self.number);
        let state = own.map_or("unused", |server| server.state.as_str());
        Err(Status::unavailable(format!(
            "this pod does not serve; slot {} is {state}",
            self.number
        )))
    }

    /// Makes the changes of the volume that need a running server, after each start of one.
    fn configure(&self, uuid: Uuid, mut reserves: bool, starts: &Receiver<u8>) {
        let mut errors = ErrorLog::default();
        while let Ok(mut slot) = starts.recv() {
            loop {
                thread::sleep(RETRY_DELAY);
                slot = starts.try_iter().last().unwrap_or(slot);
                let added = device::verify(&self.device, uuid).and_then(|()| self.add(slot));
                if errors.check(added).is_some() {
                    break;
                }
            }
            if std::mem::take(&mut reserves) {
                let (own, mut errors) = (self.clone(), ErrorLog::default());
                let reserve =
                    move || device::verify(&own.device, uuid).and_then(|()| own.reserve());
                thread::spawn(move || {
                    while errors.check(reserve()).is_none() {
                        thread::sleep(RESERVE_INTERVAL);
                    }
                });
            }
        }
    }

    fn add(&self, slot: u8) -> Result<()> {
        log::notice(&output(&mut self.command(&["servers", "add", &slot.to_string()])?)?);
        Ok(())
    }

    fn reserve(&self) -> Result<()> {
        // The status also fails after an interrupted change, which `reserve on` completes.
        let status = report::<Reservations>(&mut self.command(&["reserve", "status"])?);
        if ErrorLog::default().check(status).is_none_or(|status| status.setting != "on") {
            log::notice(&output(&mut self.command(&["reserve", "on"])?)?);
        }
        Ok(())
    }
}
