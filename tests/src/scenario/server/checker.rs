//! Metadata server checker, run at each confirmed commit. Every block has exactly one owner, every
//! numbered request was applied at most once, and every acknowledged request is present. The runs,
//! however they were compacted, hold the newest version of every item that transactions wrote.
//!
//! # Invariants
//!
//! * Block accounting (`BlockAccounting`) starts from a confirmed root and uses the disk's current
//!   content, including cached writes.
//! * A client's record holds the number of its last applied transaction. The expected file extents
//!   and runs follow only from the logged requests up to that number.

pub(super) mod happened;
mod items;

use crate::check::Checker;
use crate::check::shared_blocks::Counts;
use crate::scenario::server::log::{Client, Log};
use crate::scenario::server::{BLOCKS, FAREWELLS, GRANTS, SERVERS};
use crate::sim::net::Wiretap;
use crate::sim::platform::Platform;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use happened::Applied;
use items::Reader;
use outrider_core::client::node::MountState;
use outrider_core::format::block::{ExpectedHeader, Magic, open};
use outrider_core::format::btree::{Node, TreeRoot, parse};
use outrider_core::format::extent::Extent;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::layout::{FIRST_BLKNO, spare_blkno};
use outrider_core::format::records::{
    BlockKey, ClientKey, ClientPart, ClientRecord, ClientState, Length, LengthKey, LoanKey,
    ManifestEntry, ManifestKey, OwnerKind, Pool, QuarantineKey, extent, list,
};
use outrider_core::format::root::{LEVELS, Root, takeover_blocks};
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::Kind;
use outrider_core::format::wire::message::{Payload, ServerAnswer};
use outrider_core::format::{BlockNo, ClientId, CommitNo, Seq, Term};
use outrider_core::lock::{LockName, Mode};
use outrider_core::server::{Counters, Server};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use zerocopy::FromBytes;

/// The metadata server checker.
pub(super) struct ServerChecker {
    wiretap: Wiretap,
    volume: Super,
    log: Rc<RefCell<Log>>,
    seen: BTreeMap<(HostId, u32), Counters>,
    confirmed: (Term, CommitNo),
    history: BTreeMap<CommitNo, Term>,
    accountings: u64,
    /// Reads all items after a compaction, and periodically otherwise.
    reader: Reader,
    applied: Applied,
    /// The runs at the last full read.
    read: BTreeSet<u64>,
    readings: u64,
    items_read: u64,
    /// The locks of each host after its last step, if its client had a lease.
    locks: BTreeMap<HostId, (ClientId, Vec<(LockName, Mode)>)>,
    /// Evicted clients, with the last observed state of their records.
    evicted: BTreeMap<ClientId, EvictedClient>,
    /// Number of evicted clients whose records have been removed.
    fenced: u64,
}

/// The state in an evicted client's record.
#[derive(Debug, Clone, Copy)]
struct EvictedClient {
    /// Its last transaction.
    transaction: u64,
    /// The sequence number that this transaction opened.
    opened: Option<Seq>,
    /// The record still exists.
    has_record: bool,
}

impl ServerChecker {
    /// A checker of a new volume, which fills the log from the world's network.
    pub(super) fn new(world: &mut World, volume: Super, log: Rc<RefCell<Log>>) -> ServerChecker {
        let confirmed = (Term::NONE, CommitNo(0));
        let (seen, history) = (BTreeMap::new(), BTreeMap::new());
        ServerChecker {
            volume,
            log,
            seen,
            confirmed,
            history,
            accountings: 0,
            reader: Reader::new(&volume),
            applied: Applied::new(world, &volume),
            read: BTreeSet::new(),
            readings: 0,
            items_read: 0,
            locks: BTreeMap::new(),
            wiretap: world.net_mut().tap(),
            evicted: BTreeMap::new(),
            fenced: 0,
        }
    }

    /// Tracks evicted clients, and checks that no record is removed before its client is fenced.
    fn check_evicted(&mut self, accounting: &BlockAccounting<'_>) -> Result<(), String> {
        for (client, out) in &mut self.evicted {
            let is_removed = !accounting.clients.contains_key(client);
            if is_removed && out.has_record && !self.log.borrow_mut().client(*client).is_fenced {
                return Err(format!("client {client} was removed before it was fenced"));
            }
            self.fenced += u64::from(is_removed && out.has_record);
            out.has_record = !is_removed;
        }
        for (client, record) in accounting.clients.iter().filter(|(_, record)| is_evicted(record)) {
            let opened = accounting.opened.get(client).copied();
            let transaction = record.transaction.get();
            self.evicted.insert(*client, EvictedClient { transaction, opened, has_record: true });
        }
        Ok(())
    }

    /// Checks that a mount agrees with the servers, and that mounts with valid leases hold only
    /// compatible locks.
    fn check_mount(&mut self, world: &World, host: HostId) -> Result<(), String> {
        let Some(Platform { mount, .. }) = world.guest(host) else { return Ok(()) };
        if mount.state() == MountState::Refused || mount.counters().violations > 0 {
            return Err(format!("{host} disagrees with a server: {:?}", mount.refusal()));
        }
        let log = self.log.borrow();
        let is_live = |client: &ClientId| log.clients[client].is_live(world);
        let before = self.locks.remove(&host).unwrap_or_default().1;
        let Some(client) = mount.client().filter(is_live) else { return Ok(()) };
        let held = mount.locks().filter(|view| view.mode != Mode::Null);
        let held: Vec<_> = held.map(|view| (view.name, view.mode)).collect();
        let others = self.locks.iter().filter(|(_, (client, _))| is_live(client));
        for (_, (name, mode)) in
            held.iter().enumerate().filter(|(at, it)| before.get(*at) != Some(it))
        {
            for (other, (_, theirs)) in others.clone() {
                if let Some((_, with)) =
                    theirs.iter().find(|it| it.0 == *name && !is_compatible(*mode, it.1))
                {
                    return Err(format!("{name}: {host} holds {mode:?}, {other} {with:?}"));
                }
            }
        }
        self.locks.insert(host, (client, held));
        Ok(())
    }

    /// A mount that has not done enough work since its host booted.
    fn lagging<'w>(&self, world: &'w World) -> Option<(HostId, &'w Platform)> {
        let log = self.log.borrow();
        world.hosts().filter_map(|host| Some((host, world.guest(host)?))).find(|(host, _)| {
            let boot = Some((*host, world.boots(*host)));
            let own = log.clients.values().filter(|it| it.mount.map(|at| (at.0, at.1)) == boot);
            own.clone().filter(|it| it.has_left).count() < FAREWELLS
                || own.map(|it| it.grants).sum::<u64>() < GRANTS
        })
    }

    fn check(&mut self, world: &World, root: &Root) -> Result<(), String> {
        self.accountings += 1;
        let mut accounting = BlockAccounting::new(world, self.volume);
        accounting.walk(root)?;
        self.check_evicted(&accounting)?;
        let log = Rc::clone(&self.log);
        let mut log = log.borrow_mut();
        log.term = root.term();
        for (client, record) in &accounting.clients {
            let Client { transaction, loan, has_left, unused, .. } = log.client(*client);
            if record.transaction.get() < *transaction || record.loan.get() < *loan {
                return Err(format!(
                    "client {client}: record lacks transaction {transaction} or loan {loan}"
                ));
            }
            if *has_left {
                return Err(format!("client {client} has left, and has a record"));
            }
            let kept = accounting.reserved.get(client).map(Vec::as_slice).unwrap_or_default();
            let is_kept = |at| kept.iter().any(|it| (it.start().0..it.end().0).contains(at));
            if is_evicted(record)
                && let Some(blkno) = unused.iter().find(|at| !is_kept(*at))
            {
                return Err(format!("block {blkno} of evicted {client} is not quarantined"));
            }
        }
        self.add_applied(&mut log, &accounting)?;
        self.applied.check_blocks(world, &accounting.runs)?;
        let is_unexpected =
            |run: &&u64| !self.applied.is_recorded(**run) && log.is_lent(Pool::RunIds, **run, 1);
        if let Some(run) = accounting.runs.keys().find(is_unexpected) {
            return Err(format!("run {run} belongs to no applied transaction"));
        }
        accounting.files(self.applied.files())?;
        accounting.writes()?;
        drop(log);
        // Read all items when a run has been removed. Runs that were only added are covered then,
        // or by the periodic read.
        let is_gone = |run: &u64| !accounting.runs.contains_key(run);
        if self.read.iter().any(is_gone) || self.accountings.is_multiple_of(16) {
            self.read = accounting.runs.keys().copied().collect();
            self.compare(world, root)?;
        }
        Ok(())
    }

    /// Records the transactions that have been applied by now.
    fn add_applied(
        &mut self,
        log: &mut Log,
        accounting: &BlockAccounting<'_>,
    ) -> Result<(), String> {
        let mut later = BTreeMap::new();
        for ((client, number), planned) in std::mem::take(&mut log.planned) {
            // A client that has no record and was not evicted has unmounted, after its last
            // transaction was acknowledged.
            let out = self.evicted.get(&client);
            let there = accounting.clients.get(&client).map(|record| record.transaction.get());
            let done = there.or(out.map(|out| out.transaction)).unwrap_or(u64::MAX);
            let last = self.applied.last(client);
            if done < last {
                return Err(format!("applied transaction {last} of {client} was rolled back"));
            }
            if number > done {
                later.insert((client, number), planned);
                continue;
            }
            let opened = planned.opened.or_else(|| accounting.opened.get(&client).copied());
            let opened = opened.or_else(|| out.and_then(|out| out.opened));
            let opened = opened.ok_or(format!("transaction of {client} has no sequence number"))?;
            self.applied.add(client, number, opened, planned);
        }
        log.planned = later;
        Ok(())
    }

    /// Checks that the readable items are exactly the newest versions written.
    fn compare(&mut self, world: &World, root: &Root) -> Result<(), String> {
        let expected = self.applied.items();
        let found = self.reader.read(world, root)?;
        self.readings += 1;
        self.items_read += found.len() as u64;
        let differs = |(key, stored): (&KeyBytes, &Vec<u8>)| expected.get(key) != Some(&stored);
        if let Some((key, _)) = found.iter().find(|item| differs(*item)) {
            let known = expected.contains_key(key);
            return Err(format!("{key:?} is not at its newest version; key expected: {known}"));
        }
        match expected.keys().find(|key| !found.contains_key(**key)) {
            Some(key) => Err(format!("{key:?} is lost")),
            None => Ok(()),
        }
    }
}

/// Whether the client was evicted.
fn is_evicted(record: &ClientRecord) -> bool {
    record.state == ClientState::Evicted as u8
}

/// Whether two mounts may hold one lock in these modes.
fn is_compatible(one: Mode, other: Mode) -> bool {
    one == other && matches!(one, Mode::Read | Mode::WriteOnly)
}

struct BlockAccounting<'w> {
    world: &'w World,
    volume: Super,
    /// The owner of each block, as an index into `names`. Index 0 means no owner.
    owners: Vec<u8>,
    names: Vec<&'static str>,
    clients: BTreeMap<ClientId, ClientRecord>,
    /// The sequence number that each client's last acknowledged transaction opened.
    opened: BTreeMap<ClientId, Seq>,
    runs: BTreeMap<u64, Extent>,
    level_runs: [u64; LEVELS],
    /// Level and greatest key of the last run.
    last_run: Option<(u8, KeyBytes)>,
    /// The extents lent to each client or quarantined for it.
    reserved: BTreeMap<ClientId, Vec<Extent>>,
    shared: Counts,
}

type Visit<'a> = dyn FnMut(&mut BlockAccounting<'_>, &[u8], &[u8]) -> Result<(), String> + 'a;

impl<'w> BlockAccounting<'w> {
    fn new(world: &'w World, volume: Super) -> BlockAccounting<'w> {
        BlockAccounting {
            world,
            volume,
            owners: vec![0; BLOCKS as usize],
            names: vec!["no owner"],
            clients: BTreeMap::new(),
            opened: BTreeMap::new(),
            runs: BTreeMap::new(),
            level_runs: [0; LEVELS],
            last_run: None,
            shared: Counts::default(),
            reserved: BTreeMap::new(),
        }
    }

    fn add(&mut self, extent: Extent, owner: &'static str) -> Result<(), String> {
        if !extent.is_inside(BLOCKS) {
            return Err(format!("{owner}: {extent:?} is outside of the volume"));
        }
        let known = self.names.iter().position(|name| *name == owner);
        let index = known.unwrap_or(self.names.len());
        if known.is_none() {
            self.names.push(owner);
        }
        let (start, end) = (extent.start().0, extent.end().0);
        let owners = &mut self.owners[start as usize..end as usize];
        if let Some(at) = owners.iter().position(|owner| *owner != 0) {
            let (blkno, other) = (start + at as u64, self.names[usize::from(owners[at])]);
            return Err(format!("block {blkno} belongs to {other} and to {owner}"));
        }
        owners.fill(index as u8);
        Ok(())
    }

    fn reserve(&mut self, client: ClientId, extents: &[Extent]) {
        self.reserved.entry(client).or_default().extend(extents);
    }

    fn tree(&mut self, at: &TreeRoot, each: &mut Visit<'_>) -> Result<(), String> {
        if at.height == 0 {
            return Ok(());
        }
        let blkno = at.node.blkno();
        let world = self.world;
        let volume = self.volume.volume();
        for blkno in (0..volume.node_blocks()).map(|copy| blkno.plus(copy)) {
            let block = world.disk().content(blkno);
            let promise = ExpectedHeader { magic: Magic::Btree, blkno, seq: Some(at.node.seq()) };
            let opened = open(block, &volume, &promise).and_then(|()| parse(block));
            opened.map_err(|what| format!("{blkno}: {what:?}"))?;
        }
        self.add(Extent::new(blkno, volume.node_blocks()), "a node")?;
        let node = Node::new(world.disk().content(blkno));
        for index in 0..node.count() {
            if node.level() > 0 {
                let (height, reserved) = (at.height - 1, [0; 7]);
                self.tree(&TreeRoot { node: node.child(index), height, reserved }, each)?;
            } else {
                let (key, value) = node.item(index);
                each(self, key, value)?;
            }
        }
        Ok(())
    }

    /// Accounts for every block reachable from a root.
    fn walk(&mut self, root: &Root) -> Result<(), String> {
        let fields = root.fields();
        let mut free = BTreeMap::new();
        self.tree(&fields.free_by_block, &mut |accounting, key, value| {
            let key = BlockKey::ref_from_bytes(key).map_err(|_| "malformed key")?;
            let length = Length::ref_from_bytes(value).map_err(|_| "malformed length")?;
            let found = extent(key.last, length, BLOCKS).map_err(|what| format!("{what:?}"))?;
            free.insert(found.start(), found.len());
            accounting.add(found, "free space")
        })?;
        self.tree(&fields.free_by_length, &mut |_, key, _| {
            let key = LengthKey::ref_from_bytes(key).map_err(|_| "malformed key")?;
            let found = key.extent(BLOCKS).map_err(|what| format!("{what:?}"))?;
            match free.get(&found.start()) == Some(&found.len()) {
                true => Ok(()),
                false => Err(format!("{found:?} is only in the by-length free tree")),
            }
        })?;
        if free.values().sum::<u64>() != fields.free_blocks.get() {
            return Err("the count of free blocks is wrong".to_owned());
        }
        self.tree(&fields.loans, &mut |accounting, key, value| {
            let key = LoanKey::ref_from_bytes(key).map_err(|_| "malformed key")?;
            let pool = Pool::parse(key.pool).map_err(|_| "unknown pool")?;
            let extents = list(value).map_err(|what| format!("{what:?}"))?;
            match pool {
                Pool::Add | Pool::Drop | Pool::DropRun | Pool::Exposed => {
                    Err("references are lent".to_owned())
                }
                Pool::Data | Pool::Runs | Pool::Compaction | Pool::Journal | Pool::Trim => {
                    accounting.reserve(ClientId(key.client.get()), extents);
                    extents.iter().try_for_each(|extent| accounting.add(*extent, "a loan"))
                }
                Pool::Inodes | Pool::RunIds => Ok(()),
            }
        })?;
        self.tree(&fields.freed, &mut |accounting, _, value| {
            let extents = list(value).map_err(|what| format!("{what:?}"))?;
            extents.iter().try_for_each(|extent| accounting.add(*extent, "the freed list"))
        })?;
        self.tree(&fields.quarantine, &mut |accounting, key, value| {
            let key = QuarantineKey::ref_from_bytes(key).map_err(|_| "malformed key")?;
            let extents = list(value).map_err(|what| format!("{what:?}"))?;
            if key.kind == OwnerKind::Client as u8 {
                accounting.reserve(ClientId(key.owner.get()), extents);
            }
            extents.iter().try_for_each(|extent| accounting.add(*extent, "the quarantine"))
        })?;
        self.tree(&fields.working, &mut |_, _, _| Ok(()))?;
        self.tree(&fields.snapshots, &mut |accounting, key, value| {
            let snapshot = Snapshot::parse_item(key, value).map_err(|what| format!("{what:?}"))?;
            accounting.tree(&snapshot.manifest, &mut |_, _, _| Ok(()))
        })?;
        self.shared = Counts::under(root);
        self.tree(&fields.shared, &mut |it, key, value| it.shared.take_record(key, value, BLOCKS))?;
        self.tree(&fields.references, &mut |it, _, value| it.shared.take_list(value, BLOCKS))?;
        self.tree(&fields.manifest, &mut |accounting, key, value| {
            let key = ManifestKey::ref_from_bytes(key).map_err(|_| "malformed key")?;
            let entry = ManifestEntry::ref_from_bytes(value).map_err(|_| "malformed entry")?;
            let (first, last) = entry.range().ok_or("a run without items")?;
            let before = accounting.last_run.replace((key.level, last));
            if key.level > 0
                && before.is_some_and(|(level, end)| level == key.level && end >= first)
            {
                return Err(format!("run {} overlaps the one before it", entry.run()));
            }
            accounting.level_runs[usize::from(key.level)] += 1;
            if accounting.runs.insert(entry.run.get(), entry.extent()).is_some() {
                return Err(format!("run {} is in the manifest twice", entry.run()));
            }
            accounting.add(entry.extent(), "a run")
        })?;
        if fields.level_runs.map(|runs| runs.get()) != self.level_runs {
            return Err(format!("the root's run counts differ from {:?}", self.level_runs));
        }
        self.tree(&fields.clients, &mut |accounting, key, value| {
            let key = ClientKey::ref_from_bytes(key).map_err(|_| "malformed key")?;
            if key.part == ClientPart::TransactionAnswer as u8
                && let Ok(ServerAnswer::Transaction(done)) =
                    ServerAnswer::parse(Kind::Transaction, value)
            {
                accounting.opened.insert(ClientId(key.client.get()), done.seq_next);
            }
            if key.part == ClientPart::Client as u8 {
                let record =
                    ClientRecord::read_from_bytes(value).map_err(|_| "malformed record")?;
                let twin = accounting.clients.iter().find(|(_, other)| other.nonce == record.nonce);
                if let Some((twin, _)) = twin {
                    return Err(format!("{twin} and {} have drawn the same nonce", key.client));
                }
                accounting.clients.insert(ClientId(key.client.get()), record);
            }
            Ok(())
        })?;
        self.tree(&fields.open_seqs, &mut |_, _, _| Ok(()))?;
        for start in fields.takeover.iter().filter(|start| start.get() != 0) {
            let reserve = Extent::new(BlockNo(start.get()), takeover_blocks(&self.volume.volume()));
            self.add(reserve, "a takeover reserve")?;
        }
        if let Some(ring) = self.volume.mirror_ring() {
            self.add(ring, "the mirror ring")?;
        }
        root.reserve().iter().try_for_each(|extent| self.add(*extent, "the commit reserve"))
    }

    /// Checks that every write that can still land targets its writer's own space or quarantined
    /// space, so that a late write is harmless.
    fn writes(&self) -> Result<(), String> {
        let inside = FIRST_BLKNO.0..spare_blkno(BLOCKS).0;
        let writes = self.world.disk().writes().filter(|(_, blkno)| inside.contains(&blkno.0));
        for (host, blkno) in writes {
            let owner = self.names[usize::from(self.owners[blkno.0 as usize])];
            let lent: &[&str] = match host.0 < SERVERS {
                true => &["the commit reserve", "a takeover reserve", "the mirror ring"],
                false => &["a loan"],
            };
            if owner != "the quarantine" && !lent.contains(&owner) {
                return Err(format!("{host} may still write block {blkno}, {owner}"));
            }
        }
        Ok(())
    }

    /// Checks that the remaining blocks are exactly the files' blocks.
    fn files(&mut self, files: &[i32]) -> Result<(), String> {
        for (blkno, count) in self.shared.0.clone() {
            self.add(Extent::new(BlockNo(blkno), 1), "the shared blocks")?;
            if files[blkno as usize] != count as i32 {
                return Err(format!("block {blkno} has the wrong count {count}"));
            }
        }
        for (blkno, uses) in (0..).zip(files) {
            match uses {
                0 => {}
                _ if self.shared.0.contains_key(&blkno) => {}
                1 => self.add(Extent::new(BlockNo(blkno), 1), "a file")?,
                _ => return Err(format!("block {blkno} is in {uses} files")),
            }
        }
        let mut all = FIRST_BLKNO.0..spare_blkno(BLOCKS).0;
        match all.find(|blkno| self.owners[*blkno as usize] == 0) {
            Some(blkno) => Err(format!("block {blkno} has leaked")),
            None => Ok(()),
        }
    }
}

impl Checker for ServerChecker {
    fn name(&self) -> &'static str {
        "servers"
    }

    fn after_step(&mut self, world: &World, host: HostId) -> Result<(), String> {
        for sent in self.wiretap.take() {
            self.log.borrow_mut().observe(world, &self.volume, &sent)?;
        }
        self.check_mount(world, host)?;
        let Some(server) = world.guest::<Server<'static>>(host) else { return Ok(()) };
        let counters = server.counters();
        let before = self.seen.insert((host, world.boots(host)), counters).unwrap_or_default();
        if before.commits == counters.commits {
            return Ok(());
        }
        let Some(root) = server.store().root().copied() else { return Ok(()) };
        // A leader that is paused after checking for rival claims later confirms a commit that its
        // successor has already read. Commits can therefore be confirmed out of order, but they
        // must form one history.
        let (term, commit) = root.rank();
        let before = self.history.range(..commit).next_back().is_some_and(|(_, of)| *of > term);
        let after =
            self.history.range(commit..).next().is_some_and(|(at, of)| *at == commit || *of < term);
        if before || after {
            return Err(format!(
                "{term} confirmed {commit}, which conflicts with {:?}",
                self.confirmed
            ));
        }
        self.history.insert(commit, term);
        if root.rank() < self.confirmed {
            return Ok(());
        }
        self.confirmed = root.rank();
        self.check(world, &root)
    }

    fn unsettled(&self, world: &World) -> Option<String> {
        self.lagging(world).map(|(host, at)| format!("{host}: {}", at.describe()))
    }

    fn is_settled(&self, world: &World) -> bool {
        self.lagging(world).is_none()
    }

    fn stats(&self) -> Vec<(&'static str, u64)> {
        let sum = |of: fn(&Counters) -> u64| self.seen.values().map(of).sum();
        let log = self.log.borrow();
        let clients = |of: fn(&Client) -> u64| log.clients.values().map(of).sum();
        vec![
            ("elections", sum(|counters| counters.elections)),
            ("terms served", sum(|counters| counters.terms_served)),
            ("terms lost", sum(|counters| counters.terms_lost)),
            ("requests dropped", sum(|counters| counters.dropped)),
            ("listen failures", sum(|counters| counters.listen_failures)),
            ("censuses", self.accountings),
            ("merges", sum(|counters| counters.compaction.merges)),
            ("runs moved down", sum(|counters| counters.compaction.moves)),
            ("blocks merged", sum(|counters| counters.compaction.blocks)),
            ("requests held", sum(|counters| counters.throttled)),
            ("mounts asked for spare blocks", sum(|counters| counters.recalls)),
            ("extents freed twice", sum(|counters| counters.freed_twice)),
            ("readings of all items", self.readings),
            ("items read", self.items_read),
            ("clients", log.clients.len() as u64),
            ("transactions answered", clients(|client| client.transaction)),
            ("loans answered", clients(|client| client.loan)),
            ("farewells answered", clients(|client| client.has_left.into())),
            ("refusals", log.refusals),
            ("evictions begun", sum(|counters| counters.evictions)),
            ("evictions seen by clients", log.evictions),
            ("evicted clients proven gone", self.fenced),
            ("locks granted", clients(|client| client.grants)),
            ("locks reported", log.reported),
            ("inodes unused", log.orphans),
        ]
    }
}
