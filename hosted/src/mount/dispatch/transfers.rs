//! Has the movers move what the core says, and tells it when they have.
//!
//! What this module deliberately doesn't know: how data are moved.

use super::{Answers, Core, CoreHandle, FrontEnd, Signal, Starved, What, locked};
use crate::fuse::Replies;
use crate::mount::io::transfer::block_start;
use crate::mount::io::workers::{Data, Job};
use outrider_core::client::op::{RequestId, Resume, Transfer};
use outrider_hal::{BLOCK_BYTES, IoError};

/// With so many requests under way a thread for each read costs more than it spares.
const CROWD: usize = 2;

impl<H: CoreHandle> FrontEnd<H> {
    /// Has data moved; what the core says to it, if they are already, or can't be.
    #[must_use]
    pub(super) fn begin_transfer(&self, id: RequestId, transfer: Transfer) -> Answers {
        if let Some(pending) = locked(&self.pending).get(&id) {
            self.coherence.begin_transfer(id, &pending.tracked);
        }
        // Held until it is known whether there is memory: what is given back afterwards finds the
        // starved one.
        let mut starved = locked(&self.starved);
        let data = self.data(id, &transfer);
        if let Err(Missing::Memory) = data {
            starved.push_back(Starved { id, transfer });
            return Answers::new();
        }
        drop(starved);
        match data {
            Ok((base, data)) => {
                self.tally.note_transfer();
                let data = match data {
                    Data::Bytes(bytes) => {
                        let from = transfer.stretches[0].at.saturating_sub(base) as usize;
                        match self.movers.write_behind(&transfer, bytes, from) {
                            Ok(left) => return self.moved(id, left.map(Data::Bytes), Ok(())),
                            Err(bytes) => Data::Bytes(bytes),
                        }
                    }
                    data @ Data::Room(_) => return self.read(Job { id, transfer, base, data }),
                };
                self.movers.start(Job { id, transfer, base, data });
                Answers::new()
            }
            Err(Missing::Memory | Missing::Data) => {
                let resume = Resume::Transferred(Err(IoError::Unsupported));
                self.ask(|core, now| core.resume(now, id, resume)).1
            }
        }
    }

    /// The same of a read that has its room.
    fn read(&self, mut job: Job) -> Answers {
        let (id, replies) = (job.id, self.replies.get());
        job.transfer.epochs.take_if(|_| replies.is_some_and(|at| at.is_direct(id)));
        let is_in_crowd = replies.is_some_and(|at| at.count_in_flight() >= CROWD);
        match self.movers.read(job, is_in_crowd, || replies.is_some_and(Replies::step_aside)) {
            Some((data, result)) => self.moved(id, Some(data), result),
            None => Answers::new(),
        }
    }

    /// Without a lease no transfer begins, and the core ends no request that has asked for one. So
    /// those of requests that were given up fail.
    pub(super) fn withdraw_transfers(&self) {
        if self.movers.deadline().holds() {
            return;
        }
        let pending = locked(&self.pending);
        let given_up =
            pending.iter().filter(|(_, at)| self.is_failing() || at.signal == Signal::Deadly);
        let given_up: Vec<RequestId> = given_up.map(|(id, _)| *id).collect();
        drop(pending);
        for id in given_up {
            let mut starved = locked(&self.starved);
            let at = starved.iter().position(|starved| starved.id == id);
            let was_starved = at.and_then(|at| starved.remove(at)).is_some();
            drop(starved);
            let data = self.movers.withdraw(id).map(|job| job.data);
            if was_starved || data.is_some() {
                self.deliver(&mut self.moved(id, data, Err(IoError::Device)));
            }
        }
    }

    /// What is moved for a request, and where in the file it begins.
    fn data(&self, id: RequestId, transfer: &Transfer) -> Result<(u64, Data), Missing> {
        let first = transfer.stretches.first().ok_or(Missing::Data)?.at;
        let mut all = locked(&self.pending);
        match all.get_mut(&id).map(|pending| &mut pending.what) {
            Some(What::Read { at, len, room }) => {
                let bytes = room_bytes(*at, *len, transfer);
                let piece = room.take().or_else(|| self.memory.take(bytes));
                Ok((*at, Data::Room(piece.ok_or(Missing::Memory)?)))
            }
            Some(What::Write { base, data, .. }) => {
                let data = data.take().ok_or(Missing::Data)?;
                Ok((*base.get_or_insert(first), Data::Bytes(data)))
            }
            Some(What::Plain | What::Lock | What::Lookup | What::Name | What::Sized(_)) | None => {
                Err(Missing::Data)
            }
        }
    }

    /// Tells the core that data were moved, of which there may be more to move, and takes what it
    /// says to that.
    #[must_use]
    pub(super) fn moved(
        &self,
        id: RequestId,
        moved: Option<Data>,
        result: Result<(), IoError>,
    ) -> Answers {
        let mut all = locked(&self.pending);
        let left = match (all.get_mut(&id).map(|pending| &mut pending.what), moved) {
            (Some(What::Read { room, .. }), Some(Data::Room(piece))) => room.replace(piece),
            (Some(What::Write { data, .. }), Some(Data::Bytes(bytes))) => {
                *data = Some(bytes);
                None
            }
            (_, Some(Data::Room(piece))) => Some(piece),
            (_, Some(Data::Bytes(_)) | None) => None,
        };
        drop(all);
        left.into_iter().for_each(|piece| self.give(piece));
        let resumed = self.ask(|core, now| {
            core.note_behind(self.movers.is_behind());
            core.resume(now, id, Resume::Transferred(result));
        });
        resumed.1
    }
}

/// Why no data can be moved.
enum Missing {
    /// There is no room for them now.
    Memory,
    /// The request has none.
    Data,
}

/// Room for all that is to be read, if this is the first of its transfers: an end before the
/// request's is the file's, unless there were more stretches than a transfer names.
fn room_bytes(base: u64, len: u32, transfer: &Transfer) -> usize {
    let last = transfer.stretches.last().filter(|_| !transfer.stretches.is_full());
    let end = base + u64::from(len);
    let end = last.map_or(end, |last| end.min(last.at + u64::from(last.len)));
    (end - block_start(base)).next_multiple_of(BLOCK_BYTES as u64) as usize
}
