//! The object that says which volume may write to the target, and the ways to become that volume.
//!
//! # Invariants
//!
//! * A new owner claims a term above those of all stored catalogs before it writes the object.
//! * Until it has a complete catalog, the object names the one that a rebuild must use.
//! * Whatever has changed a volume's identity may have lost files. So after an adoption, the first
//!   change that the agent sees of each inode retires no copy.

use crate::catalog;
use crate::error::{Error, Result, unless_stale};
use crate::history;
use crate::mutant::Mutant;
use crate::names::{self, OWNER, Serial};
use crate::objects::{self, FORMAT, put_verified};
use crate::record::{Attributes, MARKER};
use crate::state::{State, Term};
use crate::store::Store;
use crate::volume::Volume;
use serde::{Deserialize, Serialize};

pub(crate) const OWNER_BYTES_MAX: u64 = 4096;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) outrider_archive: u32,
    /// The identity of its first volume, which stays the archive's id.
    pub(crate) archive: String,
    /// The identity of the volume.
    pub(crate) volume: String,
    /// Its [`fsid`](Volume::fsid). Format 1 lacks this field and the next two.
    #[serde(default)]
    pub(crate) fsid: Option<String>,
    /// The term in which it became the owner.
    #[serde(default)]
    pub(crate) term: u32,
    /// The catalog that was current at that time.
    #[serde(default)]
    pub(crate) head: Option<Serial>,
}

impl Owner {
    /// A volume as the owner of an archive that has had no other.
    pub(crate) fn new(archive: String, volume: &dyn Volume) -> Owner {
        let (volume, fsid) = (volume.identity(), Some(volume.fsid()));
        Owner { outrider_archive: FORMAT, archive, volume, fsid, term: 0, head: None }
    }

    pub(crate) fn read(store: &dyn Store) -> Result<Option<Owner>> {
        store.get(OWNER, OWNER_BYTES_MAX)?.map(|bytes| Owner::parse(&bytes)).transpose()
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Owner> {
        match serde_json::from_slice::<Owner>(bytes) {
            Ok(owner) if (1..=FORMAT).contains(&owner.outrider_archive) => Ok(owner),
            Ok(_) => Err(Error::Refused(
                "the archive has a newer format; upgrade outrider-archive".into(),
            )),
            Err(_) => Err(Error::object(OWNER, "is corrupt; run outrider archive adopt")),
        }
    }

    /// Fails unless what was read names the volume with this identity.
    pub(crate) fn expect(found: Result<Option<Owner>>, volume: &str) -> Result<()> {
        match found {
            Ok(Some(owner)) if owner.volume == volume => Ok(()),
            Ok(Some(_)) => Err(Error::Deposed),
            Ok(None) => Err(objects::no_owner()),
            // It is no fault of the file at hand.
            Err(error @ (Error::Object { .. } | Error::Refused(_))) => {
                Err(Error::Store(error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Reads it for a command that can do without an object that is corrupt.
    pub(crate) fn read_if_valid(store: &dyn Store) -> Result<Option<Owner>> {
        match Owner::read(store) {
            Err(Error::Object { .. }) => Ok(None),
            result => result,
        }
    }

    pub(crate) fn write(self, store: &dyn Store) -> Result<Owner> {
        put_verified(store, OWNER, &names::json(&self).into()).map(|()| self)
    }
}

/// Claims a term above those of all stored catalogs, which deposes the volume's agent.
pub(crate) fn claim_term(volume: &dyn Volume, store: &dyn Store) -> Result<(Term, State)> {
    let stored = catalog::list(store)?.last().map_or(0, |(last, _)| last.term);
    Term::claim(volume, stored.max(Owner::read_if_valid(store)?.map_or(0, |owner| owner.term)))
}

/// Makes a volume the owner of an archive that it has used under another identity.
pub(crate) fn adopt(volume: &dyn Volume, store: &dyn Store) -> Result<()> {
    let (archive, fsid) = match Owner::read_if_valid(store)? {
        Some(owner) => (owner.archive, owner.fsid),
        None => {
            let head = history::current(store)?.ok_or_else(objects::no_owner)?;
            (head.archive, head.fsid)
        }
    };
    let has_used_it = match State::read(volume)?.archive {
        Some(own) => own == archive,
        None => fsid == Some(volume.fsid()) || has_copy_in(volume, store)?,
    };
    if !has_used_it {
        let text = "this volume has never used that archive; use outrider archive rebuild";
        return Err(Error::Refused(text.into()));
    }
    let (term, mut state) = claim_term(volume, store)?;
    state.archive = Some(archive.clone());
    if !Mutant::LossCountsAsDeletion.is_active() {
        state.adopted = Serial { term: term.0, number: 0 };
    }
    term.commit(volume, &state)?;
    let head = match state.head.filter(|_| state.base.is_some()) {
        Some(own) if store.size(&own.object())?.is_some() => Some(own),
        _ => history::current_if_valid(store)?.map(|head| head.name),
    };
    Owner { term: term.0, head, ..Owner::new(archive, volume) }.write(store).map(drop)
}

/// Whether the target has the copy of one of the first files that have a record. The ids are
/// random, so no other archive has them.
fn has_copy_in(volume: &dyn Volume, store: &dyn Store) -> Result<bool> {
    for ino in volume.search(MARKER, 0)? {
        let newest = Attributes::list(volume, ino).and_then(|found| found.newest(volume, ino));
        let Some(record) = unless_stale(newest)?.flatten() else { continue };
        if store.size(&record.id.object(if record.list { "list" } else { "0" }))?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
