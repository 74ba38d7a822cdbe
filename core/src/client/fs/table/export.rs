//! Export and import of the inode and handle tables.
//!
//! # Invariants
//!
//! * Every handle keeps its number, and every unlinked inode that is in use stays in use.
//! * Orphans that were still to be reported are left to the successor's orphan scan.

use super::{NONE, Opened, Table};
use crate::client::fs::Fs;
use crate::format::Ino;
use crate::format::export::{ImportError, Sink, Tag, known, narrow};
use crate::mutant::{Mutant, is_active};

impl Fs<'_> {
    /// Exports the tables. No task is in progress.
    pub fn export(&self, sink: &mut Sink<'_>) {
        let table = &self.table;
        sink(Tag::WriteErrors, &[table.errors, table.errors_seen]);
        // Handles come first: open inodes do not count against the limit on inodes.
        for (id, it) in (0..).zip(table.handles.iter()).filter(|(_, it)| it.ino != Ino(0)) {
            let handle = u64::from(it.generation) << 32 | id;
            let (user, reserved) = (it.user.into(), it.reserved.into());
            let (ino, is_speculative) = (it.ino.0, it.speculative.into());
            let fields = [handle, ino, user, reserved, is_speculative, it.errors_seen, it.list_end];
            sink(Tag::Handle, &fields);
        }
        for it in table.slots.iter().filter(|it| it.ino != Ino(0)) {
            if it.lookups > 0 || it.opens > 0 {
                let [unlinked, tmpfile, scanned] =
                    [it.unlinked, it.tmpfile, it.scanned].map(u64::from);
                let errors_seen = it.errors_seen.map_or(0, |seen| seen + 1);
                sink(Tag::Inode, &[it.ino.0, it.lookups, unlinked, tmpfile, scanned, errors_seen]);
            }
        }
        self.prealloc.files().iter().for_each(|ino| sink(Tag::Preallocated, &[ino.0]));
    }

    /// Imports one of the records that [`export`](Self::export) makes.
    pub fn import(&mut self, tag: Tag, fields: &[u64]) -> Result<(), ImportError> {
        match tag {
            Tag::WriteErrors => [self.table.errors, self.table.errors_seen] = known(fields)?,
            Tag::Handle => self.table.import_handle(known(fields)?)?,
            Tag::Inode => self.table.import_inode(known(fields)?)?,
            Tag::Preallocated => {
                let [ino] = known(fields)?.map(Ino);
                // Without room, the preallocation is released at its close, or by a scan.
                if self.prealloc.limit(ino, u64::MAX) > 0 {
                    self.prealloc.insert(ino);
                }
            }
            _ => return Err(ImportError::Unknown),
        }
        Ok(())
    }
}

impl Table<'_> {
    fn import_handle(&mut self, fields: [u64; 7]) -> Result<(), ImportError> {
        let [handle, ino, user, reserved, is_speculative, errors_seen, list_end] = fields;
        let (id, ino, user) = (handle as u32 as usize, Ino(ino), narrow(user)?);
        if id < self.handles.len() || ino == Ino(0) {
            return Err(ImportError::Invalid);
        }
        if id >= self.handles.capacity() {
            return Err(ImportError::Full);
        }
        let reserved = narrow(reserved)?;
        let slot = self.slot(ino).map_err(|_| ImportError::Full)?;
        let opens = u32::from(!is_active(Mutant::ReloadForgetsOpenInodes));
        let is_first = slot.opens == 0;
        slot.opens += opens;
        self.open_inodes += u32::from(is_first) * opens;
        for free in self.handles.len()..id {
            let next = core::mem::replace(&mut self.handle_free, free as u32);
            self.handles.grow_to(free + 1, || Opened { next, ..Opened::default() });
        }
        let (generation, speculative, next) = ((handle >> 32) as u32, is_speculative != 0, NONE);
        let opened = Opened {
            ino,
            generation,
            next,
            user,
            reserved,
            speculative,
            errors_seen,
            list_end,
            has_lost_lock: false,
        };
        self.handles.grow_to(id + 1, || opened);
        self.handles_open += 1;
        self.usage.add(user);
        Ok(())
    }

    fn import_inode(&mut self, fields: [u64; 6]) -> Result<(), ImportError> {
        let [ino, lookups, unlinked, tmpfile, scanned, errors_seen] = fields;
        if ino == 0 {
            return Err(ImportError::Invalid);
        }
        let slot = self.slot(Ino(ino)).map_err(|_| ImportError::Full)?;
        (slot.lookups, slot.errors_seen) = (lookups, errors_seen.checked_sub(1));
        (slot.unlinked, slot.tmpfile, slot.scanned) = (unlinked != 0, tmpfile != 0, scanned != 0);
        Ok(())
    }
}
