//! One update of a replica, from its base to the pending snapshots.
//!
//! The *base* is the newest complete snapshot of the replica, and the *pending* snapshots are those
//! that it is to get. The newest of them is the *goal*. Consecutive snapshots share most blocks, so
//! an update fetches only its *plan*: the blocks that a pending snapshot adds. It can be
//! interrupted anywhere, and so it stores its progress. `docs/internals/storage/replicas.md` has
//! the reasons.
//!
//! A block's *birth* is the era of snapshots in which it was written. A *unit* is the part of a
//! file that one checksum covers.
//!
//! ```text
//!   metadata --> plan --> file data --> checksums --> data without checksums --> list
//!   fetched      by diffs  fetched      verified      compared again
//! ```
//!
//! # Invariants
//!
//! * The plan has every block that a pending snapshot maps, and its predecessor does not. A block's
//!   birth never excludes it, because it may come from a snapshot that the replica does not list.
//! * Each planned block is read back once: it passes a checksum, or is compared again.
//! * The stored progress stays valid if snapshots leave the pending ones. None ever joins them.
//! * If the goal has bad data or a lost block on the source, all pending snapshots are given up,
//!   because the source cannot change them. If only an older one has, that one is skipped.

use super::checksums::{Batch, Checksums};
use super::error::{Error, Files};
use super::host::Host;
use super::items::{Blocks, Mapped, extent, range};
use super::message::{Listing, Request};
use super::metadata::Fetcher;
use super::options::{SyncOptions, Synced};
use super::remote::Remote;
use super::storage::Replica;
use super::suspects::tell_source;
use super::writer::Writer;
use crate::read::device::read_each;
use crate::read::manifest::Manifest;
use crate::repair::block_map::BlockMap;
use crate::repair::options::{Phase, Progress};
use outrider_core::format::bad_data::Fault;
use outrider_core::format::checksums::{ChecksumItem, ITEM_UNITS};
use outrider_core::format::extent::Extent;
use outrider_core::format::key::ItemKey;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::{BlockNo, Ino};
use outrider_core::mutant;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

/// The time between two records of the progress, in seconds.
const CHECKPOINT_S: u64 = 10;
/// The most changes of one file that are held together.
const CHANGES_MAX: usize = 1 << 17;
/// How often a block is copied before it counts as unstable.
const COPIES_MAX: usize = 3;

/// The changes of one file between two snapshots, or a part of them.
#[derive(Default)]
struct Changes {
    ino: Ino,
    added: Vec<Mapped>,
    /// The blocks of the extents that are gone.
    removed: Blocks,
    /// The units that have new checksums.
    units: Blocks,
}

impl Changes {
    fn len(&self) -> usize {
        self.added.len() + self.removed.len() + self.units.len()
    }

    /// Adds the units whose checksums are new or different in the checksum item `index`. `values`
    /// has the item before and after.
    fn add_units(&mut self, index: u64, single: Option<u8>, values: [Option<&[u8]>; 2]) {
        let [old, new] = values.map(|value| {
            let item = value.and_then(|value| ChecksumItem::parse_part(single, value).ok());
            item.unwrap_or(ChecksumItem::EMPTY)
        });

        let is_changed = |unit: &u64| new.get(*unit).is_some_and(|sum| old.get(*unit) != Some(sum));
        let units = index * ITEM_UNITS..(index + 1) * ITEM_UNITS;
        let changed = Vec::from_iter(units.filter(is_changed));
        for adjacent in changed.chunk_by(|unit, next| unit + 1 == *next) {
            self.units.insert(adjacent[0]..adjacent[0] + adjacent.len() as u64);
        }
    }
}

pub(super) struct Update<'a, 'd, 'p> {
    replica: &'a mut Replica<'d>,
    remote: &'a mut Remote<'p>,
    options: SyncOptions,
    host: &'a mut dyn Host,
    writer: Writer<'d>,
    /// The blocks to fetch, and then those that have not been read back.
    plan: BlockMap,
    meter: Progress,
    /// The time of the last checkpoint.
    stored_s: i64,
    /// The bad data that has been accepted. No progress is stored after it, so that it is reported.
    accepted: Files,
    /// The accepted blocks that fail their checksums.
    corrupt: Blocks,
    /// The blocks that the source cannot read, once a file with such blocks is accepted.
    unreadable: Blocks,
    /// The bad data of the newest pending snapshot, unless it is accepted.
    refused: Files,
    /// The blocks that files have given up.
    freed: u64,
}

impl<'a, 'd, 'p> Update<'a, 'd, 'p> {
    pub(super) fn new(
        replica: &'a mut Replica<'d>,
        remote: &'a mut Remote<'p>,
        options: SyncOptions,
        host: &'a mut dyn Host,
    ) -> Update<'a, 'd, 'p> {
        Update {
            writer: Writer::new(replica),
            plan: BlockMap::new(replica.volume.blocks()),
            meter: Progress { phase: Phase::FetchMetadata, done: 0, total: 0 },
            stored_s: host.now_s(),
            accepted: Files::default(),
            corrupt: Blocks::new(),
            unreadable: Blocks::new(),
            refused: Files::default(),
            freed: 0,
            replica,
            remote,
            options,
            host,
        }
    }

    /// Copies and lists the pending snapshots, and adds what is to be reported to `synced`.
    pub(super) fn run(mut self, synced: &mut Synced) -> Result<(), Error> {
        let goal = self.replica.state.pending.last().copied();
        let result = self.copy().and_then(|()| self.list_pending(goal.as_ref(), synced));

        if let Err(Error::Deleted | Error::BadData(_) | Error::SourceCorrupt(_)) = result {
            mutant!(ReplicaKeepsBadPending => return result);
            // The blocks of a deleted snapshot look corrupt.
            let source = self.replica.list(self.remote)?;
            self.replica.state.set_pending(Vec::new());
            self.replica.store()?;

            if goal.is_some_and(|goal| source.find(&goal).is_none()) {
                return Err(Error::Deleted);
            }
            self.replica.delete_older(self.remote, &source, self.host)?;
        }
        result
    }

    fn copy(&mut self) -> Result<(), Error> {
        mutant!(ReplicaDeletesBaseEarly => {
            self.replica.state.base().map_or(Ok(()), |base| self.remote.delete(base.era))?;
        });

        self.writer.listed_bad = self.remote.bad_blocks()?;
        self.fetch_metadata()?;
        self.plan()?;
        self.fetch_data()?;
        self.check_all()?;
        self.compare_again()?;

        // Both steps have run, so that the refusal names all files that an option would accept.
        let refused = std::mem::take(&mut self.refused);
        if refused.is_empty() { Ok(()) } else { Err(Error::BadData(refused)) }
    }

    /// Refuses these files of the newest pending snapshot, and skips any other snapshot.
    fn refuse(&mut self, snapshot: &Snapshot, files: Files) -> Result<(), Error> {
        if self.replica.state.pending.last() != Some(snapshot) {
            return self.give_up(snapshot, Error::BadData(files));
        }
        self.refused.append(&files);
        Ok(())
    }

    /// Names those of these blocks that a snapshot has to the source, which lists the bad ones.
    fn suspect(&mut self, snapshot: &Snapshot, blocks: &Blocks) -> Result<(), Error> {
        if blocks.is_empty() {
            return Ok(());
        }
        let items = self.replica.items();
        let owners = items.owners(&items.manifest(Some(snapshot))?, blocks)?;
        tell_source(self.remote, snapshot, &owners, self.host).map(drop)
    }

    /// Fails with `error` for the newest pending snapshot, and skips any other.
    fn give_up(&mut self, snapshot: &Snapshot, error: Error) -> Result<(), Error> {
        if self.replica.state.pending.last() == Some(snapshot) {
            return Err(error);
        }
        if self.replica.list(self.remote)?.find(snapshot).is_some() {
            self.host.warn(&format!("skipping the snapshot {:?}: {error}", snapshot.spec.name));
        }
        self.replica.state.pending.retain(|pending| pending != snapshot);
        self.replica.store()
    }

    fn fetch_metadata(&mut self) -> Result<(), Error> {
        let mut fetcher = Fetcher::new(self.replica);
        fetcher.know(&self.replica.items().manifest(self.replica.state.base())?.runs);

        for snapshot in self.replica.state.pending.clone() {
            let fetched = fetcher.fetch(self.remote, &snapshot, &mut |done, total| {
                self.host.on_progress(Progress { phase: Phase::FetchMetadata, done, total });
            });
            match fetched {
                Err(error @ Error::SourceCorrupt(_)) => self.give_up(&snapshot, error)?,
                fetched => fetched?,
            }
        }
        fetcher.read_back()
    }

    /// Visits the changes of each file between two manifests.
    fn each_file(
        &mut self,
        both: [&Manifest; 2],
        visit: &mut dyn FnMut(&mut Self, &Changes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let items = self.replica.items();
        let mut file = Changes::default();
        items.diff(both, |key, values| {
            if file.ino.0 != key.first || file.len() >= CHANGES_MAX {
                let next = Changes { ino: Ino(key.first), ..Changes::default() };
                let done = std::mem::replace(&mut file, next);
                if done.len() > 0 {
                    visit(self, &done)?;
                }
            }

            let [old, new] = values.map(|value| items.mapped(key, value?));
            if let Some(old) = old {
                file.removed.insert(range(old.blocks));
            }
            if let Some(new) = new {
                file.added.push(new);
            }
            if let Ok(ItemKey::Checksums { index, single, .. }) = ItemKey::parse(key) {
                file.add_units(index, single, values);
            }
            Ok(())
        })?;

        if file.len() > 0 { visit(self, &file) } else { Ok(()) }
    }

    /// Plans the blocks of each new extent, less those that the same file had before.
    fn plan(&mut self) -> Result<(), Error> {
        let items = self.replica.items();
        let pending = self.replica.state.pending.clone();
        let known_era = self.replica.state.annex.known_era;
        let mut older = items.manifest(self.replica.state.base())?;
        self.begin(Phase::Plan, pending.len() as u64);

        for snapshot in &pending {
            let newer = items.manifest(Some(snapshot))?;
            self.each_file([&older, &newer], &mut |this, file| {
                this.freed += file.removed.iter().map(|gone| gone.end - gone.start).sum::<u64>();
                for added in &file.added {
                    mutant!(ReplicaSkipsOldBirths if added.birth < known_era => continue);
                    for new in file.removed.gaps(&range(added.blocks)) {
                        this.plan.insert(extent(&new));
                        if added.birth < known_era {
                            this.writer.old.insert(extent(&new));
                        }
                    }
                }
                Ok(())
            })?;
            older = newer;
            self.advance(1);
        }
        Ok(())
    }

    /// The rest of the volume from a stored cursor on, and the planned blocks in it.
    fn rest(&self, cursor: U64) -> (Extent, u64) {
        let area = self.replica.area();
        let start = BlockNo(cursor.get()).clamp(area.start(), area.end());
        let rest = Extent::between(start, area.end());
        let planned = self.plan.set_extents(rest).map(|part| part.len()).sum();
        (rest, planned)
    }

    /// Fetches the plan in the order of addresses, from the stored cursor on.
    fn fetch_data(&mut self) -> Result<(), Error> {
        let (rest, total) = self.rest(self.replica.state.record.update.fetched);
        self.begin(Phase::FetchData, total);
        self.replica.state.record.update.blocks_left = total.into();
        self.replica.store()?;

        let Update { replica, remote, host, writer, plan, meter, stored_s, .. } = self;
        remote.compare(&replica.disk.clone(), &mut plan.set_extents(rest), &mut |compared| {
            writer.write(replica, &compared, None)?;
            meter.done += compared.extent.len();
            host.on_progress(*meter);

            let update = &mut replica.state.record.update;
            update.blocks_left = (total - meter.done).into();
            // The blocks that are kept must be reported, also after an interruption.
            if writer.is_settled() {
                update.fetched = compared.extent.end().0.into();
            }
            checkpoint(replica, *host, stored_s)
        })?;

        writer.decide(replica, &mut Blocks::new())?;
        self.replica.store()
    }

    /// Verifies the checksums of each pending snapshot, and accepts or refuses its bad data.
    fn check_all(&mut self) -> Result<(), Error> {
        mutant!(ReplicaSkipsChecksums => return Ok(()));
        self.begin(Phase::Checksums, self.rest(U64::ZERO).1);
        let items = self.replica.items();
        let mut older = items.manifest(self.replica.state.base())?;

        for snapshot in self.replica.state.pending.clone() {
            let newer = items.manifest(Some(&snapshot))?;
            let (bad, blocks) = self.check(&snapshot, [&older, &newer])?;
            self.suspect(&snapshot, &blocks)?;
            if bad.is_empty() {
                older = newer;
            } else if self.options.accepts_bad_data {
                self.accepted.append(&bad);
                self.corrupt.extend(blocks.iter().cloned());
                older = newer;
            } else {
                // `older` stays, so that the next snapshot is checked for these changes too.
                self.refuse(&snapshot, bad)?;
            }
        }
        Ok(())
    }

    /// Verifies the units of a snapshot that have planned blocks or new checksums, and takes the
    /// sound ones out of the plan. Returns the files and blocks of the others.
    fn check(
        &mut self,
        snapshot: &Snapshot,
        both: [&Manifest; 2],
    ) -> Result<(Files, Blocks), Error> {
        let items = self.replica.items();
        let update = self.replica.state.record.update;
        let checked = (update.checked_era.get(), update.checked_ino.get());
        let mut checksums = Checksums::new(&items, both[1]);
        let mut batch = Batch::default();
        let mut bad = (Files::default(), Blocks::new());

        self.each_file(both, &mut |this, changes| {
            let Some(file) = checksums.file(changes.ino)? else { return Ok(()) };

            // A new clone has new checksums too, but its blocks need no second verification.
            let mut units = changes.units.clone();
            for added in &changes.added {
                for new in changes.removed.gaps(&range(added.blocks)) {
                    units.remove(file.units(&added.within(&new).positions()));
                }
            }
            for added in &changes.added {
                for planned in this.plan.set_extents(added.blocks) {
                    units.insert(file.units(&added.within(&range(planned)).positions()));
                }
            }

            for mut units in units {
                while !units.is_empty() {
                    let before = batch.len();
                    checksums.add(file, &mut units, &mut batch)?;
                    for block in batch.undoubted_blocks_from(before) {
                        this.plan.remove(block);
                    }

                    if (snapshot.era.0.into(), changes.ino.0) < checked {
                        // An earlier run has verified this file.
                        this.advance(std::mem::take(&mut batch).len() as u64);
                    } else if batch.is_full() {
                        this.verify(snapshot, changes.ino, std::mem::take(&mut batch), &mut bad)?;
                    }
                }
            }
            Ok(())
        })?;

        self.verify(snapshot, Ino(u64::MAX), batch, &mut bad)?;
        Ok(bad)
    }

    /// Verifies a batch that ends the inodes before `next`. The blocks that fail are fetched again,
    /// because the fault may have been in a write, or in a read of the source.
    fn verify(
        &mut self,
        snapshot: &Snapshot,
        next: Ino,
        mut batch: Batch,
        (files, blocks): &mut (Files, Blocks),
    ) -> Result<(), Error> {
        let disk = self.replica.disk.clone();
        let mut read = |start, blocks: &mut [_]| drop(read_each(&mut disk.clone(), start, blocks));
        self.advance(batch.len() as u64);
        batch.verify(&mut read);

        for round in 1..=COPIES_MAX {
            let failed = Blocks::from_iter(batch.blocks_from(0).map(range));
            // They may not have been planned.
            for blocks in failed.iter() {
                self.writer.old.insert(extent(blocks));
            }

            let mut copied = Blocks::new();
            self.remote.compare(&disk, &mut failed.iter().map(extent), &mut |compared| {
                self.writer.write(self.replica, &compared, Some(&mut copied))
            })?;
            self.writer.decide(self.replica, &mut copied)?;
            let Some(first) = copied.first() else { break };

            disk.sync()?;
            batch.verify(&mut read);
            if round == COPIES_MAX
                && batch.len() > 0
                && self.replica.list(self.remote)?.find(snapshot).is_some()
            {
                return Err(Error::Unstable(BlockNo(first.start)));
            }
        }

        // The source has nothing better to offer for these, and the replica has noted its doubt.
        batch.remove_units_with(&self.writer.disputed);

        // What is left in the batch is bad. It returns to the plan, to be compared again.
        for ino in batch.inos() {
            files.add(snapshot, ino);
        }
        for block in batch.blocks_from(0) {
            self.plan.insert(block);
            blocks.insert(range(block));
        }

        // The cursor passes nothing that a later run would have to report.
        let update = &mut self.replica.state.record.update;
        let stored = (update.checked_era.get(), update.checked_ino.get());
        if files.is_empty() && self.accepted.is_empty() && self.writer.is_settled() {
            let (era, ino) = stored.max((snapshot.era.0.into(), next.0));
            update.checked_era = era.into();
            update.checked_ino = ino.into();
        }
        checkpoint(self.replica, self.host, &mut self.stored_s)
    }

    /// Compares the blocks that are left in the plan with the source's, and copies those that
    /// differ until they are equal.
    fn compare_again(&mut self) -> Result<(), Error> {
        mutant!(ReplicaSkipsReadBack => return Ok(()));
        let (rest, total) = self.rest(self.replica.state.record.update.compared);
        self.begin(Phase::CompareSource, total);

        let mut unreadable = Blocks::new();
        let mut copied = Blocks::new();
        let Update { replica, remote, host, writer, plan, meter, stored_s, .. } = self;
        let disk = replica.disk.clone();
        for round in 0..COPIES_MAX {
            // The first round compares the plan, and each later one what the last has copied.
            let again = std::mem::take(&mut copied);
            let planned = plan.set_extents(rest).take(if round == 0 { usize::MAX } else { 0 });
            let mut extents = planned.chain(again.iter().map(extent));
            remote.compare(&disk, &mut extents, &mut |compared| {
                writer.write(replica, &compared, Some(&mut copied))?;
                unreadable.extend(compared.unreadable.iter().map(|blkno| blkno.0..blkno.0 + 1));
                meter.done = total.min(meter.done + compared.extent.len());
                host.on_progress(*meter);

                if round == 0 && copied.is_empty() && unreadable.is_empty() && writer.is_settled() {
                    replica.state.record.update.compared = compared.extent.end().0.into();
                }
                checkpoint(replica, *host, stored_s)
            })?;
            writer.decide(replica, &mut copied)?;
            if copied.is_empty() {
                break;
            }
            disk.sync()?;
        }

        for kept in self.writer.kept.iter() {
            unreadable.remove(kept.clone());
        }
        self.judge_unconfirmed(&unreadable, &copied)
    }

    /// Decides on the snapshots with blocks that are unreadable on the source, or keep changing.
    fn judge_unconfirmed(&mut self, unreadable: &Blocks, unstable: &Blocks) -> Result<(), Error> {
        if unreadable.is_empty() && unstable.is_empty() {
            return Ok(());
        }

        let items = self.replica.items();
        let source = self.replica.list(self.remote)?;
        for snapshot in self.replica.state.pending.clone() {
            if source.find(&snapshot).is_none() {
                self.give_up(&snapshot, Error::Deleted)?;
                continue;
            }

            let manifest = items.manifest(Some(&snapshot))?;
            if let Some(mapped) = items.owners(&manifest, unstable)?.first() {
                return Err(Error::Unstable(mapped.blocks.start()));
            }

            let bad = items.files(&snapshot, unreadable)?;
            if bad.is_empty() {
                continue;
            }
            self.suspect(&snapshot, unreadable)?;
            if self.options.accepts_bad_data {
                self.accepted.append(&bad);
                self.unreadable.clone_from(unreadable);
            } else {
                self.refuse(&snapshot, bad)?;
            }
        }
        Ok(())
    }

    /// Brings the replica's list of its bad blocks up to date. `new` have just been listed.
    fn record_bad_data(&mut self, new: &[Snapshot]) -> Result<(), Error> {
        let items = self.replica.items();
        let state = &mut self.replica.state;
        state.annex.forget(&self.writer.corrected, |_| true);

        // An entry ends when no listed snapshot maps its blocks.
        let located = items.locate(state.annex.own.all(), &state.listed)?;
        state.annex.retain(&Vec::from_iter(located.into_iter().map(|(entry, _)| entry)));

        mutant!(ReplicaForgetsAcceptedFiles => return Ok(()));
        let mut stand_ins = self.unreadable.clone();
        for blocks in self.writer.doubtful.iter() {
            stand_ins.remove(blocks.clone());
        }
        let found = [
            (&stand_ins, Fault::Unreadable),
            (&self.corrupt, Fault::Corrupt),
            (&self.writer.doubtful, Fault::Doubtful),
        ];
        for (blocks, fault) in found.into_iter().filter(|(blocks, _)| !blocks.is_empty()) {
            for snapshot in new.iter().rev() {
                let owners = items.owners(&items.manifest(Some(snapshot))?, blocks)?;
                for mapped in &owners {
                    state.annex.add(mapped, fault);
                }
            }
        }
        Ok(())
    }

    /// Lists the pending snapshots that the source still has, and has it delete the old base.
    fn list_pending(&mut self, goal: Option<&Snapshot>, synced: &mut Synced) -> Result<(), Error> {
        assert!(self.writer.is_decided(), "no snapshot is listed while its blocks are held back");

        // A snapshot that has expired meanwhile may have been read after its blocks were reused.
        let source = self.replica.list(self.remote)?;
        let now_s = self.host.now_s();
        let items = self.replica.items();
        let state = &self.replica.state;
        let new = source.remaining(&state.pending);
        mutant!(ReplicaListsExpired => let new = state.pending.clone());
        if goal.map(|goal| goal.era) != new.last().map(|newest| newest.era) {
            return Err(Error::Deleted);
        }

        for snapshot in new.iter().rev() {
            synced.kept.append(&items.files(snapshot, &self.writer.kept)?);
            synced.corrected.append(&items.files(snapshot, &self.writer.corrected)?);
        }

        if let Some(newest) = new.last() {
            self.suspect(newest, &self.writer.kept.clone())?;
        }

        let admin = self.remote.admin()?;
        let incidents = match self.remote.incidents() {
            Err(Error::Refused(why)) => {
                self.host.warn(&format!("the source's recent losses are unknown: {why}"));
                None
            }
            answer => answer?,
        };
        self.replica.follow(&source)?;
        let state = &mut self.replica.state;
        if !new.is_empty() {
            state.listed = source.remaining(&state.listed);
            state.listed.retain(|listed| listed.spec.replica().is_none());
            state.listed.extend(&new);
        }
        state.set_pending(Vec::new());
        state.annex.freed_blocks = state.annex.freed_blocks.saturating_add(self.freed);
        if let Some(admin) = admin {
            state.annex.source = admin;
        }
        if let Some(incidents) = incidents {
            state.findings.set_losses(&incidents);
        }
        self.record_bad_data(&new)?;
        self.record_counters(&source);
        self.record_success(now_s, synced);
        self.replica.store()?;

        if let Some(base) = self.replica.state.base()
            && !source.is_replica
        {
            match self.remote.command(&Request::Confirm(base.era)) {
                Err(Error::Refused(why)) => {
                    self.host.warn(&format!("the source has not recorded this update: {why}"));
                }
                confirmed => confirmed?,
            }
        }
        self.replica.delete_older(self.remote, &source, self.host)
    }

    /// Raises each of the replica's counters to the source's.
    fn record_counters(&mut self, source: &Listing) {
        let counters = &mut self.replica.state.record.counters;
        let own = <[U64]>::mut_from_bytes(counters.as_mut_bytes()).expect("it has numbers");
        let theirs = <[U64]>::ref_from_bytes(source.counters.as_bytes()).expect("it has numbers");
        for (own, theirs) in own.iter_mut().zip(theirs) {
            own.set(own.get().max(theirs.get()));
        }
    }

    /// Clears the last error, and records the bad data that this update has accepted.
    fn record_success(&mut self, now_s: i64, synced: &mut Synced) {
        let record = &mut self.replica.state.record;
        // The caller decides whether the source has used no further numbers.
        record.is_final = 0;
        record.error = [0; _];
        record.error_s = 0.into();

        // They count as differences until a complete comparison has found otherwise.
        let kept = self.writer.kept.iter().map(|blocks| blocks.end - blocks.start).sum();
        record.verify.differed = record.verify.differed.get().max(kept).into();

        if !self.accepted.is_empty() {
            let bad = self.corrupt.union(&self.unreadable);
            let blocks: u64 = bad.map(|blocks| blocks.end - blocks.start).sum();
            record.accepted_blocks = blocks.into();
            record.accepted_s = now_s.into();
            synced.accepted.append(&self.accepted);
        }
    }

    fn begin(&mut self, phase: Phase, total: u64) {
        self.meter = Progress { phase, done: 0, total };
    }

    fn advance(&mut self, done: u64) {
        self.meter.done = self.meter.total.min(self.meter.done + done);
        self.host.on_progress(self.meter);
    }
}

/// Stores the progress if that is due.
pub(super) fn checkpoint(
    replica: &mut Replica<'_>,
    host: &mut dyn Host,
    stored_s: &mut i64,
) -> Result<(), Error> {
    if host.now_s().abs_diff(*stored_s) >= CHECKPOINT_S {
        replica.store()?;
        *stored_s = host.now_s();
    }
    Ok(())
}
