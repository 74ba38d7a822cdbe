//! The updates of one run: the checks of the source, and the choice of the snapshots.
//!
//! A run may find an interrupted update, or a source that is not the one it has followed. So it
//! checks the source, completes that update, and only then makes a new one. It has the source
//! create a snapshot for that, and recognizes it by a *token* of its own choice. See
//! `docs/internals/storage/replicas.md`.
//!
//! # Invariants
//!
//! * The pending snapshots and the listed ones were all ready at one instant.
//! * A run ends with an update to a snapshot that it has had created, so that the replica has all
//!   that was written before the run began.
//! * A source that is not in use creates none. A run that gets nothing new from it fails.
//! * No state is discarded for a source that is known to have bad data, unless that is accepted.
//! * The upper half of a token is the replica's ID, which is durable before the snapshot exists. So
//!   a replica deletes no snapshot of another, and knows its own after any interruption.

use super::checksums::unchecked_data;
use super::error::Error;
use super::host::Host;
use super::items::Blocks;
use super::message::{Listing, Request};
use super::options::{Start, SyncOptions, Synced};
use super::remote::Remote;
use super::report::{HistorySpan, Report};
use super::storage::Replica;
use super::update::Update;
use outrider_core::format::extent::Extent;
use outrider_core::format::layout::spare_blkno;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::mutant;

/// The ID of the replica for which a snapshot was created.
fn id_of(snapshot: &Snapshot) -> u32 {
    (snapshot.spec.token >> 32) as u32
}

impl Replica<'_> {
    /// Brings the replica up to date. `source` is the first listing from `remote`.
    pub fn sync(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        options: SyncOptions,
        host: &mut dyn Host,
    ) -> Result<Synced, Error> {
        let base = self.state.base().copied();
        let was_passive = self.state.annex.was_passive || self.state.record.is_final != 0;
        let synced = self.update(remote, source, options, host)?;

        let has_news = self.state.base().copied() != base || options.start == Start::Again;
        // The last update of a move brings no snapshot, only that the volume has ended.
        let is_current = !source.is_replica || has_news || source.is_final && !was_passive;
        mutant!(StaleSourceSucceeds => let is_current = true);
        self.note_source(source, is_current, base.is_some())?;
        if is_current || options.accepts_stale_source {
            Ok(synced)
        } else {
            Err(Error::NothingNewer)
        }
    }

    /// Records whether the source is in use, and whether it has shown that no later inode numbers
    /// were used. A demoted volume shows that only to the replica to which it is being moved.
    fn note_source(
        &mut self,
        source: &Listing,
        is_current: bool,
        had_base: bool,
    ) -> Result<(), Error> {
        let newest = source.snapshots.iter().rfind(|snapshot| snapshot.spec.replica().is_some());
        let is_for_other =
            had_base && newest.is_some_and(|newest| id_of(newest) != self.state.record.id.get());
        let is_final = source.is_final && is_current && !is_for_other;
        if !is_final && self.state.annex.was_passive == source.is_replica {
            return Ok(());
        }

        self.state.record.is_final = is_final.into();
        self.state.annex.was_passive = source.is_replica;
        self.store()
    }

    /// Completes an interrupted update if that is possible, and then makes a new one.
    fn update(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        options: SyncOptions,
        host: &mut dyn Host,
    ) -> Result<Synced, Error> {
        let discards = options.start == Start::Again && self.state.base().is_some();
        self.begin(remote, source, options, host)?;
        if discards && !options.accepts_bad_data {
            remote.refuse_listed_bad_data()?;
            self.refuse_unreadable_data(remote, source)?;
        }

        let mut synced = Synced::default();
        let mut source = source.clone();
        if !discards && self.state.pending.last().is_some_and(|goal| source.find(goal).is_some()) {
            self.follow(&source)?;
            if !source.is_replica {
                // An interruption may have left it without its hold.
                remote.create(self.state.pending[self.state.pending.len() - 1].spec.token)?;
            }
            self.state.pending = source.remaining(&self.state.pending);
            self.store()?;

            let resumed = Update::new(self, remote, options, host).run(&mut synced);
            mutant!(ReplicaKeepsBadPending => resumed.clone()?);
            match resumed {
                Ok(()) | Err(Error::Deleted | Error::BadData(_) | Error::SourceCorrupt(_)) => {}
                Err(error) => return Err(error),
            }
            source = self.list(remote)?;
        }

        self.choose(remote, source, discards, host)?;
        Update::new(self, remote, options, host).run(&mut synced)?;
        Ok(synced)
    }

    /// Accepts the source, and settles the replica's ID and the state that the run starts from.
    fn begin(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        options: SyncOptions,
        host: &mut dyn Host,
    ) -> Result<(), Error> {
        let start = options.start;
        if self.has_bad_super && start != Start::Again {
            return Err(Error::BadSuper);
        }
        if start == Start::Again && self.volume.fsid() == source.volume.fsid() {
            // A promotion may have changed the UUID.
            self.volume = source.volume.with_key(self.volume.fields().cluster_key);
        }
        self.check_source(source)?;

        let is_listed = |theirs: &&Snapshot| {
            let identity = (theirs.era, theirs.spec.token);
            self.state.listed.iter().any(|own| (own.era, own.spec.token) == identity)
        };
        // After a failover or a restore, this replica takes the place of the one that had the name.
        if let Some(own) = source.named().filter(is_listed).last() {
            self.state.record.id = id_of(own).into();
        }
        if self.state.record.id.get() == 0 {
            self.state.record.id = host.random().max(1).into();
        }

        if start == Start::Continue {
            self.check_key(source)?;
        }
        self.check_name(source)?;
        self.make_room(source)?;

        match start {
            Start::Again if self.state.base().is_some() => return Ok(()),
            Start::Continue | Start::Again => {}
            Start::Rebase { may_discard } => {
                self.rebase(remote, source, (may_discard, options.accepts_bad_data), host)?;
            }
        }
        self.state.record.source_key = source.key;
        self.state.record.may_discard = 0;
        Ok(())
    }

    /// Fails if the source cannot read data of the base that has no checksums. Without those, a new
    /// start could not tell that the replica's copy is still right, and would end without a state.
    fn refuse_unreadable_data(
        &self,
        remote: &mut Remote<'_>,
        source: &Listing,
    ) -> Result<(), Error> {
        let items = self.items();
        let base = self.state.base().ok_or(Error::NoState)?;
        let unchecked = match unchecked_data(&items, base, self.volume.blocks()) {
            // Such a state is what a new start is for.
            Err(Error::Corrupt(_)) => return Ok(()),
            found => found?,
        };

        let end = spare_blkno(source.volume.blocks()).min(self.area().end());
        let mut extents = unchecked.set_extents(Extent::between(self.area().start(), end));
        let mut unreadable = Blocks::new();
        remote.compare(&self.disk, &mut extents, &mut |compared| {
            unreadable.extend(compared.unreadable.iter().map(|blkno| blkno.0..blkno.0 + 1));
            Ok(())
        })?;

        let files = items.files(base, &unreadable)?;
        if files.is_empty() { Ok(()) } else { Err(Error::BadData(files)) }
    }

    /// Tells the source this error and history, and whether the replica has differences. `source`
    /// is a listing from `remote`.
    pub fn report(
        &self,
        remote: &mut Remote<'_>,
        source: &Listing,
        error: Option<String>,
        history: Option<HistorySpan>,
    ) -> Result<(), Error> {
        // The report would otherwise pass for that of another replica.
        self.check_source(source)?;
        self.check_name(source)?;
        if source.is_replica || !remote.takes_reports() {
            return Ok(());
        }

        let differs = self.state.differing_blocks() > 0 || self.has_bad_super;
        remote.command(&Request::Report(Report { error, differs, history }))
    }

    /// Fails unless the source is the replica's volume, or a copy of it, in working order.
    pub(super) fn check_source(&self, source: &Listing) -> Result<(), Error> {
        let own = &self.volume;
        let theirs = &source.volume;
        if (own.fsid(), own.fields().uuid) != (theirs.fsid(), theirs.fields().uuid) {
            return Err(Error::OtherVolume);
        }
        if source.is_of(own) {
            return Err(Error::Itself);
        }
        if source.is_replica && source.snapshots.is_empty() {
            return Err(Error::Refused("it is a replica without a complete state".to_owned()));
        }
        if theirs.is_closed() { Err(Error::Closed) } else { Ok(()) }
    }

    /// Fails if the replica has followed a source with another cluster key, such as a tuned copy.
    pub(super) fn check_key(&self, source: &Listing) -> Result<(), Error> {
        mutant!(ReplicaTrustsAnyKey => return Ok(()));
        let is_known = [[0; 16], source.key].contains(&self.state.record.source_key);
        if is_known { Ok(()) } else { Err(Error::OtherKey) }
    }

    /// Fails if the source keeps a snapshot for another replica with the same name.
    pub(super) fn check_name(&self, source: &Listing) -> Result<(), Error> {
        let id = self.state.record.id.get();
        match source.named().find(|snapshot| id_of(snapshot) != id) {
            Some(foreign) => Err(Error::NameInUse(foreign.spec.name)),
            None => Ok(()),
        }
    }

    /// A later listing of the source that has been accepted.
    pub(super) fn list(&self, remote: &mut Remote<'_>) -> Result<Listing, Error> {
        let source = remote.list()?;
        self.check_source(&source)?;
        self.check_key(&source)?;
        Ok(source)
    }

    fn check_base(&self, source: &Listing) -> Result<(), Error> {
        let missing = self.state.base().filter(|base| source.find(base).is_none());
        missing.map_or(Ok(()), |base| Err(Error::NoBase(base.spec.name)))
    }

    /// Has the source create a snapshot, and makes that and the newer ordinary ones pending. If it
    /// `discards` the state, it does so only then.
    fn choose(
        &mut self,
        remote: &mut Remote<'_>,
        mut source: Listing,
        discards: bool,
        host: &mut dyn Host,
    ) -> Result<(), Error> {
        let check_base = |replica: &Self, source: &Listing| {
            if discards { Ok(()) } else { replica.check_base(source) }
        };
        if let Err(error) = check_base(self, &source) {
            remote.command(&Request::MissBase).unwrap_or_else(|why| {
                host.warn(&format!("the source has not noted this attempt: {why}"));
            });
            return Err(error);
        }

        self.state.set_pending(Vec::new());
        self.store()?;
        self.state.record.source_key = source.key;

        let token = u64::from(self.state.record.id.get()) << 32 | u64::from(host.random());
        if !source.is_replica {
            self.delete_older(remote, &source, host)?;
            remote.create(token)?;
            source = self.list(remote)?;
            check_base(self, &source)?;
        }

        // A source that is not in use has created none, so its newest snapshot is the goal.
        let is_goal = |snapshot: &&Snapshot| source.is_replica || snapshot.spec.token == token;
        let goal = source.snapshots.iter().rfind(is_goal).ok_or(Error::Deleted)?;
        if discards && let Some(base) = self.state.base() {
            host.warn(&format!("discarding the replica's snapshots up to {:?}", base.spec.name));
            self.state.listed.clear();
            self.state.record.may_discard = 0;
        }

        let base_era = self.state.base().map(|base| base.era);
        let is_wanted = |snapshot: &&Snapshot| {
            let is_ordinary = snapshot.spec.replica().is_none();
            base_era < Some(snapshot.era)
                && (snapshot.era == goal.era || snapshot.era < goal.era && is_ordinary)
        };
        self.state.set_pending(source.snapshots.iter().filter(is_wanted).copied().collect());

        // The blocks of the snapshots that the source has deleted may now be overwritten.
        let listed = source.remaining(&self.state.listed);
        mutant!(ReplicaKeepsExpired => let listed = self.state.listed.clone());
        self.state.listed = listed;
        self.store()?;
        self.follow(&source)
    }

    /// Has the source delete the snapshots that it keeps for this replica, other than the base.
    pub(super) fn delete_older(
        &self,
        remote: &mut Remote<'_>,
        source: &Listing,
        host: &mut dyn Host,
    ) -> Result<(), Error> {
        let id = self.state.record.id.get();
        let base_era = self.state.base().map(|base| base.era);
        let is_old = |snapshot: &&Snapshot| id_of(snapshot) == id && base_era != Some(snapshot.era);
        for old in source.named().filter(is_old) {
            match remote.delete(old.era) {
                Err(Error::Refused(why)) => {
                    host.warn(&format!("the source keeps the snapshot {:?}: {why}", old.spec.name));
                }
                done => done?,
            }
        }
        Ok(())
    }
}
