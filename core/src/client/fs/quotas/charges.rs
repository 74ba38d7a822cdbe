//! Counting: the usage counters that a change writes along with an inode, and the counter of a
//! total that it writes along with an attribute.
//!
//! # Invariants
//!
//! * A change of a counted inode's charge or accounts writes the counters in the same change. The
//!   inode's flag decides that, even on a client that has not yet heard that the volume has quotas.
//! * An inode that is not counted is never credited. It becomes counted, with its whole charge,
//!   when it grows, when its accounts change, or by a scan.
//! * One change alters the charge of one inode, or of three that keep their owners and groups.

use super::accounts::{Need, Unavailable};
use crate::client::fs::{OpAttempt, Stop, Wait};
use crate::client::op::OpError;
use crate::format::counter::Figure;
use crate::format::item::Inode;
use crate::format::quota::{Usage, accounts};
use crate::mutant;
use heapless::Vec;

/// The accounts that a rename can change: those of a whiteout and of the inode that loses a link,
/// and two projects of the moved one.
const ACCOUNTS_MAX: usize = 8;

/// The changes of accounts in one change, or that of a total.
#[derive(Debug, Default)]
pub(in crate::client::fs) struct Charges(Vec<(Figure, Usage), ACCOUNTS_MAX>);

impl Charges {
    pub(in crate::client::fs) fn clear(&mut self) {
        self.0.clear();
    }

    fn add(&mut self, inode: &Inode, change: Usage) {
        accounts(inode).into_iter().for_each(|account| self.add_to(account.into(), change));
    }

    pub(in crate::client::fs) fn add_to(&mut self, figure: Figure, change: Usage) {
        match self.0.iter_mut().find(|(known, _)| *known == figure) {
            Some((_, sum)) => *sum = sum.plus(change),
            None => self.0.push((figure, change)).expect("a change has few accounts"),
        }
        self.0.retain(|(_, change)| *change != Usage::ZERO);
    }
}

impl From<Unavailable> for Stop {
    fn from(why: Unavailable) -> Stop {
        match why {
            Unavailable::Pending => Wait::Account.into(),
            Unavailable::Failed => OpError::Io.into(),
        }
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Notes the change of charge from `old`, which is `None` for a new inode, to `new`. Returns
    /// the inode to write.
    pub(in crate::client::fs) fn charge(&mut self, old: Option<&Inode>, mut new: Inode) -> Inode {
        let is_moved =
            |old: &Inode| (old.uid, old.gid, old.project) != (new.uid, new.gid, new.project);
        let grows =
            old.is_none_or(|old| is_moved(old) || new.charged_blocks() > old.charged_blocks());
        let is_same = old.is_some_and(|old| !is_moved(old) && Usage::of(old) == Usage::of(&new));
        new.counted |= grows && self.fs.accounts.is_enabled();
        if new.counted && !(is_same && old.is_some_and(|old| old.counted)) {
            old.into_iter().for_each(|old| self.credit(old));
            self.fs.changes.charges.add(&new, Usage::of(&new));
        }
        new
    }

    /// Notes that an inode is deleted or replaced.
    pub(in crate::client::fs) fn credit(&mut self, old: &Inode) {
        let is_counted = old.counted;
        mutant!(UncountedCredited if self.fs.accounts.is_enabled() => let is_counted = true);
        if is_counted {
            self.fs.changes.charges.add(old, Usage::ZERO.minus(Usage::of(old)));
        }
    }

    /// Adds the edits of the counters that the noted charges change.
    pub(in crate::client::fs) fn put_counters(&mut self) -> Result<(), Stop> {
        if self.fs.changes.charges.0.is_empty() {
            return Ok(());
        }
        let (table, changes) = (&mut self.fs.accounts, &mut self.fs.changes);
        let charges = changes.charges.0.clone();
        let needed: Vec<_, ACCOUNTS_MAX> = charges.iter().map(|(figure, _)| *figure).collect();
        if needed.iter().any(|figure| matches!(figure, Figure::Usage(_))) {
            table.enable();
        }
        table.require(self.cx.now, &needed, Need::Counters)?;
        let shard = table.shard().ok_or(Wait::Account)?;
        for (figure, change) in charges {
            let (key, own) = (figure.key(shard), table.entry(figure).own);
            mutant!(ChargedApart => let change = Usage::ZERO);
            match own.plus(change) {
                Usage::ZERO => changes.delete_blind(key),
                counter => changes.put_blind(key, &figure.emit(counter)),
            }
        }
        Ok(())
    }

    /// Records the charges of the change that has just been applied.
    pub(in crate::client::fs) fn record_charges(&mut self) {
        let edits = self.cx.items.edits();
        while let Some((figure, change)) = self.fs.changes.charges.0.pop() {
            self.fs.accounts.record(figure, change, edits);
        }
    }
}
