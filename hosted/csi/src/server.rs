//! The first process of a server pod: it keeps `outrider server` running in the pod's slot.
//!
//! # Invariants
//!
//! * A server starts only on the recorded volume.
//! * Only an operator confirms that a predecessor is fenced, and by its id. A deleted pod or node
//!   proves nothing.

mod record;

use crate::error::{Context, ErrorLog, Result};
use crate::process::{
    POLL_INTERVAL, RETRY_DELAY, Stop, exempt_from_oom_killer, output, outrider, report, terminate,
};
use crate::reports::{Reservations, Servers};
use crate::volume::device;
use outrider_hosted::sys::log;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use tonic::Status;
use uuid::Uuid;

/// Each attempt to turn reservations on involves all nodes.
const RESERVE_INTERVAL: Duration = Duration::from_secs(60);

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
    /// Turn persistent reservations on.
    #[arg(long)]
    reservations: bool,
    /// Further arguments of `outrider server`.
    #[arg(last = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    device::verify_machine_id()?;
    exempt_from_oom_killer();
    let (stop, mut errors) = (Stop::catch()?, ErrorLog::default());
    let Slot { device, number } = &options.slot;
    let mut uuid = None;
    while !stop.is_requested() {
        if uuid.is_none() {
            uuid = errors.check(options.record.volume(device, *number, options.address()));
            if let Some(uuid) = uuid {
                let (slot, reserves) = (options.slot.clone(), options.reservations && *number == 0);
                std::thread::spawn(move || slot.configure(uuid, reserves));
            }
        }
        if let Some(uuid) = uuid {
            errors.check(options.serve(uuid, &stop));
        }
        stop.sleep(RETRY_DELAY);
    }
    Ok(())
}

impl Options {
    fn address(&self) -> SocketAddr {
        SocketAddr::new(self.ip, self.port)
    }

    /// Runs one server process to its end.
    fn serve(&self, uuid: Uuid, stop: &Stop) -> Result<()> {
        device::verify(&self.slot.device, uuid)?;
        let (slot, address) = (self.slot.number.to_string(), self.address().to_string());
        // A server that cannot listen would count as ready, and could become the leader.
        TcpListener::bind(self.address()).cannot(format!("listen at {address}"))?;
        let mut server = self.slot.command(&["server", "--slot", &slot, "--address", &address])?;
        server.args(self.fenced()?.map(|id| format!("--fenced={id}"))).args(&self.arguments);
        let mut child = server.spawn().cannot("start the server")?;
        while !stop.is_requested() && child.try_wait().cannot("wait for the server")?.is_none() {
            std::thread::sleep(POLL_INTERVAL);
        }
        match terminate(&mut child)? {
            status if status.success() => Ok(()),
            status => Err(Status::internal(format!("the server has exited: {status}"))),
        }
    }

    fn fenced(&self) -> Result<Option<String>> {
        let Some(dir) = &self.fenced_dir else { return Ok(None) };
        let path = dir.join(self.slot.number.to_string());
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

    /// Fails unless the slot's server leads or stands by.
    pub(crate) fn check_ready(&self) -> Result<()> {
        let Servers { servers } = report(&mut self.command(&["servers", "list"])?)?;
        let own = servers.iter().find(|server| server.slot == self.number);
        match own.map_or("unused", |server| server.state.as_str()) {
            "leader" | "standby" => Ok(()),
            state => Err(Status::unavailable(format!("slot {} is {state}", self.number))),
        }
    }

    /// Makes the changes of the volume that need a running server.
    fn configure(&self, uuid: Uuid, reserves: bool) {
        let repeat = |interval, step: fn(&Slot) -> Result<()>| {
            let mut errors = ErrorLog::default();
            std::thread::sleep(RETRY_DELAY);
            while errors
                .check(device::verify(&self.device, uuid).and_then(|()| step(self)))
                .is_none()
            {
                std::thread::sleep(interval);
            }
        };
        repeat(RETRY_DELAY, Slot::add);
        if reserves {
            repeat(RESERVE_INTERVAL, Slot::reserve);
        }
    }

    fn add(&self) -> Result<()> {
        log::notice(&output(&mut self.command(&["servers", "add", &self.number.to_string()])?)?);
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
