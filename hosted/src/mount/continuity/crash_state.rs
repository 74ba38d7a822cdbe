//! The crash state: the little that a new process must know after this one has crashed.
//!
//! It is a memfd, which the watchdog keeps. Each slot is zeros, or the number and the fields of a
//! [`Record`] as the next process restores it. Only the program that wrote it reads it.
//!
//! # Invariants
//!
//! * Before the kernel gets a reply, the crash state has its effect: a file that may hold a lock
//!   or can be mapped, an open directory, an inode with cached pages, a handle that caches a
//!   listing, or an inode with a change.
//! * A file that can be mapped writable is added just after the reply to its open. The kernel never
//!   releases a handle that it has not received, which would restrict the inode for ever.
//! * A changed inode stays until the change is durable, or an fsync has reported its loss.
//! * A slot is written by one call within one page, so a kill does not tear it. After a failed
//!   write the crash state is void.
//! * Its lock is the last in every order.

use super::open_file::{FileState, OpenFile, Usage};
use super::record::Record;
use super::state::State;
use crate::sync::locked;
use outrider_core::client::op::{Handle, OpenAccess};
use outrider_core::format::Ino;
use outrider_core::format::reload::byte_fields;
use outrider_core::mutant;
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use zerocopy::IntoBytes;

/// Inodes in one bitmap.
const WORD: u64 = u64::BITS as u64;
/// Words in a slot.
const SLOT_WORDS: usize = 8;

/// What a slot is about. Bitmaps are named by their first inodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Head,
    File(Handle),
    Reader(Handle),
    Pages(Ino),
    Listing(Handle),
    Directory(Handle),
    Changed(Ino),
}

/// A handle on the crash state. The default has none, and records nothing.
#[derive(Debug, Clone, Default)]
pub struct CrashState(Option<Arc<Mutex<Table>>>);

#[derive(Debug)]
struct Table {
    file: File,
    /// The position and the record of each slot in use.
    slots: BTreeMap<Key, (u64, Record)>,
    free: Vec<u64>,
    /// The inodes changed since the last [`CrashState::retain_changes`] began.
    recent: BTreeMap<Ino, u64>,
    /// The records of the files whose handles the kernel has not received yet.
    opening: BTreeMap<Handle, Option<Record>>,
}

impl CrashState {
    /// An empty crash state for a process whose handles have this epoch, and its file.
    pub fn new(epoch: u16) -> io::Result<(CrashState, File)> {
        let file = File::from(memfd_create("outrider-crash-state", MemfdFlags::CLOEXEC)?);
        let (slots, free, recent, opening) = Default::default();
        let mut table = Table { file: file.try_clone()?, slots, free, recent, opening };
        table.set(
            Key::Head,
            Some(Record::KernelHandles { epoch: epoch.wrapping_add(1), serial: 0 }),
        );
        Ok((CrashState(Some(Arc::new(Mutex::new(table)))), file))
    }

    /// The state for the successor of a crashed process, from the bytes of its crash state. `None`
    /// if that is void.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Option<(u16, State)> {
        let words: Vec<u64> = byte_fields(bytes).collect();
        let ([head, slots @ ..], _) = words.as_chunks::<SLOT_WORDS>() else { return None };
        let parse = |[number, fields @ ..]: &[u64; SLOT_WORDS]| Record::parse(*number, fields).ok();
        let head @ Record::KernelHandles { epoch, .. } = parse(head)?? else { return None };
        let (mut state, mut mappable) = (State::default(), Vec::new());
        state.records.push(head);
        for slot in slots {
            let record = parse(slot)?;
            if let Some(Record::OpenFile { handle, file: OpenFile { ino, .. } }) = record
                && Usage::of(handle) == Usage::ReadWrite
            {
                mappable.push(Record::PageUser { ino, handle, access: OpenAccess::ReadWrite });
            }
            match record {
                Some(reader @ Record::PageUser { .. }) => mappable.push(reader),
                record => state.records.extend(record),
            }
        }
        // These follow the pages, as in a reload.
        state.records.extend(mappable);
        Some((epoch, state))
    }

    /// Records an open file, which a crash loses. `None` removes it.
    pub(in crate::mount) fn set_file(&self, handle: Handle, file: Option<&OpenFile>) {
        let record = file.map(|file| {
            let state = FileState::Lost { held_lock: file.has_locked };
            Record::OpenFile { handle, file: OpenFile { state, has_error: false, ..*file } }
        });
        // A lock request shows that the kernel has the handle.
        let may_wait = file.is_some_and(|file| !file.has_locked);
        self.with(|table| match table.opening.remove(&handle) {
            Some(_) if may_wait => _ = table.opening.insert(handle, record),
            Some(_) | None => table.set(Key::File(handle), record),
        });
    }

    /// Holds back the record of a new handle until [`end_open`](Self::end_open).
    pub(in crate::mount) fn begin_open(&self, handle: Handle) {
        self.with(|table| _ = table.opening.insert(handle, None));
    }

    /// The reply with this handle has been written.
    pub(in crate::mount) fn end_open(&self, handle: Handle) {
        self.with(|table| {
            if let Some(record) = table.opening.remove(&handle) {
                table.set(Key::File(handle), record);
            }
        });
    }

    /// Records the file of a read-only handle, through which a program reaches pages without a
    /// request. `None` removes it.
    pub(in crate::mount) fn set_reader(&self, handle: Handle, ino: Option<Ino>) {
        mutant!(CrashForgetsReaders => return);
        let record = ino.map(|ino| Record::PageUser { ino, handle, access: OpenAccess::Read });
        self.with(|table| table.set(Key::Reader(handle), record));
    }

    /// Records which of 64 inodes have pages, and which may have dirty ones.
    pub(in crate::mount) fn set_pages(&self, word: u64, cached: u64, writable: u64) {
        let first = Ino(word * WORD);
        let record = (cached | writable != 0).then_some(Record::Pages { first, cached, writable });
        self.with(|table| table.set(Key::Pages(first), record));
    }

    /// Records the directory of a handle that caches its listing. `None` removes it.
    pub(in crate::mount) fn set_listing(&self, handle: Handle, dir: Option<Ino>) {
        let record = dir.map(|dir| Record::Listing { dir, handle });
        self.with(|table| table.set(Key::Listing(handle), record));
    }

    /// Records the opener of a directory, which may lock it without a request. `None` removes it.
    pub(in crate::mount) fn set_directory(&self, handle: Handle, opener: Option<Record>) {
        self.with(|table| table.set(Key::Directory(handle), opener));
    }

    /// Records a change that has been executed.
    pub(in crate::mount) fn note_change(&self, ino: Ino) {
        self.with(|table| {
            let (first, bit) = place(ino);
            *table.recent.entry(first).or_default() |= bit;
            let before = table.slots.get(&Key::Changed(first)).and_then(changes);
            table.set_changes(first, before.map_or(0, |(_, bits)| bits) | bit);
        });
    }

    /// Forgets the changed inodes, except those that `at_risk` returns, or that change meanwhile.
    pub fn retain_changes(&self, at_risk: impl FnOnce() -> Vec<Ino>) {
        self.with(|table| table.recent.clear());
        let at_risk = if self.0.is_some() { at_risk() } else { return };
        self.with(|table| {
            let old = table.slots.range(Key::Changed(Ino(0))..);
            let old = old.filter_map(|(_, slot)| Some((changes(slot)?.0, 0)));
            let mut kept: BTreeMap<Ino, u64> = old.chain(table.recent.clone()).collect();
            for (first, bit) in at_risk.into_iter().map(place) {
                *kept.entry(first).or_default() |= bit;
            }
            kept.into_iter().for_each(|(first, bits)| table.set_changes(first, bits));
        });
    }

    fn with(&self, change: impl FnOnce(&mut Table)) {
        if let Some(table) = &self.0 {
            change(&mut locked(table));
        }
    }
}

/// The first inode of an inode's bitmap, and its bit there.
fn place(ino: Ino) -> (Ino, u64) {
    (Ino(ino.0 - ino.0 % WORD), 1 << (ino.0 % WORD))
}

/// The bitmap of changed inodes in a slot.
fn changes((_, record): &(u64, Record)) -> Option<(Ino, u64)> {
    if let Record::Unreported { first, bits } = *record { Some((first, bits)) } else { None }
}

impl Table {
    fn set_changes(&mut self, first: Ino, bits: u64) {
        self.set(Key::Changed(first), (bits != 0).then_some(Record::Unreported { first, bits }));
    }

    /// Sets a slot's record. `None` frees it.
    fn set(&mut self, key: Key, record: Option<Record>) {
        let old = self.slots.get(&key);
        if old.map(|(_, old)| old) == record.as_ref() {
            return;
        }
        let at = old.map(|(at, _)| *at).or_else(|| self.free.pop());
        let (at, mut slot) = (at.unwrap_or(self.slots.len() as u64), [0; SLOT_WORDS]);
        if let Some(record) = record {
            let mut fields = Vec::new();
            slot[0] = record.emit(&mut fields);
            slot[1..=fields.len()].copy_from_slice(&fields);
            self.slots.insert(key, (at, record));
        } else {
            self.slots.remove(&key);
            self.free.push(at);
        }
        let slot = slot.map(u64::to_le);
        if self.file.write_all_at(slot.as_bytes(), at * size_of_val(&slot) as u64).is_err() {
            // This needs no memory, and removes the head for good.
            let _ = self.file.set_len(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mount::continuity::open_file::SERIAL_BITS;

    fn open(ino: u64, user: u32, has_locked: bool) -> OpenFile {
        OpenFile { has_locked, ..OpenFile::new(Ino(ino), user, FileState::Open(Handle(9))) }
    }

    fn read(bytes: &[u8]) -> Option<(u16, Vec<Record>)> {
        CrashState::read(bytes).map(|(epoch, state)| (epoch, state.records))
    }

    #[test]
    fn successor_learns_what_is_open_cached_and_at_risk() {
        let (crash_state, file) = CrashState::new(u16::MAX).unwrap();
        crash_state.set_file(Handle(1), Some(&open(5, 7, false)));
        crash_state.set_file(Handle(2), Some(&open(6, 8, true)));
        crash_state.set_file(Handle(1), None);
        crash_state.set_pages(1, 3, 1);
        [65, 66, 200].into_iter().for_each(|ino| crash_state.note_change(Ino(ino)));
        crash_state.retain_changes(|| {
            crash_state.note_change(Ino(67));
            vec![Ino(65)]
        });
        let mut bytes = [0; 5 * 64];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let file = OpenFile { state: FileState::Lost { held_lock: true }, ..open(6, 8, true) };
        let expected = vec![
            Record::KernelHandles { epoch: 0, serial: 0 },
            Record::Pages { first: Ino(64), cached: 3, writable: 1 },
            Record::OpenFile { handle: Handle(2), file },
            Record::Unreported { first: Ino(64), bits: 0b1010 },
        ];
        assert_eq!(read(&bytes), Some((0, expected)));
        assert_eq!(read(&[0; 64]), None);
    }

    fn successor_learns_of_open_readers() -> bool {
        let (crash_state, file) = CrashState::new(0).unwrap();
        crash_state.set_reader(Handle(1), Some(Ino(5)));
        crash_state.set_reader(Handle(2), Some(Ino(6)));
        crash_state.set_pages(0, 3 << 5, 0);
        crash_state.set_reader(Handle(2), None);

        let mut bytes = [0; 5 * 64];
        let len = file.read_at(&mut bytes, 0).unwrap();
        let expected = [
            Record::Pages { first: Ino(0), cached: 3 << 5, writable: 0 },
            Record::PageUser { ino: Ino(5), handle: Handle(1), access: OpenAccess::Read },
        ];
        read(&bytes[..len]).unwrap().1[1..] == expected
    }

    #[test]
    fn open_readers_follow_their_pages() {
        assert!(successor_learns_of_open_readers());
    }

    #[cfg(debug_assertions)]
    #[test]
    fn forgotten_reader_is_caught() {
        mutant::activate(Some(mutant::Mutant::CrashForgetsReaders));
        assert!(!successor_learns_of_open_readers());
    }

    #[test]
    fn successor_learns_only_of_handles_that_the_kernel_has_received() {
        let (crash_state, file) = CrashState::new(0).unwrap();
        let handles = [1, 2, 3].map(|it| Handle((Usage::ReadWrite as u64) << SERIAL_BITS | it));
        for handle in handles {
            crash_state.begin_open(handle);
            crash_state.set_file(handle, Some(&open(5, 7, false)));
        }
        // This release overtakes the thread that has replied.
        crash_state.set_file(handles[0], None);
        crash_state.end_open(handles[0]);
        crash_state.end_open(handles[1]);
        let mut bytes = [0; 5 * 64];
        let len = file.read_at(&mut bytes, 0).unwrap();
        let file = OpenFile::new(Ino(5), 7, FileState::Lost { held_lock: false });
        let expected = vec![
            Record::KernelHandles { epoch: 1, serial: 0 },
            Record::OpenFile { handle: handles[1], file },
            Record::PageUser { ino: Ino(5), handle: handles[1], access: OpenAccess::ReadWrite },
        ];
        assert_eq!(read(&bytes[..len]), Some((1, expected)));
    }
}
