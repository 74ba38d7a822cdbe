//! The release of slots whose server was killed on this node, and has not restarted here.
//!
//! The server's pod may now be on another node, which cannot prove that the process has ended. This
//! node can, and a mount pod returns to it. So that pod starts a server in the slot, and stops it.
//!
//! # Invariants
//!
//! * The server never gets `--fenced`, so it takes the slot only by its own proof.

use crate::error::{Context, ErrorLog, Result};
use crate::process::{POLL_INTERVAL, report};
use crate::reports::{Server, Servers};
use crate::state::State;
use crate::volume::device;
use outrider_hosted::sys::log;
use outrider_util::polling::Polling;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tonic::Status;

/// A slot is released at its second sighting, since its own pod may restart the server first.
const INTERVAL: Duration = Duration::from_secs(5);
/// How long the server may take to write its quorum block.
const START_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) struct CrashedServers {
    pub(super) state: State,
    pub(super) device: PathBuf,
}

impl CrashedServers {
    pub(super) fn watch(&self) -> ! {
        let (mut errors, mut seen) = (ErrorLog::default(), Vec::new());
        loop {
            std::thread::sleep(INTERVAL);
            errors.check(self.slots().and_then(|found| {
                let earlier = std::mem::replace(&mut seen, found);
                let lasting = earlier.into_iter().filter(|slot| seen.contains(slot));
                lasting.map(|slot| self.release(slot)).fold(Ok(()), Result::and)
            }));
        }
    }

    /// The slots that are down, and have an address of this node.
    fn slots(&self) -> Result<Vec<u8>> {
        let Servers { servers } = report(&mut self.command(&["servers", "list"]))?;
        let is_local =
            |it: &Server| it.endpoint.is_some_and(|at| UdpSocket::bind((at.ip(), 0)).is_ok());
        let crashed = servers.iter().filter(|it| it.state == "down" && is_local(it));
        Ok(crashed.map(|it| it.slot).collect())
    }

    fn release(&self, slot: u8) -> Result<()> {
        device::verify(&self.device, self.state.uuid())?;
        let mut server =
            self.command(&["server", "--quiet", "--supervised", "--slot", &slot.to_string()]);
        server.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut server = server.spawn().cannot("start a server")?;
        let started = self.await_start(slot, &mut server);
        // This closes its input, which stops it.
        let ended = server.wait_with_output().cannot("wait for the server")?;
        if !ended.status.success() {
            let (why, status) = (String::from_utf8_lossy(&ended.stdout), ended.status);
            let why = format!("cannot release slot {slot}: {} ({status})", why.trim());
            return Err(Status::unavailable(why));
        }
        started?;
        log::notice(&format!("released slot {slot}, whose server was killed on this node"));
        Ok(())
    }

    fn await_start(&self, slot: u8, server: &mut Child) -> Result<()> {
        let polling = Polling::start(START_TIMEOUT, POLL_INTERVAL);
        while server.try_wait().cannot("wait for the server")?.is_none() && polling.pause() {
            if !self.slots()?.contains(&slot) {
                return Ok(());
            }
        }
        Err(Status::unavailable(format!("cannot release slot {slot}: its server does not start")))
    }

    /// A command of the installed program, which may be newer than this pod's image.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.state.program());
        command.args(arguments).arg(&self.device);
        command
    }
}
