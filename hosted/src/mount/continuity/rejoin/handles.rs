//! The table of open files: the kernel's handles, which outlive a client, and the client's.
//!
//! ```text
//!            eviction, read-only                 first use, or in the background
//!   Open ------------------------> Detached <-----------------------------------> Reopening
//!    | ^                                          the file is gone, or eviction       |
//!    | +------------------------------------------------------------------------------+
//!    +---- eviction, writable or locked ----> Lost
//! ```
//!
//! # Invariants
//!
//! * A kernel handle is never reused. It holds the process's *epoch*, the [`Usage`] and a serial
//!   number, so a process can classify a handle of its predecessor without having its table.
//! * A lost file stays lost until the kernel releases it.

use crate::mount::continuity::open_file::{FileState, OpenFile, SERIAL_BITS, Usage};
use crate::mount::continuity::{CrashState, Record};
use outrider_core::client::op::Handle;
use outrider_core::format::Ino;
use outrider_core::mutant;
use std::collections::BTreeMap;
use std::ops::Bound;

const EPOCH_SHIFT: u32 = 48;
const SERIAL_MASK: u64 = (1 << SERIAL_BITS) - 1;

/// The open files of a kernel.
#[derive(Debug, Default)]
pub struct Handles {
    epoch: u16,
    serial: u64,
    files: BTreeMap<Handle, OpenFile>,
    /// The number of lost files.
    lost: u64,
    /// For each inode, its lost files that can be mapped writable, and those that held a lock.
    mappable: Counts<Ino>,
    locked: Counts<Ino>,
    /// The lost locks of programs, without those of the mount's own exports.
    program_locks: Counts<LostLock>,
    /// It increases whenever those change.
    program_locks_version: u64,
    /// Has the files that a successor could not classify by their handles alone.
    crash_state: CrashState,
}

/// A file through which a program held a lock at an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LostLock {
    pub(super) ino: Ino,
    /// The user that opened it.
    pub(super) user: u32,
}

#[derive(Debug)]
struct Counts<K>(BTreeMap<K, u64>);

impl<K> Default for Counts<K> {
    fn default() -> Counts<K> {
        Counts(BTreeMap::new())
    }
}

impl<K: Ord + Copy> Counts<K> {
    fn change(&mut self, key: K, by: i64) {
        let count = self.0.entry(key).or_default();
        *count = count.strict_add_signed(by);
        if *count == 0 {
            self.0.remove(&key);
        }
    }
}

impl Handles {
    /// An empty table. Each process that takes over a connection without its table needs a new
    /// `epoch`.
    #[must_use]
    pub fn new(epoch: u16) -> Handles {
        Handles { epoch, ..Handles::default() }
    }

    /// An empty table whose handles follow a predecessor's last serial number.
    pub(super) fn continuing(epoch: u16, serial: u64) -> Handles {
        Handles { serial, ..Handles::new(epoch) }
    }

    pub(super) fn save(&self, records: &mut Vec<Record>) {
        // A restore counts the files again.
        let Handles {
            epoch,
            serial,
            ref files,
            lost: _,
            mappable: _,
            locked: _,
            program_locks: _,
            program_locks_version: _,
            crash_state: _,
        } = *self;
        records.push(Record::KernelHandles { epoch, serial });
        records.extend(files.iter().map(|(&handle, &file)| Record::OpenFile { handle, file }));
    }

    pub(super) fn set_crash_state(&mut self, crash_state: CrashState) {
        self.crash_state = crash_state;
        self.files.iter().for_each(|(handle, file)| self.reflect(*handle, file, true));
    }

    /// Updates the crash state, if the file belongs there.
    fn reflect(&self, handle: Handle, file: &OpenFile, is_open: bool) {
        if file.has_locked || Usage::of(handle) == Usage::ReadWrite {
            self.crash_state.set_file(handle, is_open.then_some(file));
        }
    }

    /// The epoch of new handles.
    #[must_use]
    pub fn epoch(&self) -> u16 {
        self.epoch
    }

    /// All open files, by kernel handle.
    pub fn iter(&self) -> impl Iterator<Item = (Handle, OpenFile)> + '_ {
        self.files.iter().map(|(handle, file)| (*handle, *file))
    }

    /// Adds a file under a handle that the kernel already has, or replaces it.
    pub fn insert(&mut self, handle: Handle, file: OpenFile) {
        if self.is_own(handle) {
            self.serial = self.serial.max(handle.0 & SERIAL_MASK);
        }
        self.reflect(handle, &file, true);
        self.count(handle, &file, 1);
        if let Some(old) = self.files.insert(handle, file) {
            self.count(handle, &old, -1);
            // A directory leaves the crash state when it is unlocked.
            if old.has_locked && !file.has_locked {
                self.reflect(handle, &old, false);
            }
        }
    }

    /// Adds a file, and returns its new kernel handle.
    pub(super) fn add(&mut self, usage: Usage, file: OpenFile) -> Handle {
        let kind = u64::from(self.epoch) << EPOCH_SHIFT | (usage as u64) << SERIAL_BITS;
        let handle = Handle(kind | (self.serial + 1) & SERIAL_MASK);
        if usage == Usage::ReadWrite {
            self.crash_state.begin_open(handle);
        }
        self.insert(handle, file);
        handle
    }

    pub(super) fn remove(&mut self, handle: Handle) {
        if let Some(file) = self.files.remove(&handle) {
            self.reflect(handle, &file, false);
            self.count(handle, &file, -1);
        }
    }

    /// Changes a file, if it is still open.
    pub(super) fn update(&mut self, handle: Handle, change: impl FnOnce(&mut OpenFile)) {
        if let Some(mut file) = self.files.get(&handle).copied() {
            change(&mut file);
            self.insert(handle, file);
        }
    }

    /// The file of a request. A handle of an earlier process is added to the table.
    pub(super) fn find(&mut self, handle: Handle, ino: Ino, user: u32) -> Option<OpenFile> {
        if let Some(file) = self.files.get(&handle) {
            return (file.ino == ino).then_some(*file);
        }
        let state = after_eviction(Usage::of(handle), false);
        let file = OpenFile { has_error: true, ..OpenFile::new(ino, user, state) };
        (!self.is_own(handle)).then(|| self.insert(handle, file)).map(|()| file)
    }

    /// The first detached file after this handle.
    pub(super) fn next_detached(&self, after: Handle) -> Option<(Handle, OpenFile)> {
        let mut later = self.files.range((Bound::Excluded(after), Bound::Unbounded));
        later.find(|(_, file)| file.state == FileState::Detached).map(|(at, file)| (*at, *file))
    }

    /// Whether a file is lost.
    pub(in crate::mount) fn is_lost(&self, handle: Handle) -> bool {
        self.files.get(&handle).is_some_and(|file| matches!(file.state, FileState::Lost { .. }))
    }

    /// The number of lost files that are still open.
    pub(super) fn lost(&self) -> u64 {
        self.lost
    }

    /// Whether a mapping of a lost file can store into this inode's pages.
    pub(super) fn has_lost_mapping(&self, ino: Ino) -> bool {
        mutant!(LostPagesWritten => return false);
        self.mappable.0.contains_key(&ino)
    }

    /// Whether a file of this inode has lost a lock, and is still open.
    pub(super) fn has_lost_lock(&self, ino: Ino) -> bool {
        self.locked.0.contains_key(&ino)
    }

    /// The inodes for which that is so.
    pub(super) fn lost_locks(&self) -> impl ExactSizeIterator<Item = Ino> + '_ {
        self.locked.0.keys().copied()
    }

    /// The first lost lock of a program after this one, or the first of all.
    pub(super) fn next_program_lock(&self, after: Option<LostLock>) -> Option<LostLock> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.program_locks.0.range((start, Bound::Unbounded)).next().map(|(lock, _)| *lock)
    }

    /// A number that changes whenever the lost locks of programs do.
    pub(super) fn program_locks_version(&self) -> u64 {
        self.program_locks_version
    }

    fn is_own(&self, handle: Handle) -> bool {
        handle.0 >> EPOCH_SHIFT == u64::from(self.epoch)
    }

    fn count(&mut self, handle: Handle, file: &OpenFile, by: i64) {
        let FileState::Lost { held_lock } = file.state else { return };
        self.lost = self.lost.strict_add_signed(by);
        if Usage::of(handle) == Usage::ReadWrite {
            self.mappable.change(file.ino, by);
        }
        if held_lock {
            self.locked.change(file.ino, by);
        }
        if held_lock && file.has_locked {
            self.program_locks.change(LostLock { ino: file.ino, user: file.user }, by);
            self.program_locks_version += 1;
        }
    }
}

/// The state of a file whose client is gone.
pub(super) fn after_eviction(usage: Usage, held_lock: bool) -> FileState {
    mutant!(LostLockIgnored => let held_lock = false);
    mutant!(OldHandleWrites if !held_lock => return FileState::Detached);
    match held_lock || usage.writes() {
        true => FileState::Lost { held_lock },
        false => FileState::Detached,
    }
}

#[cfg(test)]
mod tests {
    use super::{FileState, Handle, Handles, Ino, OpenFile, Usage};

    const USAGES: [Usage; 4] = [Usage::List, Usage::Read, Usage::Write, Usage::ReadWrite];

    #[test]
    fn handle_of_an_earlier_process_is_classified_without_its_table() {
        let (mut earlier, mut later) = (Handles::new(u16::MAX), Handles::new(0));
        let file = OpenFile::new(Ino(5), 0, FileState::Open(Handle(1)));
        let handles = USAGES.map(|usage| earlier.add(usage, file));
        assert_eq!(handles.map(Usage::of), USAGES);
        let lost = FileState::Lost { held_lock: false };
        let states = handles.map(|handle| later.find(handle, Ino(5), 0).unwrap().state);
        assert_eq!(states, [FileState::Detached, FileState::Detached, lost, lost]);
        earlier.remove(handles[1]);
        assert_eq!(earlier.find(handles[1], Ino(5), 0), None, "a closed handle is invalid");
        assert_eq!(earlier.find(handles[0], Ino(6), 0), None, "so is another inode's");
    }

    #[test]
    fn inode_is_restricted_until_its_last_lost_file_is_closed() {
        let mut handles = Handles::default();
        let file = OpenFile::new(Ino(5), 0, FileState::Lost { held_lock: true });
        let all: Vec<_> = (0..100_000).map(|_| handles.add(Usage::ReadWrite, file)).collect();
        for handle in all {
            assert!(handles.has_lost_mapping(Ino(5)) && handles.has_lost_lock(Ino(5)));
            handles.remove(handle);
        }
        assert!(!handles.has_lost_mapping(Ino(5)) && !handles.has_lost_lock(Ino(5)));
        assert_eq!(handles.lost(), 0);
    }
}
