//! The simulated shared block device: a volatile write cache in front of a medium that can fail.
//!
//! ```text
//!          submit                land                     flush            power loss
//! host ------------> in flight --------> cache (versions) --------> medium <---------- cache
//!                        |                  |                                any version of each
//!                        `--- finish: completion reaches the host            block, or a mix
//! ```
//!
//! # Invariants
//!
//! * Every accepted request of a node that has not crashed completes exactly once, in any order.
//! * A write lands (reaches the cache) whole or sector by sector, at any time before its
//!   completion. After its node crashes or pauses, it can land at any later time, or never.
//! * All hosts read from the same `cache`. A successful flush makes durable at least the writes of
//!   its own host and incarnation that had completed when it was submitted.
//! * After a power loss, each block holds its durable version or a later one. In a torn block, this
//!   is true of each sector separately.
//! * A node crash loses no write that has landed.
//! * A discard lands like a write, but is durable at once. It leaves zeroes, garbage or the old
//!   contents.
//!
//! The disk never references node memory: data is copied at submission and at completion.

pub mod abandoned;
pub mod meter;
pub mod recording;

use self::abandoned::{LANDING_MAX, UNTIL_FENCED};
use self::recording::{Recording, Step};
use crate::sim::disk_image::DiskImage;
use crate::sim::faults::{Fault, FaultInjector};
use crate::sim::reservations::{Fate, Reservations};
use crate::sim::rng::{Chance, Rng};
use crate::sim::time::{EventQueue, MICRO, MILLI, SECOND, Time};
use crate::sim::trace::{Digest, HostId, Trace};
use outrider_core::format::layout::{QUORUM_BLKNO, SLOTS};
use outrider_hal::{Block, BlockNo, BlockResult, IoError};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// Size of an atomic write.
pub const SECTOR_BYTES: usize = 512;

/// Cached versions per block. Older versions are written to the medium.
const VERSIONS_MAX: usize = 16;

/// Blocks that share one change counter.
const REGION_BLOCKS: u64 = 64;

/// Identifies a request at the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// A request's operation.
#[derive(Debug, Clone)]
pub enum Command {
    /// Read a block.
    Read(BlockNo),
    /// Write a block.
    Write(BlockNo, Rc<Block>),
    /// Discard this many blocks.
    Discard(BlockNo, u64),
    /// Make completed writes durable.
    Flush,
}

impl Command {
    /// Whether it changes the contents of the device.
    fn writes(&self) -> bool {
        matches!(self, Command::Write(..) | Command::Discard(..))
    }
}

/// A completed request.
#[derive(Debug)]
pub struct DiskCompletion {
    /// The submitting host.
    pub host: HostId,
    /// The request.
    pub id: RequestId,
    /// Its result.
    pub result: BlockResult,
    /// The data of a successful read.
    pub data: Option<Rc<Block>>,
}

/// Device statistics.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskStats {
    /// Blocks read.
    pub reads: u64,
    /// Blocks written.
    pub writes: u64,
    /// Flushes that succeeded.
    pub flushes: u64,
    /// Blocks discarded.
    pub discarded: u64,
    /// Resumes from a pause after which a [tracked](Disk::track_late_writes) write landed.
    pub late_landings: u64,
}

/// One incarnation of a host. Each restart of its node begins a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Owner {
    host: HostId,
    incarnation: u32,
}

#[derive(Debug)]
struct InFlight {
    owner: Owner,
    submitted_at: Time,
    command: Command,
    covers: Vec<RequestId>,
    landed: bool,
    orphan: bool,
    held: bool,
    /// The host was fenced before it submitted the request, which therefore never lands.
    is_void: bool,
    /// The resume for which this write is tracked; see [`Disk::track_late_writes`].
    tracked_resume: Option<u64>,
    generation: u32,
    /// Delay between landing and completion.
    completion_delay: Duration,
    result: BlockResult,
    data: Option<Rc<Block>>,
}

#[derive(Debug)]
struct Version {
    write: RequestId,
    partial: bool,
    data: Rc<Block>,
}

#[derive(Debug)]
struct Completed {
    owner: Owner,
    blkno: u64,
}

#[derive(Debug)]
enum DiskEvent {
    LandPart { id: RequestId, turn: u32, sectors: u8 },
    Land { id: RequestId, turn: u32 },
    Finish { id: RequestId },
}

#[derive(Debug, Hash)]
enum Note {
    Read(RequestId, u64),
    Write(RequestId, u64, Digest),
    Flush(RequestId, usize),
    LandedPart(RequestId, u8),
    Landed(RequestId),
    LandedLate(RequestId),
    Finished(RequestId, bool, Option<Digest>),
    Misdirected(RequestId, u64),
    Rot(u64),
    BadBlock(u64),
    PathDead,
    FullUntil(Time),
    LostPower(usize),
    Fenced(usize),
    Discard(RequestId, u64, u64),
}

/// The device.
pub struct Disk {
    rng: Rng,
    medium: DiskImage,
    cache: BTreeMap<u64, Vec<Version>>,
    /// Number of content changes in each region of [`REGION_BLOCKS`] blocks.
    changes: Vec<u64>,
    completed: BTreeMap<RequestId, Completed>,
    requests: BTreeMap<RequestId, InFlight>,
    abandoned: abandoned::Abandoned,
    agenda: EventQueue<DiskEvent>,
    incarnations: BTreeMap<HostId, u32>,
    /// Landing and completion time of each host's last request, for runs without reordering.
    last: BTreeMap<HostId, (Time, Time)>,
    bad: BTreeSet<u64>,
    /// This block is read with a wrong bit, after so many right reads.
    misread: Option<(u64, u32)>,
    /// The blocks that a script has spoiled: their former contents, and the noise.
    spoiled: BTreeMap<u64, (Rc<Block>, Rc<Block>)>,
    dead_paths: BTreeSet<HostId>,
    /// Hosts that were fenced in their current incarnation.
    fenced: BTreeSet<HostId>,
    full_until: Time,
    /// Resumes whose tracked writes have landed.
    late_landings: BTreeSet<u64>,
    queue_max: usize,
    flushes_failed_writes: bool,
    requests_ever: u64,
    stats: DiskStats,
    recording: Option<Recording>,
    meter: Option<meter::Meter>,
    reservations: Rc<RefCell<Reservations>>,
}

impl Disk {
    /// A device that holds `image`.
    #[must_use]
    pub fn new(root: &Rng, image: DiskImage) -> Disk {
        let mut rng = root.fork("disk");
        let queue_max = rng.within(4..=64) as usize;
        let changes = vec![0; image.blocks().div_ceil(REGION_BLOCKS) as usize];
        Disk {
            rng,
            medium: image,
            cache: BTreeMap::new(),
            changes,
            completed: BTreeMap::new(),
            requests: BTreeMap::new(),
            abandoned: abandoned::Abandoned::default(),
            agenda: EventQueue::new(),
            incarnations: BTreeMap::new(),
            last: BTreeMap::new(),
            bad: BTreeSet::new(),
            misread: None,
            spoiled: BTreeMap::new(),
            dead_paths: BTreeSet::new(),
            fenced: BTreeSet::new(),
            full_until: Time(0),
            late_landings: BTreeSet::new(),
            queue_max,
            flushes_failed_writes: false,
            requests_ever: 0,
            stats: DiskStats::default(),
            recording: None,
            meter: None,
            reservations: Rc::default(),
        }
    }

    /// Size in blocks.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.medium.blocks()
    }

    /// The persistent reservations, which apply only to the machines that have joined them.
    #[must_use]
    pub fn reservations(&self) -> Rc<RefCell<Reservations>> {
        Rc::clone(&self.reservations)
    }

    /// Returns the statistics.
    #[must_use]
    pub fn stats(&self) -> DiskStats {
        DiskStats { late_landings: self.late_landings.len() as u64, ..self.stats }
    }

    /// The data that a fault-free read would return now.
    #[must_use]
    pub fn content(&self, blkno: BlockNo) -> &Rc<Block> {
        let cached = self.cache.get(&blkno.0).and_then(|versions| versions.last());
        cached.map_or_else(|| self.medium.block(blkno.0), |version| &version.data)
    }

    /// A counter that increases whenever the content of one of `blocks` changes. Changes to nearby
    /// blocks can also increase it.
    #[must_use]
    pub fn changes(&self, blocks: Range<u64>) -> u64 {
        let regions = blocks.start / REGION_BLOCKS..blocks.end.div_ceil(REGION_BLOCKS);
        self.changes[regions.start as usize..regions.end as usize].iter().sum()
    }

    fn note_change(&mut self, blkno: u64) {
        if let Some(changes) = self.changes.get_mut((blkno / REGION_BLOCKS) as usize) {
            *changes += 1;
        }
    }

    /// The durable content: the device after a power loss that drops every cached write.
    #[must_use]
    pub fn durable(&self) -> &DiskImage {
        &self.medium
    }

    /// The durable content, with the cached writes that their hosts cannot flush: those that have
    /// never completed, and those of nodes that have crashed.
    #[must_use]
    pub fn durable_and_unflushable(&self) -> DiskImage {
        let is_unflushable = |version: &&Version| match self.completed.get(&version.write) {
            Some(done) => done.owner != self.owner(done.owner.host),
            None => !self.requests.contains_key(&version.write),
        };
        let mut image = self.medium.clone();
        for (blkno, versions) in &self.cache {
            if let Some(version) = versions.iter().rfind(is_unflushable) {
                image.write(*blkno, version.data.clone());
            }
        }
        image
    }

    /// The current content, including cached writes.
    #[must_use]
    pub fn image(&self) -> DiskImage {
        let mut image = self.medium.clone();
        for (blkno, versions) in &self.cache {
            if let Some(version) = versions.last() {
                image.write(*blkno, version.data.clone());
            }
        }
        image.merge_overlay();
        image
    }

    /// Appends a copy of the current content of the first `blocks` blocks to the device. Returns
    /// the copy's first block.
    pub fn copy(&mut self, blocks: u64) -> BlockNo {
        let start = BlockNo(self.blocks());
        self.grow(blocks);
        self.copy_to(start, blocks);
        start
    }

    /// Enlarges the device by this many blocks.
    pub fn grow(&mut self, blocks: u64) {
        self.medium.grow(blocks);
        self.changes.resize(self.blocks().div_ceil(REGION_BLOCKS) as usize, 0);
    }

    /// Refreshes the copy that begins at `start`.
    pub fn copy_to(&mut self, start: BlockNo, blocks: u64) {
        let image = self.image();
        for blkno in 0..blocks {
            let at = start.plus(blkno).0;
            self.cache.remove(&at);
            self.medium.write(at, image.block(blkno).clone());
            self.note_change(at);
        }
        self.medium.merge_overlay();
    }

    /// Starts recording writes and flushes. While recording, a flush covers only its own host's
    /// writes.
    pub fn record(&mut self) {
        self.recording = Some(Recording::new(self.image()));
    }

    /// Marks the recording: from here on the caller relies on `label` being durable.
    pub fn mark(&mut self, label: u64) {
        if let Some(recording) = &mut self.recording {
            recording.mark(label);
        }
    }

    /// Stops recording and returns the recording.
    pub fn take_recording(&mut self) -> Option<Recording> {
        self.recording.take()
    }

    /// Whether a write of this host's node is in flight.
    #[must_use]
    pub fn is_writing(&self, host: HostId) -> bool {
        self.writes_of(host).next().is_some()
    }

    /// Whether one of those has a block that begins with these bytes.
    #[must_use]
    pub fn is_writing_bytes(&self, host: HostId, bytes: &[u8]) -> bool {
        self.writes_of(host).any(|flying| {
            matches!(&flying.command, Command::Write(_, data) if data.0.starts_with(bytes))
        })
    }

    /// Whether one of those has a block that contains these bytes.
    #[must_use]
    pub fn is_writing_anywhere(&self, host: HostId, bytes: &[u8]) -> bool {
        let has_bytes = |data: &Block| data.0.windows(bytes.len()).any(|window| window == bytes);
        self.writes_of(host)
            .any(|flying| matches!(&flying.command, Command::Write(_, data) if has_bytes(data)))
    }

    fn writes_of(&self, host: HostId) -> impl Iterator<Item = &InFlight> {
        let owner = self.owner(host);
        self.requests.values().filter(move |flying| {
            let writes = flying.command.writes() && !flying.landed;
            writes && flying.owner == owner && !flying.orphan
        })
    }

    /// The requests that can still take effect.
    fn pending(&self) -> impl Iterator<Item = &InFlight> {
        let may_land = |id: &RequestId| self.reservations.borrow().may_land(id.0);
        let pending = self.requests.iter().filter(|(_, flying)| !flying.landed && !flying.is_void);
        pending.filter(move |(id, _)| may_land(id)).map(|(_, flying)| flying)
    }

    /// The host and block of every write that can still land, including those of crashed or paused
    /// nodes.
    pub fn writes(&self) -> impl Iterator<Item = (HostId, BlockNo)> + '_ {
        self.pending().filter_map(|flying| match flying.command {
            Command::Write(blkno, _) => Some((flying.owner.host, blkno)),
            Command::Read(_) | Command::Discard(..) | Command::Flush => None,
        })
    }

    /// The host and blocks of every discard that can still land, including those of crashed or
    /// paused nodes.
    pub fn discards(&self) -> impl Iterator<Item = (HostId, Range<u64>)> + '_ {
        self.pending().filter_map(|flying| match flying.command {
            Command::Discard(first, count) => Some((flying.owner.host, first.0..first.0 + count)),
            Command::Read(_) | Command::Write(..) | Command::Flush => None,
        })
    }

    /// Number of requests in flight, including those of crashed or paused nodes.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.requests.len()
    }

    /// Lets a flush also cover what a failed write has left in the cache. Otherwise reads show
    /// those bytes until a power loss, however many flushes precede it.
    pub fn flush_failed_writes(&mut self) {
        self.flushes_failed_writes = true;
    }

    /// Sets the depth of each host's queue, which the seed draws otherwise.
    pub fn limit_queues(&mut self, requests: usize) {
        self.queue_max = requests;
    }

    /// Accepts a request, or returns it if the host's queue is full.
    pub fn submit(
        &mut self,
        now: Time,
        host: HostId,
        command: Command,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) -> Result<RequestId, Command> {
        let owner = self.owner(host);
        // A real queue has room beyond all the writes that its node's barrier can hold.
        let is_held = |id: &RequestId| self.reservations.borrow().is_held(id.0);
        let own = self.requests.iter().filter(|(_, f)| f.owner == owner && !f.orphan);
        let queued = own.filter(|(id, _)| !is_held(id)).count();
        if queued >= self.queue_max || (queued > 0 && injector.inject(Fault::DiskQueueFull)) {
            return Err(command);
        }
        let id = RequestId(self.requests_ever);
        self.requests_ever += 1;
        if !matches!(command, Command::Read(_)) {
            let quorum = QUORUM_BLKNO..QUORUM_BLKNO.plus(SLOTS as u64);
            let is_quorum = matches!(command, Command::Write(blkno, _) if quorum.contains(&blkno));
            self.reservations.borrow_mut().submit(id.0, host, is_quorum || !command.writes());
        }
        let covers = self.covers(owner, &command, injector);
        self.note_submission(now, id, host, &command, covers.len(), trace);
        let (land, completion_delay) = self.landing_time(now, host, &command, injector);
        if matches!(command, Command::Write(..)) && injector.draw(Fault::DiskTornRead) {
            let early = Time(self.rng.within(now.0..=land.0));
            let sectors = self.some_sectors();
            self.agenda.push(early, DiskEvent::LandPart { id, turn: 0, sectors });
        }
        self.agenda.push(land, DiskEvent::Land { id, turn: 0 });
        if let Command::Write(blkno, _) = &command {
            self.abandoned.on_write(now, host, *blkno);
        }
        let flying = InFlight {
            owner,
            submitted_at: now,
            command,
            covers,
            landed: false,
            orphan: false,
            held: false,
            is_void: self.fenced.contains(&host),
            tracked_resume: None,
            generation: 0,
            completion_delay,
            result: Ok(()),
            data: None,
        };
        self.requests.insert(id, flying);
        Ok(id)
    }

    /// The next time at which [`step`](Self::step) has work.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Time> {
        self.agenda.next_at()
    }

    /// Processes the next due event. Returns the request if the event was a completion.
    pub fn step(
        &mut self,
        now: Time,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) -> Option<DiskCompletion> {
        match self.agenda.pop_due(now)? {
            DiskEvent::LandPart { id, turn, sectors } => {
                let lands = |f: &&InFlight| f.generation == turn && !f.landed && !f.is_void;
                let flying = self.requests.get(&id).filter(lands)?;
                self.reservations.borrow().may_land(id.0).then_some(())?;
                if let Command::Write(blkno, data) = &flying.command {
                    let (blkno, data) = (blkno.0, data.clone());
                    trace.note(now, Some(flying.owner.host), &Note::LandedPart(id, sectors));
                    self.store_part(id, blkno, &data, sectors);
                }
                None
            }
            DiskEvent::Land { id, turn } => {
                self.land(now, id, turn, injector, trace);
                None
            }
            DiskEvent::Finish { id } => {
                self.reservations.borrow_mut().finish(id.0);
                self.finish(now, id, injector, trace)
            }
        }
    }

    /// Handles a crash of the host's node. Each write in flight lands now, within `lifetime`,
    /// partially or never. The host's next request belongs to a new incarnation with a working
    /// path.
    pub fn crash(
        &mut self,
        now: Time,
        host: HostId,
        lifetime: Duration,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) {
        let owner = self.owner(host);
        let mine = self.requests.iter().filter(|(_, f)| f.owner == owner && !f.orphan);
        let mine: Vec<(RequestId, bool)> = mine.map(|(id, f)| (*id, f.landed)).collect();
        for (id, landed) in mine {
            let Some(flying) = self.requests.get_mut(&id) else { continue };
            let over = landed || flying.is_void || !self.reservations.borrow().may_land(id.0);
            if over || !flying.command.writes() {
                self.requests.remove(&id);
                continue;
            }
            flying.orphan = true;
            self.abandoned.watch(id, flying, lifetime);
            flying.generation += 1;
            let (turn, command) = (flying.generation, flying.command.clone());
            if lifetime > MILLI && injector.draw(Fault::DiskLateWrite) {
                let longest = if lifetime == UNTIL_FENCED { LANDING_MAX } else { lifetime };
                let at = now.plus(self.rng.span(MILLI, longest));
                self.agenda.push(at, DiskEvent::Land { id, turn });
                continue;
            }
            let Command::Write(BlockNo(blkno), data) = command else {
                // A discard that lands may leave the old contents, so this covers all outcomes.
                let _ = self.perform(now, id, &command, injector, trace);
                self.requests.remove(&id);
                continue;
            };
            if injector.inject(Fault::DiskTorn) {
                let sectors = self.some_sectors();
                trace.note(now, Some(host), &Note::LandedPart(id, sectors));
                self.store_part(id, blkno, &data, sectors);
            } else if self.rng.chance(Chance::EVEN) {
                trace.note(now, Some(host), &Note::Landed(id));
                self.store(id, blkno, data, false);
            }
            self.requests.remove(&id);
        }
        self.reservations.borrow_mut().crash(host);
        *self.incarnations.entry(host).or_default() += 1;
        self.dead_paths.remove(&host);
        self.fenced.remove(&host);
    }

    /// Handles a pause of the host's node: some queued requests land only after `until`.
    pub fn pause(&mut self, host: HostId, until: Time, injector: &mut FaultInjector) {
        let owner = self.owner(host);
        self.abandoned.on_pause(owner);
        for (id, flying) in &mut self.requests {
            if flying.owner == owner && !flying.orphan && !flying.landed {
                if !injector.draw(Fault::DiskHeldWrite) {
                    continue;
                }
                flying.held = true;
                flying.generation += 1;
                let at = until.plus(self.rng.span(MICRO, 10 * SECOND));
                self.agenda.push(at, DiskEvent::Land { id: *id, turn: flying.generation });
            }
        }
    }

    /// Tracks the writes in flight of a node that resumes from a pause. If one lands, `wakeup` is
    /// counted in [`DiskStats::late_landings`].
    pub fn track_late_writes(&mut self, host: HostId, wakeup: u64) {
        let owner = self.owner(host);
        let flying = self.requests.values_mut();
        let mine = flying.filter(|f| f.owner == owner && !f.orphan && !f.landed);
        for flying in mine.filter(|f| matches!(f.command, Command::Write(..))) {
            flying.tracked_resume = Some(wakeup);
        }
    }

    /// Fences the host: its submitted requests never land. With `former`, this affects only earlier
    /// incarnations. Otherwise all further requests of the current incarnation fail too.
    pub fn fence(&mut self, now: Time, host: HostId, former: bool, trace: &mut Trace) {
        self.abandoned.on_fence(host);
        let pending = |(_, f): &(&RequestId, &InFlight)| {
            f.owner.host == host && !f.landed && (f.orphan || !former)
        };
        let ids: Vec<RequestId> = self.requests.iter().filter(pending).map(|(id, _)| *id).collect();
        trace.note(now, Some(host), &Note::Fenced(ids.len()));
        if !former {
            self.fenced.insert(host);
            self.dead_paths.insert(host);
        }
        for id in ids {
            let Some(flying) = self.requests.get_mut(&id) else { continue };
            if flying.orphan {
                self.requests.remove(&id);
                continue;
            }
            flying.generation += 1;
            flying.landed = true;
            flying.result = Err(IoError::Device);
            self.agenda.push(now.plus(MILLI), DiskEvent::Finish { id });
        }
    }

    /// Cuts the device's power. Requests in flight fail, the paths of `hosts` die, and only part of
    /// the cache survives.
    pub fn lose_power(
        &mut self,
        now: Time,
        hosts: &[HostId],
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) {
        trace.note(now, None, &Note::LostPower(self.cache.len()));
        let ids: Vec<RequestId> = self.requests.keys().copied().collect();
        for id in ids {
            let Some(flying) = self.requests.get_mut(&id) else { continue };
            let pending = match &flying.command {
                Command::Write(blkno, data) if !flying.landed && !flying.is_void => {
                    self.reservations.borrow().may_land(id.0).then(|| (blkno.0, data.clone()))
                }
                Command::Read(_) | Command::Write(..) | Command::Discard(..) | Command::Flush => {
                    None
                }
            };
            if flying.orphan {
                self.requests.remove(&id);
            } else {
                flying.generation += 1;
                flying.landed = true;
                flying.result = Err(IoError::Device);
                self.agenda.push(now.plus(MILLI), DiskEvent::Finish { id });
            }
            if let Some((blkno, data)) = pending
                && self.rng.chance(Chance::EVEN)
            {
                self.store(id, blkno, data, false);
            }
        }
        for (blkno, versions) in std::mem::take(&mut self.cache) {
            self.apply_power_loss(blkno, &versions, injector);
        }
        self.completed.clear();
        self.dead_paths.extend(hosts);
    }

    /// Replaces the contents of a block behind the hosts' backs.
    pub fn overwrite(&mut self, blkno: BlockNo, block: Rc<Block>) {
        self.cache.remove(&blkno.0);
        self.medium.write(blkno.0, block);
        self.note_change(blkno.0);
    }

    /// Overwrites a block with noise, and keeps its contents for [`Self::unspoiled_image`].
    pub fn spoil(&mut self, blkno: BlockNo, noise: Rc<Block>) {
        self.spoiled.insert(blkno.0, (Rc::clone(self.content(blkno)), Rc::clone(&noise)));
        self.overwrite(blkno, noise);
    }

    /// The current content, as if no block had been spoiled.
    #[must_use]
    pub fn unspoiled_image(&self) -> DiskImage {
        let mut image = self.image();
        for (blkno, (former, noise)) in &self.spoiled {
            if image.block(*blkno).0 == noise.0 {
                image.write(*blkno, Rc::clone(former));
            }
        }
        image
    }

    /// Makes reads of a block fail until it is rewritten, or makes them succeed again.
    pub fn make_unreadable(&mut self, blkno: BlockNo, unreadable: bool) {
        match unreadable {
            true => self.bad.insert(blkno.0),
            false => self.bad.remove(&blkno.0),
        };
    }

    /// Makes one read of a block return a wrong bit, after this many right ones.
    pub fn misread_after(&mut self, blkno: BlockNo, reads: u32) {
        self.misread = Some((blkno.0, reads));
    }

    /// From now on every request of the host fails, until its node is restarted.
    pub fn kill_path(&mut self, now: Time, host: HostId, trace: &mut Trace) {
        trace.note(now, Some(host), &Note::PathDead);
        self.dead_paths.insert(host);
    }

    /// Whether every request of the host fails.
    #[must_use]
    pub fn is_path_dead(&self, host: HostId) -> bool {
        self.dead_paths.contains(&host)
    }

    /// Makes writes fail until `until`, as on a full thin-provisioned device.
    pub fn fill_up(&mut self, now: Time, until: Time, trace: &mut Trace) {
        trace.note(now, None, &Note::FullUntil(until));
        self.full_until = until;
    }

    /// Stops faults: the device has space again, and requests of live nodes land soon. Late writes
    /// of earlier incarnations stay late, and corrupt blocks stay corrupt until rewritten.
    pub fn stop_faults(&mut self, now: Time) {
        self.last.clear();
        self.full_until = Time(0);
        let mut at = now;
        for (id, flying) in &mut self.requests {
            if !flying.orphan && !flying.landed {
                flying.generation += 1;
                at = at.plus(self.rng.span(MICRO, MILLI));
                self.agenda.push(at, DiskEvent::Land { id: *id, turn: flying.generation });
            }
        }
    }

    fn owner(&self, host: HostId) -> Owner {
        Owner { host, incarnation: self.incarnations.get(&host).copied().unwrap_or_default() }
    }

    fn some_sectors(&mut self) -> u8 {
        self.rng.within(1..=254) as u8
    }

    /// The writes that a flush submitted now promises to make durable.
    fn covers(
        &self,
        owner: Owner,
        command: &Command,
        injector: &mut FaultInjector,
    ) -> Vec<RequestId> {
        if !matches!(command, Command::Flush) {
            return Vec::new();
        }
        let drawn = injector.draw(Fault::DiskNarrowFlush);
        // Crash exploration must assume only what a flush guarantees.
        let narrow = drawn || self.recording.is_some();
        let covered = |done: &Completed| !narrow || done.owner == owner;
        let covers = self.completed.iter().filter(|(_, done)| covered(done));
        let covers: Vec<RequestId> = covers.map(|(id, _)| *id).collect();
        if drawn && covers.len() < self.completed.len() {
            injector.record(Fault::DiskNarrowFlush);
        }
        covers
    }

    fn note_submission(
        &mut self,
        now: Time,
        id: RequestId,
        host: HostId,
        command: &Command,
        covers: usize,
        trace: &mut Trace,
    ) {
        let note = match command {
            Command::Read(blkno) => Note::Read(id, blkno.0),
            Command::Write(blkno, data) => {
                if let Some(recording) = &mut self.recording {
                    let step = Step::Write { id, host, blkno: blkno.0, data: data.clone() };
                    recording.push(step);
                }
                Note::Write(id, blkno.0, Digest::of(&data.0))
            }
            Command::Flush => Note::Flush(id, covers),
            Command::Discard(first, count) => {
                assert!(self.recording.is_none(), "a recording has no discards");
                Note::Discard(id, first.0, *count)
            }
        };
        trace.note(now, Some(host), &note);
    }

    fn landing_time(
        &mut self,
        now: Time,
        host: HostId,
        command: &Command,
        injector: &mut FaultInjector,
    ) -> (Time, Duration) {
        if let Some(meter) = &mut self.meter {
            meter.count(now, host, command);
            return (now.plus(meter.latency), Duration::ZERO);
        }
        let (min, max) = match command {
            Command::Read(_) => (50 * MICRO, 500 * MICRO),
            Command::Write(..) => (50 * MICRO, MILLI),
            Command::Flush => (200 * MICRO, 5 * MILLI),
            Command::Discard(..) => (200 * MICRO, 20 * MILLI),
        };
        let mut latency: Duration = self.rng.span(min, max);
        let mut completion_delay = self.rng.span(MICRO, 200 * MICRO);
        if injector.inject(Fault::DiskSlow) {
            let slow = self.rng.span(100 * MILLI, 30 * SECOND);
            let late =
                if self.rng.chance(Chance::EVEN) { &mut latency } else { &mut completion_delay };
            *late += slow;
        }
        let mut land = now.plus(latency);
        let (last_land, _) = self.last.entry(host).or_default();
        if !injector.is_on(Fault::DiskReorder) {
            land = land.max(*last_land);
        }
        *last_land = land.max(*last_land);
        (land, completion_delay)
    }

    fn land(
        &mut self,
        now: Time,
        id: RequestId,
        turn: u32,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) {
        let Some(flying) = self.requests.get(&id).filter(|f| f.generation == turn && !f.landed)
        else {
            return;
        };
        let (host, orphan, held) = (flying.owner.host, flying.orphan, flying.held);
        let (completion_delay, tracked_resume) = (flying.completion_delay, flying.tracked_resume);
        let command = flying.command.clone();
        let is_dead = !orphan && self.dead_paths.contains(&host);
        let fate = if is_dead { Fate::Fails } else { self.reservations.borrow_mut().land(id.0) };
        if let Fate::Waits(delay) = fate {
            return self.agenda.push(now.plus(delay), DiskEvent::Land { id, turn });
        }
        let (result, data) = if fate == Fate::Fails {
            (Err(IoError::Device), None)
        } else {
            self.perform(now, id, &command, injector, trace)
        };
        if result.is_ok() {
            self.late_landings.extend(tracked_resume);
        }
        if (orphan || held) && command.writes() {
            let fault = if orphan { Fault::DiskLateWrite } else { Fault::DiskHeldWrite };
            injector.record(fault);
            trace.note(now, Some(host), &Note::LandedLate(id));
        } else {
            trace.note(now, Some(host), &Note::Landed(id));
        }
        if orphan {
            self.requests.remove(&id);
            return;
        }
        let mut finish = now.plus(completion_delay);
        let (_, last_finish) = self.last.entry(host).or_default();
        if !injector.is_on(Fault::DiskReorder) {
            finish = finish.max(*last_finish);
        }
        *last_finish = finish.max(*last_finish);
        self.agenda.push(finish, DiskEvent::Finish { id });
        if let Some(flying) = self.requests.get_mut(&id) {
            flying.landed = true;
            flying.result = result;
            flying.data = data;
        }
    }

    fn perform(
        &mut self,
        now: Time,
        id: RequestId,
        command: &Command,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) -> (BlockResult, Option<Rc<Block>>) {
        match command {
            Command::Read(blkno) | Command::Write(blkno, _) if blkno.0 >= self.blocks() => {
                (Err(IoError::OutOfRange), None)
            }
            Command::Read(blkno) => self.read(now, id, blkno.0, injector, trace),
            Command::Write(blkno, data) => {
                (self.write(now, id, blkno.0, data, injector, trace), None)
            }
            Command::Discard(first, count) if first.plus(*count).0 > self.blocks() => {
                (Err(IoError::OutOfRange), None)
            }
            Command::Flush | Command::Discard(..) if injector.inject(Fault::DiskError) => {
                (Err(IoError::Device), None)
            }
            Command::Discard(first, count) => {
                self.discard(first.0..first.0 + count);
                (Ok(()), None)
            }
            Command::Flush => {
                let covers = self.requests.get_mut(&id).map(|f| std::mem::take(&mut f.covers));
                let covers = covers.unwrap_or_default();
                for write in &covers {
                    self.make_durable(*write, injector);
                }
                if let Some(flying) = self.requests.get_mut(&id) {
                    flying.covers = covers;
                }
                (Ok(()), None)
            }
        }
    }

    fn read(
        &mut self,
        now: Time,
        id: RequestId,
        blkno: u64,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) -> (BlockResult, Option<Rc<Block>>) {
        if injector.may_corrupt(blkno) && !self.cache.contains_key(&blkno) {
            if injector.inject(Fault::DiskRot) {
                trace.note(now, None, &Note::Rot(blkno));
                let rotten = self.flip_a_bit(self.medium.block(blkno).clone());
                self.medium.write(blkno, rotten);
                self.note_change(blkno);
                injector.mark_corrupt(blkno);
            } else if injector.inject(Fault::DiskBadBlock) {
                trace.note(now, None, &Note::BadBlock(blkno));
                self.bad.insert(blkno);
                injector.mark_corrupt(blkno);
            }
        }
        if self.bad.contains(&blkno) || injector.inject(Fault::DiskError) {
            return (Err(IoError::Device), None);
        }
        if self.cache.get(&blkno).and_then(|v| v.last()).is_some_and(|v| v.partial) {
            injector.record(Fault::DiskTornRead);
        }
        let mut data = self.content(BlockNo(blkno)).clone();
        match self.misread.take_if(|(misread, _)| *misread == blkno) {
            Some((_, 0)) => data = self.flip_a_bit(data),
            Some((_, reads)) => self.misread = Some((blkno, reads - 1)),
            None => {}
        }
        if injector.may_corrupt(blkno) {
            if injector.inject(Fault::DiskRotOnce) {
                data = self.flip_a_bit(data);
            } else if injector.draw(Fault::DiskMisdirectedRead) {
                let other = self.rng.below(self.blocks());
                if other != blkno {
                    injector.record(Fault::DiskMisdirectedRead);
                    trace.note(now, None, &Note::Misdirected(id, other));
                    data = self.content(BlockNo(other)).clone();
                }
            }
        }
        (Ok(()), Some(data))
    }

    fn write(
        &mut self,
        now: Time,
        id: RequestId,
        blkno: u64,
        data: &Rc<Block>,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) -> BlockResult {
        if now < self.full_until {
            return Err(IoError::Device);
        }
        if injector.inject(Fault::DiskError) {
            if self.rng.chance(Chance::EVEN) {
                self.store(id, blkno, data.clone(), false);
            }
            return Err(IoError::Device);
        }
        if injector.may_corrupt(blkno) && injector.draw(Fault::DiskMisdirectedWrite) {
            let range = injector.corruptible();
            let other = self.rng.within(range.start..=range.end - 1);
            if self.misdirect(blkno, other, data, injector) {
                trace.note(now, None, &Note::Misdirected(id, other));
                return Ok(());
            }
        }
        self.store(id, blkno, data.clone(), false);
        Ok(())
    }

    /// Leaves zeroes, garbage or the old contents. Of the blocks that were never written, only the
    /// first changes.
    fn discard(&mut self, blocks: Range<u64>) {
        let left = match self.rng.below(4) {
            0 => return,
            1 => Rc::new(Block::ZERO),
            _ => {
                let mut garbage = Block::ZERO;
                self.rng.fill(&mut garbage.0);
                Rc::new(garbage)
            }
        };
        let cached = self.cache.range(blocks.clone()).map(|(blkno, _)| *blkno);
        let written = cached.chain(self.medium.written(blocks.clone())).chain([blocks.start]);
        for blkno in written.collect::<Vec<_>>() {
            self.overwrite(BlockNo(blkno), Rc::clone(&left));
        }
    }

    /// Writes `data` to `other` instead of `blkno`, if both may be corrupted. Skips blocks with
    /// cached versions, because the fault happens at the medium.
    fn misdirect(
        &mut self,
        blkno: u64,
        other: u64,
        data: &Rc<Block>,
        injector: &mut FaultInjector,
    ) -> bool {
        let cached = self.cache.contains_key(&blkno) || self.cache.contains_key(&other);
        if cached || other == blkno || other >= self.blocks() {
            return false;
        }
        let was_corrupt = injector.corrupt_blocks().contains(&blkno);
        injector.mark_corrupt(blkno);
        if !injector.may_corrupt(other) {
            if !was_corrupt {
                injector.mark_rewritten(blkno);
            }
            return false;
        }
        injector.mark_corrupt(other);
        injector.record(Fault::DiskMisdirectedWrite);
        self.medium.write(other, data.clone());
        self.note_change(other);
        true
    }

    fn finish(
        &mut self,
        now: Time,
        id: RequestId,
        injector: &mut FaultInjector,
        trace: &mut Trace,
    ) -> Option<DiskCompletion> {
        let flying = self.requests.remove(&id)?;
        let host = flying.owner.host;
        let older = |(_, f): (&RequestId, &InFlight)| f.owner == flying.owner && !f.orphan;
        if self.requests.range(..id).any(older) {
            injector.record(Fault::DiskReorder);
        }
        if flying.result.is_ok() {
            match &flying.command {
                Command::Read(_) => self.stats.reads += 1,
                Command::Discard(_, count) => self.stats.discarded += count,
                Command::Write(blkno, _) => {
                    self.stats.writes += 1;
                    let completed = Completed { owner: flying.owner, blkno: blkno.0 };
                    self.completed.insert(id, completed);
                }
                Command::Flush => {
                    self.stats.flushes += 1;
                    if let Some(recording) = &mut self.recording {
                        recording.push(Step::Flushed { covers: flying.covers });
                    }
                }
            }
        } else if let Command::Write(blkno, _) = &flying.command
            && self.flushes_failed_writes
        {
            self.completed.insert(id, Completed { owner: flying.owner, blkno: blkno.0 });
        }
        let digest = flying.data.as_ref().map(|data| Digest::of(&data.0));
        trace.note(now, Some(host), &Note::Finished(id, flying.result.is_ok(), digest));
        Some(DiskCompletion { host, id, result: flying.result, data: flying.data })
    }

    fn store(&mut self, write: RequestId, blkno: u64, data: Rc<Block>, partial: bool) {
        if blkno >= self.blocks() {
            return;
        }
        self.bad.remove(&blkno);
        self.note_change(blkno);
        let versions = self.cache.entry(blkno).or_default();
        versions.push(Version { write, partial, data });
        if versions.len() > VERSIONS_MAX {
            let oldest = versions.remove(0);
            self.medium.write(blkno, oldest.data);
        }
    }

    fn store_part(&mut self, write: RequestId, blkno: u64, data: &Block, sectors: u8) {
        let mut mixed = Block(self.content(BlockNo(blkno)).0);
        copy_sectors(&mut mixed, data, sectors);
        self.store(write, blkno, Rc::new(mixed), true);
    }

    /// Moves the block's versions up to this write to the medium, where they survive a power loss.
    fn make_durable(&mut self, write: RequestId, injector: &mut FaultInjector) {
        let Some(Completed { blkno, .. }) = self.completed.remove(&write) else { return };
        let Some(versions) = self.cache.get_mut(&blkno) else { return };
        let Some(index) = versions.iter().rposition(|version| version.write == write) else {
            return;
        };
        for version in versions.drain(..=index) {
            self.medium.write(blkno, version.data);
        }
        if versions.is_empty() {
            self.cache.remove(&blkno);
        }
        injector.mark_rewritten(blkno);
    }

    /// Chooses a block's content after a power loss.
    fn apply_power_loss(&mut self, blkno: u64, versions: &[Version], injector: &mut FaultInjector) {
        let mut candidates = vec![self.medium.block(blkno).clone()];
        candidates.extend(versions.iter().map(|version| version.data.clone()));
        let last = candidates.len() - 1;
        let lossy = injector.draw(Fault::DiskLost);
        let chosen = if lossy { self.rng.below(candidates.len() as u64) as usize } else { last };
        let mut data = candidates[chosen].clone();
        if lossy && injector.draw(Fault::DiskTorn) {
            let other = self.rng.below(candidates.len() as u64) as usize;
            let sectors = self.some_sectors();
            let mut mixed = Block(data.0);
            copy_sectors(&mut mixed, &candidates[other], sectors);
            if candidates.iter().all(|candidate| candidate.0 != mixed.0) {
                injector.record(Fault::DiskTorn);
            }
            data = Rc::new(mixed);
        }
        if data.0 != candidates[last].0 {
            injector.record(Fault::DiskLost);
        }
        if chosen > 0 {
            injector.mark_rewritten(blkno);
        }
        self.medium.write(blkno, data);
        self.note_change(blkno);
    }

    fn flip_a_bit(&mut self, block: Rc<Block>) -> Rc<Block> {
        let bit = self.rng.below(8 * block.0.len() as u64);
        let mut block = Rc::unwrap_or_clone(block);
        block.0[(bit / 8) as usize] ^= 1 << (bit % 8);
        Rc::new(block)
    }
}

/// Copies the sectors whose bits are set.
pub fn copy_sectors(to: &mut Block, from: &Block, sectors: u8) {
    let pairs = to.0.chunks_mut(SECTOR_BYTES).zip(from.0.chunks(SECTOR_BYTES));
    for (index, (to, from)) in pairs.enumerate() {
        if sectors & 1 << index != 0 {
            to.copy_from_slice(from);
        }
    }
}
