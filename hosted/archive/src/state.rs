//! The agent's durable state, in attributes of the lock file, and the terms that guard it.
//!
//! The file lock only keeps standby agents idle. Safety rests on terms: an agent claims one by
//! creating the attribute `state.TERM`, and writes no other term's attribute.
//!
//! # Invariants
//!
//! * A successor claims its term before it reads the state. A commit writes the state before it
//!   looks for a higher term. So every successor sees each commit that has succeeded.
//! * A claim is durable before its term is used, and is above the terms of all stored catalogs.

use crate::error::{Error, Result};
use crate::mutant::mutant;
use crate::names::{self, Serial};
use crate::objects;
use crate::owner::Owner;
use crate::store::Store;
use crate::volume::{Feed, Ino, LOCK_FILE, Position, ROOT, Volume};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) const STATE: &str = "scoutfs.hide.archive.state.";
const BARRIER: &str = "scoutfs.hide.archive.barrier";
const PROBE: &str = "scoutfs.hide.archive.probe";
/// A transaction up to which a user wants everything archived.
pub(crate) const SYNC_REQUEST: &str = "scoutfs.hide.archive.sync";
/// Likewise for a sweep.
pub(crate) const SWEEP_REQUEST: &str = "scoutfs.hide.archive.sweep";
/// The last catalog of the chain that was found bad, and the request for a sweep that this caused.
pub(crate) const BAD_CATALOG: &str = "scoutfs.hide.archive.bad_catalog";
pub(crate) const STATUS: &str = "scoutfs.hide.archive.status";
/// The target may lack copies that files name. A whole pass of `verify` removes this.
pub(crate) const UNVERIFIED: &str = "scoutfs.hide.archive.unverified";
pub(crate) const VERIFY_REMEDY: &str = "the target may lack copies; run outrider archive verify";
/// A horizon that a full target has refused.
pub(crate) const HORIZON: &str = "scoutfs.hide.archive.horizon";
/// The last stored catalog, and for how many milliseconds agents have run since.
pub(crate) const AGE: &str = "scoutfs.hide.archive.age";
/// The progress of a rebuild that is not complete.
pub(crate) const REBUILD: &str = "scoutfs.hide.archive.rebuild";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    /// The archive that holds this volume's data.
    pub(crate) archive: Option<String>,
    /// The last committed catalog, its time and its base.
    pub(crate) head: Option<Serial>,
    /// A state that version 0.2 has stored has this under the alias.
    #[serde(rename = "head_time_ms", alias = "head_ms")]
    pub(crate) head_ms: u64,
    pub(crate) base: Option<Serial>,
    /// All files up to here are in the chain with a copy, or in the index of retries.
    pub(crate) data: Position,
    /// All inodes up to here are in the chain, or in `unreadable`.
    pub(crate) meta: Position,
    pub(crate) unreadable: Vec<Ino>,
    /// No copy that was begun before this is still in progress.
    pub(crate) settled: Serial,
    pub(crate) sweep: Option<Sweep>,
    /// When the last sweep ended.
    pub(crate) swept_ms: u64,
    /// The highest requests that have been fulfilled.
    pub(crate) synced: u64,
    pub(crate) swept: u64,
    /// The volume may have lost files since any catalog below this name.
    #[serde(default)]
    pub(crate) adopted: Serial,
}

/// A pass that describes every inode again, spread over as many catalogs as it takes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sweep {
    /// The catalog in which it began, and the next base.
    pub(crate) first: Serial,
    /// It reads the metadata feed from `at` to `until`, where the ordinary reader then was.
    pub(crate) at: Position,
    pub(crate) until: Position,
    /// Then it searches the files that have records, from here on.
    pub(crate) searched: Ino,
    /// Last it reads the inodes that only older catalogs have, from here on.
    #[serde(default)]
    pub(crate) checked: Ino,
    pub(crate) request: u64,
}

impl State {
    pub(crate) fn read(volume: &dyn Volume) -> Result<State> {
        State::read_from(volume, volume.lock_file())
    }

    /// The state in this lock file, which may be that of a snapshot.
    pub(crate) fn read_from(volume: &dyn Volume, lock_file: Ino) -> Result<State> {
        loop {
            let (terms, mut state) = (terms_in(volume, lock_file)?, None);
            // In rising order: a state is removed only after a higher term has a copy of it.
            for term in &terms {
                state = read_from::<Option<State>>(volume, lock_file, &attribute(*term))?
                    .flatten()
                    .or(state);
            }
            if terms == terms_in(volume, lock_file)? {
                return Ok(state.unwrap_or_default());
            }
        }
    }

    /// The lowest catalog that its chain needs.
    pub(crate) fn first(&self) -> Option<Serial> {
        self.base.or(self.sweep.as_ref().map(|sweep| sweep.first))
    }

    /// Whether its chain describes the whole volume, as it is since the last adoption.
    pub(crate) fn is_complete(&self) -> bool {
        self.base >= Some(self.adopted)
    }

    /// Whether this volume may write to the target. Fails if its data is not there at all.
    pub(crate) fn owns(&self, volume: &dyn Volume, store: &dyn Store) -> Result<bool> {
        let owner = Owner::read(store)?.ok_or_else(objects::no_owner)?;
        let is_owner = owner.volume == volume.identity();
        match &self.archive {
            Some(archive) if *archive == owner.archive => Ok(is_owner),
            None if is_owner => Ok(true),
            None if owner.fsid == Some(volume.fsid()) => Ok(false),
            _ => Err(Error::Refused(
                "the target is the archive of another volume; specify this volume's target, or an \
                 empty one if it has none. If it is this volume's, run outrider archive adopt"
                    .into(),
            )),
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Term(pub(crate) u32);

impl Term {
    /// Claims a term higher than `above`, and returns the state that it inherits.
    pub(crate) fn claim(volume: &dyn Volume, above: u32) -> Result<(Term, State)> {
        let highest = terms(volume)?.into_iter().fold(above, u32::max);
        let exhausted = || Error::Refused(format!("a catalog has the last term, {highest}"));
        let term = Term(highest.checked_add(1).ok_or_else(exhausted)?);
        if !volume.create_xattr(volume.lock_file(), &attribute(term.0), b"null")? {
            return Err(Error::Deposed);
        }
        let state = State::read(volume)?;
        term.commit(volume, &state)?;
        for older in terms(volume)?.into_iter().filter(|older| *older < term.0) {
            volume.remove_xattr(volume.lock_file(), &attribute(older))?;
        }
        Ok((term, state))
    }

    /// Makes the state durable, after all earlier changes.
    pub(crate) fn commit(self, volume: &dyn Volume, state: &State) -> Result<()> {
        volume.sync()?;
        write(volume, &attribute(self.0), state)?;
        volume.sync()?;
        self.check(volume)
    }

    /// Fails if another agent has claimed a higher term, or the lock file was deleted or renamed.
    pub(crate) fn check(self, volume: &dyn Volume) -> Result<()> {
        let is_current = terms(volume)?.last() == Some(&self.0)
            && volume.links(volume.lock_file())?.contains(&(ROOT, LOCK_FILE.into()));
        mutant!(DeposedAgentCommits => let is_current = true);
        match is_current {
            true => Ok(()),
            false => Err(Error::Deposed),
        }
    }
}

fn attribute(term: u32) -> String {
    format!("{STATE}{term}")
}

/// The claimed terms, in order.
fn terms(volume: &dyn Volume) -> Result<Vec<u32>> {
    terms_in(volume, volume.lock_file())
}

fn terms_in(volume: &dyn Volume, lock_file: Ino) -> Result<Vec<u32>> {
    let term = |name: &Vec<u8>| str::from_utf8(name).ok()?.strip_prefix(STATE)?.parse().ok();
    let names = volume.hidden_xattr_names(lock_file)?;
    let mut terms: Vec<u32> = names.iter().filter_map(term).collect();
    terms.sort_unstable();
    Ok(terms)
}

/// Reads an attribute of the lock file.
pub(crate) fn read<T: DeserializeOwned>(volume: &dyn Volume, name: &str) -> Result<Option<T>> {
    read_from(volume, volume.lock_file(), name)
}

fn read_from<T: DeserializeOwned>(
    volume: &dyn Volume,
    lock_file: Ino,
    name: &str,
) -> Result<Option<T>> {
    let Some(value) = volume.xattr(lock_file, name.as_bytes())? else { return Ok(None) };
    serde_json::from_slice(&value).map(Some).map_err(|_| {
        Error::Refused(format!(
            "cannot parse {name} of the lock file; upgrade outrider-archive, or delete that file"
        ))
    })
}

pub(crate) fn write(volume: &dyn Volume, name: &str, value: &impl Serialize) -> Result<()> {
    volume.set_xattr(volume.lock_file(), name, &names::json(value))
}

/// Sets [`UNVERIFIED`] to a new value, so that no pass in progress removes it.
pub(crate) fn ask_for_verify(volume: &dyn Volume) -> Result<()> {
    write(volume, UNVERIFIED, &names::random()?.to_string())
}

/// The value of [`UNVERIFIED`].
pub(crate) fn unverified(volume: &dyn Volume) -> Result<Option<String>> {
    read(volume, UNVERIFIED)
}

/// Fails if the volume has no space for another attribute.
pub(crate) fn check_space(volume: &dyn Volume) -> Result<()> {
    volume.create_xattr(volume.lock_file(), PROBE, &[])?;
    volume.remove_xattr(volume.lock_file(), PROBE)
}

/// A transaction number that no change so far exceeds, on any host.
pub(crate) fn barrier(volume: &dyn Volume) -> Result<u64> {
    // Reading a feed commits what was synced, and the mount's next transaction gets a number above
    // all others. The second change has that number.
    write(volume, BARRIER, &names::random()?.to_string())?;
    volume.sync()?;
    volume.changes(Feed::Meta, Position::default())?;
    write(volume, BARRIER, &names::random()?.to_string())?;
    Ok(volume.stat(volume.lock_file())?.meta_seq)
}
