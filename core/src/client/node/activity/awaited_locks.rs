//! The cluster locks for which a mount has waited most.
//!
//! A new lock replaces the lightest and inherits its weight, as in the Space-Saving algorithm. So a
//! walk over many locks does not displace one that takes much of the time. Among equal weights, the
//! least recently used goes.

use crate::format::Ino;
use crate::format::wire::message::{AWAITED_LOCKS_MAX, AwaitedLockRecord};
use crate::lock::LockName;
use heapless::Vec;

struct Entry {
    name: LockName,
    /// The value of `events` when it was entered, and when it was last used.
    serial: u64,
    used: u64,
    waits: u64,
    waited_us: u64,
    /// The time since the last report, with that of the entries that it has replaced.
    weight_us: u64,
    /// The inode that leads a majority vote by time, and its lead.
    ino: Ino,
    lead_us: u64,
}

/// The table of those locks.
#[derive(Default)]
pub(super) struct AwaitedLocks {
    entries: Vec<Entry, AWAITED_LOCKS_MAX>,
    /// The number of waits and samples so far.
    events: u64,
}

impl AwaitedLocks {
    /// Counts a wait that begins.
    pub(super) fn count(&mut self, name: LockName, ino: Ino) {
        self.events += 1;
        self.note(name, ino, 0).waits += 1;
    }

    /// Charges a time to these locks, once to each.
    pub(super) fn charge(&mut self, time_us: u64, waits: impl Iterator<Item = (LockName, Ino)>) {
        self.events += 1;
        for (name, ino) in waits {
            self.note(name, ino, time_us);
        }
    }

    fn note(&mut self, name: LockName, ino: Ino, time_us: u64) -> &mut Entry {
        let found = self.entries.iter().position(|entry| entry.name == name);
        let at = found.unwrap_or_else(|| self.enter(name, ino));
        let entry = &mut self.entries[at];
        if core::mem::replace(&mut entry.used, self.events) != self.events {
            entry.waited_us += time_us;
            entry.weight_us += time_us;
        }
        if entry.ino == ino {
            entry.lead_us += time_us;
        } else if entry.lead_us > time_us {
            entry.lead_us -= time_us;
        } else {
            (entry.ino, entry.lead_us) = (ino, time_us - entry.lead_us);
        }
        entry
    }

    fn enter(&mut self, name: LockName, ino: Ino) -> usize {
        let serial = self.events;
        let new =
            Entry { name, serial, used: 0, waits: 0, waited_us: 0, weight_us: 0, ino, lead_us: 0 };
        let Err(new) = self.entries.push(new) else { return self.entries.len() - 1 };
        let all = self.entries.iter_mut().enumerate();
        let (at, old) = all.min_by_key(|(_, it)| (it.weight_us, it.used)).expect("it is full");
        *old = Entry { weight_us: old.weight_us, ..new };
        at
    }

    /// The totals. Weights and votes begin again, so that the table follows the load.
    pub(super) fn report(&mut self) -> Vec<AwaitedLockRecord, AWAITED_LOCKS_MAX> {
        let record = |entry: &mut Entry| {
            (entry.weight_us, entry.lead_us) = (0, 0);
            AwaitedLockRecord {
                serial: entry.serial.into(),
                ino: entry.ino.0.into(),
                waits: entry.waits.into(),
                waited_us: entry.waited_us.into(),
                name: entry.name.start().into(),
            }
        };
        self.entries.iter_mut().map(record).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{AwaitedLocks, Ino, LockName};

    #[test]
    fn contended_lock_outlasts_a_walk_and_names_its_main_inode() {
        let (mut locks, hot) = (AwaitedLocks::default(), LockName::inode(Ino(7)));
        for round in 0..10 {
            locks.count(hot, Ino(7));
            locks.charge(100, [7, 7, 8].into_iter().map(|ino| (hot, Ino(ino))));
            for ino in (0..100).map(|nth| Ino(2000 + round * 100 + nth)) {
                locks.charge(1, [(LockName::single(ino), ino)].into_iter());
            }
        }
        let first = locks.report()[0];
        assert_eq!([first.ino, first.waits, first.waited_us].map(|it| it.get()), [7, 10, 1000]);
    }
}
