//! What a mount has been lent to make files of: numbers for new inodes, and blocks for file data.
//!
//! # Invariants
//!
//! * A number is given out once. Each directory draws from a lock group of its own, and a new
//!   directory is the first of a group whose other numbers are for what is made in it: so mounts
//!   that work in sibling directories never meet.
//! * What is taken, and what is freed, is noted in the same run of a task in which the items change
//!   that say so. Between two runs, items and notes agree: a snapshot of the one is cut together
//!   with the other.
//! * What was freed never comes back from here: it is the server's when it is told, and may be lent
//!   again when that is durable. Only blocks that have held nothing, and that no transaction and
//!   no entry of the journal has named yet, can be taken again.
//! * Whoever finds nothing is told that there is none only by the answer to a request that was made
//!   after that: see [`need`].
//! * Nothing is taken or freed that a transaction could not name any more beside what the one in
//!   flight names, which may fail, so that the next has to name both.
//!
//! What this module deliberately doesn't know: when more is asked for, and how.

use crate::arena::{Arena, ArenaFull};
use crate::format::extent::Extent;
use crate::format::extents::CarvedExtents;
use crate::format::wire::message::{FREED_MAX, USED_MAX};
use crate::format::{BlockNo, Ino};
use crate::mutant::{Mutant, is_active};
use admission::Admission;
use need::{Need, Since};

pub mod admission;
pub mod need;

/// Extents of blocks that a transaction and the next one can name together as used.
pub const USES_MAX: usize = USED_MAX - INO_USES_MAX;
/// Extents of inode numbers that they can. Each lock group gives its numbers out in a row, so these
/// are hardly more than there are groups, however many files are made.
pub const INO_USES_MAX: usize = 72;
/// With as many the open transaction should be closed.
const INO_USES_LONG: usize = INO_USES_MAX - 4;

/// Most runs of blocks that one change frees.
pub const FREED_PER_CHANGE: usize = 20;

/// Longest extent that is kept as one: a message can't say more.
pub(in crate::client) const LONGEST: u64 = u32::MAX as u64;

/// What transactions name of blocks: the open one, and how much the one in flight does.
pub struct Named<'m> {
    open: CarvedExtents<'m>,
    /// What of that an entry of the journal names.
    logged: CarvedExtents<'m>,
    /// Extents that the transaction in flight names.
    in_flight: usize,
    /// Blocks that it names, and blocks that all durable transactions have named.
    in_flight_blocks: u64,
    durable_blocks: u64,
    max: usize,
}

impl<'m> Named<'m> {
    fn carve(arena: &mut Arena<'m>, max: usize) -> Result<Named<'m>, ArenaFull> {
        let mut carve = || CarvedExtents::carve(arena, max as u32, LONGEST);
        Ok(Named {
            open: carve()?,
            logged: carve()?,
            in_flight: 0,
            in_flight_blocks: 0,
            durable_blocks: 0,
            max,
        })
    }

    /// Extents that can be noted.
    fn room(&self) -> usize {
        self.max.saturating_sub(self.in_flight + self.open.len())
    }

    /// What is taken or freed again has been noted before: only broken items can say so, and what
    /// they say then is not told.
    fn note(&mut self, extent: Extent) {
        let _ = self.open.add(extent);
    }

    /// Strikes out an extent, if the open transaction names it as a whole, no entry any of it, and
    /// there is room for the two parts that may be left of what it was in. Says whether it did.
    fn strike(&mut self, extent: Extent) -> bool {
        let meets =
            |other: &Extent| other.contains(extent.start()) || extent.contains(other.start());
        self.room() > 0
            && !self.logged.extents().iter().any(meets)
            && self.open.remove(extent).is_ok()
    }

    /// An entry of the journal names what the open transaction does.
    pub fn log(&mut self) {
        if !is_active(Mutant::LoggedBlocksGivenBack) {
            self.logged.copy_from(&self.open);
        }
    }

    /// What the open transaction names.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        self.open.extents()
    }

    /// The open transaction goes on its way, and the next begins with nothing.
    pub fn cut(&mut self) {
        (self.in_flight, self.in_flight_blocks) = (self.open.len(), self.open.count());
        self.logged.clear();
        self.open.clear();
    }

    /// The transaction on its way is durable.
    pub fn on_durable(&mut self) {
        self.in_flight = 0;
        self.durable_blocks += core::mem::take(&mut self.in_flight_blocks);
    }

    /// It has failed: what it named, which is this, the open one names too.
    pub fn restore(&mut self, extents: impl Iterator<Item = Extent>) {
        (self.in_flight, self.in_flight_blocks) = (0, 0);
        extents.for_each(|extent| self.note(extent));
    }

    /// Whether no transaction that is still to become durable names any.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.open.is_empty() && self.in_flight == 0
    }

    /// How many the open transaction names.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.open.count()
    }

    /// Blocks that the transaction in flight names.
    #[must_use]
    pub fn in_flight_blocks(&self) -> u64 {
        self.in_flight_blocks
    }

    /// Blocks that all durable transactions have named.
    #[must_use]
    pub fn durable_blocks(&self) -> u64 {
        self.durable_blocks
    }

    /// Blocks named since the mount started.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.durable_blocks + self.in_flight_blocks + self.count()
    }

    /// Whether the open transaction names so much that it should be closed.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.open.len() >= self.max / 2
    }
}

/// What transactions name of inode numbers.
pub struct NamedInos<'m> {
    /// What the open one names.
    open: CarvedExtents<'m>,
    /// What it and the one in flight do.
    both: CarvedExtents<'m>,
}

impl<'m> NamedInos<'m> {
    fn carve(arena: &mut Arena<'m>) -> Result<NamedInos<'m>, ArenaFull> {
        let mut carve = || CarvedExtents::carve(arena, INO_USES_MAX as u32, LONGEST);
        Ok(NamedInos { open: carve()?, both: carve()? })
    }

    /// Whether this number can be noted: there is room, or it follows others in both.
    fn has_room_for(&self, number: u64) -> bool {
        let follows = |named: &CarvedExtents<'_>| {
            named.extents().iter().any(|extent| extent.end() == BlockNo(number))
        };
        let room = self.open.room().min(self.both.room());
        room > 0 || (follows(&self.open) && follows(&self.both))
    }

    /// A number that was noted before is one that the server has lent twice: it isn't told again.
    fn note(&mut self, number: u64) {
        let one = Extent::new(BlockNo(number), 1);
        if self.both.add(one).is_ok() {
            let _ = self.open.add(one);
        }
    }

    /// What the open transaction names.
    #[must_use]
    pub fn extents(&self) -> &[Extent] {
        self.open.extents()
    }

    /// The open transaction goes on its way, and the next begins with nothing.
    pub fn cut(&mut self) {
        self.open.clear();
    }

    /// The transaction on its way is durable.
    pub fn on_durable(&mut self) {
        self.both.copy_from(&self.open);
    }

    /// It has failed: what it named, the open one names too.
    pub fn restore(&mut self) {
        self.open.copy_from(&self.both);
    }

    /// Whether the open transaction names so much that it should be closed.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.open.len() >= INO_USES_LONG
    }
}

/// Numbers from `next` to the one before `end`.
#[derive(Debug, Clone, Copy)]
struct Group {
    /// The directory whose inodes they are for; 0 for none yet.
    dir: Ino,
    next: u64,
    end: u64,
    used: u64,
}

impl Group {
    fn is_empty(&self) -> bool {
        self.next >= self.end
    }
}

/// Numbers for new inodes.
pub struct Inos<'m> {
    groups: &'m mut [Group],
    /// See [`spare`](Self::spare), which each step of a mount asks.
    spare: usize,
    clock: u64,
    /// Numbers given out.
    pub used: NamedInos<'m>,
    /// Who waits for one, and for which answer.
    pub need: Need,
    is_closed: bool,
}

impl<'m> Inos<'m> {
    /// Carves a pool of up to so many lock groups, empty.
    pub fn carve(arena: &mut Arena<'m>, groups: u32) -> Result<Inos<'m>, ArenaFull> {
        let empty = Group { dir: Ino(0), next: 0, end: 0, used: 0 };
        Ok(Inos {
            groups: arena.slice(groups, |_| empty)?,
            spare: 0,
            clock: 0,
            used: NamedInos::carve(arena)?,
            need: Need::default(),
            is_closed: false,
        })
    }

    /// Adds the numbers from `first` on, all of one lock group. Says whether there was room.
    pub fn lend(&mut self, first: Ino, count: u64) -> bool {
        self.need.on_lent();
        let Some(group) = self.groups.iter_mut().find(|group| group.is_empty()) else {
            return false;
        };
        *group = Group { dir: Ino(0), next: first.0, end: first.0 + count, used: 0 };
        self.spare += usize::from(count > 0);
        true
    }

    /// How many lock groups of numbers nobody uses yet.
    #[must_use]
    pub fn spare(&self) -> usize {
        self.spare
    }

    /// How many more lock groups there is room for.
    #[must_use]
    pub fn room(&self) -> usize {
        self.groups.iter().filter(|group| group.is_empty()).count()
    }

    /// Whether some of the numbers from `first` to the one before `end` are here.
    #[must_use]
    pub fn has_some_of(&self, first: u64, end: u64) -> bool {
        let mut full = self.groups.iter().filter(|group| !group.is_empty());
        full.any(|group| group.next < end && first < group.end)
    }

    /// Numbers that can be given out.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.groups.iter().map(|group| group.end - group.next).sum()
    }

    /// Nothing can be taken from now on.
    pub fn close(&mut self) {
        self.is_closed = true;
    }

    /// Somebody needs one and can't have it now: says whether there is none for it.
    pub(in crate::client) fn want(&mut self, since: &mut Since) -> bool {
        let lacks = self.available() == 0;
        self.is_closed || (lacks && self.need.want(since, false))
    }

    /// The number that an inode made next in this directory gets.
    pub(in crate::client) fn peek(&self, dir: Ino, directory: bool) -> Option<Ino> {
        let next = self.groups[self.find(dir, directory)?].next;
        (!self.is_closed && self.used.has_room_for(next)).then_some(Ino(next))
    }

    /// Gives out the number that was peeked at.
    pub(in crate::client) fn take(&mut self, dir: Ino, directory: bool) {
        let at = self.find(dir, directory).expect("it was peeked at");
        self.clock += 1;
        let group = &mut self.groups[at];
        let is_spare = group.dir == Ino(0);
        self.spare -= usize::from(is_spare);
        group.dir = if directory && is_spare { Ino(group.next) } else { dir };
        self.used.note(group.next);
        group.next += 1;
        group.used = self.clock;
    }

    /// The directory's own group; else one that is nobody's; else the one used longest ago.
    fn find(&self, dir: Ino, directory: bool) -> Option<usize> {
        let rank = |group: &Group| match group.dir {
            Ino(0) => (0, group.next),
            Ino(_) => (1, group.used),
        };
        let full = || self.groups.iter().enumerate().filter(|(_, group)| !group.is_empty());
        let own = full().find(|(_, group)| group.dir == dir && !directory);
        own.or_else(|| full().min_by_key(|(_, group)| rank(group))).map(|(at, _)| at)
    }
}

/// Blocks for file data, and those that were freed.
pub struct Blocks<'m> {
    free: CarvedExtents<'m>,
    /// Blocks taken.
    pub used: Named<'m>,
    /// Blocks freed.
    pub freed: Named<'m>,
    /// Who waits for some, and for which answer.
    pub need: Need,
    /// Which changes may use the blocks for runs.
    pub runs: Admission,
    /// Some that had been taken are here again.
    is_returned: bool,
    is_closed: bool,
}

impl<'m> Blocks<'m> {
    /// Carves lists of up to so many extents to take from, and of up to so many freed in one
    /// transaction and the next: at least [`FREED_PER_CHANGE`], at most as
    /// many as a message can name.
    pub fn carve(arena: &mut Arena<'m>, free: u32, freed: u32) -> Result<Blocks<'m>, ArenaFull> {
        let freed = freed as usize;
        assert!((FREED_PER_CHANGE..=FREED_MAX).contains(&freed));
        Ok(Blocks {
            free: CarvedExtents::carve(arena, free, LONGEST)?,
            used: Named::carve(arena, USES_MAX)?,
            freed: Named::carve(arena, freed)?,
            need: Need::default(),
            runs: Admission::new(),
            is_returned: false,
            is_closed: false,
        })
    }

    /// Adds blocks, if there is room and they are not in yet. Says whether they were added.
    pub fn lend(&mut self, run: Extent) -> bool {
        if run.len() > LONGEST {
            return false;
        }
        self.need.on_lent();
        self.free.add(run).is_ok()
    }

    /// Somebody needs some and can't have them now: says whether there are none for it. `holds`: it
    /// gives back what it has when it hears that.
    pub(in crate::client) fn want(&mut self, since: &mut Since, holds: bool) -> bool {
        let lacks = self.free.is_empty();
        self.is_closed || (lacks && self.need.want(since, holds))
    }

    /// Whether, since this was last asked, some have come back that had been taken.
    pub fn poll_returned(&mut self) -> bool {
        core::mem::take(&mut self.is_returned)
    }

    /// Nothing can be taken from now on.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.runs.close();
    }

    /// Blocks that can be taken.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.free.count()
    }

    /// Extents that there is room for.
    #[must_use]
    pub fn room(&self) -> usize {
        self.free.room()
    }

    /// Takes up to `wanted` of the highest blocks out, to be given back: those that would be used
    /// last.
    pub fn give_back(&mut self, wanted: u64) -> Option<Extent> {
        let last = self.free.extents().last()?;
        let (_, given) = last.split(last.len().saturating_sub(wanted));
        self.free.remove(given).ok()?;
        Some(given)
    }

    /// Whether so many extents can be freed.
    pub(in crate::client) fn has_room(&self, extents: usize) -> bool {
        self.freed.room() >= extents
    }

    /// What is taken next by one who wants so many.
    pub(in crate::client) fn peek(&self, wanted: u64) -> Option<Extent> {
        let can = !self.is_closed && self.used.room() > 0;
        self.free.extents().first().filter(|_| can).map(|first| first.split(wanted).0)
    }

    /// Takes the run that was peeked at.
    pub(in crate::client) fn take(&mut self, taken: Extent) {
        self.free.remove(taken).expect("it was peeked at");
        self.used.note(taken);
    }

    /// Takes a run back that has held nothing: it can be taken again at once if no transaction has
    /// named it yet, else it is freed, for which there is room.
    pub(in crate::client) fn put_back(&mut self, run: Extent) {
        if self.free.room() > 0 && self.used.strike(run) {
            self.is_returned |= self.free.add(run).is_ok();
        } else {
            self.free(run);
        }
    }

    /// Frees a run, for which there is room. Of one too long for that, in a message's numbers, the
    /// end is not told.
    pub(in crate::client) fn free(&mut self, run: Extent) {
        let mut left = run;
        while !left.is_empty() {
            let (first, rest) = left.split(LONGEST);
            self.freed.note(first);
            left = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::*;
    use crate::arena::tests::region;

    const GROUP: u64 = 1024;

    fn group(ino: Ino) -> u64 {
        ino.0 / GROUP
    }

    fn make(inos: &mut Inos<'_>, dir: Ino, directory: bool) -> Option<Ino> {
        let ino = inos.peek(dir, directory)?;
        inos.take(dir, directory);
        Some(ino)
    }

    /// Two mounts never meet in what they make in two directories: each draws from lock groups of
    /// its own, however their calls mix.
    #[test]
    fn directories_draw_from_groups_of_their_own() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut inos = Inos::carve(&mut arena, 8).unwrap();
        for lent in 5..11 {
            assert!(inos.lend(Ino(lent * GROUP), GROUP));
        }
        let [a, b] = [Ino(1), Ino(2)];
        let groups = |inos: &mut Inos<'_>, dir| {
            let made: std::vec::Vec<Ino> =
                (0..100).map(|_| make(inos, dir, false).unwrap()).collect();
            assert!(made.windows(2).all(|pair| pair[0].0 + 1 == pair[1].0), "in a row");
            (group(made[0]), group(made[99]))
        };
        let of_a = groups(&mut inos, a);
        let of_b = groups(&mut inos, b);
        assert_eq!((of_a.0, of_b.0), (of_a.1, of_b.1));
        assert_ne!(of_a.0, of_b.0);
        // A directory made in one of them begins a group, from which what is in it is numbered.
        let sub = make(&mut inos, a, true).unwrap();
        assert!(group(sub) != of_a.0 && group(sub) != of_b.0);
        assert_eq!(make(&mut inos, sub, false), Some(Ino(sub.0 + 1)));
        assert_eq!(groups(&mut inos, a).0, of_a.0);
    }

    /// No number is given out twice, and the last of a group is followed by another group's first.
    #[test]
    fn each_number_is_given_out_once() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut inos = Inos::carve(&mut arena, 2).unwrap();
        assert!(inos.lend(Ino(GROUP), 3) && inos.lend(Ino(2 * GROUP), 2));
        assert!(!inos.lend(Ino(9 * GROUP), 1), "there is no room");
        let made: std::vec::Vec<Ino> =
            core::iter::from_fn(|| make(&mut inos, Ino(1), false)).collect();
        let numbers = [GROUP, GROUP + 1, GROUP + 2, 2 * GROUP, 2 * GROUP + 1];
        assert_eq!(made, numbers.map(Ino));
    }
    /// What transactions name does not grow with the number of files, and a failed one costs no
    /// room: directories in turn, each with a group of its own.
    #[test]
    fn files_of_all_directories_in_turn_fit_a_transaction() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let dirs = INO_USES_MAX as u64 - 12;
        let mut inos = Inos::carve(&mut arena, dirs as u32).unwrap();
        // None beside another: what is used of two would be one extent.
        for dir in 1..=dirs {
            assert!(inos.lend(Ino(2 * dir * GROUP), GROUP));
        }
        let round = |inos: &mut Inos<'_>| {
            (1..=dirs).for_each(|dir| assert!(make(inos, Ino(dir), false).is_some()));
        };
        (0..400).for_each(|_| round(&mut inos));
        assert_eq!(inos.used.extents().len() as u64, dirs);
        assert!(!inos.used.is_long());
        // The next one goes on where that in flight ended; that fails, and both are one again.
        inos.used.cut();
        (0..400).for_each(|_| round(&mut inos));
        inos.used.restore();
        assert!(inos.used.extents().iter().all(|extent| extent.len() == 800));
        assert_eq!(inos.used.extents().len() as u64, dirs);
        inos.used.cut();
        round(&mut inos);
        inos.used.on_durable();
        inos.used.restore();
        assert!(inos.used.extents().iter().all(|extent| extent.len() == 1));
    }

    /// What is put back is taken next and never named, unless a transaction names it already.
    #[test]
    fn blocks_put_back_are_taken_again_until_a_transaction_names_them() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let mut blocks = Blocks::carve(&mut arena, 8, 32).unwrap();
        let run = |first, len| Extent::new(BlockNo(first), len);
        assert!(blocks.lend(run(100, 50)));
        (0..3).for_each(|at| blocks.take(run(100 + 10 * at, 10)));
        blocks.put_back(run(115, 5));
        assert_eq!(blocks.used.extents(), [run(100, 15), run(120, 10)]);
        assert_eq!(blocks.peek(10), Some(run(115, 5)));
        blocks.take(run(115, 5));
        assert_eq!(blocks.used.extents(), [run(100, 30)]);
        blocks.used.cut();
        blocks.put_back(run(125, 5));
        assert_eq!((blocks.freed.extents(), blocks.available()), (&[run(125, 5)][..], 20));
    }

    /// When no more extents can be named, numbers that follow others still can.
    #[test]
    fn a_full_list_takes_what_follows() {
        let mut arena = Arena::new(region(1 << 16)).unwrap();
        let groups = INO_USES_MAX as u64 + 1;
        let mut inos = Inos::carve(&mut arena, groups as u32).unwrap();
        for dir in 1..=groups {
            assert!(inos.lend(Ino(2 * dir * GROUP), GROUP));
        }
        let made: std::vec::Vec<_> =
            (1..=groups).map(|dir| make(&mut inos, Ino(dir), false)).collect();
        assert!(made[..INO_USES_MAX].iter().all(Option::is_some) && made[INO_USES_MAX].is_none());
        assert!(inos.used.is_long() && make(&mut inos, Ino(1), false).is_some());
        // They wait until what is in flight is durable.
        inos.used.cut();
        assert_eq!(make(&mut inos, Ino(1), false), None);
        inos.used.on_durable();
        assert!(
            (1..=groups).all(|dir| make(&mut inos, Ino(dir), false).is_some() == (dir < groups))
        );
    }
}
