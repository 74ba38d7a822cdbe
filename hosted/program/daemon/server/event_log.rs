//! A server's operator messages. They are collected under the node's lock, and written without it.

use super::{Node, Outcome};
use outrider_core::format::ClientId;
use outrider_core::format::quorum::Slot;
use outrider_core::quorum::{DeviceProblem, Refusal, Role};
use outrider_core::server::ServerEvent;
use outrider_hal::Endpoint;
use outrider_hosted::sys::fault::{self, Condition};
use outrider_hosted::sys::host::show_id;
use outrider_hosted::sys::log::{self, Level};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

/// The level of a line, or the condition of an error.
type Severity = Result<Level, Condition>;

pub(super) struct EventLog {
    slot: Slot,
    /// The address that the server listens on.
    endpoint: Endpoint,
    /// Messages that are not written yet.
    lines: Vec<(Severity, String)>,
    connected: BTreeSet<ClientId>,
    /// The quorum block problem that was logged last.
    problem: Option<DeviceProblem>,
    /// A failure to listen has been logged, and the server has not listened since.
    cannot_listen: bool,
    listen_failures: u64,
    /// A `Listening` event, held back until the socket is open.
    listening: Option<ServerEvent>,
}

impl EventLog {
    pub(super) fn new(slot: Slot, endpoint: Endpoint) -> EventLog {
        EventLog {
            slot,
            endpoint,
            lines: Vec::new(),
            connected: BTreeSet::new(),
            problem: None,
            cannot_listen: false,
            listen_failures: 0,
            listening: None,
        }
    }

    pub(super) fn push(&mut self, level: Level, line: String) {
        self.lines.push((Ok(level), line));
    }

    pub(super) fn flush(&mut self) {
        for (severity, line) in self.lines.drain(..) {
            let line = format!("slot {}: {line}", self.slot);
            match severity {
                Err(condition) => fault::log_server_error(condition, &line),
                Ok(Level::Info) => log::info(&line),
                Ok(Level::Notice) => log::notice(&line),
                Ok(_) => log::warn(&line),
            }
        }
    }

    /// Records an event. Returns the outcome if the event ends the server.
    pub(super) fn on_event(&mut self, event: ServerEvent) -> Option<Outcome> {
        let (mut level, mut outcome) = (event.level(), None);
        match event {
            ServerEvent::Listening(..) => {
                self.listening = Some(event);
                return None;
            }
            ServerEvent::Up(client) => {
                self.connected.insert(client);
            }
            ServerEvent::Down(client, _) => {
                self.connected.remove(&client);
            }
            // A client that leaves while connected has unmounted. Any other has been fenced.
            ServerEvent::Left(client) if self.connected.remove(&client) => level = Level::Info,
            ServerEvent::Stopped(Ok(())) => outcome = Some(Ok(())),
            _ if event.is_fatal() => {
                return Some(Err(format!("slot {}: {event}{}", self.slot, fenced_hint(event))));
            }
            _ => {}
        }
        self.lines.push((event.condition().map_or(Ok(level), Err), event.to_string()));
        outcome
    }

    /// Records the start and the end of problems with the listening socket and the quorum blocks.
    pub(super) fn check_health(&mut self, server: &Node) {
        let failures = server.counters().listen_failures;
        if server.is_listening() {
            self.cannot_listen = false;
        } else if failures > self.listen_failures && !self.cannot_listen {
            self.cannot_listen = true;
            self.push(Level::Warning, listen_failure(self.endpoint));
        }
        self.listen_failures = failures;
        if let Some(event) = self.listening.take_if(|_| server.is_listening()) {
            self.push(event.level(), event.to_string());
        }
        let problem = server.voter().device_problem();
        // Without a path, reads and writes fail in turn.
        let is_same_outage = matches!(
            (self.problem, problem),
            (Some(DeviceProblem::Unreadable(_)), Some(DeviceProblem::OwnWrite(_)))
        );
        if problem != self.problem && !is_same_outage {
            self.problem = problem;
            let level = if problem.is_some() { Level::Warning } else { Level::Notice };
            self.push(level, describe_device_problem(self.slot, problem));
        }
    }
}

fn describe_device_problem(own: Slot, problem: Option<DeviceProblem>) -> String {
    match problem {
        None => "the quorum blocks are usable again".to_owned(),
        Some(DeviceProblem::OwnWrite(error)) => {
            format!("cannot write this slot's quorum block ({error}); retrying")
        }
        Some(DeviceProblem::Unreadable(error)) => {
            format!("cannot read the device ({error}); retrying. Check this host's path to it")
        }
        Some(DeviceProblem::UnreadableSlot(slot)) if slot == own => {
            "this slot's quorum block is unreadable or corrupt; a corrupt block is rewritten after \
             the longest lease, if no other server can have used it"
                .to_owned()
        }
        Some(DeviceProblem::UnreadableSlot(slot)) => format!(
            "the quorum block of slot {slot} is unreadable or corrupt, so no leader can be \
             elected; start that slot's server"
        ),
    }
}

/// The role, for the log and for `systemctl status`.
pub(super) fn describe_role(role: Role) -> String {
    match role {
        Role::Starting => "checking that the slot is free".to_owned(),
        Role::Following => "standby; outrider status shows the leader".to_owned(),
        Role::Candidate(term) => format!("candidate in term {term}"),
        Role::Leading(term) => format!("leader in term {term}"),
        Role::Draining(term) => format!("stepping down from term {term}"),
        Role::Stopping | Role::Stopped => "shutting down".to_owned(),
        Role::Refused(_) => "not part of the quorum".to_owned(),
    }
}

/// The cause of a failure to listen, and the remedy.
fn listen_failure(at: Endpoint) -> String {
    let why = match TcpListener::bind(SocketAddr::from(at)).map_err(|error| error.kind()) {
        Err(ErrorKind::AddrInUse) => {
            "the port is in use; stop the other program, or set another port with --address"
        }
        Err(ErrorKind::AddrNotAvailable) => {
            "this host does not have that address; start the server on the host that has it, \
             or move it with --address"
        }
        Ok(_) | Err(_) => "check that this host has the address and that the port is free",
    };
    format!("cannot listen on {at}, retrying every second: {why}")
}

/// The end of a refusal's message, if `--fenced` is the remedy.
fn fenced_hint(event: ServerEvent) -> String {
    let id = match event {
        ServerEvent::Refused(Refusal::Unfenced { incarnation, .. }) => show_id(incarnation.0),
        ServerEvent::Refused(Refusal::Corrupt) => "any".to_owned(),
        _ => return String::new(),
    };
    format!(" and start outrider server with --fenced {id}")
}
