//! Saving and restoring the journal, all of whose entries are void.
//!
//! # Invariants
//!
//! * The successor continues the numbering of entries, by which a replay recognizes void ones.
//! * It compares the eviction epoch block with the value that its predecessor trusted. A value
//!   that it read itself could be the one that announces its eviction.

use super::{Journal, Open};
use crate::format::journal::EvictionEpoch;
use crate::format::reload::{Record, RestoreError, Sink, byte_fields, field_bytes};
use crate::mutant;
use zerocopy::{FromZeros, IntoBytes};

impl Journal<'_> {
    /// Whether every entry is void, and no failure awaits the next transaction.
    #[must_use]
    pub fn is_void(&self) -> bool {
        self.closed.is_none() && self.number == self.void && !self.open.is_unloggable
    }

    /// Saves a journal that is [void](Self::is_void) and [ready](Self::is_ready).
    pub fn save(&self, sink: &mut Sink<'_>) {
        if self.lent.is_none() {
            return;
        }
        let epoch = self.writer.eviction_epoch();
        let number = self.number;
        mutant!(ReloadRenumbersEntries => let number = 0);
        let mut words = epoch.iter().flat_map(|epoch| byte_fields(epoch.as_bytes()));
        let words = [(); 6].map(|()| words.next().unwrap_or(0));
        sink(Record::Journal {
            number,
            half: self.open.half,
            has_epoch: epoch.is_some(),
            epoch: words,
        });
    }

    /// Restores it into a journal that has submitted no request.
    pub fn restore(&mut self, record: &Record) -> Result<(), RestoreError> {
        let Record::Journal { number, half, has_epoch, epoch: words } = *record else {
            return Err(RestoreError::Unknown);
        };
        if half > 1 {
            return Err(RestoreError::Invalid);
        }
        (self.number, self.void) = (number, number);
        self.open = Open { half, base: number, ..Open::default() };
        let mut epoch = EvictionEpoch::new_zeroed();
        epoch.as_mut_bytes().iter_mut().zip(field_bytes(&words)).for_each(|(to, byte)| *to = byte);
        self.writer.continue_with(has_epoch.then_some(epoch));
        Ok(())
    }
}
