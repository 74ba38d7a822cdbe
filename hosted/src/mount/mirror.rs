//! The mirror: the little that a new process must know after this one has crashed.
//!
//! It is a memfd, which the watchdog keeps. It has slots of four words: a kind, a key, and two
//! values. Only the program that wrote it reads it.
//!
//! # Invariants
//!
//! * Before the kernel gets a reply, the mirror has its effect: a file that may hold a lock, an
//!   inode with cached pages, a handle that caches a listing, or an inode with a change.
//! * A file that can be mapped writable is added just after the reply to its open. The kernel never
//!   releases a handle that it has not received, which would restrict the inode for ever.
//! * A changed inode stays until the change is durable, or an fsync has reported its loss.
//! * A slot is written by one call within one page, so a kill does not tear it. After a failed
//!   write the mirror is void.
//! * Its lock is the last in every order.

use super::state::State;
use crate::sync::locked;
use outrider_core::client::op::Handle;
use outrider_core::format::Ino;
use outrider_core::format::handover::{Tag, byte_fields};
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use zerocopy::IntoBytes;

/// Inodes in one bitmap.
const WORD: u64 = u64::BITS as u64;

/// The kinds of slots. In the first, the key is the epoch of the process's handles.
const HEAD: u64 = 1;
/// A kernel handle; its inode; its user, and flags in the high half.
const FILE: u64 = 2;
/// The first of 64 inodes; a bit for each that has pages; a bit for each whose pages may be dirty.
const PAGES: u64 = 3;
/// A kernel handle that caches a listing; its directory.
const LISTING: u64 = 4;
/// The first of 64 inodes; a bit for each that was changed.
const CHANGED: u64 = 5;
/// The access of a [`Tag::PageUser`] that can be mapped writable.
const READ_WRITE: u64 = 4;
/// Flags in the second value of a [`FILE`].
const HAS_LOCKED: u64 = 1 << 32;
const IS_MAPPABLE: u64 = 1 << 33;

/// A handle on the mirror. The default has none, and records nothing.
#[derive(Debug, Clone, Default)]
pub struct Mirror(Option<Arc<Mutex<Table>>>);

/// What the mirror has of an open file.
#[derive(Debug, Clone, Copy)]
pub(super) struct MirroredFile {
    pub(super) ino: Ino,
    pub(super) user: u32,
    pub(super) has_locked: bool,
    /// It is open for reading and writing.
    pub(super) is_mappable: bool,
}

#[derive(Debug)]
struct Table {
    file: File,
    /// The position and the values of each slot in use, by kind and key.
    slots: BTreeMap<(u64, u64), (u64, [u64; 2])>,
    free: Vec<u64>,
    /// The inodes changed since the last [`Mirror::retain_changes`] began.
    recent: BTreeMap<u64, u64>,
    /// The values of the files whose handles the kernel has not received yet.
    opening: BTreeMap<Handle, [u64; 2]>,
}

impl Mirror {
    /// An empty mirror for a process whose handles have this epoch, and its file.
    pub fn new(epoch: u16) -> io::Result<(Mirror, File)> {
        let file = File::from(memfd_create("outrider-mirror", MemfdFlags::CLOEXEC)?);
        let (slots, free, recent, opening) = Default::default();
        let mut table = Table { file: file.try_clone()?, slots, free, recent, opening };
        table.set((HEAD, epoch.into()), [1, 0]);
        Ok((Mirror(Some(Arc::new(Mutex::new(table)))), file))
    }

    /// The state for the successor of a crashed process, from the bytes of its mirror. `None` if
    /// that is void.
    #[must_use]
    pub fn read(bytes: &[u8]) -> Option<(u16, State)> {
        let words: Vec<u64> = byte_fields(bytes).collect();
        let ([[HEAD, epoch, ..], slots @ ..], _) = words.as_chunks::<4>() else { return None };
        let (epoch, mut state) = (u16::try_from(*epoch).ok()?.wrapping_add(1), State::default());
        state.push(Tag::KernelHandles, &[epoch.into(), 0]);
        for &[kind, key, first, second] in slots {
            let (user, has_locked) = (second & u64::from(u32::MAX), second / HAS_LOCKED % 2);
            match kind {
                FILE => state.push(Tag::OpenFile, &[key, first, user, has_locked, 2 + has_locked]),
                PAGES => state.push(Tag::Pages, &[key, first, second]),
                LISTING => state.push(Tag::Listing, &[first, key]),
                CHANGED => state.push(Tag::Unreported, &[key, first]),
                _ => {}
            }
        }
        // These follow the pages, as in an export.
        for &[kind, handle, ino, flags] in slots {
            if kind == FILE && flags & IS_MAPPABLE != 0 {
                state.push(Tag::PageUser, &[ino, handle, READ_WRITE]);
            }
        }
        Some((epoch, state))
    }

    /// Records an open file. `None` removes it.
    pub(super) fn set_file(&self, handle: Handle, file: Option<MirroredFile>) {
        let values = file.map_or([0, 0], |MirroredFile { ino, user, has_locked, is_mappable }| {
            let flags = u64::from(has_locked) * HAS_LOCKED + u64::from(is_mappable) * IS_MAPPABLE;
            [ino.0, flags | u64::from(user)]
        });
        // A lock request shows that the kernel has the handle.
        let may_wait = file.is_some_and(|file| !file.has_locked);
        self.with(|table| match table.opening.remove(&handle) {
            Some(_) if may_wait => _ = table.opening.insert(handle, values),
            Some(_) | None => table.set((FILE, handle.0), values),
        });
    }

    /// Holds back the record of a new handle until [`end_open`](Self::end_open).
    pub(super) fn begin_open(&self, handle: Handle) {
        self.with(|table| _ = table.opening.insert(handle, [0, 0]));
    }

    /// The reply with this handle has been written.
    pub(super) fn end_open(&self, handle: Handle) {
        self.with(|table| {
            if let Some(values) = table.opening.remove(&handle) {
                table.set((FILE, handle.0), values);
            }
        });
    }

    /// Records which of 64 inodes have pages, and which may have dirty ones.
    pub(super) fn set_pages(&self, word: u64, cached: u64, writable: u64) {
        self.with(|table| table.set((PAGES, word * WORD), [cached, writable]));
    }

    /// Records the directory of a handle that caches its listing. `None` removes it.
    pub(super) fn set_listing(&self, handle: Handle, dir: Option<Ino>) {
        self.with(|table| table.set((LISTING, handle.0), [dir.map_or(0, |dir| dir.0), 0]));
    }

    /// Records a change that has been executed.
    pub(super) fn note_change(&self, ino: Ino) {
        self.with(|table| {
            let (first, bit) = place(ino);
            *table.recent.entry(first).or_default() |= bit;
            let before = table.slots.get(&(CHANGED, first)).map_or(0, |(_, [bits, _])| *bits);
            table.set((CHANGED, first), [before | bit, 0]);
        });
    }

    /// Forgets the changed inodes, except those that `at_risk` returns, or that change meanwhile.
    pub fn retain_changes(&self, at_risk: impl FnOnce() -> Vec<Ino>) {
        self.with(|table| table.recent.clear());
        let at_risk = if self.0.is_some() { at_risk() } else { return };
        self.with(|table| {
            let old = table.slots.range((CHANGED, 0)..).map(|((_, first), _)| (*first, 0));
            let mut kept: BTreeMap<u64, u64> = old.chain(table.recent.clone()).collect();
            for (first, bit) in at_risk.into_iter().map(place) {
                *kept.entry(first).or_default() |= bit;
            }
            kept.into_iter().for_each(|(first, bits)| table.set((CHANGED, first), [bits, 0]));
        });
    }

    fn with(&self, change: impl FnOnce(&mut Table)) {
        if let Some(table) = &self.0 {
            change(&mut locked(table));
        }
    }
}

/// The first inode of an inode's bitmap, and its bit there.
fn place(ino: Ino) -> (u64, u64) {
    (ino.0 - ino.0 % WORD, 1 << (ino.0 % WORD))
}

impl Table {
    /// Sets a slot's values. Zeros free it.
    fn set(&mut self, name: (u64, u64), values: [u64; 2]) {
        let at = match self.slots.get(&name) {
            Some((_, old)) if *old == values => return,
            None if values == [0, 0] => return,
            Some((at, _)) => *at,
            None => self.free.pop().unwrap_or(self.slots.len() as u64),
        };
        let mut slot = [0; 4];
        if values == [0, 0] {
            self.slots.remove(&name);
            self.free.push(at);
        } else {
            self.slots.insert(name, (at, values));
            slot = [name.0, name.1, values[0], values[1]].map(u64::to_le);
        }
        if self.file.write_all_at(slot.as_bytes(), at * size_of_val(&slot) as u64).is_err() {
            // This needs no memory, and removes the head for good.
            let _ = self.file.set_len(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FileExt, Handle, Ino, Mirror, MirroredFile, State, Tag};

    fn open(ino: u64, user: u32, has_locked: bool) -> MirroredFile {
        MirroredFile { ino: Ino(ino), user, has_locked, is_mappable: !has_locked }
    }

    #[test]
    fn successor_learns_what_is_open_cached_and_at_risk() {
        let (mirror, file) = Mirror::new(u16::MAX).unwrap();
        mirror.set_file(Handle(1), Some(open(5, 7, false)));
        mirror.set_file(Handle(2), Some(open(6, 8, true)));
        mirror.set_file(Handle(1), None);
        mirror.set_pages(1, 3, 1);
        [65, 66, 200].into_iter().for_each(|ino| mirror.note_change(Ino(ino)));
        mirror.retain_changes(|| {
            mirror.note_change(Ino(67));
            vec![Ino(65)]
        });
        let mut bytes = [0; 5 * 32];
        file.read_exact_at(&mut bytes, 0).unwrap();
        let mut expected = State::default();
        expected.push(Tag::KernelHandles, &[0, 0]);
        expected.push(Tag::Pages, &[64, 3, 1]);
        expected.push(Tag::OpenFile, &[2, 6, 8, 1, 3]);
        expected.push(Tag::Unreported, &[64, 0b1010]);
        assert_eq!(Mirror::read(&bytes), Some((0, expected)));
        assert_eq!(Mirror::read(&[0; 64]), None);
    }

    #[test]
    fn successor_learns_only_of_handles_that_the_kernel_has_received() {
        let (mirror, file) = Mirror::new(0).unwrap();
        for handle in [1, 2, 3].map(Handle) {
            mirror.begin_open(handle);
            mirror.set_file(handle, Some(open(5, 7, false)));
        }
        // This release overtakes the thread that has replied.
        mirror.set_file(Handle(1), None);
        mirror.end_open(Handle(1));
        mirror.end_open(Handle(2));
        let mut bytes = [0; 5 * 32];
        let len = file.read_at(&mut bytes, 0).unwrap();
        let mut expected = State::default();
        expected.push(Tag::KernelHandles, &[1, 0]);
        expected.push(Tag::OpenFile, &[2, 5, 7, 0, 2]);
        expected.push(Tag::PageUser, &[5, 2, 4]);
        assert_eq!(Mirror::read(&bytes[..len]), Some((1, expected)));
    }
}
