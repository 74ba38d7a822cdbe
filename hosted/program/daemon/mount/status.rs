//! State that the node's thread and the main thread of a mount share.

use outrider_core::client::node::{MountState, Refusal};
use outrider_core::format::wire::ErrorCode;
use outrider_hosted::fuse::Connection;
use outrider_hosted::mount::MountNode;
use outrider_hosted::platform::wait::Waker;
use outrider_hosted::sync::locked;
use outrider_hosted::sys::bundle::Bundle;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};

/// A copy of the node's state, which can be read without the node's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Status {
    pub(super) state: MountState,
    /// The reason for [`MountState::Refused`], or for a withdrawal.
    pub(super) refusal: Option<Refusal>,
    /// The error with which a server last rejected the client's greeting.
    pub(super) rejection: Option<ErrorCode>,
    /// A server has acknowledged the farewell.
    pub(super) farewell_acknowledged: bool,
    /// The last server that answered is of a release that is too old.
    pub(super) is_leader_too_old: bool,
    /// The client is unmounting without a server, and has nothing to commit.
    pub(super) lacks_only_farewell: bool,
    /// The client was evicted, and another will replace it.
    pub(super) will_rejoin: bool,
    /// That can happen now.
    pub(super) can_rejoin: bool,
}

impl Status {
    const JOINING: Status = Status {
        state: MountState::Joining,
        refusal: None,
        rejection: None,
        farewell_acknowledged: false,
        is_leader_too_old: false,
        lacks_only_farewell: false,
        will_rejoin: false,
        can_rejoin: false,
    };

    pub(super) fn of(node: &MountNode) -> Status {
        Status {
            state: node.state(),
            refusal: node.refusal(),
            rejection: node.admission_error(),
            farewell_acknowledged: node.is_farewell_done(),
            is_leader_too_old: node.is_leader_too_old(),
            lacks_only_farewell: node.lacks_only_farewell(),
            will_rejoin: node.rejoin().is_pending(node),
            can_rejoin: node.rejoin().is_ready(node),
        }
    }
}

#[derive(Debug)]
pub(super) struct Shared {
    status: Mutex<Status>,
    /// Set by the main thread to stop the node's thread, whatever the node's state.
    pub(super) stop: AtomicBool,
    /// The FUSE connection, once the file system is mounted.
    pub(super) connection: OnceLock<Connection>,
    /// What the watchdog needs to restart the mount, while that is wanted.
    pub(super) restart: Mutex<Option<Bundle>>,
    /// The mount is ending, so it is neither reloaded nor restarted.
    pub(super) is_stopping: AtomicBool,
    /// The watchdog's pid. Locked while that process is replaced.
    pub(super) watchdog: Mutex<Option<u32>>,
    /// The next SYNCFS reports a loss.
    pub(super) next_sync_fails: AtomicBool,
    /// Wakes the main thread.
    pub(super) main_waker: Waker,
}

impl Shared {
    pub(super) fn new() -> io::Result<Shared> {
        Ok(Shared {
            status: Mutex::new(Status::JOINING),
            stop: AtomicBool::new(false),
            connection: OnceLock::new(),
            restart: Mutex::default(),
            is_stopping: AtomicBool::new(false),
            watchdog: Mutex::default(),
            next_sync_fails: AtomicBool::new(false),
            main_waker: Waker::new()?,
        })
    }

    /// Records that the mount is ending. The watchdog learns that at the node's next turn.
    pub(super) fn begin_stop(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        *locked(&self.restart) = None;
    }

    pub(super) fn status(&self) -> Status {
        *locked(&self.status)
    }

    /// Stores the status, and wakes the main thread if it has changed.
    pub(super) fn publish(&self, new: Status) {
        let mut status = locked(&self.status);
        if *status != new {
            *status = new;
            self.main_waker.wake();
        }
    }
}
