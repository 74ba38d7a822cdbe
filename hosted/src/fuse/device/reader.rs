//! A thread that reads requests when it has the [turn](crate::fuse::reader_token), and hands them to the
//! file system.
//!
//! What this module deliberately doesn't know: what becomes of them.

use super::Device;
use crate::fuse::Filesystem;
use crate::fuse::buffer::{Buffer, Pool};
use crate::fuse::caller::{identify, visible_pid};
use crate::fuse::decode::{self, Form, HEAD_BYTES, Memory, Message};
use crate::fuse::spinning::Spinning;
use crate::fuse::wire::{InHeader, opcode};
use outrider_core::client::op::{Lent, Op, Request, RequestId};
use outrider_core::file_locks::Family;
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, readv};
use rustix::time::{ClockId, clock_gettime};
use std::io::IoSliceMut;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;
use zerocopy::FromBytes;

/// Writes up to this size are copied from where they landed, so that many small ones that wait
/// don't each hold a whole buffer.
const COPIED_BYTES_MAX: usize = 32 * 1024;

/// One of the threads.
pub(super) struct Reader<F> {
    pub(super) device: Arc<Device>,
    pub(super) filesystem: Arc<F>,
    /// Locks of files are the mount's.
    pub(super) has_locks: bool,
    pub(super) pool: Arc<Pool>,
    pub(super) landing: Buffer,
}

impl<F> Drop for Reader<F> {
    /// Also runs if the thread unwinds, so that the other readers go on.
    fn drop(&mut self) {
        self.device.intake.pass_turn(&self.device.fd);
    }
}

impl<F: Filesystem> Reader<F> {
    /// Reads until the connection ends.
    pub(super) fn run(mut self) {
        let (mut head, mut message) = ([0; HEAD_BYTES], Vec::new());
        let (device, mut spinning) = (Arc::clone(&self.device), Spinning::default());
        let end = loop {
            device.intake.await_turn(&device.fd);
            let mut parts = [IoSliceMut::new(&mut head), IoSliceMut::new(&mut self.landing)];
            device.intake.begin();
            let read = readv(&device.fd, &mut parts);
            if let Ok(len) = read {
                spinning.note_request();
                let landed = len.saturating_sub(HEAD_BYTES);
                self.on_bytes(&head[..len - landed], landed, &mut message);
            }
            device.intake.end();
            match read {
                // The request was interrupted before it was read, or this thread was.
                Ok(_) | Err(Errno::NOENT | Errno::INTR) => {}
                Err(Errno::AGAIN) if spinning.goes_on(Instant::now()) => std::hint::spin_loop(),
                Err(Errno::AGAIN) => {
                    // What is wrong with the device the next read says.
                    let _ = poll(&mut [PollFd::new(&device.fd, PollFlags::IN)], None);
                }
                Err(end) => break end,
            }
        };
        // That is said of what was unmounted.
        if end != Errno::NODEV {
            device.aborted.store(true, Ordering::Relaxed);
        }
    }

    /// A request has come: its head, and so many bytes more. `message` is room to join them.
    fn on_bytes(&mut self, head: &[u8], landed: usize, message: &mut Vec<u8>) {
        let Ok((mut header, body)) = InHeader::read_from_prefix(head) else { return };
        header.pid = visible_pid(&header);
        let decoded = if header.opcode == opcode::WRITE {
            decode::decode(&header, body, landed)
        } else {
            message.clear();
            message.extend_from_slice(body);
            message.extend_from_slice(&self.landing[..landed]);
            decode::decode(&header, message, 0)
        };
        if self.device.relatime.as_ref().is_some_and(|atime| atime.is_access(&header, body)) {
            self.filesystem.handle_access(Ino(header.nodeid), wall_clock());
        }
        self.on_message(&header, decoded);
    }

    fn on_message(&mut self, header: &InHeader, message: Message) {
        match message {
            Message::Operation(op, memory, form) => {
                let tells = self.device.has_locked.load(Ordering::Relaxed);
                let form = if tells { form.closed_aloud() } else { form };
                self.device.in_flight().insert(header.unique, form);
                let lent = self.lend(memory);
                self.hand_over(header, op, lent);
            }
            Message::Close(ino, owner, op) => {
                if self.has_locks {
                    self.filesystem.handle_close(ino, owner);
                }
                self.device.in_flight().insert(header.unique, Form::Plain);
                self.hand_over(header, op, None);
            }
            Message::Lock(want, lock) => {
                let ends_by_close = lock.file.family == Family::Ranges;
                self.device.has_locked.fetch_or(ends_by_close, Ordering::Relaxed);
                self.device.in_flight().insert(header.unique, Form::Plain);
                self.filesystem.handle_lock(RequestId(header.unique), header.pid, want, &lock);
            }
            Message::Forget(forgets) => {
                for (ino, lookups) in forgets {
                    self.hand_over(header, Op::Forget { ino, lookups }, None);
                }
            }
            Message::Interrupt(unique) => {
                if !self.filesystem.handle_interrupt(RequestId(unique)) {
                    // Not heard of yet, or answered: the kernel knows which, and repeats it or not.
                    let _ = self.device.refuse(header.unique, Errno::AGAIN);
                }
            }
            Message::Syncfs => self.device.on_syncfs(header.unique),
            Message::Destroy => self.device.on_destroy(header.unique),
            Message::Refused(errno) => {
                let _ = self.device.refuse(header.unique, errno);
            }
        }
    }

    fn lend(&mut self, memory: Memory) -> Option<Lent<Buffer>> {
        match memory {
            Memory::None => None,
            Memory::Room(size) => Some(Lent { buf: Buffer::new(size), len: 0 }),
            Memory::Payload(buf) => {
                let len = buf.len();
                Some(Lent { buf, len })
            }
            Memory::Landed(len) if len <= COPIED_BYTES_MAX => {
                Some(Lent { buf: Buffer::copy(&self.landing[..len]), len })
            }
            Memory::Landed(len) => {
                let fresh = self.pool.take();
                Some(Lent { buf: std::mem::replace(&mut self.landing, fresh), len })
            }
        }
    }

    fn hand_over(&self, header: &InHeader, op: Op, lent: Option<Lent<Buffer>>) {
        let now = wall_clock();
        let caller = identify(header, &op);
        let request = Request { caller, now, op, lent };
        self.filesystem.handle_request(RequestId(header.unique), request);
    }
}

fn wall_clock() -> Time {
    let now = clock_gettime(ClockId::Realtime);
    Time { sec: now.tv_sec, nsec: now.tv_nsec as u32 }
}
