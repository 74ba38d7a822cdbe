//! The open directories, and the changes at which the mount looks for a lock of one.
//!
//! A change *concerns* an open directory if it changes that directory, or comes from the process
//! group that has opened it. A look takes tens of microseconds, and many programs change
//! directories that they have open. So looks get rarer while they find nothing.
//!
//! # Invariants
//!
//! * The 1st, 2nd, 4th... change that concerns a handle causes a look, and so does the first after
//!   [`LOOK_INTERVAL`] without one. Removals after a listing, as by `rm -r`, are not counted.
//! * The looks at one thread's directories take a hundredth of the time at most, after a burst.
//! * While the cluster has a handle's lock, nothing causes a look. While it refuses that, all does.

use super::PAUSE_FACTOR;
use crate::mount::continuity::{CrashState, Record};
use outrider_core::client::op::Handle;
use outrider_core::file_locks::FileLock;
use outrider_core::format::Ino;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How far a thread's looks may be ahead of their share of the time.
const BURST: Duration = Duration::from_millis(50);
/// A change is weighed for at most this many handles of its directory, and of its group.
const HANDLES_MAX: usize = 64;

/// The thread that has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Sender {
    /// Its id, or 0 if that is unknown.
    pub(super) thread: u32,
    /// Its process group, or 0.
    pub(super) group: u32,
}

/// A request that changes something.
#[derive(Debug, Clone, Copy)]
pub(super) struct Change {
    pub(super) sender: Sender,
    pub(super) dirs: [Option<Ino>; 2],
    pub(super) is_removal: bool,
}

/// What is known of a handle's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LockState {
    NotSeen,
    /// The cluster has it. Its process was last seen to have it through this descriptor.
    Held(FileLock, u32),
    /// Another host has a lock that conflicts with it.
    Refused,
}

/// A handle that may have a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) handle: Handle,
    pub(super) ino: Ino,
    pub(super) opener: u32,
    pub(super) lock: LockState,
}

#[derive(Debug)]
struct OpenDir {
    ino: Ino,
    opener: Sender,
    opened: Instant,
    is_listed: bool,
    changes: u32,
    /// The count of changes at which the next look is due.
    next_look: u32,
    last_look: Instant,
    lock: LockState,
}

impl OpenDir {
    fn candidate(&self, handle: Handle) -> Candidate {
        Candidate { handle, ino: self.ino, opener: self.opener.thread, lock: self.lock }
    }

    fn record(&self, handle: Handle) -> Record {
        let Sender { thread, group } = self.opener;
        let is_refused = self.lock == LockState::Refused;
        Record::Opener { handle, dir: self.ino, thread, group, is_refused }
    }

    /// Counts a change that concerns it. Returns whether a look is due.
    fn count(&mut self, now: Instant, change: &Change) -> bool {
        if !(self.is_listed && change.is_removal) {
            self.changes = self.changes.saturating_add(1);
        }
        self.changes >= self.next_look || now >= self.last_look + LOOK_INTERVAL
    }
}

/// The open directories of one mount.
#[derive(Debug, Default)]
pub(super) struct OpenDirs {
    handles: BTreeMap<Handle, OpenDir>,
    by_directory: BTreeSet<(Ino, Handle)>,
    by_group: BTreeSet<(u32, Handle)>,
    /// For each opener, when its looks so far will have had their pause.
    paid_until: BTreeMap<u32, Instant>,
    pub(super) crash_state: CrashState,
}

impl OpenDirs {
    pub(super) fn is_empty(&self) -> bool {
        self.handles.is_empty()
    }

    pub(super) fn open(&mut self, now: Instant, handle: Handle, ino: Ino, opener: Sender) {
        let dir = OpenDir {
            ino,
            opener,
            opened: now,
            is_listed: false,
            changes: 0,
            next_look: 1,
            last_look: now,
            lock: LockState::NotSeen,
        };
        self.crash_state.set_directory(handle, Some(dir.record(handle)));
        self.handles.insert(handle, dir);
        self.by_directory.insert((ino, handle));
        self.by_group.insert((opener.group, handle));
    }

    pub(super) fn note_listing(&mut self, handle: Handle) {
        self.handles.entry(handle).and_modify(|dir| dir.is_listed = true);
    }

    pub(super) fn close(&mut self, handle: Handle) {
        let Some(dir) = self.handles.remove(&handle) else { return };
        self.crash_state.set_directory(handle, None);
        self.by_directory.remove(&(dir.ino, handle));
        self.by_group.remove(&(dir.opener.group, handle));

        // The local lock may be that of another handle of the same process.
        if dir.lock != LockState::NotSeen {
            for other in self.handles_of(dir.ino) {
                self.handles.entry(other.handle).and_modify(|dir| dir.next_look = 0);
            }
        }
    }

    /// The directory of each handle, and when that was opened.
    pub(super) fn opened(&self) -> impl Iterator<Item = (Ino, Instant)> {
        self.handles.values().map(|dir| (dir.ino, dir.opened))
    }

    /// Counts a change. Returns the handles at which to look before it.
    pub(super) fn due(&mut self, now: Instant, change: &Change) -> Vec<Candidate> {
        let mut due = Vec::new();
        for handle in self.concerned(change) {
            let dir = self.handles.get_mut(&handle).expect("the indexes have open handles");
            let opener = dir.opener.thread;
            let is_affordable = self.paid_until.get(&opener).is_none_or(|at| *at <= now + BURST);
            let is_due = match dir.lock {
                LockState::NotSeen => dir.count(now, change) && is_affordable,
                LockState::Held(..) => false,
                LockState::Refused => true,
            };
            if is_due {
                due.push(dir.candidate(handle));
            }
        }
        due
    }

    fn concerned(&self, change: &Change) -> BTreeSet<Handle> {
        let (first, last) = (Handle(0), Handle(u64::MAX));
        let mut handles = BTreeSet::new();
        for dir in change.dirs.into_iter().flatten() {
            let of_directory = self.by_directory.range((dir, first)..=(dir, last));
            handles.extend(of_directory.take(HANDLES_MAX).map(|(_, handle)| *handle));
        }

        let group = change.sender.group;
        let of_group = self.by_group.range((group, first)..=(group, last));
        handles.extend(of_group.take(HANDLES_MAX).map(|(_, handle)| *handle));
        handles
    }

    /// Records a look at these handles, and its processor time. Until it has ended, every change
    /// that concerns them has a look of its own.
    pub(super) fn end_look(&mut self, now: Instant, looked_at: &[Candidate], cost: Duration) {
        self.paid_until.retain(|_, until| *until > now);
        for opener in BTreeSet::from_iter(looked_at.iter().map(|candidate| candidate.opener)) {
            *self.paid_until.entry(opener).or_insert(now) += PAUSE_FACTOR * cost;
        }

        for candidate in looked_at {
            if let Some(dir) = self.handles.get_mut(&candidate.handle) {
                dir.next_look = dir.changes.saturating_mul(2).max(1);
                dir.last_look = now;
            }
        }
    }

    /// Sets what is known of a handle's lock. A program that has had one may soon take it again.
    pub(super) fn set_lock(&mut self, handle: Handle, lock: LockState) {
        if let Some(dir) = self.handles.get_mut(&handle).filter(|dir| dir.lock != lock) {
            dir.lock = lock;
            dir.changes = 0;
            dir.next_look = 1;
        }
    }

    /// The handles of a directory, the oldest first.
    pub(super) fn handles_of(&self, ino: Ino) -> Vec<Candidate> {
        let all = self.by_directory.range((ino, Handle(0))..=(ino, Handle(u64::MAX)));
        let mut handles = Vec::from_iter(all.map(|(_, handle)| *handle));
        handles.sort_by_key(|handle| self.handles[handle].opened);
        handles.into_iter().map(|handle| self.handles[&handle].candidate(handle)).collect()
    }

    pub(super) fn save(&self, records: &mut Vec<Record>) {
        records.extend(self.handles.iter().map(|(handle, dir)| dir.record(*handle)));
    }

    /// The locks that the cluster has, with their descriptors.
    pub(super) fn held(&self) -> impl Iterator<Item = (FileLock, u32)> {
        self.handles.values().filter_map(|dir| match dir.lock {
            LockState::Held(lock, descriptor) => Some((lock, descriptor)),
            LockState::NotSeen | LockState::Refused => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Change, Duration, Handle, Ino, Instant, LockState, OpenDirs, Sender};

    const DIR: Ino = Ino(70);
    const HANDLE: Handle = Handle(4);
    const OPENER: Sender = Sender { thread: 10, group: 9 };
    const OTHER: Sender = Sender { thread: 20, group: 19 };
    const CREATE: Change = Change { sender: OPENER, dirs: [Some(DIR), None], is_removal: false };

    fn opened() -> (OpenDirs, Instant) {
        let (mut dirs, now) = (OpenDirs::default(), Instant::now());
        dirs.open(now, HANDLE, DIR, OPENER);
        (dirs, now)
    }

    /// Whether the change causes a look, which then costs this many microseconds.
    fn looks(dirs: &mut OpenDirs, now: Instant, change: Change, cost: u64) -> bool {
        let due = dirs.due(now, &change);
        dirs.end_look(now, &due, Duration::from_micros(cost));
        !due.is_empty()
    }

    #[test]
    fn looks_get_rarer_but_follow_each_second() {
        let (dirs, now) = &mut opened();
        let at: Vec<u32> = (1..=40).filter(|_| looks(dirs, *now, CREATE, 0)).collect();
        assert_eq!(at, [1, 2, 4, 8, 16, 32]);
        assert!(looks(dirs, *now + Duration::from_secs(1), CREATE, 0));
    }

    #[test]
    fn change_concerns_its_directory_and_the_directories_of_its_group() {
        let elsewhere = Change { dirs: [None; 2], ..CREATE };
        let first = |change| {
            let (dirs, now) = &mut opened();
            looks(dirs, *now, change, 0)
        };
        assert!(first(elsewhere) && first(Change { sender: OTHER, ..CREATE }));
        assert!(!first(Change { sender: OTHER, ..elsewhere }));
    }

    #[test]
    fn removal_of_a_tree_causes_no_look() {
        let (dirs, now) = &mut opened();
        dirs.note_listing(HANDLE);
        assert!(!(0..100).any(|_| looks(dirs, *now, Change { is_removal: true, ..CREATE }, 0)));
        assert!(looks(dirs, *now, CREATE, 0));
    }

    #[test]
    fn costly_look_pauses_only_those_of_its_opener_unless_it_was_refused() {
        let (dirs, now) = &mut opened();
        assert!(looks(dirs, *now, CREATE, 10_000) && !looks(dirs, *now, CREATE, 0));
        dirs.open(*now, Handle(8), DIR, OTHER);
        assert!(looks(dirs, *now, CREATE, 0));

        dirs.close(Handle(8));
        dirs.set_lock(HANDLE, LockState::Refused);
        assert!((0..5).all(|_| looks(dirs, *now, CREATE, 0)));
    }
}
