//! A disk on which file data goes bad, and the checker of what the mounts make of that.
//!
//! At any read of a block, the read can be wrong once, the cache can have a wrong copy from
//! readahead, the block can have rotted, or it can be unreadable. Each such *flaw* is one wrong
//! byte. It shows in every sum that a mount computes, but the simulated disk and the replies keep
//! the right byte. So the models of all workloads still hold, and this checker alone follows the
//! flaws through the caches and into other files.
//!
//! A flaw arises only where a checksum can detect it. The mounts then *owe* its detection for that
//! block of that file, and for the files that get the block by a clone, a move or a stage. The debt
//! ends when the block is rewritten, or with a call that the manual allows to drop a checksum
//! unverified: see `bad_disk/effects.rs`.
//!
//! # Invariants
//!
//! * No operation makes corruption undetectable. While a flaw is owed, its block has a checksum
//!   wherever a mount meets the flaw, and no read returns the wrong byte.
//! * No operation makes sound data unreadable. No write stores a wrong byte, and every mismatch
//!   that a mount logs follows a wrong read. A checksum that was computed from a wrong byte fails
//!   that rule, and the [scrub](super::checksums) of the disk.

mod effects;

use super::Checker;
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, SECOND, Time};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use effects::Effect;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpError, Reply};
use outrider_core::format::Ino;
use outrider_hal::{BlockNo, IoError};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// The name of the count of reads that have met a flaw.
pub const MET: &str = "reads of bad data";
/// The name of the count of reads that were wrong once.
pub const WRONG_READS: &str = "wrong reads of data";
/// The name of the count of wrong copies that were read ahead.
pub const WRONG_COPIES: &str = "wrong copies in caches";
/// The name of the count of blocks that have rotted.
pub const ROTTEN: &str = "rotten blocks of data";
/// The name of the count of blocks that have become unreadable.
pub const UNREADABLE: &str = "unreadable blocks of data";

/// The blocks that are rotten or unreadable at a time, so that most calls succeed.
const LASTING_MAX: usize = 8;
/// The flaws that are followed. The oldest are forgotten.
const FLAWS_MAX: usize = 512;
/// A mount that was paused may be evicted without knowing it. It learns that within this time.
const DOUBT_AFTER_PAUSE: Duration = Duration::from_secs(10);

/// A call on a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    /// The host.
    pub host: HostId,
    /// The id that its platform has given the call.
    pub id: u64,
}

/// Why a block is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// For a caller.
    Read,
    /// For its sum.
    Verify {
        /// Its checksum may never have been stored, in which case a cached copy suffices.
        may_be_new: bool,
    },
    /// For a write of a part of it.
    Merge,
}

/// A mount's read of one block of a file.
#[derive(Debug, Clone, Copy)]
pub struct BlockRead {
    /// The call that needs it.
    pub call: CallId,
    /// The file.
    pub ino: Ino,
    /// The offset of the block in the file.
    pub at: u64,
    /// Its place on the disk.
    pub blkno: BlockNo,
    /// The number of its bytes below the end of the file.
    pub bytes: usize,
    /// Whether it has a checksum, if the mount has that item in its cache.
    pub is_protected: Option<bool>,
    /// It may lie in a doubt, where corruption is accepted.
    pub may_be_in_doubt: bool,
    /// Why it is read.
    pub purpose: Purpose,
}

/// Identifies a flaw.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlawId(u64);

/// The wrong byte of a copy of a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WrongByte {
    /// Its offset in the block.
    pub byte: usize,
    /// The flaw that a cache keeps with the copy, if it is followed.
    pub flaw: Option<FlawId>,
}

/// A block of a file for which a flaw must be detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Debt {
    ino: Ino,
    at: u64,
    /// The host that has seen the checksum, which may not be durable.
    seen_by: HostId,
}

#[derive(Debug)]
struct Flaw {
    blkno: BlockNo,
    byte: usize,
    /// The time until which the disk itself has it. Copies keep it for longer.
    on_disk_until: Option<Time>,
    is_unreadable: bool,
    /// It has arisen in a file whose calls may always fail.
    is_tolerated: bool,
    debts: Vec<Debt>,
}

/// A call in progress.
#[derive(Debug)]
struct Call {
    effect: Effect,
    /// The flaws from this one on have arisen during it.
    first_flaw: FlawId,
    /// The blocks that it has verified. They may be about to lose their checksums, so a flaw that
    /// arose now would come too late for anything to detect it.
    verified: BTreeSet<BlockNo>,
    /// The same with their files. Another file that shares a block may have no checksum for it.
    verified_in: BTreeSet<(Ino, BlockNo)>,
    has_met_flaw: bool,
    /// It may have started again, as a new call on data that has lost its checksums.
    may_have_restarted: bool,
}

struct State {
    rng: Rng,
    /// One read in this many goes bad.
    rarity: u64,
    now: Time,
    /// All calls may fail. Otherwise only those on the `tolerant` files do, and no other call meets
    /// more than it can overcome by a second read.
    may_fail_all: bool,
    tolerant: BTreeSet<Ino>,
    /// The hosts that are mounted, and the time from which that is certain for each.
    sure_from: BTreeMap<HostId, Time>,
    flaws: BTreeMap<FlawId, Flaw>,
    next_flaw: FlawId,
    calls: BTreeMap<CallId, Call>,
    /// The file and the offset of each block that was read wrong.
    read_wrong: BTreeSet<(Ino, u64)>,
    counts: BTreeMap<&'static str, u64>,
    violation: Option<String>,
}

impl State {
    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    /// Whether the host's items describe the volume. Those of an evicted mount do not.
    fn is_sure(&self, host: HostId) -> bool {
        self.sure_from.get(&host).is_some_and(|from| *from <= self.now)
    }

    /// Whether a call in progress may drop the checksum of this byte without a verification.
    fn is_excused(&self, ino: Ino, at: u64) -> bool {
        self.calls.values().any(|call| call.effect.excuses(ino, at))
    }

    /// Whether the mounts would have to detect a flaw that arose in this byte now.
    fn is_detectable(&self, read: &BlockRead, byte: usize) -> bool {
        read.is_protected == Some(true)
            && !read.may_be_in_doubt
            && self.is_sure(read.call.host)
            && !self.is_excused(read.ino, read.at + byte as u64)
            && self.calls.values().all(|call| !call.verified.contains(&read.blkno))
    }

    /// Draws whether this read goes bad, and in which byte.
    fn draw_byte(&mut self, read: &BlockRead) -> Option<usize> {
        let is_possible = read.bytes > 0 && self.is_sure(read.call.host);
        let is_drawn = is_possible && self.rng.one_in(self.rarity);
        is_drawn.then(|| self.rng.below(read.bytes as u64) as usize)
    }

    fn add_flaw(&mut self, read: &BlockRead, byte: usize) -> FlawId {
        let debts = vec![Debt { ino: read.ino, at: read.at, seen_by: read.call.host }];
        let flaw = Flaw {
            blkno: read.blkno,
            byte,
            on_disk_until: None,
            is_unreadable: false,
            is_tolerated: self.tolerant.contains(&read.ino),
            debts,
        };

        let id = self.next_flaw;
        self.next_flaw.0 += 1;
        self.flaws.insert(id, flaw);
        if self.flaws.len() > FLAWS_MAX {
            self.flaws.pop_first();
        }
        id
    }

    /// The flaws that the disk itself has.
    fn on_disk(&self) -> impl Iterator<Item = (FlawId, &Flaw)> {
        let lasts = |flaw: &Flaw| {
            let is_allowed = self.may_fail_all || flaw.is_tolerated;
            is_allowed && flaw.on_disk_until.is_some_and(|until| self.now < until)
        };
        self.flaws.iter().filter(move |(_, flaw)| lasts(flaw)).map(|(id, flaw)| (*id, flaw))
    }

    /// Whether the calls on this file may fail.
    fn may_fail(&self, ino: Ino) -> bool {
        self.may_fail_all || self.tolerant.contains(&ino)
    }

    /// Makes a block rotten or unreadable for a while, if calls may fail.
    fn spoil(&mut self, read: &BlockRead, byte: usize) {
        let is_spoiled = self.on_disk().any(|(_, flaw)| flaw.blkno == read.blkno);
        if !self.may_fail(read.ino) || is_spoiled || self.on_disk().count() >= LASTING_MAX {
            return;
        }

        let longest = self.rng.one_of(&[MILLI * 20, MILLI * 200, SECOND * 3]);
        let until = self.now.plus(self.rng.span(MILLI, longest));
        let is_unreadable = self.rng.one_in(3);
        self.count(if is_unreadable { UNREADABLE } else { ROTTEN });

        let id = self.add_flaw(read, byte);
        let flaw = self.flaws.get_mut(&id).expect("it is the newest");
        flaw.on_disk_until = Some(until);
        flaw.is_unreadable = is_unreadable;
    }

    /// Judges a read that meets a flaw. Returns the wrong byte, unless no detection is owed.
    fn meet(&mut self, read: &BlockRead, id: FlawId) -> Option<WrongByte> {
        let byte = self.flaws.get(&id)?.byte;
        let is_detectable = self.is_detectable(read, byte);
        let is_sure = self.is_sure(read.call.host);
        let debts = &mut self.flaws.get_mut(&id)?.debts;
        let is_for_read = |debt: &Debt| debt.ino == read.ino && debt.at == read.at;

        if !is_sure || read.may_be_in_doubt || byte >= read.bytes {
            debts.retain(|debt| !is_for_read(debt));
            return None;
        }
        if !debts.iter().any(is_for_read) {
            if !is_detectable {
                return None;
            }
            debts.push(Debt { ino: read.ino, at: read.at, seen_by: read.call.host });
        }

        // A write may have verified the device and removed the checksum, if it refuses this copy.
        if read.is_protected == Some(false) && read.purpose != Purpose::Merge {
            let flaw = &self.flaws[&id];
            self.violation.get_or_insert(format!("{read:?} meets {flaw:?} without a checksum"));
        }
        Some(self.note_wrong(read, WrongByte { byte, flaw: Some(id) }))
    }

    fn note_wrong(&mut self, read: &BlockRead, wrong: WrongByte) -> WrongByte {
        self.count(MET);
        self.read_wrong.insert((read.ino, read.at));
        if let Some(call) = self.calls.get_mut(&read.call) {
            call.has_met_flaw = true;
        }
        wrong
    }

    /// Ends the debts for which `is_ended` holds, given the flaw.
    fn end_debts(&mut self, is_ended: impl Fn(&Flaw, &Debt) -> bool) {
        for flaw in self.flaws.values_mut() {
            let debts = std::mem::take(&mut flaw.debts);
            flaw.debts = debts.into_iter().filter(|debt| !is_ended(flaw, debt)).collect();
        }
    }

    /// Follows whether a host is mounted. One that is not may lose checksums that it has added.
    fn observe(&mut self, world: &World, host: HostId) {
        let Some(platform) = world.guest::<Platform>(host) else { return self.doubt(host) };
        if !world.is_running(host) {
            self.doubt(host);
            self.sure_from.insert(host, self.now.plus(DOUBT_AFTER_PAUSE));
        } else if platform.mount.state() == MountState::Mounted && platform.has_bad_disk() {
            self.sure_from.entry(host).or_insert(self.now);
        } else {
            self.doubt(host);
        }

        if platform.mount.is_freezing() || !self.is_sure(host) {
            let calls = self.calls.iter_mut().filter(|(id, _)| id.host == host);
            calls.for_each(|(_, call)| call.may_have_restarted = true);
        }
    }

    fn doubt(&mut self, host: HostId) {
        if self.is_sure(host) {
            self.sure_from.remove(&host);
            self.end_debts(|_, debt| debt.seen_by == host);
        }
    }
}

/// The disk and its checker. All clones are the same disk.
#[derive(Clone)]
pub struct BadDisk(Rc<RefCell<State>>);

impl BadDisk {
    /// A disk without flaws so far.
    #[must_use]
    pub fn new(mut rng: Rng) -> BadDisk {
        BadDisk(Rc::new(RefCell::new(State {
            rarity: rng.one_of(&[3, 8, 32]),
            rng,
            now: Time(0),
            may_fail_all: false,
            tolerant: BTreeSet::new(),
            sure_from: BTreeMap::new(),
            flaws: BTreeMap::new(),
            next_flaw: FlawId(0),
            calls: BTreeMap::new(),
            read_wrong: BTreeSet::new(),
            counts: BTreeMap::new(),
            violation: None,
        })))
    }

    /// Follows the time, the faults and a host. A host that crashes or pauses makes no step, so
    /// this must also be called regularly.
    pub fn observe(&self, world: &World, host: HostId) {
        let mut state = self.0.borrow_mut();
        let injector = world.injector();
        state.now = world.now();
        // The workloads expect errors only from a disk that can fail requests.
        state.may_fail_all = injector.is_on(Fault::DiskError) && !injector.is_suspended();
        state.observe(world, host);
    }

    /// Lets the calls on this file fail in every seed, because its workload expects that.
    pub fn tolerate(&self, ino: Ino) {
        self.0.borrow_mut().tolerant.insert(ino);
    }

    /// Records a violation.
    pub fn fail(&self, what: String) {
        self.0.borrow_mut().violation.get_or_insert(what);
    }

    /// Forgets the calls of a host's earlier boots.
    pub fn on_boot(&self, host: HostId) {
        let mut state = self.0.borrow_mut();
        state.doubt(host);
        state.calls.retain(|call, _| call.host != host);
    }

    /// Records a call that a mount has accepted.
    pub fn on_call_begun(&self, id: CallId, op: &Op) {
        let mut state = self.0.borrow_mut();
        let effect = Effect::of(op);
        state.end_debts(|flaw, debt| {
            let is_copy = flaw.on_disk_until.is_none();
            effect.excuses(debt.ino, debt.at + flaw.byte as u64) && !(is_copy && effect.is_off())
        });

        let first_flaw = state.next_flaw;
        state.calls.insert(
            id,
            Call {
                effect,
                first_flaw,
                verified: BTreeSet::new(),
                verified_in: BTreeSet::new(),
                has_met_flaw: false,
                may_have_restarted: false,
            },
        );
    }

    /// Records its end. The target of a clone, a move or a stage now owes what the source did.
    pub fn on_call_ended(&self, id: CallId, result: &Result<Reply, OpError>) {
        let mut state = self.0.borrow_mut();
        let Some(Call { effect, first_flaw, .. }) = state.calls.remove(&id) else { return };

        // It may have passed a write that had verified its block, and then waited for a mark.
        if let Effect::TurnsOff { ino, .. } = effect {
            for call in state.calls.values_mut() {
                call.verified_in.retain(|(file, _)| *file != ino);
            }
        }
        let Effect::Remaps(remap) = effect else { return };

        let mut passed_on = Vec::new();
        for (flaw_id, flaw) in state.on_disk().filter(|(flaw_id, _)| *flaw_id < first_flaw) {
            for debt in &flaw.debts {
                let byte = debt.at + flaw.byte as u64;
                if let Some(target) = remap.target_of(debt.ino, byte, result)
                    && !state.is_excused(remap.target, target)
                    && state.is_sure(id.host)
                {
                    let at = target - flaw.byte as u64;
                    passed_on.push((flaw_id, Debt { ino: remap.target, at, seen_by: id.host }));
                }
            }
        }

        state.end_debts(|_, debt| remap.may_take(debt.ino, debt.at));
        for (flaw_id, debt) in passed_on {
            state.flaws.get_mut(&flaw_id).expect("it was just found").debts.push(debt);
        }
    }

    /// Offers a block whose write has just been answered.
    pub fn on_written(&self, block: &BlockRead) {
        let mut state = self.0.borrow_mut();
        if let Some(byte) = state.draw_byte(block)
            && state.is_detectable(block, byte)
        {
            state.spoil(block, byte);
        }
    }

    /// Records a successful write of a block.
    pub fn on_rewritten(&self, blkno: BlockNo) {
        self.0.borrow_mut().flaws.retain(|_, flaw| flaw.blkno != blkno);
    }

    /// Begins a read, at which a flaw may arise.
    #[must_use]
    pub fn begin_read(&self, read: BlockRead) -> Reading {
        let mut reading = Reading { disk: self.clone(), read, wrong_copy: None, wrong_once: None };
        let mut state = self.0.borrow_mut();
        let Some(byte) = state.draw_byte(&read) else { return reading };
        let Some(call) = state.calls.get(&read.call) else { return reading };

        // A call may also rely on reads of a block that has no checksum at the moment.
        let has_verified = read.purpose == Purpose::Merge
            && call.verified_in.contains(&(read.ino, read.blkno))
            && !call.may_have_restarted;
        let is_adding = call.effect.adds_checksums() && !call.has_met_flaw;
        let may_be_wrong = state.may_fail(read.ino) || !call.has_met_flaw;

        if state.is_detectable(&read, byte) {
            match state.rng.below(3) {
                0 => state.spoil(&read, byte),
                1 if may_be_wrong => reading.wrong_once = Some((byte, true)),
                _ => {
                    state.count(WRONG_COPIES);
                    reading.wrong_copy = Some(state.add_flaw(&read, byte));
                }
            }
        } else if has_verified && may_be_wrong || is_adding {
            reading.wrong_once = Some((byte, false));
        }
        reading
    }

    /// Whether a block with any of these bytes of a file has been read wrong.
    #[must_use]
    pub fn was_read_wrong(&self, ino: Ino, bytes: Range<u64>) -> bool {
        self.0.borrow().read_wrong.range((ino, bytes.start)..(ino, bytes.end)).next().is_some()
    }
}

/// A read in progress.
pub struct Reading {
    disk: BadDisk,
    read: BlockRead,
    wrong_copy: Option<FlawId>,
    /// The byte that the device returns wrong this once, and whether a checksum can detect it.
    wrong_once: Option<(usize, bool)>,
}

impl Reading {
    /// The flaw of a copy that the cache has got before this read.
    #[must_use]
    pub fn wrong_copy(&self) -> Option<FlawId> {
        self.wrong_copy
    }

    /// The wrong byte of a cached copy that has this flaw.
    pub fn served_by_cache(&mut self, flaw: Option<FlawId>) -> Option<WrongByte> {
        let mut state = self.disk.0.borrow_mut();
        let read = &self.read;
        let wrong = flaw.and_then(|flaw| state.meet(read, flaw));

        if read.purpose == (Purpose::Verify { may_be_new: true }) && wrong.is_none() {
            state.end_debts(|flaw, debt| flaw.blkno == read.blkno && debt.ino == read.ino);
        }
        self.note_verified(&mut state, wrong);
        wrong
    }

    /// The wrong byte of what the device returns.
    ///
    /// # Errors
    ///
    /// The block is unreadable.
    pub fn served_by_device(&mut self) -> Result<Option<WrongByte>, IoError> {
        let mut state = self.disk.0.borrow_mut();
        let read = &self.read;
        let lasting = state.on_disk().find(|(_, flaw)| flaw.blkno == read.blkno);
        let lasting = lasting.map(|(id, flaw)| (id, flaw.is_unreadable));

        let wrong = match (lasting, self.wrong_once) {
            (Some((id, is_unreadable)), _) => {
                let wrong = state.meet(read, id);
                if is_unreadable {
                    return Err(IoError::Device);
                }
                wrong
            }
            (None, Some((byte, is_detectable))) => {
                state.count(WRONG_READS);
                let flaw = is_detectable.then(|| state.add_flaw(read, byte));
                Some(state.note_wrong(read, WrongByte { byte, flaw }))
            }
            (None, None) => None,
        };
        self.note_verified(&mut state, wrong);
        Ok(wrong)
    }

    fn note_verified(&self, state: &mut State, wrong: Option<WrongByte>) {
        if let Purpose::Verify { .. } = self.read.purpose
            && self.read.is_protected != Some(false)
            && wrong.is_none()
            && let Some(call) = state.calls.get_mut(&self.read.call)
        {
            call.verified.insert(self.read.blkno);
            call.verified_in.insert((self.read.ino, self.read.blkno));
        }
    }
}

impl Checker for BadDisk {
    fn name(&self) -> &'static str {
        "bad disk"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        self.observe(world, host);
        self.0.borrow().violation.clone().map_or(Ok(()), Err)?;

        if world.guest(host).is_some_and(|platform: &Platform| platform.mismatches > 0) {
            return Err(format!("{host} reports a mismatch in data that was never read wrong"));
        }
        Ok(())
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        self.0.borrow().counts.iter().map(|(name, count)| (*name, *count)).collect()
    }
}
