//! The node's side of the watchdog: starts the process, and sends it messages.

use super::protocol::{ClientName, Message, Report};
use outrider_hosted::fuse::Connection;
use outrider_hosted::platform::async_writes::WriteProbe;
use outrider_hosted::platform::clock::paused_time;
use outrider_hosted::sys::bundle::Bundle;
use outrider_hosted::sys::log::pass_filter_to;
use rustix::fs::OFlags;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

/// The parameters that a watchdog needs to report a mount's exit.
#[derive(Debug, Clone)]
pub(crate) struct WatchedMount {
    /// The volume's device.
    pub(crate) device: PathBuf,
    /// The volume's id.
    pub(crate) fsid: u64,
    /// Time after the exit by which the kernel's dentries and attributes have expired.
    pub(crate) cache_expiry: Duration,
}

/// A running watchdog. Dropping this closes the pipe; the watchdog stays until the node has exited.
///
/// No send blocks. A send fails if the watchdog has exited, or has not read thousands of messages.
#[derive(Debug)]
pub(crate) struct Watchdog {
    pipe: ChildStdin,
    /// The socket for a mount's bundle.
    socket: UnixStream,
    child: Child,
    last_report: Report,
    sent_name: Option<ClientName>,
    sent_connection: bool,
    sent_restart: bool,
}

impl Watchdog {
    /// Starts the watchdog of this process. It allows `grace` after the end of each lease.
    pub(crate) fn start(
        grace: Duration,
        system_log: bool,
        mount: Option<&WatchedMount>,
    ) -> io::Result<Watchdog> {
        let mut command = Command::new("/proc/self/exe");
        command.arg0("outrider").arg("watchdog");
        pass_filter_to(&mut command);
        if system_log {
            command.arg("--log").stderr(Stdio::null());
        }
        if let Some(WatchedMount { device, fsid, cache_expiry }) = mount {
            command.arg("--device").arg(device).arg("--fsid").arg(fsid.to_string());
            command.arg("--cache-expiry-ms").arg(cache_expiry.as_millis().to_string());
        }
        let (socket, theirs) = UnixStream::pair()?;
        let mut child = command
            .arg(std::process::id().to_string())
            .arg(grace.as_millis().to_string())
            .stdin(Stdio::piped())
            .stdout(OwnedFd::from(theirs))
            // Keeps no file system busy.
            .current_dir("/")
            // Signals from the terminal are for the node. The watchdog exits after it.
            .process_group(0)
            .spawn()?;
        let pipe = child.stdin.take().expect("standard input is piped");
        rustix::fs::fcntl_setfl(&pipe, OFlags::NONBLOCK)?;
        let last_report = Report::Idle;
        let (sent_connection, sent_restart) = (false, false);
        Ok(Watchdog {
            pipe,
            socket,
            child,
            last_report,
            sent_name: None,
            sent_connection,
            sent_restart,
        })
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Enables a restart of the mount with this bundle, or disables it, if that is a change.
    pub(crate) fn send_restart(&mut self, bundle: Option<&Bundle>) -> io::Result<()> {
        if self.sent_restart != bundle.is_some() {
            bundle.map_or(Ok(()), |bundle| bundle.send(&self.socket))?;
            self.send(Message::Restart(bundle.is_some()))?;
            self.sent_restart = bundle.is_some();
        }
        Ok(())
    }

    /// Sends the probe of the mount's asynchronous writes. It must precede the client's name.
    pub(crate) fn send_probe(&self, probe: &WriteProbe) -> io::Result<()> {
        Bundle::of(probe)?.send(&self.socket)?;
        self.send(Message::WriteProbe)
    }

    /// Sends the node's state, if it has changed.
    pub(crate) fn report(&mut self, report: Report) -> io::Result<()> {
        let report = report.earlier(paused_time());
        if report != self.last_report {
            self.send(Message::Report(report))?;
            self.last_report = report;
        }
        Ok(())
    }

    /// Sends the client's name, if it has changed.
    pub(crate) fn send_name(&mut self, name: ClientName) -> io::Result<()> {
        if self.sent_name != Some(name) {
            self.send(Message::Named(name))?;
            self.sent_name = Some(name);
        }
        Ok(())
    }

    /// Sends the mount's FUSE connection, once.
    pub(crate) fn send_connection(&mut self, connection: Connection) -> io::Result<()> {
        if !self.sent_connection {
            self.send(Message::Mounted(connection))?;
            self.sent_connection = true;
        }
        Ok(())
    }

    /// Reports that the client has left the volume, so its exit no longer concerns the leader.
    pub(crate) fn send_left(&mut self) -> io::Result<()> {
        self.send(Message::Left)
    }

    fn send(&self, message: Message) -> io::Result<()> {
        // The write is atomic, so it is never partial.
        rustix::io::write(&self.pipe, &message.to_bytes())?;
        Ok(())
    }

    /// Kills and reaps a watchdog that no longer reads its pipe.
    pub(crate) fn reap(mut self) {
        // It has usually exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
