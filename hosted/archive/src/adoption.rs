//! The ways in which a volume becomes the [`Owner`] of an archive.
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
use crate::mutant::mutant;
use crate::names::{self, OWNER, Serial};
use crate::objects;
use crate::owner::Owner;
use crate::record::{Attributes, MARKER};
use crate::state::{self, State, Term};
use crate::store::Store;
use crate::volume::Volume;

const ATTEMPTS: usize = 10;

/// Claims a term above those of all stored catalogs, which deposes the volume's agent.
pub(crate) fn claim_term(volume: &dyn Volume, store: &dyn Store) -> Result<(Term, State)> {
    let stored = catalog::list(store)?.last().map_or(0, |(last, _)| last.term);
    Term::claim(volume, stored.max(Owner::read_if_valid(store)?.map_or(0, |owner| owner.term)))
}

/// Makes a volume the owner of an archive that it has used under another identity.
pub(crate) fn adopt(volume: &dyn Volume, store: &dyn Store) -> Result<()> {
    with_attempts(|| try_adopt(volume, store))
}

/// Begins a new archive in an empty target, for a volume whose archive is lost.
pub(crate) fn begin_again(volume: &dyn Volume, store: &dyn Store) -> Result<()> {
    with_attempts(|| try_begin_again(volume, store))
}

/// An agent that is starting claims a term too.
fn with_attempts(attempt: impl Fn() -> Result<()>) -> Result<()> {
    let mut results = (0..ATTEMPTS).map(|_| attempt());
    results.find(|result| *result != Err(Error::Deposed)).unwrap_or(Err(Error::Deposed))
}

fn try_adopt(volume: &dyn Volume, store: &dyn Store) -> Result<()> {
    let (archive, fsid) = match Owner::read_if_valid(store)? {
        Some(owner) => (owner.archive, owner.fsid),
        None => {
            let head = history::current(store)?.ok_or_else(objects::no_owner)?;
            (head.archive, head.fsid)
        }
    };
    let is_present = State::read(volume)?.archive.map(|own| own == archive);
    let has_used_it =
        is_present == Some(true) || fsid == Some(volume.fsid()) || has_copy_in(volume, store)?;
    if !has_used_it {
        let text = "this volume has never used that archive; use outrider archive rebuild";
        return Err(Error::Refused(text.into()));
    }
    let (term, mut state) = claim_term(volume, store)?;
    if is_present == Some(false) {
        // It has had another archive meanwhile.
        state::ask_for_verify(volume)?;
        state = State::default();
    }
    state.archive = Some(archive.clone());
    let adopted = Serial { term: term.0, number: 0 };
    mutant!(LossCountsAsDeletion => let adopted = state.adopted);
    state.adopted = adopted;
    term.commit(volume, &state)?;
    let head = match state.head.filter(|_| state.base.is_some()) {
        Some(own) if store.size(&own.object())?.is_some() => Some(own),
        _ => history::current_if_valid(store)?.map(|head| head.name),
    };
    Owner { term: term.0, head, ..Owner::new(archive, volume) }.write(store).map(drop)
}

fn try_begin_again(volume: &dyn Volume, store: &dyn Store) -> Result<()> {
    if store.size(OWNER)?.is_some() || !catalog::list(store)?.is_empty() {
        return Err(Error::Refused("the target has an archive; specify an empty one".into()));
    }
    let (term, _) = claim_term(volume, store)?;
    let archive = format!("{:032x}", names::random()?);
    state::ask_for_verify(volume)?;
    term.commit(volume, &State { archive: Some(archive.clone()), ..State::default() })?;
    Owner::new(archive, volume).write(store).map(drop)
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
