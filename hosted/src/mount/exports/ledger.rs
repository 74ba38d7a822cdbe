//! The ledger: the part of an export's state that changes with each request, in a page of shared
//! memory that outlasts the process. Its layout crosses releases.
//!
//! A guest's requests end out of order, so its queues do not show which were in flight at a crash.
//! The ledger has an *entry* for each, from which the next process repeats them. See
//! `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * Each change is one atomic store, so a kill between any two leaves a valid ledger.
//! * A request has an entry from before it starts until it is in its used ring.

use crate::sys::bundle::Fd;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use vm_memory::{FileOffset, MmapRegion, VolatileMemory};

/// Most requests of an export in flight: half of those that the client runs at once.
pub(super) const REQUESTS_MAX: usize = u64::BITS as usize;

const BYTES: usize = 4096;
/// The positions of its words. The entries come first.
const IS_OUTDATED: usize = REQUESTS_MAX;
const IS_UNSYNCED: usize = REQUESTS_MAX + 1;
const MTIME_MAX: usize = REQUESTS_MAX + 2;

/// The states of an entry. Its other fields are the used position, the queue and the head.
const TAKEN: u64 = 1;
const COMPLETING: u64 = 2;

/// A request's place in the ledger and in the guest's queues.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    slot: usize,
    pub(super) queue: usize,
    pub(super) head: u16,
}

impl Entry {
    /// Its word in the ledger. From the top, 16 bits each: state, used position, queue and head.
    fn emit(self, state: u64, position: u16) -> u64 {
        state << 48 | u64::from(position) << 32 | (self.queue as u64) << 16 | u64::from(self.head)
    }
}

/// A mapped ledger.
pub(super) struct Ledger {
    page: MmapRegion,
    /// A bit for each entry that this process has in use.
    used: u64,
}

impl Ledger {
    /// The file of an empty ledger.
    pub(super) fn create() -> io::Result<Fd> {
        Fd::with_contents(&[0; BYTES])
    }

    pub(super) fn map(file: &Fd) -> io::Result<Ledger> {
        let page = MmapRegion::from_file(FileOffset::new(file.0.try_clone()?.into(), 0), BYTES);
        Ok(Ledger { page: page.map_err(io::Error::other)?, used: 0 })
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        self.page.get_atomic_ref(8 * at).expect("it is in the page")
    }

    fn load(&self, at: usize) -> u64 {
        self.word(at).load(Ordering::Acquire)
    }

    fn store(&self, at: usize, value: u64) {
        self.word(at).store(value, Ordering::Release);
    }

    pub(super) fn has_room(&self) -> bool {
        self.used != u64::MAX
    }

    /// Records a request, for which there must be room.
    pub(super) fn add(&mut self, queue: usize, head: u16) -> Entry {
        assert!(self.has_room(), "too many requests are in flight");
        let entry = Entry { slot: self.used.trailing_ones() as usize, queue, head };
        self.used |= 1 << entry.slot;
        self.store(entry.slot, entry.emit(TAKEN, 0));
        entry
    }

    /// Removes a request, which `add` puts at this position of its used ring.
    pub(super) fn complete<R>(
        &mut self,
        entry: Entry,
        position: u16,
        add: impl FnOnce() -> R,
    ) -> R {
        // After a crash between the two stores, the position shows whether `add` has happened.
        self.store(entry.slot, entry.emit(COMPLETING, position));
        let result = add();
        self.store(entry.slot, 0);
        self.used &= !(1 << entry.slot);
        result
    }

    /// The heads of a queue's requests that are not in its used ring, which is at `position`.
    pub(super) fn unfinished(&self, queue: usize, position: u16) -> Vec<u16> {
        let mut heads = Vec::new();
        for slot in 0..REQUESTS_MAX {
            let word = self.load(slot);
            let entry = Entry { slot, queue, head: word as u16 };

            // A completion has not happened if the used ring is still at its position.
            if word == entry.emit(TAKEN, 0) || word == entry.emit(COMPLETING, position) {
                heads.push(entry.head);
            }
        }
        heads
    }

    /// Removes all requests.
    pub(super) fn clear(&mut self) {
        for slot in 0..REQUESTS_MAX {
            self.store(slot, 0);
        }
        self.used = 0;
    }

    /// Whether the connection has changed since it was saved, so that it cannot be continued.
    pub(super) fn is_outdated(&self) -> bool {
        self.load(IS_OUTDATED) != 0
    }

    pub(super) fn set_outdated(&self, is_outdated: bool) {
        self.store(IS_OUTDATED, is_outdated.into());
    }

    /// Whether a crash of the process would lose a write that has been acknowledged.
    pub(super) fn is_unsynced(&self) -> bool {
        self.load(IS_UNSYNCED) != 0
    }

    pub(super) fn set_unsynced(&self, is_unsynced: bool) {
        self.store(IS_UNSYNCED, is_unsynced.into());
    }

    /// The latest mtime or ctime, in nanoseconds, that the image can have had under its locks.
    pub(super) fn mtime_max(&self) -> i64 {
        self.load(MTIME_MAX).cast_signed()
    }

    pub(super) fn note_mtime(&self, mtime: i64) {
        self.store(MTIME_MAX, mtime.max(self.mtime_max()).cast_unsigned());
    }
}

#[cfg(test)]
mod tests {
    use super::Ledger;

    #[test]
    fn successor_repeats_exactly_the_requests_that_are_not_in_the_used_ring() {
        let file = Ledger::create().unwrap();
        let (mut ledger, successor) = (Ledger::map(&file).unwrap(), Ledger::map(&file).unwrap());
        let [_, _, last] = [(0, 0), (1, 4), (0, 9)].map(|(queue, head)| ledger.add(queue, head));
        ledger.complete(last, u16::MAX, || {
            assert_eq!(successor.unfinished(0, u16::MAX), [0, 9]);
            assert_eq!(successor.unfinished(0, 0), [0]);
        });
        assert_eq!(successor.unfinished(0, u16::MAX), [0]);
        assert_eq!(successor.unfinished(1, 0), [4]);
    }
}
