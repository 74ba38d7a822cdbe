//! The rebase: the way back to a snapshot that the source has too, after a failover or a repair.
//!
//! Both write all manifests again, and may have reused the blocks of the old ones. So a rebase
//! pairs the snapshots that both sides have, discards the others, and fetches the manifests that
//! have moved. See `docs/internals/storage/replicas.md`.
//!
//! # Invariants
//!
//! * No snapshot is discarded without consent if it has a hold, or a change that the newest
//!   common one lacks. Nor is one that a user has named on a volume which was then demoted.
//! * The old manifests stay listed until the new ones are durable, and have the same items.
//! * The source's key is stored last. So an interrupted rebase can only be repeated.

use super::error::Error;
use super::host::Host;
use super::message::{Listing, has_same_origin};
use super::metadata::Fetcher;
use super::remote::Remote;
use super::storage::Replica;
use crate::repair::options::{Phase, Progress};
use outrider_core::format::snapshots::{SCHEDULED_PREFIX, Snapshot};
use outrider_core::mutant;

/// Whether a snapshot has a name such as `auto-2027-01-04-20`.
fn is_scheduled(snapshot: &Snapshot) -> bool {
    let is_hour = |rest: &str| {
        let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
        rest.split('-').map(str::len).eq([4, 2, 2, 2]) && rest.split('-').all(is_number)
    };
    snapshot.spec.name.as_str().strip_prefix(SCHEDULED_PREFIX).is_some_and(is_hour)
}

impl Replica<'_> {
    /// Keeps only the snapshots that the source has too, with the manifests that they have there.
    pub(super) fn rebase(
        &mut self,
        remote: &mut Remote<'_>,
        source: &Listing,
        (may_discard, accepts_bad_data): (bool, bool),
        host: &mut dyn Host,
    ) -> Result<(), Error> {
        let theirs =
            |own: &Snapshot| source.snapshots.iter().find(|other| has_same_origin(other, own));
        let listed = self.state.listed.clone();
        if listed.is_empty() {
            return Ok(());
        }

        let newest = listed.iter().rposition(|own| theirs(own).is_some());
        let newest = newest.ok_or(Error::NothingCommon)?;
        let common = &listed[newest];
        let (older, newer) = listed.split_at(newest + 1);
        mutant!(RebaseDiscardsHeld => let older = &older[..0]);
        // A promotion may have dropped it, so the source's users need not have deleted it.
        let was_volume = self.state.record.is_final != 0;
        mutant!(RebaseDiscardsNamed => let was_volume = false);
        let is_named = |own: &Snapshot| own.spec.replica().is_none() && !is_scheduled(own);
        let is_precious = |own: &Snapshot| self.state.is_held(own) || was_volume && is_named(own);
        let precious = older.iter().filter(|own| theirs(own).is_none() && is_precious(own));
        let may_discard = may_discard || self.state.record.may_discard != 0;
        mutant!(RebaseDiscardsUnasked => let may_discard = true);

        // A snapshot that cannot be read may have changes.
        let is_needed = |snapshot: &&Snapshot| {
            is_precious(snapshot) || self.items().has_changes(common, snapshot) != Ok(false)
        };
        let names = Vec::from_iter(
            precious.chain(newer.iter().filter(is_needed)).map(|lost| lost.spec.name),
        );
        if !names.is_empty() && !may_discard {
            let from_s = listed[listed.len() - 1].spec.time_s;
            return Err(Error::WouldDiscard { names, from_s, to_s: common.spec.time_s });
        }
        if !names.is_empty() && !accepts_bad_data {
            remote.refuse_listed_bad_data()?;
        }

        let pairs = Vec::from_iter(listed.iter().filter_map(|own| Some((*own, *theirs(own)?))));
        let is_moved = |(own, theirs): &&(Snapshot, Snapshot)| own.manifest != theirs.manifest;
        if names.is_empty() && newer.is_empty() && !pairs.iter().any(|pair| is_moved(&pair)) {
            return Ok(());
        }

        for gone in listed.iter().filter(|own| theirs(own).is_none()) {
            host.warn(&format!(
                "discarding the snapshot {:?}, which the source lacks",
                gone.spec.name
            ));
        }
        self.state.listed = pairs.iter().map(|(own, _)| *own).collect();
        self.state.set_pending(Vec::new());
        self.store()?;
        self.follow(source)?;

        let mut fetcher = Fetcher::guarded(self);
        for (own, theirs) in pairs.iter().filter(is_moved) {
            fetcher.know(&self.items().tables(own)?.manifest.runs);
            fetcher.fetch(remote, theirs, &mut |done, total| {
                host.on_progress(Progress { phase: Phase::FetchMetadata, done, total });
            })?;
        }
        fetcher.read_back()?;

        // A manifest that has only moved has the same items.
        let items = self.items();
        for (own, theirs) in pairs.iter().filter(is_moved) {
            let both = [&items.tables(own)?.manifest, &items.tables(theirs)?.manifest];
            items.diff(both, |_, _| Err(Error::Diverged(own.spec.name)))?;
        }

        self.state.listed = pairs.iter().map(|(_, theirs)| *theirs).collect();
        self.state.record.source_key = source.key;
        self.state.record.may_discard = 0;
        self.store()
    }
}
