//! Execution of the transfers that the client requests: their buffers, the hand-off to the I/O
//! workers, and resumption of the client.

use super::internal::is_internal;
use super::pending::{RequestKind, Signal};
use super::{Answers, Client, ClientHandle, Dispatcher, Starved};
use crate::fuse::{Buffer, Replies};
use crate::mount::buffers::PoolBuf;
use crate::mount::io::cache::Destination;
use crate::mount::io::transfer::block_start;
use crate::mount::io::workers::{Accepted, Data, Finished, Job};
use crate::sync::locked;
use outrider_core::client::op::{Direction, RequestId, Resume, Transfer};
use outrider_core::format::extent::Extent;
use outrider_hal::{BLOCK_BYTES, IoError};
use std::ops::Range;

/// From this many requests in flight, a thread for each small read costs more than io_uring.
const BUSY_REQUESTS: usize = 2;

impl<H: ClientHandle> Dispatcher<H> {
    /// Lets the data cache use up to this many bytes of free memory too.
    pub fn extend_data_cache(&self, bytes: u64) -> std::io::Result<()> {
        self.workers.device().cache.extend(bytes)
    }

    /// Whether it may use free memory.
    pub fn is_data_cache_extended(&self) -> bool {
        self.workers.device().cache.is_extended()
    }

    /// Gives that memory back, while requests go on.
    pub fn shrink_data_cache(&self) {
        self.workers.device().cache.shrink();
    }

    /// Starts a transfer. Returns the client's next answers if it finished or failed at once.
    #[must_use]
    pub(super) fn begin_transfer(&self, id: RequestId, mut transfer: Transfer) -> Answers {
        transfer.epochs.take_if(|_| self.replies.get().is_some_and(|at| at.is_direct(id)));
        if transfer.direction == Direction::Zero {
            return self.begin_zeroing(id, transfer);
        }
        let (mut read_len, mut to) = (None, Destination::Caller);
        if let Some(pending) = locked(&self.pending).get_mut(&id) {
            if let (RequestKind::Read { at, len, .. }, Some(first)) =
                (&pending.kind, transfer.ranges.first())
            {
                read_len = at.checked_sub(first.at).map(|widened| widened + u64::from(*len));
            }
            if pending.tracked.is_paged_read() {
                to = Destination::PageCache;
            }
            if transfer.direction != Direction::Sum {
                self.coherence.begin_transfer(id, &pending.tracked);
                pending.copying.iter_mut().for_each(|copying| copying.note_transfer(&transfer));
            }
        }
        // Held across the allocation, so that a buffer freed after a failure finds this transfer in
        // `starved`.
        let mut starved = locked(&self.starved);
        let data = self.take_buffer(id, &transfer);
        if let Err(Missing::Memory) = data {
            starved.push_back(Starved { id, transfer });
            return Answers::new();
        }
        drop(starved);
        match data {
            Ok((base, data)) => {
                self.stats.note_transfer();
                self.begin_sums(id, &transfer, base, &data);
                let job = Job { id, ino: Some(transfer.ino), transfer, base, data, to };
                match job.data {
                    Data::Read(_) => self.begin_read(job, read_len),
                    Data::Write(_) | Data::Zeros(_) => self.begin_write(job),
                }
            }
            Err(Missing::Memory | Missing::Data) => {
                let resume = Resume::Transferred(Err(IoError::Unsupported));
                self.call_client(|client, now| client.resume(now, id, resume)).1
            }
        }
    }

    /// Starts a write of zeros, which leaves the request's own buffer alone.
    fn begin_zeroing(&self, id: RequestId, transfer: Transfer) -> Answers {
        let (base, zeros) = (transfer.ranges[0].at, Buffer::new(transfer.ranges[0].len as usize));
        let (ino, to) = (Some(transfer.ino), Destination::Caller);
        self.begin_write(Job { id, ino, transfer, base, data: Data::Zeros(zeros), to })
    }

    /// Starts the transfer of a write that has its data.
    fn begin_write(&self, job: Job) -> Answers {
        let id = job.id;
        if is_internal(id) {
            // If an acknowledged write failed, the whole mount would have to withdraw.
            self.workers.start(job);
        } else if let Some(Accepted(left)) = self.workers.write(job, &self.mapper(id)) {
            return self.end_transfer(id, left, Ok(()));
        }
        Answers::new()
    }

    /// Maps blocks of a request's file for readahead, during its transfer.
    fn mapper(&self, id: RequestId) -> impl Fn(Range<u64>) -> (Vec<Extent>, u64) {
        move |blocks| self.client.with(|client, now| client.map_ahead(now, id, blocks))
    }

    /// Starts the transfer of a read that has its buffer. A request's first transfer comes with the
    /// number of bytes from its start to the end of the request.
    fn begin_read(&self, job: Job, len: Option<u64>) -> Answers {
        let (id, replies) = (job.id, self.replies.get());
        let is_busy =
            replies.is_some_and(|at| at.count_in_flight() >= BUSY_REQUESTS + self.waiters.count());
        if let Some(len) = len {
            self.workers.read_ahead(&job, len, is_busy, &self.mapper(id));
        }
        match self.workers.read(job, is_busy, || replies.is_some_and(Replies::hand_off)) {
            Some((data, result)) => self.end_transfer(id, Some(data), result),
            None => Answers::new(),
        }
    }

    /// Fails the queued transfers of cancelled requests if the lease has expired. Without a lease
    /// no transfer starts, and the client completes no request that waits for one.
    pub(super) fn withdraw_transfers(&self) {
        if self.workers.deadline().allows_io() {
            return;
        }
        let pending = locked(&self.pending);
        let cancelled =
            pending.iter().filter(|(_, at)| self.is_failing() || at.signal == Signal::Fatal);
        let cancelled: Vec<RequestId> = cancelled.map(|(id, _)| *id).collect();
        drop(pending);
        for id in cancelled {
            let mut starved = locked(&self.starved);
            let at = starved.iter().position(|starved| starved.id == id);
            let was_starved = at.and_then(|at| starved.remove(at)).is_some();
            drop(starved);
            let data = self.workers.withdraw(id).map(|job| job.data);
            if was_starved || data.is_some() {
                self.handle_answers(&mut self.end_transfer(id, data, Err(IoError::Device)));
            }
        }
    }

    /// Undoes the transfers of a request that the client has given back without a result. It may
    /// now wait for a long time, so it keeps neither a buffer nor an invalidation waiting.
    pub(super) fn abandon_transfer(&self, id: RequestId) {
        let retries = match locked(&self.pending).get(&id) {
            Some(pending) => self.coherence.abandon_transfer(id, &pending.tracked),
            None => Vec::new(),
        };
        for retry in retries {
            self.defer(retry);
        }

        self.free_read_buffer(id);
    }

    /// Frees the buffer of a read that has left the client, and is to be submitted again.
    pub(super) fn free_read_buffer(&self, id: RequestId) {
        let held = match locked(&self.pending).get_mut(&id).map(|pending| &mut pending.kind) {
            Some(RequestKind::Read { buf, .. }) => buf.take(),
            _ => None,
        };
        if let Some(buf) = held {
            self.release_buffer(buf);
        }
    }

    /// Frees a buffer, and retries the transfers that wait for one.
    pub(super) fn release_buffer(&self, pooled: PoolBuf) {
        self.buffers.release(pooled);
        let starved = std::mem::take(&mut *locked(&self.starved));
        for Starved { id, transfer } in starved {
            self.handle_answers(&mut self.begin_transfer(id, transfer));
        }
    }

    /// Takes or allocates a request's data buffer. Returns it with the request's file offset.
    fn take_buffer(&self, id: RequestId, transfer: &Transfer) -> Result<(u64, Data), Missing> {
        let first = transfer.ranges.first().ok_or(Missing::Data)?.at;
        let mut all = locked(&self.pending);
        match all.get_mut(&id).map(|pending| &mut pending.kind) {
            Some(RequestKind::Read { at, len, base, buf }) => {
                if first <= *at {
                    *base = first;
                }
                let end = at.saturating_add((*len).into()).min(transfer.file_bytes);
                let bytes = read_buffer_bytes(*base, end, transfer);
                // The file may have grown before a new client repeats the read.
                if let Some(short) = buf.take_if(|buf| buf.len() < bytes) {
                    self.buffers.release(short);
                }
                let pooled = buf.take().or_else(|| self.buffers.take(bytes));
                Ok((*base, Data::Read(pooled.ok_or(Missing::Memory)?)))
            }
            Some(_) if transfer.direction == Direction::Sum => {
                let pooled = self.buffers.take(read_buffer_bytes(first, first, transfer));
                Ok((first, Data::Read(pooled.ok_or(Missing::Memory)?)))
            }
            Some(RequestKind::Write { base, data, .. }) => {
                let data = data.take().ok_or(Missing::Data)?;
                Ok((*base.get_or_insert(first), Data::Write(data)))
            }
            Some(
                RequestKind::Plain
                | RequestKind::Lock
                | RequestKind::Watch
                | RequestKind::Lookup
                | RequestKind::Opendir
                | RequestKind::RemovesName
                | RequestKind::Sized(_),
            )
            | None => Err(Missing::Data),
        }
    }

    /// Returns the buffer to its request, which may need further transfers, and resumes the client.
    /// Returns the client's answers.
    #[must_use]
    pub(super) fn end_transfer(
        &self,
        id: RequestId,
        returned: Option<Data>,
        result: Result<(), IoError>,
    ) -> Answers {
        let resume = self.end_sums(id, returned.as_ref(), result);
        self.return_buffer(id, returned);
        self.resume_transfers([(id, resume)])
    }

    /// Like [`end_transfer`](Self::end_transfer) for several reads, with one call into the client.
    #[must_use]
    pub(super) fn end_reads(&self, reads: Vec<Finished>) -> Answers {
        let mut results = Vec::with_capacity(reads.len());
        for (id, data, result) in reads {
            results.push((id, self.end_sums(id, Some(&data), result)));
            self.return_buffer(id, Some(data));
        }
        self.resume_transfers(results)
    }

    fn return_buffer(&self, id: RequestId, returned: Option<Data>) {
        let mut all = locked(&self.pending);
        let left = match (all.get_mut(&id).map(|pending| &mut pending.kind), returned) {
            (Some(RequestKind::Read { buf, .. }), Some(Data::Read(pooled))) => buf.replace(pooled),
            (Some(RequestKind::Write { data, .. }), Some(Data::Write(bytes))) => {
                *data = Some(bytes);
                None
            }
            (_, Some(Data::Read(pooled))) => Some(pooled),
            (_, Some(Data::Write(_) | Data::Zeros(_)) | None) => None,
        };
        drop(all);
        left.into_iter().for_each(|pooled| self.release_buffer(pooled));
    }

    pub(super) fn resume_transfers(
        &self,
        results: impl IntoIterator<Item = (RequestId, Resume)>,
    ) -> Answers {
        let resumed = self.run_request(|client, now| {
            client.note_write_behind(self.workers.has_pending_writes());
            for (id, resume) in results {
                client.resume(now, id, resume);
            }
        });
        resumed.1
    }
}

/// The reason why a transfer cannot start.
enum Missing {
    /// The pool has no free buffer.
    Memory,
    /// The request has no data to transfer.
    Data,
}

/// The buffer size for a whole read from `base` to `end`, of which this is one transfer.
fn read_buffer_bytes(base: u64, end: u64, transfer: &Transfer) -> usize {
    let whole = transfer
        .sums
        .map_or(end, |unit| end.next_multiple_of(unit.bytes()).min(transfer.file_bytes));
    let end =
        transfer.ranges.iter().map(|range| range.at + u64::from(range.len)).fold(whole, u64::max);
    (end - block_start(base)).next_multiple_of(BLOCK_BYTES as u64) as usize
}
