//! The states that an archive can bring back: the current one, and those of earlier times.

use crate::catalog::{self, Catalog, Header};
use crate::error::{Error, Result};
use crate::mutant::Mutant;
use crate::names::{self, HORIZON, Serial};
use crate::objects::put_verified;
use crate::owner::Owner;
use crate::store::Store;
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

    pub(crate) fn write(self, store: &dyn Store) -> Result<()> {
        put_verified(store, HORIZON, &names::json(&self).into())
    }
}

/// Fails if `prune` may have deleted copies that the state of this catalog needs.
pub(crate) fn check_kept(store: &dyn Store, head: &Header) -> Result<()> {
    let oldest = Horizon::read(store)?.oldest;
    match head.base.is_some_and(|base| base < oldest) {
        true => Err(Error::Refused(format!(
            "the state of catalog {} has been pruned; choose a later one",
            head.name
        ))),
        false => Ok(()),
    }
}

/// The newest complete catalog of the archive's owner, or else the one that it has taken over.
pub(crate) fn current(store: &dyn Store) -> Result<Option<Header>> {
    let owner = Owner::read_if_valid(store)?.filter(|owner| owner.head.is_some());
    let owner = owner.filter(|_| !Mutant::RebuildIgnoresOwner.is_active());
    for (name, _) in catalog::list(store)?.into_iter().rev() {
        if let Some(Owner { term, head: Some(head), .. }) = owner
            && name.term < term
        {
            return Ok(Some(Catalog::read(store, head)?.header));
        }
        let header = Catalog::read(store, name)?.header;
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

/// The last complete catalog up to a time. It is an ancestor of `head`, unless that chain began
/// later. Times are taken to rise within a term, so few catalogs are read.
pub(crate) fn at(store: &dyn Store, head: Serial, time_ms: u64) -> Result<Header> {
    let oldest = Horizon::read(store)?.oldest;
    let mut names: Vec<Serial> = catalog::list(store)?.into_iter().map(|(name, _)| name).collect();
    names.retain(|name| (oldest..=head).contains(name));
    let read = |name| Catalog::read(store, name).map(|catalog| catalog.header);
    while let Some(last) = names.last() {
        let first = names.partition_point(|name| name.term < last.term);
        let (mut range, mut found, mut parent) = (first..names.len(), None, None);
        while !range.is_empty() {
            let middle = range.start + range.len() / 2;
            let header = read(names[middle])?;
            match header.time_ms <= time_ms {
                true => (range.start, found) = (middle + 1, Some(header)),
                false => (range.end, parent) = (middle, header.parent),
            }
        }
        match found {
            Some(header) if header.base.is_some() => return Ok(header),
            // Its chain was not complete yet, so the state is that of an earlier chain.
            Some(_) => names.truncate(first),
            None => {
                names.truncate(first);
                names.retain(|name| parent.is_none_or(|parent| *name <= parent));
            }
        }
    }
    Err(Error::Refused("the archive has no state of that time; choose a later one".into()))
}
