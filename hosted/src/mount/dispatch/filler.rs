//! The thread that fills in the checksums of the files that this mount has left with gaps, and
//! settles the doubts that it has found.
//!
//! # Invariants
//!
//! * It has one internal request at a time, and no open file.
//! * While it is paused or the file system is read-only, it cancels its request and starts none.
//! * Its requests hold up the file's users. So beside other requests it works half of the time.
//! * It takes no write lock on a file without gaps or doubts. After an error, a file keeps its
//!   gaps.

use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::{Buffer, Replies, errno, wall_clock};
use crate::mount::inbox::{Inbox, Notice};
use crate::platform::clock::BootClock;
use crate::platform::wait::wait;
use crate::sys::log;
use outrider_core::client::op::checksums::{
    CHECKSUMS_DOUBTED, CHECKSUMS_EXCLUDED, ChecksumAction, ChecksumOp, ChecksumRecord,
};
use outrider_core::client::op::{Caller, Op, OpBuffer, OpError, Request};
use outrider_core::format::Ino;
use outrider_hal::{Clock, Instant};
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use zerocopy::FromBytes;

const POLL_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct Filler {
    inbox: Arc<Inbox>,
    is_paused: AtomicBool,
    is_closed: AtomicBool,
}

impl Filler {
    pub(super) fn new() -> io::Result<Filler> {
        let inbox = Arc::new(Inbox::new()?);
        Ok(Filler { inbox, is_paused: false.into(), is_closed: false.into() })
    }

    pub(super) fn pause(&self, is_paused: bool) {
        self.is_paused.store(is_paused, SeqCst);
        self.inbox.waker.wake();
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, SeqCst);
        self.pause(true);
    }

    /// Works until it is closed.
    pub(super) fn run(&self, mount: &Dispatcher<impl ClientHandle>) {
        while self.sleep().is_ok() {
            while self.may_work(mount)
                && let Some(ino) = mount.client.with(Client::poll_unprotected)
            {
                if let Err(error) = self.fill(mount, ino) {
                    log::info(&format!("inode {} gets no checksums now: {}", ino.0, errno(error)));
                }
            }
        }
    }

    fn may_work(&self, mount: &Dispatcher<impl ClientHandle>) -> bool {
        !self.is_paused.load(SeqCst)
            && !mount.is_failing()
            && mount.replies.get().is_some_and(Replies::is_writable)
    }

    /// Waits for a notice or for the next poll. Fails once it is closed.
    fn sleep(&self) -> Result<(), OpError> {
        self.sleep_until(BootClock.now().plus(POLL_INTERVAL))
    }

    fn sleep_until(&self, end: Instant) -> Result<(), OpError> {
        if !self.is_closed.load(SeqCst) && self.inbox.may_sleep() {
            // The caller checks again, whatever ended the wait.
            let _ = wait(&self.inbox.waker, &[], BootClock.now(), Some(end));
        }
        if self.is_closed.load(SeqCst) { Err(OpError::Interrupted) } else { Ok(()) }
    }

    fn fill(&self, mount: &Dispatcher<impl ClientHandle>, ino: Ino) -> Result<(), OpError> {
        let mut op = ChecksumOp { ino, from: 0, end: u64::MAX, action: ChecksumAction::Show };
        while op.from < op.end {
            let record = match self.call_and_give_way(mount, op) {
                // It was cancelled, and is repeated after the pause.
                Err(_) if !self.may_work(mount) && self.sleep().is_ok() => continue,
                result => result?,
            };
            (op.from, op.end) = (record.next.get(), op.end.min(record.size.get()));
            let has_gaps = record.unprotected > 0 && record.flags & CHECKSUMS_EXCLUDED == 0;
            if !op.writes() && (has_gaps || record.flags & CHECKSUMS_DOUBTED != 0) {
                // Even an empty file can have a doubt.
                (op.from, op.end) = (0, op.end.max(1));
                op.action = ChecksumAction::Add { unit: None, includes: false };
            }
        }
        Ok(())
    }

    /// Makes a call. If the mount has answered others meanwhile, it then pauses for as long.
    fn call_and_give_way(
        &self,
        mount: &Dispatcher<impl ClientHandle>,
        op: ChecksumOp,
    ) -> Result<ChecksumRecord, OpError> {
        let answered = || mount.client.peek(|client| client.counters().requests);
        let answered_before = answered();
        let began = BootClock.now();
        let record = self.call(mount, op)?;

        if op.writes() && answered() > answered_before + 1 {
            let now = BootClock.now();
            let end = now.plus(now.since(began).min(POLL_INTERVAL));
            while BootClock.now() < end {
                self.sleep_until(end)?;
            }
        }
        Ok(record)
    }

    fn call(
        &self,
        mount: &Dispatcher<impl ClientHandle>,
        op: ChecksumOp,
    ) -> Result<ChecksumRecord, OpError> {
        while !self.may_work(mount) {
            self.sleep()?;
        }
        let caller = Caller { by_number: true, ..Caller::new(0, 0, 0) };
        let buffer = Some(OpBuffer { buf: Buffer::new(size_of::<ChecksumRecord>()), len: 0 });
        let request = Request { caller, now: wall_clock(), op: Op::Checksums(op), buffer };
        let id = mount.submit_internal(&self.inbox, request);
        loop {
            self.sleep()?;
            if !self.may_work(mount) {
                mount.cancel(id);
            }
            // The dispatcher does the transfers, since they only compute sums.
            if let Some((_, Notice::Done(result, bytes))) = self.inbox.take().into_iter().next() {
                let record = ChecksumRecord::read_from_prefix(&bytes).map(|(record, _)| record);
                return result.and(record.or(Err(OpError::Io)));
            }
        }
    }
}
