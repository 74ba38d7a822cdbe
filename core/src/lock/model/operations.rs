//! The operations of the model's mounts: their choice of locks, and the values that they use.

use super::std::collections::BTreeMap;
use super::std::vec;
use super::std::vec::Vec;
use super::{Mount, World};
use crate::format::key::{IndexKind, KeyRange};
use crate::format::{Ino, Seq};
use crate::lock::client::{Acquired, Class, OpId};
use crate::lock::{LockName, Mode, Scope};
use outrider_hal::Instant;

/// Regular files, which can get locks of their own. They are in the two busiest groups.
pub(super) const FILES: [Ino; 5] = [Ino(1), Ino(2), Ino(1023), Ino(1025), Ino(1030)];

/// Something that has a value, named after the narrowest lock that can cover it.
pub(super) type Object = LockName;

#[derive(Debug, Clone)]
pub(super) struct Operation {
    wants: BTreeMap<Object, Mode>,
    /// The locks that it uses or waits for.
    pub(super) holds: Vec<Hold>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Hold {
    pub(super) name: LockName,
    pub(super) mode: Mode,
    /// The lock's refresh number; `None` while the operation waits.
    pub(super) refresh: Option<u64>,
}

/// All objects but the files. A group stands for a directory in it.
fn other_objects() -> Vec<Object> {
    let mut names = vec![LockName::RENAME];
    names.extend((0..16).map(|group| LockName::inode(Ino(group << 10))));
    names.extend((0..6).map(|region| LockName::index(IndexKind::MetaSeq, region << 10)));
    names
}

fn file_of(object: &Object) -> Option<Ino> {
    FILES.into_iter().find(|ino| LockName::single(*ino) == *object)
}

impl Mount {
    /// The held lock that covers an object.
    pub(super) fn lock_of(&self, object: &Object) -> LockName {
        file_of(object).map_or(*object, |ino| self.locks.lock_of(ino))
    }

    /// Chooses an operation's locks again and acquires them in rank order, as a file system
    /// operation does. Returns whether it has them all.
    fn acquire(&mut self, now: Instant, slot: usize) -> bool {
        let (op, locks) = (OpId(slot as u32), &mut self.locks);
        let Some(Operation { wants, holds }) = &mut self.ops[slot] else { return false };
        let mut wanted = BTreeMap::<_, (LockName, Mode)>::new();
        for (object, &mode) in wants.iter() {
            let name = file_of(object).map_or(*object, |ino| {
                let name = locks.lock_for(op, (ino, mode), Class::Ordinary, mode == Mode::Write);
                let has_waited = |hold: &Hold| hold.name == name && hold.refresh.is_none();
                if mode == Mode::Write && !name.is_single() && holds.iter().any(has_waited) {
                    locks.note_group_wait(ino);
                }
                name
            });
            let known = &mut wanted.entry(name.rank()).or_insert((name, mode)).1;
            *known = if known.covers(mode) { *known } else { mode };
        }
        for spare in holds.extract_if(.., |hold| !wanted.contains_key(&hold.name.rank())) {
            locks.release(now, op, &spare.name);
        }
        for (name, mode) in wanted.into_values() {
            let held = holds.iter().position(|hold| hold.name == name && hold.mode.covers(mode));
            let at = held.unwrap_or_else(|| {
                for later in holds.extract_if(.., |hold| hold.name.rank() >= name.rank()) {
                    locks.release(now, op, &later.name);
                }
                holds.push(Hold { name, mode, refresh: None });
                holds.len() - 1
            });
            let acquired = locks.acquire(now, op, name, holds[at].mode, Class::Ordinary);
            match acquired.expect("the client has room for the locks of all operations") {
                Acquired::Held { refresh } => holds[at].refresh = Some(refresh),
                Acquired::Waiting => return false,
            }
        }
        true
    }
}

impl World {
    pub(super) fn start_operation(&mut self, at: usize, slot: usize, word: u32) {
        let mount = &mut self.mounts[at];
        if mount.dead || mount.ops[slot].is_some() {
            return;
        }
        let others = other_objects();
        let mut wants = BTreeMap::new();
        for index in 0..1 + (word & 3).min(2) {
            let bits = word >> (4 + 8 * index);
            let choice = (bits >> 2 & 31) as usize;
            // Most operations contend for the same few locks.
            let object = match bits & 3 {
                0 => others[choice % others.len()],
                1 => others[choice % 4],
                _ => LockName::single(FILES[choice % FILES.len()]),
            };
            let is_blind = |region: u64| region >> 10 & 1 == 0;
            let mode = match (object.scope(), bits >> 7 & 1) {
                (Scope::Index(_, region), _) if is_blind(region) => Mode::WriteOnly,
                (_, 0) => Mode::Read,
                _ => Mode::Write,
            };
            wants.insert(object, mode);
        }
        mount.ops[slot] = Some(Operation { wants, holds: Vec::new() });
        self.run(at, slot);
    }

    /// Runs an operation from the top. If it gets all its locks, it reads its objects, and this
    /// returns them with their modes.
    pub(super) fn run(&mut self, at: usize, slot: usize) -> Option<BTreeMap<Object, Mode>> {
        let mount = &mut self.mounts[at];
        if mount.dead || !mount.acquire(self.now, slot) {
            return None;
        }
        let Operation { wants, holds } = mount.ops[slot].clone()?;
        for (object, _) in wants.iter().filter(|(_, mode)| mode.reads()) {
            let lock = mount.lock_of(object);
            let hold = holds.iter().find(|hold| hold.name == lock);
            let refresh = hold.and_then(|hold| hold.refresh).expect("a used lock covers it");
            // A cache fill takes the neighbours of a file too.
            let span = file_of(object).map(|ino| mount.locks.span(ino));
            let is_filled =
                |ino: &Ino| span.is_some_and(|span| span.covers(&KeyRange::inode(*ino)));
            for read in FILES.into_iter().filter(is_filled).map(LockName::single).chain([*object]) {
                let value = match mount.cache.get(&read) {
                    Some((number, value)) if *number == refresh => *value,
                    _ => self.disk.get(&read).copied().unwrap_or(0),
                };
                let truth = self.truth.get(&read).copied().unwrap_or(0);
                assert_eq!(value, truth, "{} reads {read}", mount.id);
                mount.cache.insert(read, (refresh, value));
            }
        }
        Some(wants)
    }

    /// Performs and finishes an operation, if it holds all its locks.
    pub(super) fn finish(&mut self, at: usize, slot: usize) {
        let Some(wants) = self.run(at, slot) else { return };
        let mount = &mut self.mounts[at];
        if mount.locks.is_suspended(self.now) {
            return;
        }
        for (object, mode) in wants {
            let lock = mount.lock_of(&object);
            if mode == Mode::Write {
                let truth = self.truth.entry(object).or_default();
                *truth += 1;
                mount.cache.get_mut(&object).expect("a writer has read it").1 = *truth;
            }
            if mode.writes() {
                mount.dirty.insert(object, (lock, mount.open));
                mount.locks.mark_dirty(&lock, Seq(mount.open));
            }
            if mode.reads() {
                mount.pages.insert(object, (lock, mount.cache[&object].1));
            }
            self.counts.inode_lock_uses += u64::from(lock.is_single());
        }
        mount.ops[slot] = None;
        mount.locks.release_all(self.now, OpId(slot as u32));
        self.counts.operations += 1;
    }

    pub(super) fn interrupt(&mut self, at: usize, slot: usize) {
        let mount = &mut self.mounts[at];
        if !mount.dead && mount.ops[slot].take().is_some() {
            mount.locks.release_all(self.now, OpId(slot as u32));
            self.counts.interrupted += 1;
        }
    }

    pub(super) fn drain_ready(&mut self, at: usize) {
        if self.mounts[at].dead {
            return;
        }
        while let Some((op, result)) = self.mounts[at].locks.poll_ready() {
            let slot = op.0 as usize;
            if result.is_ok() {
                self.run(at, slot);
            } else {
                self.mounts[at].ops[slot] = None;
                self.mounts[at].locks.release_all(self.now, op);
                self.counts.refused += 1;
            }
        }
    }
}
