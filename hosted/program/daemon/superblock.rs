//! The daemon's handling of SYNCFS and DESTROY.
//!
//! DESTROY is normally never answered: the daemon commits, leaves the volume and exits, and its
//! exit ends the connection. So umount(2) returns when all changes are durable and the volume's
//! device is closed, without any helper program. DESTROY is answered earlier in two cases:
//!
//! * at once, if `outrider umount` has locked the [`Marker`]: it waits for the exit by itself;
//! * after the sync timeout, because every sync(2) on the host blocks behind the unmount. The
//!   daemon then goes on in the background.

use outrider_hosted::fuse::{PendingReply, SuperblockHandler};
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::log::warn;
use outrider_hosted::sys::mountinfo::marker::Marker;
use std::sync::mpsc::{SendError, Sender, channel};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Handler {
    syncs: Sender<PendingReply>,
    /// Wakes the thread that drives the node.
    node: Waker,
    /// Wakes the main thread.
    main: Waker,
    timeout: Duration,
    marker: Mutex<Option<Marker>>,
}

impl Handler {
    pub(crate) fn new(
        syncs: Sender<PendingReply>,
        node: Waker,
        main: Waker,
        timeout: Duration,
    ) -> Handler {
        Handler { syncs, node, main, timeout, marker: Mutex::new(None) }
    }

    /// The marker. It exists from the mount until the last unmount.
    pub(crate) fn marker(&self) -> MutexGuard<'_, Option<Marker>> {
        locked(&self.marker)
    }

    /// Answers DESTROY after the timeout, unless the process has exited by then.
    fn reply_later(&self, reply: PendingReply) {
        let (timeout, (sender, receiver)) = (self.timeout, channel::<PendingReply>());
        let timer = std::thread::Builder::new().name("destroy".to_owned()).spawn(move || {
            let Ok(reply) = receiver.recv() else { return };
            std::thread::sleep(timeout);
            warn(&format!(
                "umount returns after {} s, but this client has not left the volume yet; it keeps \
                 trying in the background",
                timeout.as_secs()
            ));
            reply.send(Ok(()));
        });
        if let Err(error) = timer {
            warn(&format!("umount does not wait for this client: {error}"));
        }
        if let Err(SendError(reply)) = sender.send(reply) {
            reply.send(Ok(()));
        }
    }
}

impl SuperblockHandler for Handler {
    fn handle_syncfs(&self, reply: PendingReply) {
        match self.syncs.send(reply) {
            Ok(()) => self.node.wake(),
            // The node has stopped.
            Err(SendError(reply)) => reply.send(Err(rustix::io::Errno::IO)),
        }
    }

    fn handle_destroy(&self, reply: PendingReply) {
        let marker = self.marker().take();
        match marker.is_some_and(Marker::remove) {
            true => reply.send(Ok(())),
            false => self.reply_later(reply),
        }
        self.main.wake();
    }
}
