//! The daemon's stat(2) of a file of its own mount, by which it corrects the kernel's size.
//!
//! No notification can read that size or lower it. The daemon needs the privileges of root to reach
//! a file by its number.

use super::Replies;
use crate::fuse::mounting::OwnMount;
use outrider_core::format::Ino;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// How long the path to the mount may take.
const PATH_TIMEOUT: Duration = Duration::from_millis(500);

impl Replies {
    /// Whether the daemon has the privileges for these calls.
    #[must_use]
    pub fn may_stat_own_files() -> bool {
        OwnMount::is_permitted()
    }

    /// The size that the kernel has cached for an open file. That takes no request.
    #[must_use]
    pub fn cached_size(&self, ino: Ino) -> Option<u64> {
        let (sender, receiver) = channel();
        self.visit(move |mount| {
            // After a timeout the receiver is gone.
            let _ = sender.send(mount.cached_size(ino)?);
            Ok(())
        });
        // A failure drops the sender.
        receiver.recv_timeout(PATH_TIMEOUT).ok()
    }

    /// Makes the kernel send a GETATTR for an open file. Does not block.
    pub fn ask_for_attributes(&self, ino: Ino) {
        self.visit(move |mount| mount.refresh_attributes(ino));
    }

    /// Starts a thread that makes calls on the mount. A reload waits for it.
    fn visit(&self, call: impl FnOnce(&OwnMount) -> io::Result<()> + Send + 'static) {
        let device = Arc::clone(&self.0);
        self.0.reader_pause.begin();
        let started = thread::Builder::new().name("own-stat".to_owned()).spawn(move || {
            let visit = || OwnMount::visit(device.scope.device.clone(), call).map(JoinHandle::join);
            if let Err(error) | Ok(Ok(Err(error))) = device.superblock.own_call(visit) {
                tracing::debug!(target: "lock", %error, "no stat of an own file");
            }
            device.reader_pause.end();
        });
        if started.is_err() {
            self.0.reader_pause.end();
        }
    }
}
