//! The lists of used and freed extents that a transaction or a journal entry reports.

use super::{Loans, extents, part};
use crate::format::extent::Extent;
use crate::format::records::Pool;
use crate::format::wire::message::{PoolPartRecord, PoolParts, USED_MAX};

impl Loans<'_> {
    /// Closes and copies the open transaction's lists of used and freed extents. The buffers have a
    /// message's capacity. Returns the lengths of both lists.
    pub(in crate::client) fn cut(
        &mut self,
        used: &mut [PoolPartRecord],
        freed: &mut [PoolPartRecord],
    ) -> (usize, usize) {
        let (used_len, freed_len) = self.copy_lists(used, freed);
        let listed = self.blocks.freed.extents().len() + self.blocks.references.open().len();
        self.counters.broken_frees += (listed - freed_len) as u64;
        self.blocks.used.cut();
        self.blocks.freed.cut();
        self.blocks.references.cut();
        self.inos.used.cut();
        (used_len, freed_len)
    }

    /// Copies the same lists for a journal entry, and leaves them open. `room` has a message's
    /// capacity.
    pub(in crate::client) fn log<'p>(
        &mut self,
        room: &'p mut [PoolPartRecord],
    ) -> [PoolParts<'p>; 2] {
        let (used, freed) = room.split_at_mut(USED_MAX);
        let (used_len, freed_len) = self.copy_lists(used, freed);
        self.blocks.used.log();
        [&used[..used_len], &freed[..freed_len]]
            .map(|parts| PoolParts::new(parts).expect("locally built extents are valid"))
    }

    fn copy_lists(
        &self,
        used: &mut [PoolPartRecord],
        freed: &mut [PoolPartRecord],
    ) -> (usize, usize) {
        let data = self.blocks.used.extents().iter().map(|extent| record(Pool::Data, extent));
        let inos = self.inos.used.extents().iter().map(|extent| record(Pool::Inodes, extent));
        let used_len = fill(used, data.chain(inos));
        let inside = |extent: &&Extent| {
            extent.checked_end().is_some() && extent.is_inside(self.volume_blocks)
        };
        let all = self.blocks.freed.extents();
        let valid = all.iter().filter(inside).map(|extent| record(Pool::Data, extent));
        // An addition was checked by its clone, and must never be left out.
        let references = self.blocks.references.open().iter().copied();
        let references = references.filter(|it| it.pool == Pool::Add || inside(&&it.extent()));
        (used_len, fill(freed, valid.chain(references.map(PoolPartRecord::new))))
    }

    /// The transaction that was cut is durable.
    pub(in crate::client) fn on_durable(&mut self) {
        self.blocks.used.on_durable();
        self.blocks.freed.on_durable();
        self.blocks.references.on_durable();
        self.inos.used.on_durable();
        self.wake = true;
        if self.short.freeing {
            self.retry();
        }
    }

    /// Reopens the lists of a failed transaction, so that the next one reports them.
    pub(in crate::client) fn reopen_lists(
        &mut self,
        used: &[PoolPartRecord],
        freed: &[PoolPartRecord],
    ) {
        self.blocks.used.restore(extents(used, Pool::Data));
        // Its closing entry may list any of these.
        if self.journal.is_some() {
            self.blocks.used.log();
        }
        self.inos.used.restore();
        self.blocks.references.restore();
        self.blocks.freed.restore(extents(freed, Pool::Data));
        self.wake = true;
    }
}

fn record(pool: Pool, extent: &Extent) -> PoolPartRecord {
    PoolPartRecord::new(part(pool, extent))
}

fn fill(to: &mut [PoolPartRecord], from: impl Iterator<Item = PoolPartRecord>) -> usize {
    to.iter_mut().zip(from).map(|(to, from)| *to = from).count()
}
