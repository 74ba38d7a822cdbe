//! What the kernel remembers of answers for as long as they hold, and forgets when it is told to.
//!
//! # Invariants
//!
//! * A look that asks nobody is part of the history like one that does: it begins and ends at the
//!   moment at which it is made.
//! * Attributes are forgotten when a process here has changed them, and those that were asked for
//!   before that aren't remembered.
//! * A name that is moved takes along until when it holds.
//! * Having names of a directory forgotten takes the directory's lock, as a change there does; and
//!   it begins when every process has taken the answers that came before.
//!
//! What this module deliberately doesn't know: which answers hold, and when they are taken back.

use super::sema::Hold;
use super::{Kernel, Pid, Stage, State};
use crate::model::Done;
use crate::sim::platform::Platform;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{Attr, NameBuf, Op, OpError, RenameMode, Reply, Valid};
use outrider_core::format::Ino;
use outrider_core::lock::LockName;
use outrider_core::lock::client::kernel_cache::Recall;
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

/// For how much longer than it was told it goes by attributes, if for any time.
const TICKS: Duration = Duration::from_millis(8);

/// A name in a directory.
pub(super) type Place = (Ino, NameBuf);

/// An answer, as a process has heard it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Heard {
    pub(super) valid: Valid,
    /// How many changes had been made here when it was asked for.
    pub(super) asked: u64,
}

#[derive(Debug, Clone, Copy)]
struct Name {
    /// None: there is no such name.
    ino: Option<Ino>,
    until: Instant,
}

/// A recall that is being carried out.
#[derive(Debug)]
struct Forgetting {
    recall: Recall,
    /// Requests whose answers have come and are not taken.
    unheard: Vec<u64>,
    /// Directories of which names are to be forgotten.
    dirs: Vec<Ino>,
    /// The place in the line for the lock of the last of them.
    ticket: Option<u64>,
}

/// The memory.
#[derive(Debug, Default)]
pub(super) struct Beliefs {
    now: Instant,
    names: BTreeMap<Place, Name>,
    attributes: BTreeMap<Ino, (Attr, Instant)>,
    /// Changes that were made here, and the last of each inode.
    changes: u64,
    changed: BTreeMap<Ino, u64>,
    forgetting: Vec<Forgetting>,
    /// What each process has heard last.
    heard: BTreeMap<Pid, Heard>,
}

impl Beliefs {
    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn hear(&mut self, pid: Pid, heard: Heard) {
        self.heard.insert(pid, heard);
    }

    fn change(&mut self, ino: Ino) {
        self.changes += 1;
        self.changed.insert(ino, self.changes);
        self.attributes.remove(&ino);
    }

    fn attributes(&self, ino: Ino) -> Option<Attr> {
        let (attr, until) = self.attributes.get(&ino)?;
        (*until > self.now).then_some(*attr)
    }

    /// Drops the negative dentries of a directory that leaves the inode cache.
    pub(super) fn evict(&mut self, dir: Ino) {
        self.names.retain(|(parent, _), _| *parent != dir);
    }

    pub(super) fn is_forgetting(&self) -> bool {
        !self.forgetting.is_empty()
    }
}

impl State {
    /// What is known of a name without asking.
    fn believed(&self, place: &Place) -> Option<Option<Attr>> {
        let name = self.beliefs.names.get(place).filter(|name| name.until > self.beliefs.now)?;
        if self.names.get(place).copied() != name.ino {
            return None;
        }
        match name.ino {
            Some(ino) => self.beliefs.attributes(ino).map(Some),
            None => Some(None),
        }
    }

    /// Remembers what a process has heard of a name, as long as it holds.
    pub(super) fn believe_name(&mut self, pid: Pid, place: &Place, attr: Option<&Attr>) {
        let Heard { valid, .. } = self.beliefs.heard.get(&pid).copied().unwrap_or_default();
        let until = self.beliefs.now.plus(valid.names);
        let name = Name { ino: attr.map(|attr| attr.ino), until };
        self.beliefs.names.insert(place.clone(), name);
        attr.into_iter().for_each(|attr| self.believe_attributes(pid, attr));
    }

    pub(super) fn believe_attributes(&mut self, pid: Pid, attr: &Attr) {
        let beliefs = &mut self.beliefs;
        let Heard { valid, asked } = beliefs.heard.get(&pid).copied().unwrap_or_default();
        beliefs.attributes.remove(&attr.ino);
        if beliefs.changed.get(&attr.ino).is_none_or(|change| *change <= asked) {
            let holds = valid.of(attr);
            let ticks = if holds.is_zero() { Duration::ZERO } else { TICKS };
            beliefs.attributes.insert(attr.ino, (*attr, beliefs.now.plus(holds + ticks)));
        }
    }

    /// A request has changed names. The process that has asked for it takes note of that later.
    fn change_names(&mut self, op: &Op) {
        match op {
            Op::Create { dir, name, .. }
            | Op::Mkdir { dir, name, .. }
            | Op::Mknod { dir, name, .. }
            | Op::Symlink { dir, name }
            | Op::Link { dir, name, .. }
            | Op::Unlink { dir, name }
            | Op::Rmdir { dir, name } => drop(self.beliefs.names.remove(&(*dir, name.clone()))),
            Op::Rename { dir, name, to_dir, to_name, mode } => {
                let (from, to) = ((*dir, name.clone()), (*to_dir, to_name.clone()));
                self.move_belief(&from, &to, *mode == RenameMode::Exchange);
            }
            _ => {}
        }
    }

    /// A name has been moved; or two have been exchanged.
    fn move_belief(&mut self, from: &Place, to: &Place, exchange: bool) {
        let names = &mut self.beliefs.names;
        let (moved, other) = (names.remove(from), names.remove(to));
        names.extend(moved.map(|name| (to.clone(), name)));
        names.extend(other.filter(|_| exchange).map(|name| (from.clone(), name)));
    }

    /// A request has been carried out: whose attributes it may have changed.
    pub(super) fn note_changes(&mut self, op: &Op, result: &Result<Done, OpError>) {
        let child = |dir: &Ino, name: &NameBuf| self.names.get(&(*dir, name.clone())).copied();
        let changed = match op {
            Op::Write { ino, .. }
            | Op::Fallocate { ino, .. }
            | Op::Setattr { ino, .. }
            | Op::Setxattr { ino, .. }
            | Op::Removexattr { ino, .. }
            | Op::Release { ino, .. }
            | Op::Open { ino, .. } => [Some(*ino), None, None, None],
            Op::Link { ino, dir, .. } => [Some(*ino), Some(*dir), None, None],
            Op::Mkdir { dir, .. } | Op::Mknod { dir, .. } | Op::Symlink { dir, .. } => {
                [Some(*dir), None, None, None]
            }
            Op::Create { dir, .. } => {
                let made = match result {
                    Ok(Done { reply: Reply::Created(attr, _), .. }) => Some(attr.ino),
                    _ => None,
                };
                [Some(*dir), made, None, None]
            }
            Op::Unlink { dir, name } | Op::Rmdir { dir, name } => {
                [Some(*dir), child(dir, name), None, None]
            }
            Op::Rename { dir, name, to_dir, to_name, .. } => {
                [Some(*dir), Some(*to_dir), child(dir, name), child(to_dir, to_name)]
            }
            _ => [None; 4],
        };
        changed.into_iter().flatten().for_each(|ino| self.beliefs.change(ino));
        if result.is_ok() {
            self.change_names(op);
        }
    }

    /// Goes on with what is to be forgotten.
    pub(super) fn forget(&mut self, platform: &mut Platform, now: Instant) {
        while let Some(recall) = platform.recalls.pop_front() {
            let is_heard = |stage: &Stage| !matches!(stage, Stage::Answered(_));
            let unheard = self.requests.iter().filter(|(_, request)| !is_heard(&request.stage));
            let unheard = unheard.map(|(id, _)| *id).collect();
            self.beliefs.forgetting.push(Forgetting {
                recall,
                unheard,
                dirs: Vec::new(),
                ticket: None,
            });
        }
        for mut forgetting in std::mem::take(&mut self.beliefs.forgetting) {
            if self.is_forgotten(&mut forgetting) {
                platform.mount.forgotten(now, &forgetting.recall);
                continue;
            }
            if forgetting.recall.names && forgetting.unheard.is_empty() {
                platform.mount.heard(now, &forgetting.recall);
            }
            self.beliefs.forgetting.push(forgetting);
        }
    }

    /// No notification reaches the kernel any more.
    pub(super) fn end_forgetting(&mut self) {
        for Forgetting { dirs, ticket, .. } in std::mem::take(&mut self.beliefs.forgetting) {
            if let (Some(dir), Some(ticket)) = (dirs.last(), ticket) {
                self.inode(*dir).sema.give_up(ticket);
            }
        }
    }

    fn dirs_under(&self, lock: &LockName) -> Vec<Ino> {
        let mut dirs: Vec<Ino> = self.beliefs.names.keys().map(|(dir, _)| *dir).collect();
        dirs.dedup();
        dirs.retain(|dir| LockName::inode(*dir) == *lock && (*dir == ROOT || self.knows(*dir)));
        dirs
    }

    fn knows(&self, ino: Ino) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// Has forgotten what can be without waiting; says whether that is all.
    fn is_forgotten(&mut self, forgetting: &mut Forgetting) -> bool {
        forgetting.unheard.retain(|id| self.requests.contains_key(id));
        if !forgetting.unheard.is_empty() {
            return false;
        }
        if forgetting.ticket.is_none() && forgetting.recall.names {
            forgetting.dirs = self.dirs_under(&forgetting.recall.name);
        }
        while let Some(dir) = forgetting.dirs.last().copied() {
            let ticket = forgetting.ticket.unwrap_or_else(|| {
                self.ids += 1;
                let ticket = self.ids;
                self.inode(dir).sema.wait(ticket, Hold::Exclusive);
                ticket
            });
            forgetting.ticket = Some(ticket);
            if !self.inode(dir).sema.enter(ticket) {
                return false;
            }
            self.beliefs.names.retain(|(at, _), _| *at != dir);
            self.inode(dir).sema.leave(Hold::Exclusive);
            self.moves.note();
            forgetting.ticket = None;
            forgetting.dirs.pop();
        }
        self.beliefs.attributes.retain(|ino, _| LockName::inode(*ino) != forgetting.recall.name);
        true
    }
}

impl Kernel {
    /// Its clock has come to this time.
    pub fn set_clock(&self, now: Instant) {
        self.0.borrow_mut().beliefs.now = now;
    }

    /// A look that asks nobody, if what is known of the name still holds.
    pub(super) fn look(&self, round: Option<u32>, place: &Place) -> Option<Option<Attr>> {
        let found = self.0.borrow().believed(place)?;
        let result = found.map(|attr| Reply::Entry(attr).into()).ok_or(OpError::NotFound);
        let (dir, name) = place.clone();
        let round = round.filter(|_| dir != ROOT);
        self.note_look(round, &Op::Lookup { dir, name }, &result);
        Some(found)
    }

    /// The same for attributes.
    pub(super) fn look_at(&self, round: Option<u32>, ino: Ino) -> Option<Attr> {
        let attr = self.0.borrow().beliefs.attributes(ino)?;
        self.note_look(round, &Op::Getattr { ino }, &Ok(Reply::Attr(attr).into()));
        Some(attr)
    }

    fn note_look(&self, round: Option<u32>, op: &Op, result: &Result<Done, OpError>) {
        let state = &mut *self.0.borrow_mut();
        state.counts.believed += 1;
        let mut history = state.history.borrow_mut();
        let now = history.time();
        let ticket = round.and_then(|round| history.begin(round, state.life, op, &[], now, None));
        ticket.into_iter().for_each(|ticket| history.end(ticket, Some(result)));
    }
}
