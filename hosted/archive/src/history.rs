//! The states that an archive can bring back: the current one, and those of earlier times.

use crate::catalog::{self, Catalog, Header};
use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::names::{self, HORIZON, Serial};
use crate::objects::put_verified;
use crate::owner::Owner;
use crate::state;
use crate::store::Store;
use crate::volume::Volume;
use serde::{Deserialize, Serialize};

/// How far `prune` has got. It stores this first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Horizon {
    /// Catalogs below this one may be deleted, and so may the copies that only they name.
    pub(crate) oldest: Serial,
    /// The highest catalog that went missing in another way. It may have named any older copy.
    pub(crate) gap: Option<Serial>,
}

impl Horizon {
    pub(crate) fn read(store: &dyn Store) -> Result<Horizon> {
        let Some(bytes) = store.get(HORIZON, 4096)? else { return Ok(Horizon::default()) };
        serde_json::from_slice(&bytes).map_err(|_| Error::object(HORIZON, "is corrupt; delete it"))
    }

    /// That of the target, or the one that a full target has left to the volume.
    pub(crate) fn known(volume: &dyn Volume, store: &dyn Store) -> Result<Horizon> {
        let (stored, left) = (Horizon::read(store)?, state::read(volume, state::HORIZON)?);
        Ok(Horizon { oldest: stored.oldest.max(left.unwrap_or_default()), ..stored })
    }

    /// Fails if `prune` may have deleted copies that the state of this catalog needs.
    pub(crate) fn check(self, head: &Header) -> Result<()> {
        match head.base.is_some_and(|base| base < self.oldest) {
            true => Err(Error::Refused(format!(
                "the state of catalog {} has been pruned; choose a later one",
                head.name
            ))),
            false => Ok(()),
        }
    }

    /// Makes the bad catalogs that this process has met count as a gap. If the newest one is
    /// deleted, no other shows that it is missing.
    pub(crate) fn add_bad_catalogs(store: &dyn Store) -> Result<()> {
        let gap = store.bad_catalogs().met().into_keys().next_back();
        let stored = Horizon::read(store)?;
        if gap > stored.gap { Horizon { gap, ..stored }.write(store) } else { Ok(()) }
    }

    pub(crate) fn write(self, store: &dyn Store) -> Result<()> {
        put_verified(store, HORIZON, &names::json(&self).into())
    }
}

/// The newest complete catalog of the archive's owner, or else the one that it has taken over.
pub(crate) fn current(store: &dyn Store) -> Result<Option<Header>> {
    let owner = Owner::read_if_valid(store)?.filter(|owner| owner.head.is_some());
    mutant!(RebuildIgnoresOwner => let owner = None);
    for (name, _) in catalog::list(store)?.into_iter().rev() {
        if let Some(Owner { term, head: Some(head), .. }) = owner
            && name.term < term
        {
            let read = store.bad_catalogs().unless_skipped(Catalog::read(store, head))?;
            return read
                .map_or_else(|| catalog::complete_below(store, head), |it| Ok(Some(it.header)));
        }
        let read = store.bad_catalogs().unless_skipped(Catalog::read(store, name))?;
        let Some(Catalog { header, .. }) = read else { continue };
        let is_owners = |owner: &Owner| header.volume.as_ref() == Some(&owner.volume);
        if header.base.is_some() && owner.as_ref().is_none_or(is_owners) {
            return Ok(Some(header));
        }
    }
    Ok(None)
}

/// The same, or `None` if a catalog on the way is bad.
pub(crate) fn current_if_valid(store: &dyn Store) -> Result<Option<Header>> {
    match current(store) {
        Err(Error::Object { .. }) => Ok(None),
        result => result,
    }
}

/// The last complete catalog up to a time and up to `head`. Left out are those of another volume
/// that a later chain passes over, as after a rehearsal. Times are taken to rise.
pub(crate) fn at(store: &dyn Store, head: Serial, time_ms: u64) -> Result<Header> {
    let oldest = Horizon::read(store)?.oldest;
    let mut names: Vec<Serial> = catalog::list(store)?.into_iter().map(|(name, _)| name).collect();
    names.retain(|name| (oldest..=head).contains(name));
    let read = |name| Catalog::read(store, name).map(|catalog| catalog.header);
    // The first catalog of the last term that was looked at.
    let mut later: Option<Header> = None;
    while let Some(last) = names.last() {
        let first = names.partition_point(|name| name.term < last.term);
        let (mut range, mut found, oldest) = (first..names.len(), None, read(names[first])?);
        let passes_over = |it: &Header| it.parent.is_some_and(|parent| parent < oldest.name);
        if later.as_ref().is_none_or(|later| !passes_over(later) || later.fsid == oldest.fsid) {
            while !range.is_empty() && oldest.time_ms <= time_ms {
                let middle = range.start + range.len() / 2;
                let header = read(names[middle])?;
                match header.time_ms <= time_ms {
                    true => (range.start, found) = (middle + 1, Some(header)),
                    false => range.end = middle,
                }
            }
            later = Some(oldest);
        }
        // While a chain was not complete, the state was that of an earlier one.
        if let Some(header) = found.filter(|header| header.base.is_some()) {
            return Ok(header);
        }
        names.truncate(first);
    }
    let text = "the archive has no state of that time; choose a later one, as outrider archive \
                versions lists them";
    Err(Error::Refused(text.into()))
}
