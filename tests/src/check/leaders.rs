//! Leader checker: at most one leader acts at a time, no leader destroys another's confirmed
//! commit, and the newest root references only durable blocks.
//!
//! # Invariants
//!
//! * A server is exempt from the single-leader check if its clock stopped during its term or its
//!   candidacy. So is a server elected after its clock jumped, because it did not wait out its
//!   predecessor's lease. A server cannot detect either case. The checks of roots and blocks verify
//!   that its actions are harmless anyway.
//! * Roots are checked whenever a root block has changed, so between any two steps of nodes.

use crate::check::Checker;
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::block::{ExpectedHeader, Magic, open};
use outrider_core::format::btree::{Node, TreeRoot, parse};
use outrider_core::format::layout::{ROOT_BLKNO, ROOT_PAIRS};
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::format::{CommitNo, Term};
use outrider_core::quorum::Role;
use outrider_core::server::Server;
use outrider_hal::{Block, BlockNo, Instant};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// Longer than a voter waits for the previous leader's lease before it takes over.
const TAKEOVER_WAIT_MAX: Duration = Duration::from_secs(30);

/// A server's clock as observed at its last step.
#[derive(Debug, Clone, Copy)]
struct Clock {
    boots: u32,
    seen: (Time, Instant),
    /// Time of the last observed forward jump.
    jumped: Option<Time>,
    /// The term in which the server last was leader or candidate.
    term: Option<Term>,
    /// The last term in which it served.
    served: Option<Term>,
    /// The server's lease accounting in `term` is unreliable.
    unreliable: bool,
}

/// The leader checker.
pub struct LeaderChecker {
    volume: Super,
    clocks: BTreeMap<HostId, Clock>,
    commits: BTreeMap<(HostId, u32), u64>,
    confirmed: (Term, CommitNo),
    /// The root blocks at the last check.
    known: Vec<Rc<Block>>,
    /// The disk's change counter for those blocks at the last check.
    changes: Option<u64>,
    roots: u64,
    nodes: u64,
    /// The last term in which any server served.
    served: Option<Term>,
    failovers: u64,
}

impl LeaderChecker {
    /// A checker of this volume.
    #[must_use]
    pub fn new(volume: Super) -> LeaderChecker {
        LeaderChecker {
            volume,
            clocks: BTreeMap::new(),
            commits: BTreeMap::new(),
            confirmed: (Term::NONE, CommitNo(0)),
            known: Vec::new(),
            changes: None,
            roots: 0,
            nodes: 0,
            served: None,
            failovers: 0,
        }
    }

    /// The term in which this server may act now, if its clock is reliable.
    fn acting_term(&self, world: &World, host: HostId) -> Option<Term> {
        let server = world.guest::<Server<'static>>(host)?;
        let clock = self.clocks.get(&host)?;
        let now = world.clock(host);
        let right = clock.boots == world.boots(host) && !is_slow(clock.seen, (world.now(), now));
        let term = server.serving().filter(|_| server.voter().may_act(now))?;
        let wrong = clock.unreliable && clock.term == Some(term);
        (right && world.is_running(host) && !wrong).then_some(term)
    }

    /// Checks that no other server acts while this one does.
    fn check_single_leader(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let Some(server) = world.guest::<Server<'static>>(host) else { return Ok(()) };
        let (boots, seen) = (world.boots(host), (world.now(), world.clock(host)));
        let fresh =
            Clock { boots, seen, jumped: None, term: None, served: None, unreliable: false };
        let clock = self.clocks.entry(host).or_insert(fresh);
        if clock.boots != boots {
            *clock = fresh;
        }
        if has_jumped(clock.seen, seen) {
            clock.jumped = Some(seen.0);
        }
        let served = server.serving();
        if served > self.served {
            self.failovers += u64::from(self.served.is_some());
            self.served = served;
        }
        // The time since the last step belongs to the term observed then.
        clock.unreliable |= is_slow(clock.seen, seen);
        clock.seen = seen;
        let term = match server.voter().role() {
            Role::Candidate(term) | Role::Leading(term) | Role::Draining(term) => Some(term),
            Role::Starting
            | Role::Following
            | Role::Stopping
            | Role::Stopped
            | Role::Refused(_) => None,
        };
        if term != clock.term {
            (clock.term, clock.unreliable) = (term, false);
        }
        if served != clock.served {
            clock.served = served;
            clock.unreliable |= clock.jumped.is_some_and(|at| seen.0.since(at) < TAKEOVER_WAIT_MAX);
        }
        let Some(term) = self.acting_term(world, host) else { return Ok(()) };
        let other = world.hosts().filter(|other| *other != host);
        match other.filter_map(|other| self.acting_term(world, other)).next() {
            Some(other) => Err(format!("leaders of {term} and {other} act concurrently")),
            None => Ok(()),
        }
    }

    /// Checks the newest root of the first ring, which must suffice without the mirror ring.
    fn check_roots(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let Some(server) = world.guest::<Server<'static>>(host) else { return Ok(()) };
        let commits = server.counters().commits;
        let before = self.commits.insert((host, world.boots(host)), commits).unwrap_or_default();
        let root = server.store().root().filter(|_| commits > before);
        self.confirmed = self.confirmed.max(root.map_or(self.confirmed, Root::rank));
        let end = ROOT_BLKNO.plus(2 * ROOT_PAIRS);
        let changes = world.disk().changes(ROOT_BLKNO.0..end.0);
        if self.changes == Some(changes) {
            return Ok(());
        }
        self.changes = Some(changes);
        let now: Vec<&Rc<Block>> = blknos().map(|blkno| world.disk().content(blkno)).collect();
        let same = |(one, other): (&Rc<Block>, &&Rc<Block>)| Rc::ptr_eq(one, other);
        if self.known.len() == now.len() && self.known.iter().zip(&now).all(same) {
            return Ok(());
        }
        self.known = now.into_iter().cloned().collect();
        let opened = blknos().zip(&self.known).filter_map(|(blkno, block)| {
            Root::open(block, &self.volume.volume(), blkno, self.volume.blocks()).ok()
        });
        let newest = opened.max_by_key(Root::rank).ok_or("no root can be read")?;
        if newest.rank() < self.confirmed {
            let (newest, confirmed) = (newest.rank(), self.confirmed);
            return Err(format!(
                "the newest root is {newest:?}, though {confirmed:?} was confirmed"
            ));
        }
        self.roots += 1;
        let fields = newest.fields();
        let trees = [
            &fields.free_by_block,
            &fields.free_by_length,
            &fields.manifest,
            &fields.clients,
            &fields.loans,
            &fields.open_seqs,
            &fields.freed,
            &fields.quarantine,
            &fields.references,
            &fields.shared,
        ];
        let in_tree = |what| format!("the newest root, {:?}: {what}", newest.rank());
        trees.into_iter().try_for_each(|tree| self.check_durable(world, tree)).map_err(in_tree)
    }

    /// Checks that every block of this tree would survive a power loss.
    fn check_durable(&mut self, world: &World, at: &TreeRoot) -> Result<(), String> {
        if at.height == 0 {
            return Ok(());
        }
        self.nodes += 1;
        let blkno = at.node.blkno();
        let (durable, volume) = (world.disk().durable(), self.volume.volume());
        for blkno in (0..volume.node_blocks()).map(|copy| blkno.plus(copy)) {
            let block = durable.block(blkno.0);
            let promise = ExpectedHeader { magic: Magic::Btree, blkno, seq: Some(at.node.seq()) };
            let opened = open(block, &volume, &promise).and_then(|()| parse(block));
            opened.map_err(|what| format!("block {blkno} is not durable: {what:?}"))?;
        }
        let node = Node::new(durable.block(blkno.0));
        if node.level() == 0 {
            return Ok(());
        }
        (0..node.count()).try_for_each(|index| {
            let (height, reserved) = (at.height - 1, [0; 7]);
            self.check_durable(world, &TreeRoot { node: node.child(index), height, reserved })
        })
    }
}

/// The blocks of all roots.
fn blknos() -> impl Iterator<Item = BlockNo> {
    (0..2 * ROOT_PAIRS).map(|at| ROOT_BLKNO.plus(at))
}

/// Whether a clock stopped between two observations. Drift is far below the threshold.
pub(crate) fn is_slow(before: (Time, Instant), after: (Time, Instant)) -> bool {
    let elapsed = after.0.since(before.0);
    after.1.since(before.1) < elapsed - elapsed / 200
}

/// Whether a clock jumped forward between two observations.
fn has_jumped(before: (Time, Instant), after: (Time, Instant)) -> bool {
    let elapsed = after.0.since(before.0);
    after.1.since(before.1) > elapsed + elapsed / 200 + Duration::from_millis(1)
}

impl Checker for LeaderChecker {
    fn name(&self) -> &'static str {
        "leaders"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        self.check_single_leader(world, host)?;
        self.check_roots(world, host)
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("failovers", self.failovers),
            ("commits confirmed", self.commits.values().sum()),
            ("roots checked", self.roots),
            ("nodes found durable", self.nodes),
        ]
    }
}
