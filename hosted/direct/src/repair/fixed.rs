//! The blocks at fixed addresses: super blocks, quorum blocks, the rings of roots and the head.
//!
//! # Invariants
//!
//! * Of two valid super blocks of one volume, the higher generation is used. The spare is written
//!   first, so this completes an interrupted change.
//! * The new root outranks every root and every confirmed commit, and is not in the pair of the
//!   newest root. A torn write of it therefore destroys nothing.

use super::context::Context;
use super::error::Error;
use super::overlay::{Overlay, Stage};
use super::report::NoteKind;
use crate::read::device::{Device, read_each, read_one};
use outrider_core::error::Corruption;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::block::{self, ExpectedHeader, Magic};
use outrider_core::format::find_settings::{Roots, find_settings};
use outrider_core::format::head::{self, HEAD_BLKNOS};
use outrider_core::format::health_block::{HealthState, StoredHealth};
use outrider_core::format::incident::{Incident, IncidentKind};
use outrider_core::format::layout::{
    EVICTION_EPOCH_BLKNO, EVICTION_EPOCH_COPY_BLKNO, FIRST_BLKNO, MARKER_BLKNO, QUORUM_BLKNO,
    RING_BLOCKS, ROOT_BLKNO, ROOT_PAIRS, SUPER_BLKNO, root_blkno, spare_blkno,
};
use outrider_core::format::quorum::{
    self, BootId, HostId, Incarnation, Published, ROUND_MAX, SLOTS, Slot, SlotRecord, State,
    seq_after,
};
use outrider_core::format::replica::{STATE_BLKNOS, STATE_BLOCKS};
use outrider_core::format::root::{Root, RootBlock};
use outrider_core::format::settings::Settings;
use outrider_core::format::slot_copies::{SlotCopies, is_intact};
use outrider_core::format::super_block::{Super, SuperError, Unverified};
use outrider_core::format::{Block, BlockNo, CommitNo, Term, marker};
use outrider_core::mutant;
use outrider_core::quorum::{Slots, folded_voters};
use outrider_hal::Endpoint;
use std::collections::BTreeSet;
use std::slice::from_mut;

fn read_super(device: &mut dyn Device, blkno: BlockNo) -> Result<Super, SuperError> {
    let block = read_one(device, blkno).map_err(|_| SuperError::Corrupt(Corruption::Checksum))?;
    Unverified::new(&block).verify(blkno, device.blocks())
}

/// Amends a super block with the settings that are found on the device.
fn amend(device: &mut dyn Device, volume: &Super) -> Result<Super, Error> {
    let (blocks, mut buffer) = (device.blocks(), Block::ZERO);
    let mut read = |blkno, block: &mut Block| device.read(blkno, from_mut(block)).is_ok();
    let settings = find_settings(volume, blocks, Roots::All, &mut buffer, &mut read);
    volume.check_settings(settings.as_ref(), blocks).map_err(Error::Super)
}

/// The super block or its spare, with the settings in effect.
pub(crate) fn find_super(device: &mut dyn Device) -> Result<Super, Error> {
    let last = spare_blkno(device.blocks().max(1));
    match read_super(device, SUPER_BLKNO) {
        Ok(primary) => {
            let primary = amend(device, &primary)?;
            let spare = read_super(device, spare_blkno(primary.blocks())).ok();
            let is_newer = |spare: &Super| {
                spare.fsid() == primary.fsid() && spare.generation() > primary.generation()
            };
            spare.filter(is_newer).map_or(Ok(primary), |spare| amend(device, &spare))
        }
        Err(error @ (SuperError::UnknownFeatures(_) | SuperError::Truncated { .. })) => {
            Err(Error::Super(error))
        }
        Err(error) => match read_super(device, last) {
            Err(SuperError::NoVolume) => Err(Error::Super(error)),
            spare => amend(device, &spare.map_err(Error::Super)?),
        },
    }
}

/// The state of the fixed blocks.
pub(crate) struct Fixed {
    pub(crate) slots: [Result<Option<SlotRecord>, Corruption>; SLOTS],
    /// The valid root of the highest rank.
    pub(crate) root: Option<Root>,
    /// The highest commit number in any root or quorum block.
    pub(crate) commit_max: u64,
    /// The highest round in any root or quorum block.
    round_max: u64,
    /// The positions in the first ring that may have had a root, and have no valid copy of it.
    lost_roots: Vec<BlockNo>,
    /// All positions in the first ring that have no valid copy of a root, be they bad or blank.
    rootless: Vec<BlockNo>,
    /// The super block is bad, or an interrupted repair may have replaced a bad one.
    is_super_lost: bool,
    is_spare_lost: bool,
    /// The super block is lost, and not merely unreadable.
    is_super_overwritten: bool,
    /// The blocks that must be blank on a volume without roots, and are not.
    to_erase: Vec<BlockNo>,
    health: HealthState,
    /// The admin block of a replica that is promoted.
    admin: Option<AdminState>,
    /// The device is a replica, so the new root takes effect only with the super block.
    is_replica: bool,
}

/// How many roots newer than the newest valid one may be lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LostRoots {
    None,
    /// At most that of the next commit.
    One,
    Any,
}

impl Fixed {
    /// Reads all fixed blocks, and notes the bad ones.
    pub(crate) fn read(cx: &mut Context<'_, '_>) -> Fixed {
        let mut blocks = vec![Block::ZERO; FIRST_BLKNO.0 as usize];
        let unreadable = read_each(cx.device, BlockNo(0), &mut blocks);
        let volume = cx.volume.volume();
        let parse = |slot: Slot| {
            let block = &blocks[slot.blkno(QUORUM_BLKNO).0 as usize];
            quorum::parse(block, &volume, QUORUM_BLKNO, slot)
        };
        let mut fixed = Fixed {
            slots: Slot::ALL.map(parse),
            root: None,
            commit_max: 0,
            round_max: 0,
            lost_roots: Vec::new(),
            rootless: Vec::new(),
            is_super_overwritten: cx.volume.is_closed(),
            is_super_lost: cx.volume.is_closed(),
            is_spare_lost: cx.volume.is_closed(),
            to_erase: Vec::new(),
            admin: None,
            health: HealthState::default(),
            is_replica: false,
        };
        fixed.check_supers(cx);
        for (slot, parsed) in Slot::ALL.into_iter().zip(fixed.slots) {
            match parsed {
                Ok(None) => {}
                Ok(Some(record)) => {
                    fixed.commit_max = fixed.commit_max.max(record.confirmed.1.0);
                    fixed.round_max = fixed.round_max.max(record.highest_round);
                }
                Err(_) => {
                    let fault = cx.fault(slot.blkno(QUORUM_BLKNO));
                    let mut text =
                        format!("the quorum block of slot {slot} is {fault}; written again");
                    if Slots::of(&cx.volume).contains(slot)
                        && cx.volume.voter(slot.number()).is_none()
                    {
                        text.push_str("; its address is lost, so set the servers with tune -Q");
                    }
                    let is_last = fixed.slots[slot.index() + 1..].iter().all(Result::is_ok);
                    if is_last && cx.volume.has_settings() {
                        text.push_str(&fixed.describe_servers(&cx.volume));
                    }
                    cx.note(NoteKind::Quorum, Some(slot.blkno(QUORUM_BLKNO)), text);
                }
            }
        }
        fixed.read_rings(cx);
        for blkno in Slot::ALL.into_iter().flat_map(HealthState::copies) {
            fixed.health.keep_if_newer(&blocks[blkno.0 as usize], &volume, blkno);
        }
        fixed.check_copies::<AdminState>(
            cx,
            &blocks,
            "the list of bad data and the schedule of snapshots",
        );
        fixed.check_copies::<HealthState>(cx, &blocks, "the incidents and the list of replicas");
        for blkno in HEAD_BLKNOS {
            if let Some(label) = head::label(blkno, &blocks[blkno.0 as usize].0) {
                cx.note(NoteKind::SuperBlock, Some(blkno), format!("the label of {label}; erased"));
            }
        }
        // The copy has the same bytes. Clients need both blocks, so they are erased together.
        let epochs = [EVICTION_EPOCH_BLKNO, EVICTION_EPOCH_COPY_BLKNO];
        let epoch = ExpectedHeader { magic: Magic::EvictionEpoch, blkno: epochs[0], seq: None };
        let are_epochs_valid = epochs.into_iter().all(|blkno| {
            let block = &blocks[blkno.0 as usize];
            block.0 == Block::ZERO.0 || block::open(block, &volume, &epoch).is_ok()
        });
        for (blkno, block) in (0..).map(BlockNo).zip(&blocks) {
            let is_read = HEAD_BLKNOS.contains(&blkno) || epochs.contains(&blkno);
            let admin = ExpectedHeader { magic: Magic::Admin, blkno, seq: None };
            let is_expected = block.0 == Block::ZERO.0
                || block::open(block, &volume, &admin).is_ok()
                || blkno == MARKER_BLKNO && is_marker_block(block)
                || epochs.contains(&blkno) && are_epochs_valid;
            if !is_expected && (is_read || !unreadable.contains(&(blkno.0 as usize))) {
                fixed.to_erase.push(blkno);
            }
            if is_read && unreadable.contains(&(blkno.0 as usize)) {
                let text = "a fixed block without data is unreadable; written again";
                cx.note(NoteKind::SuperBlock, Some(blkno), text);
            }
        }
        fixed
    }

    /// Notes each slot that has no intact copy of a state. If both are unreadable, no leader can
    /// load the state until they are written.
    fn check_copies<S: SlotCopies>(
        &mut self,
        cx: &mut Context<'_, '_>,
        blocks: &[Block],
        contents: &str,
    ) {
        let volume = cx.volume.volume();
        for copies in Slot::ALL.map(S::copies) {
            if copies.iter().any(|blkno| is_intact(&blocks[blkno.0 as usize], &volume, *blkno)) {
                continue;
            }

            let fault = cx.fault(copies[0]);
            let text = format!(
                "both copies of a fixed block are {fault}, so {contents} may be outdated; erased"
            );
            cx.note(NoteKind::SuperBlock, Some(copies[0]), text);
            self.to_erase.extend(copies);
        }
    }

    /// The fixed blocks of a replica. None of them counts. The replica's state is left to the
    /// caller, which must erase it last.
    pub(crate) fn of_replica(
        volume: &Super,
        round: u64,
        admin: &AdminState,
        stored: &StoredHealth,
    ) -> Fixed {
        let mut health = HealthState::default();
        health.stored = *stored;

        let state = STATE_BLKNOS[0]..STATE_BLKNOS[1].plus(STATE_BLOCKS);
        mutant!(PromotionErasesStateEarly => let state = SUPER_BLKNO..SUPER_BLKNO);
        let fixed = (0..FIRST_BLKNO.0).map(BlockNo).filter(|blkno| !state.contains(blkno));
        Fixed {
            slots: [Ok(None); SLOTS],
            root: None,
            commit_max: 0,
            round_max: round,
            lost_roots: Vec::new(),
            rootless: Vec::new(),
            is_super_lost: true,
            is_spare_lost: true,
            is_super_overwritten: true,
            to_erase: fixed.chain(volume.root_blknos()).collect(),
            health,
            admin: Some(admin.clone()),
            is_replica: true,
        }
    }

    /// The servers of the repaired volume, unless they stay those of the super block.
    pub(crate) fn voters(&self, volume: &Super) -> Option<[Option<Endpoint>; SLOTS]> {
        folded_voters(volume, &self.slots.map(|slot| slot.ok().flatten()))
    }

    /// A lost quorum block may have had the only record of a server's address.
    fn describe_servers(&self, volume: &Super) -> String {
        let voters = self.voters(volume).unwrap_or(Slot::ALL.map(|it| volume.voter(it.number())));
        let describe = |slot: Slot| Some(format!("slot {slot} at {}", voters[slot.index()]?));
        let list = Slot::ALL.into_iter().filter_map(describe).collect::<Vec<_>>().join(", ");
        format!("; the servers are now {list}; correct an outdated address with tune -Q")
    }

    fn check_supers(&mut self, cx: &mut Context<'_, '_>) {
        let spare = spare_blkno(cx.volume.blocks());
        for (blkno, name) in [(SUPER_BLKNO, "super block"), (spare, "spare super block")] {
            let mut expected = Block::ZERO;
            cx.volume.seal(&mut expected, blkno);
            let found = read_one(cx.device, blkno);
            if !found.as_ref().is_ok_and(|block| block.0 == expected.0) {
                self.is_super_lost |= blkno == SUPER_BLKNO;
                self.is_super_overwritten |= blkno == SUPER_BLKNO && found.is_ok();
                self.is_spare_lost |= blkno == spare;
                let fault = if found.is_ok() { "corrupt or outdated" } else { "unreadable" };
                let text = format!("the {name} is {fault}; restored from the other copy");
                cx.note(NoteKind::SuperBlock, Some(blkno), text);
            }
        }
    }

    fn read_rings(&mut self, cx: &mut Context<'_, '_>) {
        // For each position: whether a copy is valid or known to be unused, and whether one is bad.
        let mut positions = [(false, false); RING_BLOCKS as usize];
        let (mut bad, mut has_root) = (Vec::new(), [false; RING_BLOCKS as usize]);
        let mirror = cx.volume.mirror_ring().map(|ring| ring.start());
        // What overwrote a super block may have blanked the ring next to it.
        let mirror = mirror.map(|start| (start, self.is_spare_lost));
        for (start, is_suspect) in [(ROOT_BLKNO, self.is_super_lost)].into_iter().chain(mirror) {
            let mut blocks = vec![Block::ZERO; RING_BLOCKS as usize];
            read_each(cx.device, start, &mut blocks);
            for (at, block) in blocks.iter().enumerate() {
                let blkno = start.plus(at as u64);
                let Some(root) = Root::open_or_blank(block, &cx.volume, blkno).transpose() else {
                    positions[at].0 |= !is_suspect;
                    continue;
                };
                self.to_erase.push(blkno);
                let Ok(root) = root else {
                    bad.push(blkno);
                    positions[at].1 = true;
                    continue;
                };
                (positions[at].0, has_root[at]) = (true, true);
                self.commit_max = self.commit_max.max(root.commit().0);
                self.round_max = self.round_max.max(root.term().round());
                root.keep_if_newest(&mut self.root);
            }
        }
        let lost = (0..).zip(positions).filter(|(_, copies)| *copies == (false, true));
        self.lost_roots = lost.map(|(at, _)| ROOT_BLKNO.plus(at)).collect();
        let rootless = (0..).zip(has_root).filter(|(_, has_root)| !has_root);
        self.rootless = rootless.map(|(at, _)| ROOT_BLKNO.plus(at)).collect();
        for fault in ["corrupt", "unreadable"] {
            let such: Vec<_> = bad.iter().filter(|blkno| cx.fault(**blkno) == fault).collect();
            let text = match such.len() {
                0 => continue,
                1 => format!("a block of the root ring is {fault}"),
                count => format!("{count} blocks of the root ring are {fault}"),
            };
            cx.note(NoteKind::Root, Some(*such[0]), text);
        }
    }

    /// The newest commit that a voter has seen confirmed.
    pub(crate) fn confirmed(&self) -> (Term, CommitNo) {
        let records = self.slots.iter().flatten().flatten();
        records.map(|record| record.confirmed).max().unwrap_or_default()
    }

    /// Whether all quorum blocks are valid.
    pub(crate) fn has_quorum(&self) -> bool {
        self.slots.iter().all(Result::is_ok)
    }

    /// Whether an older root is in the place of the commit that would follow the newest root's.
    pub(crate) fn has_root_in_next_place(&self) -> bool {
        let place = |root: Root| root_blkno(root.term(), CommitNo(root.commit().0 ^ 1));
        self.root.is_some_and(|root| !self.rootless.contains(&place(root)))
    }

    /// Whether [`root`](Self::root) is the newest root that was ever written, as far as the fixed
    /// blocks show it.
    pub(crate) fn lost_roots(&self, volume: &Super) -> LostRoots {
        // An overwritten start of the device may have turned newer roots into blank blocks.
        match self.is_super_overwritten && !self.has_quorum() && !volume.is_redundant() {
            true => LostRoots::Any,
            false => self.newer_roots_in(&self.lost_roots),
        }
    }

    /// The same, if each blank block has lost a root. After a clean stop of all servers, the quorum
    /// blocks name the newest commit.
    pub(crate) fn possibly_lost_roots(&self) -> LostRoots {
        let mut records = self.slots.iter().flatten().flatten();
        match self.has_quorum() && records.all(|record| record.state == State::Stopped) {
            true => self.newer_roots_in(&self.lost_roots),
            false => self.newer_roots_in(&self.rootless),
        }
    }

    /// How many newer roots there may have been, if those of these positions are lost.
    fn newer_roots_in(&self, positions: &[BlockNo]) -> LostRoots {
        let Some(root) = &self.root else { return LostRoots::Any };
        let (round, next) = (root.term().round(), CommitNo(root.commit().0.saturating_add(1)));
        let later_rounds = if self.has_quorum() { self.round_max - round } else { ROOT_PAIRS };
        let may_be_newer = |blkno: &&BlockNo| {
            let pair = (blkno.0 - ROOT_BLKNO.0) / 2;
            let distance = (pair + ROOT_PAIRS - 1 - round % ROOT_PAIRS) % ROOT_PAIRS + 1;
            **blkno == root_blkno(root.term(), next) || distance <= later_rounds
        };
        let confirmed = self.confirmed();
        match positions.iter().filter(may_be_newer).count() {
            0 if confirmed <= root.rank() => LostRoots::None,
            0 | 1 if confirmed.1 <= next => LostRoots::One,
            _ => LostRoots::Any,
        }
    }

    /// The term for the new root of this commit. Its place is readable, if any is.
    pub(crate) fn next_term(
        &self,
        commit: CommitNo,
        unwritable: &BTreeSet<BlockNo>,
        unreadable: &BTreeSet<BlockNo>,
    ) -> Result<Term, Error> {
        if self.round_max >= ROUND_MAX / 2 {
            return Err(Error::NoNumbers);
        }
        let taken = self.root.map(|root| root.term().round() % ROOT_PAIRS);
        let rounds = (1..=ROOT_PAIRS).map(|later| self.round_max + later);
        let terms = rounds
            .filter(|round| Some(round % ROOT_PAIRS) != taken)
            .map(|round| Term::new(round, 0));
        let terms = terms.filter(|term| !unwritable.contains(&root_blkno(*term, commit)));
        terms.min_by_key(|it| unreadable.contains(&root_blkno(*it, commit))).ok_or(Error::NoSpace)
    }

    /// Writes all fixed blocks of `volume`, with this root as the only one. If the repair
    /// `is_closing` the volume, the super blocks come before the root.
    pub(crate) fn write(
        &self,
        overlay: &mut Overlay<'_>,
        volume: &Super,
        (root, commit): (&RootBlock, CommitNo),
        is_closing: bool,
        corrupt_snapshots: Option<Incident>,
    ) -> Result<(), Error> {
        let mut write =
            |stage, blkno, block: &Block| overlay.write(stage, blkno, std::slice::from_ref(block));
        // Later writes replace those of the same block.
        for blkno in &self.to_erase {
            write(Stage::Fixed, *blkno, &Block::ZERO)?;
        }
        if self.is_super_lost || self.to_erase.contains(&MARKER_BLKNO) {
            write(Stage::Fixed, MARKER_BLKNO, &marker_block())?;
        }
        let mut block = Block::ZERO;
        let blkno = Root::seal(root, &volume.volume(), commit, &mut block);
        write(Stage::Root, blkno, &block)?;
        if let Some(blkno) = Root::seal_mirror(root, volume, commit, &mut block) {
            write(Stage::Root, blkno, &block)?;
        }
        for slot in Slot::ALL {
            let settings = root.settings.parse().ok().flatten().unwrap_or(*volume.settings());
            match self.stopped(slot, volume, (root.term.into(), commit), settings) {
                Some(record) => record.emit(&mut block, &volume.volume(), QUORUM_BLKNO),
                None => quorum::emit_blank(&mut block, &volume.volume(), QUORUM_BLKNO, slot),
            }
            write(Stage::Fixed, slot.blkno(QUORUM_BLKNO), &block)?;
        }

        if let Some(mut admin) = self.admin.clone() {
            admin.version_mut().advance(Term::NONE);
            // The replica's state has a block of slot 0, which is erased after this.
            for blkno in AdminState::copies(Slot::ALL[1]) {
                admin.seal(&mut block, &volume.volume(), blkno);
                write(Stage::Fixed, blkno, &block)?;
            }
        }

        let mut health = self.health.clone();
        health.stored.forget_repaired();
        if let Some(incident) = &corrupt_snapshots {
            health.stored.incidents.add(incident);
        }
        if self.is_replica || health.stored != self.health.stored {
            health.version_mut().advance(Term::NONE);
            for blkno in HealthState::copies(Slot::ALL[0]) {
                health.seal(&mut block, &volume.volume(), blkno);
                write(Stage::Fixed, blkno, &block)?;
            }
        }

        let is_closing = is_closing && !self.is_replica;
        mutant!(ClosedAfterRoot => let is_closing = false);
        let stages = match is_closing {
            true => [Stage::ClosingSpare, Stage::ClosingSuper],
            false => [Stage::Spare, Stage::Super],
        };
        for (stage, blkno) in stages.into_iter().zip([spare_blkno(volume.blocks()), SUPER_BLKNO]) {
            volume.seal(&mut block, blkno);
            write(stage, blkno, &block)?;
        }
        Ok(())
    }

    /// The copies of a health block that names these corrupt snapshots, in the order of their
    /// writes. There are none if the stored one does.
    pub(crate) fn health_with(&self, volume: &Super, corrupt: &Incident) -> Vec<(BlockNo, Block)> {
        let kind = IncidentKind::CorruptSnapshots;
        let mut health = self.health.clone();
        if health.stored.incidents.find(kind).is_some_and(|known| known.files == corrupt.files) {
            return Vec::new();
        }

        health.stored.incidents.remove_kind(kind);
        health.stored.incidents.add(corrupt);
        health.version_mut().advance(Term::NONE);
        let seal = |blkno| {
            let mut block = Block::ZERO;
            health.seal(&mut block, &volume.volume(), blkno);
            (blkno, block)
        };
        HealthState::copies(Slot::ALL[0]).map(seal).into()
    }

    /// The new record of a slot: stopped, and confirming the new root. The first voter always has
    /// one, so that the next election starts above the root's round.
    fn stopped(
        &self,
        slot: Slot,
        volume: &Super,
        confirmed: (Term, CommitNo),
        settings: Settings,
    ) -> Option<SlotRecord> {
        let first = Slot::ALL.into_iter().find(|slot| volume.voter(slot.number()).is_some());
        let last = self.slots[slot.index()].ok().flatten();
        let held = last.map_or(Term::NONE, |last| last.held);
        let published = |last: Published| {
            // An address that the super block overrides must not come back into effect.
            let address =
                last.address.filter(|it| Some(it.endpoint) == volume.voter(slot.number()));
            Published { settings, address, ..last }
        };
        (last.is_some() || Some(slot) == first).then(|| SlotRecord {
            slot,
            seq: seq_after(last.map_or(0, |last| last.seq)),
            state: State::Stopped,
            term: held,
            held,
            highest_round: confirmed.0.round(),
            config_gen: volume.generation(),
            confirmed,
            lease_ms: volume.fields().limits.lease_ms.get(),
            mounts: 0,
            incarnation: last.map_or(Incarnation::default(), |last| last.incarnation),
            host: last.map_or(HostId::default(), |last| last.host),
            boot: last.map_or(BootId::default(), |last| last.boot),
            endpoint: None,
            leaving: false,
            vacant: false,
            published: last.and_then(|last| last.published).map(published),
        })
    }
}

fn is_marker_block(block: &Block) -> bool {
    marker::is_in(block) && block.0[marker::SECTOR.len()..].iter().all(|byte| *byte == 0)
}

fn marker_block() -> Block {
    let mut block = Block::ZERO;
    marker::emit(&mut block);
    block
}
