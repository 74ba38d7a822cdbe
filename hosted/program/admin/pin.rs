//! Root pinning: the leader keeps a root's blocks unchanged while a command reads a volume in use.
//!
//! # Invariants
//!
//! * A pin is optional. If there is no leader, no pin is available or the leader drops it, the
//!   reader continues without one.
//! * A background thread renews the pin, whatever the reader is doing. It reconnects for as long as
//!   the pin's lease may still be valid.
//! * Only the leader's reply to a new request shows that the pin holds, never the local clock.

use super::connection::{AdminConnection, VerifiedLeader, leader, verify_leader};
use crate::volume::device::DeviceReader;
use outrider_core::format::CommitNo;
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, Pin, PinRequest, ServerAnswer};
use outrider_core::quorum::Leader;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::{JoinHandle, spawn};
use std::time::{Duration, Instant};

/// Maximum number of successive leaders to try during a failover.
const LEADERS_MAX: u32 = 4;
/// Timeout for the leader's reply.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Keepalive and reconnect interval.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(500);

/// A request to the renewal thread to confirm the pin. `commit` selects the root that is read.
struct Confirmation {
    commit: Option<CommitNo>,
    to: Sender<bool>,
}

/// A pin, held until it is dropped.
pub(crate) struct RootPin {
    pin: Pin,
    /// `None` once the pin is being released.
    confirmations: Option<Sender<Confirmation>>,
    thread: Option<JoinHandle<()>>,
}

impl RootPin {
    /// Requests a pin from the leader, if one responds. The pin covers roots that are read from the
    /// ring after this call.
    pub(crate) fn begin(reader: &DeviceReader, volume: &Super) -> Option<RootPin> {
        let mut asked = None;
        for _ in 0..LEADERS_MAX {
            let leader = leader(reader, volume).ok()??;
            // A live leader would have rewritten its quorum block by now.
            if asked.replace(leader) == Some(leader) {
                return None;
            }
            if let Some(pinning) = RootPin::acquire(reader, volume, &leader) {
                return Some(pinning);
            }
        }
        None
    }

    fn acquire(reader: &DeviceReader, volume: &Super, leader: &Leader) -> Option<RootPin> {
        let leader = verify_leader(reader, volume, leader).ok()?;
        let mut connection = connect(volume, &leader)?;
        let pin = request_pin(&mut connection, PinRequest::New).ok()?.ok()?;
        let (confirmations, asked) = channel();
        let now = Instant::now();
        let (volume, lease) = (*volume, Duration::from_millis(pin.lease_ms.into()));
        let (connection, commit) = (Some(connection), None);
        let mut renewer =
            Renewer { volume, leader, connection, pin, lease, renewed_at: now, commit };
        let thread = spawn(move || renewer.hold(&asked));
        Some(RootPin { pin, confirmations: Some(confirmations), thread: Some(thread) })
    }

    /// Narrows the pin to `root`, which must have been read after the pin began. Returns whether
    /// the root's blocks are pinned.
    pub(crate) fn choose(&mut self, root: &Root) -> bool {
        let fits = root.term() == self.pin.term && root.commit() >= self.pin.commit;
        fits && self.confirm(Some(root.commit()))
    }

    /// Checks with the leader that the pin has held until now.
    pub(crate) fn holds(&mut self) -> bool {
        self.confirm(None)
    }

    fn confirm(&mut self, commit: Option<CommitNo>) -> bool {
        let (to, answer) = channel();
        let asked = self
            .confirmations
            .as_ref()
            .is_some_and(|confirmations| confirmations.send(Confirmation { commit, to }).is_ok());
        asked && answer.recv().unwrap_or(false)
    }
}

impl Drop for RootPin {
    fn drop(&mut self) {
        self.confirmations = None;
        if let Some(thread) = self.thread.take() {
            // The thread's result no longer matters.
            let _ = thread.join();
        }
    }
}

/// The state of the renewal thread.
struct Renewer {
    volume: Super,
    leader: VerifiedLeader,
    connection: Option<AdminConnection<'static>>,
    pin: Pin,
    lease: Duration,
    /// Send time of the last successful request.
    renewed_at: Instant,
    commit: Option<CommitNo>,
}

impl Renewer {
    /// Renews the pin until the [`RootPin`] is dropped or the pin is lost. After a loss the channel
    /// is closed, which callers read as "not held".
    fn hold(&mut self, confirmations: &Receiver<Confirmation>) {
        loop {
            match confirmations.recv_timeout(KEEPALIVE_INTERVAL) {
                Ok(Confirmation { commit, to }) => {
                    self.commit = self.commit.or(commit);
                    let holds = self.renew_or_reconnect();
                    // The caller is blocked on this reply.
                    let _ = to.send(holds);
                    if !holds {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {
                    let is_alive = self
                        .connection
                        .as_mut()
                        .is_some_and(|connection| connection.keep_alive().is_ok());
                    if !is_alive {
                        self.connection = None;
                    }
                    if self.renewed_at.elapsed() > self.lease / 3 && !self.renew_or_reconnect() {
                        return;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return self.end(),
            }
        }
    }

    /// Renews the pin, reconnecting while its lease may still be valid. Returns whether it holds.
    fn renew_or_reconnect(&mut self) -> bool {
        loop {
            let asked_at = Instant::now();
            let (term, number) = (self.pin.term, self.pin.number);
            let request = PinRequest::Renew { term, number, commit: self.commit };
            let answer =
                self.connection.as_mut().map(|connection| request_pin(connection, request));
            match answer {
                Some(Ok(Ok(pin))) => {
                    self.renewed_at = asked_at;
                    return pin.term == term && pin.number == number;
                }
                Some(Ok(Err(_))) => return false,
                Some(Err(_)) | None => {}
            }
            if self.renewed_at.elapsed() > self.lease {
                return false;
            }
            self.connection = connect(&self.volume, &self.leader);
            if self.connection.is_none() {
                std::thread::sleep(KEEPALIVE_INTERVAL);
            }
        }
    }

    fn end(&mut self) {
        let (term, number) = (self.pin.term, self.pin.number);
        if let Some(connection) = &mut self.connection {
            // If this request is lost, the pin expires with its lease.
            let _ = request_pin(connection, PinRequest::End { term, number });
        }
    }
}

/// Connects with leaked memory; a check makes few connections.
fn connect(volume: &Super, leader: &VerifiedLeader) -> Option<AdminConnection<'static>> {
    AdminConnection::connect(Box::leak(Box::default()), volume, leader).ok()
}

fn request_pin(
    connection: &mut AdminConnection<'_>,
    request: PinRequest,
) -> Result<Result<Pin, ErrorCode>, String> {
    connection.request_with_timeout(LEADER_TIMEOUT, &ClientRequest::Pin(request), |answer| {
        match answer {
            ServerAnswer::Pin(pin) => Some(*pin),
            _ => None,
        }
    })
}
