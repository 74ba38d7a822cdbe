//! Calls to a mount's process that carry descriptors: one bundle each way.
//!
//! The command listens on an abstract socket with a random name, and writes that name to the pipe.
//! The mount connects to it.
//!
//! # Invariants
//!
//! * The command talks only to the mount's process, and that only to root and to its own user.
//! * Each call has a thread, so one that waits delays no other request.

use super::Channel;
use crate::platform::clock::Polling;
use crate::sys::bundle::Bundle;
use crate::sys::log;
use crate::sys::procfs::Process;
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use outrider_core::client::op::Caller;
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::thread::move_into_link_name_space;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

/// How long the command waits for the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long calls in progress delay the exit of the process.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

type Handler = dyn Fn(Bundle, Caller) -> Result<Value, String> + Send + Sync;

/// The bundle that answers a call.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Answer {
    Failed { error: String },
    Done { value: Value },
}

/// The mount's end.
pub(super) struct Taker(Arc<Handler>);

impl fmt::Debug for Taker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Taker")
    }
}

impl Channel {
    /// Answers calls with `handler`. A second one changes nothing.
    pub fn answer_calls(
        &self,
        handler: impl Fn(Bundle, Caller) -> Result<Value, String> + Send + Sync + 'static,
    ) {
        let _ = self.calls.set(Taker(Arc::new(handler)));
    }

    /// Waits until the calls in progress are answered. One of them may have ended the mount.
    pub fn finish_calls(&self) {
        let Some(Taker(handler)) = self.calls.get() else { return };
        let polling = Polling::start(FINISH_TIMEOUT, POLL_INTERVAL);
        // The thread of each call has a reference.
        while Arc::strong_count(handler) > 1 && polling.pause() {}
    }
}

impl Taker {
    /// Starts to answer the call on the socket of this name.
    pub(super) fn take(&self, name: &str) {
        let (handler, address) = (Arc::clone(&self.0), SocketAddr::from_abstract_name(name));
        let answer = move || -> io::Result<()> {
            let socket = UnixStream::connect_addr(&address?)?;
            let peer = getsockopt(&socket, PeerCredentials)?;
            if ![0, rustix::process::geteuid().as_raw()].contains(&peer.uid()) {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            let caller = Caller::checked(peer.uid(), peer.gid(), peer.pid().cast_unsigned());
            let answer = match handler(Bundle::receive(&socket)?, caller) {
                Ok(value) => Answer::Done { value },
                Err(error) => Answer::Failed { error },
            };
            Bundle::of(&answer)?.send(&socket)
        };
        let log = |error: io::Error| log::info(&format!("a command gets no answer: {error}"));
        let thread = std::thread::Builder::new().name("call".to_owned());
        thread.spawn(move || answer().unwrap_or_else(log)).map_or_else(log, drop);
    }
}

/// Makes a call to process `pid`. `send` writes a line to its pipe, unless that has it already.
pub(super) fn call(
    pid: u32,
    request: &Bundle,
    mut send: impl FnMut(&str) -> io::Result<()>,
) -> io::Result<Result<Value, String>> {
    let mut random = [0; 16];
    getrandom(&mut random, GetRandomFlags::empty())?;
    let name = format!("outrider-call-{}", hex::encode(random));
    let (listener, polling) = (listen(pid, &name)?, Polling::start(CONNECT_TIMEOUT, POLL_INTERVAL));
    listener.set_nonblocking(true)?;
    let socket = loop {
        send(&format!("@{name}"))?;
        match listener.accept() {
            Ok((socket, _)) if getsockopt(&socket, PeerCredentials)?.pid() == pid.cast_signed() => {
                break socket;
            }
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            _ if polling.pause() => {}
            _ => return Err(io::ErrorKind::TimedOut.into()),
        }
    };
    request.send(&socket)?;
    Ok(match Bundle::receive(&socket)?.parse()? {
        Answer::Done { value } => Ok(value),
        Answer::Failed { error } => Err(error),
    })
}

/// Listens in the network namespace of a process, to which abstract names belong.
fn listen(pid: u32, name: &str) -> io::Result<UnixListener> {
    let bind = || {
        let process = Process::listed(pid);
        if process.namespace("net")? != Process::current().namespace("net")? {
            move_into_link_name_space(File::open(process.path("ns/net"))?.as_fd(), None)?;
        }
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?)
    };
    std::thread::scope(|scope| scope.spawn(bind).join().expect("a panic ends the process"))
}
