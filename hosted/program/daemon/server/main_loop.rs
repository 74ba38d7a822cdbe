//! The main thread of a server: turns signals and the exit of its mount into a shutdown.
//!
//! # Invariants
//!
//! * A standalone server shuts down on SIGTERM, SIGINT or SIGHUP. On a second signal it exits
//!   without waiting for the device.
//! * An embedded server shuts down at the end of its standard input. An earlier signal does not
//!   stop it, because the mount needs its server until it has left. But the server then does not
//!   stay for other clients: a host that shuts down signals each process once, and waits for it.
//! * A supervised server shuts down at the end of its standard input. After any number of signals,
//!   it shuts down only when it has no clients, or they have another server.

use super::driver::is_in_quorum;
use super::{Node, Outcome};
use crate::daemon::embedded_server::{LEFT, READY, STAYS};
use crate::daemon::shutdown;
use outrider_hal::Clock;
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::platform::node::Runner;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log::notice;
use outrider_hosted::sys::signals::{Request, Signals};
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Poll interval for conditions that have no wakeup.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Runs until the node has stopped. While the host shuts down, it first waits for local mounts.
pub(super) fn standalone(
    runner: Runner<Node>,
    signals: &mut Signals,
    waker: &Waker,
    outcome: &Receiver<Outcome>,
    device: &Path,
) -> io::Result<Outcome> {
    let (node, mut runner) = (runner.handle(), Some(runner));
    let mut awaits_mounts = false;
    loop {
        if let Some(outcome) = poll_outcome(&mut runner, outcome)? {
            return Ok(outcome);
        }
        if awaits_mounts && !shutdown::has_mount(device) {
            awaits_mounts = false;
            node.with(|server, _| server.stop());
        }
        match signals.wait(waker, awaits_mounts.then(|| BootClock.now().plus(POLL_INTERVAL)))? {
            Some(Request::First) if shutdown::must_wait_for_mounts(device) => {
                awaits_mounts = true;
                notice(&format!(
                    "{}: the host is shutting down; serving until its mounts have left",
                    device.display()
                ));
            }
            Some(Request::Again) if !awaits_mounts => return Ok(forced_exit()),
            Some(_) => {
                awaits_mounts = false;
                node.with(|server, _| server.stop());
            }
            None => {}
        }
    }
}

/// Runs while the mount does, and after that for as long as other clients need this server.
pub(super) fn embedded(
    runner: Runner<Node>,
    signals: &mut Signals,
    waker: &Waker,
    outcome: &Receiver<Outcome>,
) -> io::Result<Outcome> {
    let (node, mut runner) = (runner.handle(), Some(runner));
    let mount_exit = watch_mount(waker.clone())?;
    let (mut sent_ready, mut sent_stays, mut signalled) = (false, false, false);
    loop {
        if let Some(outcome) = poll_outcome(&mut runner, outcome)? {
            return Ok(outcome);
        }
        let exit = mount_exit.get().copied();
        let (is_ready, is_needed) = node.with(|server, now| {
            match exit {
                None => {}
                Some(MountExit::Left) if !signalled => server.leave(now),
                Some(MountExit::Left | MountExit::Died) => server.stop(),
            }
            (is_in_quorum(server), server.stays())
        });
        if is_ready && !sent_ready {
            sent_ready = true;
            send_to_parent(READY);
        }
        if is_needed && !sent_stays {
            sent_stays = true;
            send_to_parent(STAYS);
        }
        let is_leaving = exit == Some(MountExit::Left) && !signalled;
        if signals.wait(waker, is_leaving.then(|| BootClock.now().plus(POLL_INTERVAL)))?.is_some() {
            if exit == Some(MountExit::Died) || (signalled && exit == Some(MountExit::Left)) {
                return Ok(forced_exit());
            }
            signalled = true;
        }
    }
}

/// Runs until the parent process closes standard input, or no client needs a signalled server.
pub(super) fn supervised(
    runner: Runner<Node>,
    signals: &mut Signals,
    waker: &Waker,
    outcome: &Receiver<Outcome>,
) -> io::Result<Outcome> {
    let (node, mut runner) = (runner.handle(), Some(runner));
    let end_of_input = watch_mount(waker.clone())?;
    let (mut signalled, mut logged) = (false, false);
    loop {
        if let Some(outcome) = poll_outcome(&mut runner, outcome)? {
            return Ok(outcome);
        }
        let stays = node.with(|server, now| {
            if end_of_input.get().is_some() {
                server.stop();
            } else if signalled {
                server.leave(now);
            }
            server.stays()
        });
        if stays && !std::mem::replace(&mut logged, true) {
            notice("this is the last server; serving until all mounts have left");
        }
        let until = (signalled && !logged).then(|| BootClock.now().plus(POLL_INTERVAL));
        signalled |= signals.wait(waker, until)?.is_some();
    }
}

/// Sends a line to the parent process. Fails only if that has exited, and then needs no answer.
pub(super) fn send_to_parent(line: &str) {
    let mut stdout = io::stdout().lock();
    let _ = writeln!(stdout, "{}", plain(line)).and_then(|()| stdout.flush());
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MountExit {
    Left,
    Died,
}

/// Starts a thread that reads the mount's exit from standard input, and then rings `waker`.
fn watch_mount(waker: Waker) -> io::Result<Arc<OnceLock<MountExit>>> {
    let exit = Arc::new(OnceLock::new());
    let result = Arc::clone(&exit);
    std::thread::Builder::new().name("mount-wait".to_owned()).spawn(move || {
        let mut first = [0];
        result.get_or_init(|| match io::stdin().read(&mut first) {
            Ok(1) if first == [LEFT] => MountExit::Left,
            Ok(_) | Err(_) => MountExit::Died,
        });
        waker.wake();
    })?;
    Ok(exit)
}

/// The outcome, once the node's thread has ended.
fn poll_outcome(
    runner: &mut Option<Runner<Node>>,
    outcome: &Receiver<Outcome>,
) -> io::Result<Option<Outcome>> {
    let outcome = match outcome.try_recv() {
        Ok(outcome) => outcome,
        // Joining the thread gives the reason.
        Err(TryRecvError::Disconnected) => Err("the server stopped unexpectedly".to_owned()),
        Err(TryRecvError::Empty) => return Ok(None),
    };
    runner.take().map_or(Ok(()), Runner::join)?;
    Ok(Some(outcome))
}

fn forced_exit() -> Outcome {
    let what = "exited on a second signal without releasing the slot; the next start on another \
                host needs --fenced";
    Err(what.to_owned())
}
