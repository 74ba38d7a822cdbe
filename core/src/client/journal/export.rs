//! Export and import of the journal, all of whose entries are void.
//!
//! # Invariants
//!
//! * The successor continues the numbering of entries, by which a replay recognizes void ones.
//! * It compares the eviction epoch block with the value that its predecessor trusted. A value
//!   that it read itself could be the one that announces its eviction.

use super::{Journal, Open};
use crate::format::export::{ImportError, Sink, Tag, byte_fields, field_bytes, known};
use crate::format::journal::EvictionEpoch;
use crate::mutant::{Mutant, is_active};
use zerocopy::{FromZeros, IntoBytes};

impl Journal<'_> {
    /// Whether every entry is void, and no failure awaits the next transaction.
    #[must_use]
    pub fn is_void(&self) -> bool {
        self.closed.is_none() && self.number == self.void && !self.open.is_unloggable
    }

    /// Exports a journal that is [void](Self::is_void) and [ready](Self::is_ready).
    pub fn export(&self, sink: &mut Sink<'_>) {
        if self.lent.is_none() {
            return;
        }
        let epoch = self.writer.eviction_epoch();
        let number = if is_active(Mutant::ReloadRenumbersEntries) { 0 } else { self.number };
        let words = epoch.iter().flat_map(|epoch| byte_fields(epoch.as_bytes()));
        let mut fields = [number, self.open.half, epoch.is_some().into()].into_iter().chain(words);
        sink(Tag::Journal, &[(); 9].map(|()| fields.next().unwrap_or(0)));
    }

    /// Imports it into a journal that has submitted no request.
    pub fn import(&mut self, fields: &[u64]) -> Result<(), ImportError> {
        let [number, half, is_epoch_known, words @ ..] = known::<9>(fields)?;
        if half > 1 {
            return Err(ImportError::Invalid);
        }
        (self.number, self.void) = (number, number);
        self.open = Open { half, base: number, ..Open::default() };
        let mut epoch = EvictionEpoch::new_zeroed();
        epoch.as_mut_bytes().iter_mut().zip(field_bytes(&words)).for_each(|(to, byte)| *to = byte);
        self.writer.continue_with((is_epoch_known != 0).then_some(epoch));
        Ok(())
    }
}
