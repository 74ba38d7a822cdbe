//! A reader thread: reads and decodes requests while it holds the
//! [token](crate::fuse::reader_token), and passes them to the file system.

use super::Device;
use crate::fuse::Filesystem;
use crate::fuse::buffer::{Buffer, Pool};
use crate::fuse::caller::{identify, identify_fully, visible_pid};
use crate::fuse::calls::{Checked, Unchecked};
use crate::fuse::decode::{self, BufferSpec, HEAD_BYTES, Message, ReplyFormat};
use crate::fuse::spinning::Spinning;
use crate::fuse::wire::{InHeader, opcode};
use crate::fuse::{closed, nfs_server};
use outrider_core::client::op::{Caller, Op, OpBuffer, Request, RequestId};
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

/// Writes up to this size are copied out of the receive buffer, so that small queued writes do not
/// each hold a large buffer.
const COPIED_BYTES_MAX: usize = 32 * 1024;

/// Marks the id of a request that a crashed process had read, and may have executed.
const RESENT: u64 = 1 << 63;

/// The state of one reader thread.
pub(super) struct Reader<F> {
    pub(super) device: Arc<Device>,
    pub(super) filesystem: Arc<F>,
    /// File lock requests reach this mount.
    pub(super) has_locks: bool,
    pub(super) pool: Arc<Pool>,
    pub(super) receive_buffer: Buffer,
}

impl<F> Drop for Reader<F> {
    /// Also runs if the thread unwinds, so that the other readers go on.
    fn drop(&mut self) {
        self.device.token.exit(&self.device.fd);
    }
}

impl<F: Filesystem> Reader<F> {
    /// Reads until the connection ends.
    pub(super) fn run(mut self) {
        let (mut head, mut message) = ([0; HEAD_BYTES], Vec::new());
        let (device, mut spinning) = (Arc::clone(&self.device), Spinning::default());
        let end = loop {
            device.token.acquire(&device.fd);
            let mut parts = [IoSliceMut::new(&mut head), IoSliceMut::new(&mut self.receive_buffer)];
            let busy = device.reader_pause.pass();
            device.token.begin();
            let read = readv(&device.fd, &mut parts);
            if let Ok(len) = read {
                spinning.note_request();
                let received = len.saturating_sub(HEAD_BYTES);
                self.on_bytes(&head[..len - received], received, &mut message);
            }
            if read == Err(Errno::AGAIN) {
                device.token.note_empty_queue();
                self.filesystem.handle_idle();
            }
            device.token.end();
            drop(busy);
            match read {
                // ENOENT: the request was interrupted before it was read. EINTR: this thread was.
                Ok(_) | Err(Errno::NOENT | Errno::INTR) => {}
                Err(Errno::AGAIN) if spinning.should_spin(Instant::now()) => std::hint::spin_loop(),
                Err(Errno::AGAIN) => {
                    // The next read reports any error of the device.
                    let _ = poll(&mut [PollFd::new(&device.fd, PollFlags::IN)], None);
                }
                Err(end) => break end,
            }
        };
        // ENODEV means a normal unmount.
        if end != Errno::NODEV {
            device.aborted.store(true, Ordering::Relaxed);
        }
    }

    /// Decodes a request from `head` and `received` more bytes in the receive buffer. `message` is
    /// scratch space for joining the two.
    fn on_bytes(&mut self, head: &[u8], received: usize, message: &mut Vec<u8>) {
        let Ok((mut header, body)) = InHeader::read_from_prefix(head) else { return };
        self.device.token.note_request(header.unique, header.pid);
        header.pid = visible_pid(&header);
        if (self.device.is_closed && !closed::admits(&header)) || nfs_server::refuses(&header) {
            return self.on_message(&header, Message::Refused(Errno::ACCESS));
        }
        if self.device.lets_own_call_leave(&header) {
            return;
        }
        let decoded = if header.opcode == opcode::WRITE {
            decode::decode(&header, body, received)
        } else {
            message.clear();
            message.extend_from_slice(body);
            message.extend_from_slice(&self.receive_buffer[..received]);
            decode::decode(&header, message, 0)
        };
        if self.device.relatime.as_ref().is_some_and(|atime| atime.is_access(&header, body)) {
            self.filesystem.handle_access(Ino(header.nodeid), wall_clock());
        }
        self.on_message(&header, decoded);
    }

    fn on_message(&mut self, header: &InHeader, message: Message) {
        match message {
            Message::Operation(op, ..) if header.unique & RESENT != 0 && op.writes() => {
                let _ = self.device.refuse(header.unique, Errno::IO);
            }
            Message::Copy(_) if header.unique & RESENT != 0 => {
                let _ = self.device.refuse(header.unique, Errno::IO);
            }
            Message::Copy(range) => {
                self.device.in_flight().insert(header.unique, ReplyFormat::Plain);
                self.device.on_change();
                let id = RequestId(header.unique);
                if !self.device.copy_targets.contains(range.to.handle)
                    || !self.filesystem.handle_copy(id, identify_fully(header), range)
                {
                    self.device.in_flight().remove(&header.unique);
                    let _ = self.device.refuse(header.unique, Errno::OPNOTSUPP);
                }
            }
            Message::Operation(op, memory, format) => {
                if let Op::Release { handle, .. } = op {
                    self.device.copy_targets.remove(handle);
                }
                let needs_flush = self.device.has_locked.load(Ordering::Relaxed);
                let format = if needs_flush { format.with_flush_on_close() } else { format };
                self.device.in_flight().insert(header.unique, format);
                let op_buffer = self.alloc_buffer(memory);
                self.dispatch(header, op, op_buffer);
            }
            Message::Close(ino, owner, op) => {
                if self.has_locks {
                    self.filesystem.handle_close(ino, owner);
                }
                self.device.in_flight().insert(header.unique, ReplyFormat::Plain);
                self.dispatch(header, op, None);
            }
            Message::Lock(want, lock) => {
                let ends_by_close = lock.file.family == Family::Fcntl;
                self.device.has_locked.fetch_or(ends_by_close, Ordering::Relaxed);
                self.device.in_flight().insert(header.unique, ReplyFormat::Plain);
                self.filesystem.handle_lock(RequestId(header.unique), header.pid, want, &lock);
            }
            Message::Trim(request, range) => {
                self.device.in_flight().insert(header.unique, ReplyFormat::Trim(range));
                let caller = identify_fully(header);
                self.filesystem.handle_trim(RequestId(header.unique), &caller, request);
            }
            Message::Call(call) => {
                if let Err(errno) = self.on_call(header, call) {
                    let _ = self.device.refuse(header.unique, errno);
                }
            }
            Message::Forget(forgets) => {
                for (ino, lookups) in forgets {
                    self.dispatch(header, Op::Forget { ino, lookups }, None);
                }
            }
            Message::Interrupt(unique) => {
                if !self.filesystem.handle_interrupt(RequestId(unique)) {
                    // The request has not arrived or is complete. The kernel repeats the interrupt
                    // in the first case.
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

    /// Passes on the ioctl of an archive agent, if its caller may make it.
    fn on_call(&self, header: &InHeader, call: Unchecked) -> Result<(), Errno> {
        let Checked { op, buffer, format } =
            call.check(&identify_fully(header), &self.device.scope)?;
        if header.unique & RESENT != 0 && op.writes() {
            return Err(Errno::IO);
        }
        // The kernel does not know which ioctls write.
        if op.writes() && !self.device.is_writable.is_set(&self.device.scope.device) {
            return Err(Errno::ROFS);
        }
        self.device.in_flight().insert(header.unique, ReplyFormat::Call(format));
        if op.writes() {
            self.device.on_change();
        }
        let caller = Caller { by_number: true, ..Caller::new(0, 0, header.pid) };
        let request = Request { caller, now: wall_clock(), op, buffer };
        self.filesystem.handle_request(RequestId(header.unique), request);
        Ok(())
    }

    fn alloc_buffer(&mut self, memory: BufferSpec) -> Option<OpBuffer<Buffer>> {
        match memory {
            BufferSpec::None => None,
            BufferSpec::Output(size) => Some(OpBuffer { buf: Buffer::new(size), len: 0 }),
            BufferSpec::Payload(buf) => {
                let len = buf.len();
                Some(OpBuffer { buf, len })
            }
            BufferSpec::Received(len) if len <= COPIED_BYTES_MAX => {
                Some(OpBuffer { buf: Buffer::copy(&self.receive_buffer[..len]), len })
            }
            BufferSpec::Received(len) => {
                let fresh = self.pool.take();
                Some(OpBuffer { buf: std::mem::replace(&mut self.receive_buffer, fresh), len })
            }
        }
    }

    fn dispatch(&self, header: &InHeader, op: Op, buffer: Option<OpBuffer<Buffer>>) {
        let now = wall_clock();
        self.device.observe_request(RequestId(header.unique), header.pid, &op);
        if op.writes() {
            self.device.on_change();
        }

        let caller = identify(header, &op);
        let request = Request { caller, now, op, buffer };
        self.filesystem.handle_request(RequestId(header.unique), request);
    }
}

/// The time for the timestamps of a request.
#[must_use]
pub fn wall_clock() -> Time {
    let now = clock_gettime(ClockId::Realtime);
    Time { sec: now.tv_sec, nsec: now.tv_nsec as u32 }
}
