//! One update of a replica, from its base to the pending snapshots.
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
//! * After bad data or a lost block of the source, the pending snapshots are given up, because the
//!   source cannot change them. An older one is only skipped.

use super::checksums::{Batch, Checksums};
use super::error::{Error, Files};
use super::host::Host;
use super::items::{Blocks, Mapped, extent, range};
use super::message::Request;
use super::metadata::Fetcher;
use super::options::{SyncOptions, Synced};
use super::remote::Remote;
use super::storage::Replica;
use super::writer::Writer;
use crate::read::device::read_each;
use crate::read::manifest::Manifest;
use crate::repair::block_map::BlockMap;
use crate::repair::options::{Phase, Progress};
use outrider_core::format::bad_data::{BadRange, Fault};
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
    /// Its blocks that fail their checksums, and those that the source cannot read.
    corrupt: Blocks,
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

    pub(super) fn run(mut self, synced: &mut Synced) -> Result<(), Error> {
        let goal = self.replica.state.pending.last().copied();
        let result = self.copy().and_then(|()| self.list(goal.as_ref(), synced));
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
        match std::mem::take(&mut self.refused) {
            refused if refused.is_empty() => Ok(()),
            refused => Err(Error::BadData(refused)),
        }
    }

    /// Refuses these files of the newest pending snapshot, and skips any other snapshot.
    fn refuse(&mut self, snapshot: &Snapshot, files: Files) -> Result<(), Error> {
        if self.replica.state.pending.last() != Some(snapshot) {
            return self.give_up(snapshot, Error::BadData(files));
        }
        self.refused.append(&files);
        Ok(())
    }

    /// Fails with `error` for the newest pending snapshot, and skips any other.
    fn give_up(&mut self, snapshot: &Snapshot, error: Error) -> Result<(), Error> {
        if self.replica.state.pending.last() == Some(snapshot) {
            return Err(error);
        }
        if self.replica.list(self.remote)?.find(snapshot).is_some() {
            self.host.warn(&format!("skipping the snapshot {:?}: {error}", snapshot.spec.name));
        }
        self.replica.state.pending.retain(|it| it != snapshot);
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
        let (items, mut file) = (self.replica.items(), Changes::default());
        items.diff(both, |key, values| {
            if file.ino.0 != key.first || file.len() >= CHANGES_MAX {
                let done = std::mem::replace(
                    &mut file,
                    Changes { ino: Ino(key.first), ..Changes::default() },
                );
                if done.len() > 0 {
                    visit(self, &done)?;
                }
            }
            let [old, new] = values.map(|value| items.mapped(key, value?));
            file.removed.extend(old.map(|it| range(it.blocks)));
            file.added.extend(new);
            if let Ok(ItemKey::Checksums { index, .. }) = ItemKey::parse(key) {
                let parse = |value| ChecksumItem::parse(value).ok();
                let [old, new] = values.map(|it| it.and_then(parse).unwrap_or(ChecksumItem::EMPTY));
                let units =
                    Vec::from_iter((index * ITEM_UNITS..(index + 1) * ITEM_UNITS).filter(|unit| {
                        new.get(*unit).is_some_and(|it| old.get(*unit) != Some(it))
                    }));
                let ranges = units.chunk_by(|a, b| a + 1 == *b);
                file.units.extend(ranges.map(|it| it[0]..it[0] + it.len() as u64));
            }
            Ok(())
        })?;
        if file.len() > 0 { visit(self, &file) } else { Ok(()) }
    }

    fn plan(&mut self) -> Result<(), Error> {
        let (items, pending) = (self.replica.items(), self.replica.state.pending.clone());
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
        let rest =
            Extent::between(BlockNo(cursor.get()).clamp(area.start(), area.end()), area.end());
        (rest, self.plan.set_extents(rest).map(|it| it.len()).sum())
    }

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

    fn check_all(&mut self) -> Result<(), Error> {
        mutant!(ReplicaSkipsChecksums => return Ok(()));
        self.begin(Phase::Checksums, self.rest(U64::ZERO).1);
        let items = self.replica.items();
        let mut older = items.manifest(self.replica.state.base())?;
        for snapshot in self.replica.state.pending.clone() {
            let newer = items.manifest(Some(&snapshot))?;
            match self.check(&snapshot, [&older, &newer])? {
                (bad, _) if bad.is_empty() => older = newer,
                (bad, blocks) if self.options.accepts_bad_data => {
                    self.accepted.append(&bad);
                    self.corrupt.extend(blocks.iter().cloned());
                    older = newer;
                }
                (bad, _) => self.refuse(&snapshot, bad)?,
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
        let (items, update) = (self.replica.items(), self.replica.state.record.update);
        let checked = (update.checked_era.get(), update.checked_ino.get());
        let mut checksums = Checksums::new(&items, both[1]);
        let (mut batch, mut bad) = (Batch::default(), (Files::default(), Blocks::new()));
        self.each_file(both, &mut |this, changes| {
            let Some(file) = checksums.file(changes.ino)? else { return Ok(()) };
            // A new clone has new checksums too, but its blocks need no second verification.
            let mut units = changes.units.clone();
            changes.added.iter().for_each(|added| units.remove(file.units(&added.positions())));
            for added in &changes.added {
                let planned = this.plan.set_extents(added.blocks);
                units.extend(planned.map(|it| file.units(&added.within(&range(it)).positions())));
            }
            for mut units in units {
                while !units.is_empty() {
                    let before = batch.len();
                    checksums.add(file, &mut units, &mut batch)?;
                    batch.blocks_from(before).for_each(|block| this.plan.remove(block));
                    if (snapshot.era.0.into(), changes.ino.0) < checked {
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
            let (failed, mut copied) =
                (Blocks::from_iter(batch.blocks_from(0).map(range)), Blocks::new());
            // They may not have been planned.
            failed.iter().for_each(|blocks| self.writer.old.insert(extent(blocks)));
            self.remote.compare(&disk, &mut failed.iter().map(extent), &mut |it| {
                self.writer.write(self.replica, &it, Some(&mut copied))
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
        batch.inos().for_each(|ino| files.add(snapshot, ino));
        for block in batch.blocks_from(0) {
            self.plan.insert(block);
            blocks.insert(range(block));
        }
        let update = &mut self.replica.state.record.update;
        let stored = (update.checked_era.get(), update.checked_ino.get());
        if files.is_empty() && self.accepted.is_empty() && self.writer.is_settled() {
            let (era, ino) = stored.max((snapshot.era.0.into(), next.0));
            (update.checked_era, update.checked_ino) = (era.into(), ino.into());
        }
        checkpoint(self.replica, self.host, &mut self.stored_s)
    }

    /// Compares the blocks that are left in the plan with the source's, and copies those that
    /// differ until they are equal.
    fn compare_again(&mut self) -> Result<(), Error> {
        mutant!(ReplicaSkipsReadBack => return Ok(()));
        let (rest, total) = self.rest(self.replica.state.record.update.compared);
        self.begin(Phase::CompareSource, total);
        let (mut unreadable, mut copied) = (Blocks::new(), Blocks::new());
        let Update { replica, remote, host, writer, plan, meter, stored_s, .. } = self;
        let disk = replica.disk.clone();
        for round in 0..COPIES_MAX {
            let again = std::mem::take(&mut copied);
            let first = plan.set_extents(rest).take(if round == 0 { usize::MAX } else { 0 });
            remote.compare(&disk, &mut first.chain(again.iter().map(extent)), &mut |it| {
                writer.write(replica, &it, Some(&mut copied))?;
                unreadable.extend(it.unreadable.iter().map(|blkno| blkno.0..blkno.0 + 1));
                meter.done = total.min(meter.done + it.extent.len());
                host.on_progress(*meter);
                if round == 0 && copied.is_empty() && unreadable.is_empty() && writer.is_settled() {
                    replica.state.record.update.compared = it.extent.end().0.into();
                }
                checkpoint(replica, *host, stored_s)
            })?;
            writer.decide(replica, &mut copied)?;
            if copied.is_empty() {
                break;
            }
            disk.sync()?;
        }
        self.writer.kept.iter().for_each(|kept| unreadable.remove(kept.clone()));
        self.settle(&unreadable, &copied)
    }

    /// Decides on the snapshots with blocks that are unreadable on the source, or keep changing.
    fn settle(&mut self, unreadable: &Blocks, unstable: &Blocks) -> Result<(), Error> {
        if unreadable.is_empty() && unstable.is_empty() {
            return Ok(());
        }
        let (items, source) = (self.replica.items(), self.replica.list(self.remote)?);
        for snapshot in self.replica.state.pending.clone() {
            if source.find(&snapshot).is_none() {
                self.give_up(&snapshot, Error::Deleted)?;
                continue;
            }
            let manifest = items.manifest(Some(&snapshot))?;
            if let Some(mapped) = items.owners(&manifest, unstable)?.first() {
                return Err(Error::Unstable(mapped.blocks.start()));
            }
            match items.files(&snapshot, unreadable)? {
                bad if bad.is_empty() => {}
                bad if self.options.accepts_bad_data => {
                    self.accepted.append(&bad);
                    self.unreadable.clone_from(unreadable);
                }
                bad => self.refuse(&snapshot, bad)?,
            }
        }
        Ok(())
    }

    /// Brings the replica's list of its bad blocks up to date. `new` have just been listed.
    fn record_bad_data(&mut self, new: &[Snapshot]) -> Result<(), Error> {
        let items = self.replica.items();
        let state = &mut self.replica.state;
        state.annex.forget(&self.writer.corrected, |_| true);

        let located = items.locate(state.annex.own.all(), &state.listed)?;
        for entry in state.annex.own.clone().all() {
            if *entry != BadRange::MORE_FILES && located.iter().all(|(other, _)| other != entry) {
                state.annex.own.remove(entry);
            }
        }

        mutant!(ReplicaForgetsAcceptedFiles => return Ok(()));
        let mut stand_ins = self.unreadable.clone();
        self.writer.doubtful.iter().for_each(|blocks| stand_ins.remove(blocks.clone()));
        let found = [
            (&stand_ins, Fault::Unreadable),
            (&self.corrupt, Fault::Corrupt),
            (&self.writer.doubtful, Fault::Doubtful),
        ];
        for (blocks, fault) in found.into_iter().filter(|(blocks, _)| !blocks.is_empty()) {
            for snapshot in new.iter().rev() {
                let owners = items.owners(&items.manifest(Some(snapshot))?, blocks)?;
                owners.iter().for_each(|mapped| state.annex.add(mapped, fault));
            }
        }
        Ok(())
    }

    /// Lists the pending snapshots that the source still has, and has it delete the old base.
    fn list(&mut self, goal: Option<&Snapshot>, synced: &mut Synced) -> Result<(), Error> {
        let (source, now_s) = (self.replica.list(self.remote)?, self.host.now_s());
        let (items, state) = (self.replica.items(), &self.replica.state);
        let new = source.remaining(&state.pending);
        mutant!(ReplicaListsExpired => let new = state.pending.clone());
        if goal.map(|it| it.era) != new.last().map(|it| it.era) {
            return Err(Error::Deleted);
        }
        for snapshot in new.iter().rev() {
            synced.kept.append(&items.files(snapshot, &self.writer.kept)?);
            synced.corrected.append(&items.files(snapshot, &self.writer.corrected)?);
        }
        let admin = self.remote.admin()?;
        self.replica.follow(&source)?;
        let state = &mut self.replica.state;
        if !new.is_empty() {
            state.listed = source.remaining(&state.listed);
            state.listed.retain(|it| it.spec.replica().is_none());
            state.listed.extend(&new);
        }
        state.set_pending(Vec::new());
        state.annex.freed_blocks = state.annex.freed_blocks.saturating_add(self.freed);
        if let Some(admin) = admin {
            state.annex.source = admin;
        }
        self.record_bad_data(&new)?;

        let state = &mut self.replica.state;
        let record = &mut state.record;
        let own = <[U64]>::mut_from_bytes(record.counters.as_mut_bytes()).expect("it has numbers");
        let theirs = <[U64]>::ref_from_bytes(source.counters.as_bytes()).expect("it has numbers");
        own.iter_mut().zip(theirs).for_each(|(own, theirs)| own.set(own.get().max(theirs.get())));
        // The caller decides whether the source has used no further numbers.
        (record.is_final, record.error, record.error_s) = (0, [0; _], 0.into());
        if !self.accepted.is_empty() {
            let bad = self.corrupt.union(&self.unreadable);
            let blocks: u64 = bad.map(|blocks| blocks.end - blocks.start).sum();
            (record.accepted_blocks, record.accepted_s) = (blocks.into(), now_s.into());
            synced.accepted.append(&self.accepted);
        }
        self.replica.store()?;

        if let Some(base) = self.replica.state.base().filter(|_| !source.is_replica) {
            match self.remote.tell(&Request::Confirm(base.era)) {
                Err(Error::Refused(why)) => {
                    self.host.warn(&format!("the source has not recorded this update: {why}"));
                }
                confirmed => confirmed?,
            }
        }
        self.replica.delete_older(self.remote, &source, self.host)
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
