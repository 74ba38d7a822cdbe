//! Saving and restoring the inode and handle tables.
//!
//! # Invariants
//!
//! * Every handle keeps its number, and every unlinked inode that is in use stays in use.
//! * Orphans that were still to be reported are left to the successor's orphan scan.

use super::{NONE, Opened, Table};
use crate::client::fs::Fs;
use crate::format::Ino;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::mutant;

impl Fs<'_> {
    /// Saves the tables. No task is in progress.
    pub fn save(&self, sink: &mut Sink<'_>) {
        let Fs {
            table,
            prealloc,
            // Saved with the mount's declarations.
            declared: _,
            retained: _,
            exposed: _,
            // These start again in the new mount.
            secret: _,
            evidence: _,
            last_transfers: _,
            redirects: _,
            relocations: _,
            unshare_pauses: _,
            unchanged: _,
            walks: _,
            changes: _,
            accounts: _,
            pending: _,
            checksums: _,
            marks: _,
            known_bad_data: _,
            bad_data: _,
            withheld: _,
            needed_for_data: _,
        } = self;
        sink(Record::WriteErrors { errors: table.errors, seen: table.errors_seen });
        // All data is durable, so no later error concerns the files whose slots are gone.
        if table.has_forgotten_error() {
            sink(Record::ForgottenWriteError {});
        }
        // Handles come first: open inodes do not count against the limit on inodes.
        for (id, it) in (0..).zip(table.handles.iter()).filter(|(_, it)| it.ino != Ino(0)) {
            let Opened {
                ino,
                user,
                reserved,
                speculative,
                errors_seen,
                list_end,
                generation,
                next: _,
                has_lost_lock: _,
            } = *it;
            let handle = u64::from(generation) << 32 | id;
            sink(Record::Handle {
                handle,
                ino,
                user,
                reserved,
                speculative,
                errors_seen,
                list_end,
            });
        }
        for it in table.slots.iter().filter(|it| it.ino != Ino(0)) {
            if it.lookups > 0 || it.opens > 0 {
                sink(Record::Inode {
                    ino: it.ino,
                    lookups: it.lookups,
                    unlinked: it.unlinked,
                    tmpfile: it.tmpfile,
                    scanned: it.scanned,
                    errors_seen: it.errors_seen,
                });
            }
        }
        prealloc.files().iter().for_each(|&ino| sink(Record::Preallocated { ino }));
    }

    /// Restores one of the records that [`save`](Self::save) makes.
    pub fn restore(&mut self, record: &Record) -> Result<(), RestoreError> {
        match *record {
            Record::WriteErrors { errors, seen } => {
                (self.table.errors, self.table.errors_seen) = (errors, seen);
            }
            Record::ForgottenWriteError {} => self.table.forgotten_seen = Some(0),
            Record::Inode { ino: Ino(0), .. } => return Err(RestoreError::Invalid),
            Record::Inode { ino, lookups, unlinked, tmpfile, scanned, errors_seen } => {
                let slot = self.table.slot(ino).map_err(|_| RestoreError::Full)?;
                (slot.lookups, slot.errors_seen) = (lookups, errors_seen);
                (slot.unlinked, slot.tmpfile, slot.scanned) = (unlinked, tmpfile, scanned);
            }
            Record::Preallocated { ino } => {
                // Without room, the preallocation is released at its close, or by a scan.
                if self.prealloc.limit(ino, u64::MAX) > 0 {
                    self.prealloc.insert(ino);
                }
            }
            _ => self.table.restore_handle(record)?,
        }
        Ok(())
    }
}

impl Table<'_> {
    fn restore_handle(&mut self, record: &Record) -> Result<(), RestoreError> {
        let Record::Handle { handle, ino, user, reserved, speculative, errors_seen, list_end } =
            *record
        else {
            return Err(RestoreError::Unknown);
        };
        let id = handle as u32 as usize;
        if id < self.handles.len() || ino == Ino(0) {
            return Err(RestoreError::Invalid);
        }
        if id >= self.handles.capacity() {
            return Err(RestoreError::Full);
        }
        let slot = self.slot(ino).map_err(|_| RestoreError::Full)?;
        let is_first = slot.opens == 0;
        slot.opens += 1;
        mutant!(ReloadForgetsOpenInodes => slot.opens -= 1);
        mutant!(ReloadForgetsOpenInodes => let is_first = false);
        self.open_inodes += u32::from(is_first);
        for free in self.handles.len()..id {
            let next = core::mem::replace(&mut self.handle_free, free as u32);
            self.handles.grow_to(free + 1, || Opened { next, ..Opened::default() });
        }
        let (generation, next) = ((handle >> 32) as u32, NONE);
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
}
