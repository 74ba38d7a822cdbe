//! The faults of copies and of clocks in a history.

use super::{Checked, History, copy_of, require, shown};
use crate::names::CopyId;
use crate::parallel::lock;
use crate::record::BAD;
use crate::tests::model;
use crate::tests::stories::corrupt;
use crate::verify::verify;
use crate::volume::{Ino, ROOT, Volume};
use indicatif::ProgressBar;
use rustix::fs::FileType;
use std::sync::atomic::Ordering;

const YEAR_MS: i64 = 365 * 86_400_000;

impl History<'_> {
    /// Brings a file online whose copy no other has. Returns it, and one object of that copy.
    fn stage_any(&mut self) -> Checked<Option<(Ino, String)>> {
        let Some(ino) = self.pick(FileType::RegularFile) else { return Ok(None) };
        let mut world = lock(self.world);
        let id = copy_of(&world.inodes[&ino]);
        if id.is_none() || world.inodes.values().filter(|it| copy_of(it) == id).count() > 1 {
            return Ok(None);
        }
        let waiter = world.offline(ino).map(|at| (ino, at));
        world.waiters.extend(waiter);
        world.change(ino).is_excused = false;
        let names = world.objects.keys().filter(|name| CopyId::of_object(name) == id);
        let mut names: Vec<String> = names.cloned().collect();
        drop(world);
        shown(model::stage(self.world, self.cx))?;
        Ok(Some((ino, names.swap_remove(self.below(names.len())))))
    }

    /// The copy of an online file goes bad, and at first the target may refuse a better one.
    pub(super) fn spoil_copy(&mut self) -> Checked {
        self.compare()?;
        let Some((ino, name)) = self.stage_any()? else { return Ok(()) };
        let (is_cold, is_dry, refusal) = (self.below(3) == 0, self.below(2) == 0, self.below(3));
        self.log.push(format!("spoil {ino}: {is_cold}, {is_dry}, {refusal}"));
        let refuse = |refusal| {
            let mut world = lock(self.world);
            (world.is_target_full, world.is_target_locked) = (refusal == 1, refusal == 2);
        };
        refuse(refusal);
        if is_cold {
            lock(self.world).cold.insert(name);
        } else {
            corrupt(self.world, &name);
            shown(verify(self.cx, is_dry, &ProgressBar::hidden()))?;
        }
        (0..2).for_each(|_| self.second());
        lock(self.world).violations.first().cloned().map_or(Ok(()), Err)?;
        if refusal == 2 {
            let other = self.next_ino;
            self.next_ino += 1;
            self.write(other);
            lock(self.world).link(other, ROOT, &other.to_string());
            self.sync()?;
        }
        refuse(0);
        self.sync()?;
        let bad = shown(self.process.index(BAD, (0, 0)))?;
        require(bad.is_empty(), || format!("a copy is not written again: {bad:?}"))
    }

    /// One clock is wrong for a while: the agent's, the target's, or that of the host that prunes.
    pub(super) fn step_clock(&mut self) -> Checked {
        let (which, step_ms) = (self.below(3), [YEAR_MS, -YEAR_MS, 7_200_000][self.below(3)]);
        self.log.push(format!("step clock {which} by {step_ms}"));
        self.compare()?;
        for skew_ms in [step_ms, 0] {
            let skew = |clock| if clock == which { skew_ms } else { 0 };
            self.cx.skew_ms.store(skew(0), Ordering::Relaxed);
            lock(self.world).target_skew_ms = skew(1);
            if self.below(2) == 0 {
                self.agent = None;
            }
            self.change_tree();
            self.compare()?;
            (0..4).for_each(|_| self.second());
            self.prune_with(skew(2))?;
        }
        Ok(())
    }
}
