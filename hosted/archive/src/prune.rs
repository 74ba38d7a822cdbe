//! Deleting the copies that the [`Ledger`] proves to be expired, and the old catalogs.
//!
//! # Invariants
//!
//! * Nothing is deleted unless the kept catalogs and the files could be read.
//! * The state is read first, so a copy that it calls settled can get no record later.
//! * The horizon is stored before the files are read, in the volume if the target is full. So a
//!   restore either has given its records to files by then, or sees that its state is pruned.
//! * Catalogs are the proof, so they go after the copies, the lowest first. The last good line of
//!   each lost copy stays.

use crate::context::Context;
use crate::error::{Error, Result};
use crate::history::Horizon;
use crate::ledger::{Fate, Ledger};
use crate::names::{CopyId, DATA};
use crate::parallel;
use crate::state::{self, State};
use indicatif::ProgressBar;
use serde::Serialize;
use std::collections::HashSet;

/// What to prune.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    /// The states of the volume since this time stay.
    pub(crate) since_ms: u64,
    pub(crate) dry_run: bool,
    /// Treat lost copies as those of deleted files.
    pub(crate) discards_lost: bool,
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Pruned {
    pub(crate) dry_run: bool,
    pub(crate) deleted_catalogs: u64,
    pub(crate) deleted_objects: u64,
    pub(crate) deleted_bytes: u64,
    pub(crate) kept_catalogs: u64,
    pub(crate) kept_objects: u64,
    pub(crate) kept_bytes: u64,
    /// The part of what is kept that belongs to lost files.
    pub(crate) lost_files: u64,
    pub(crate) lost_bytes: u64,
}

pub(crate) fn prune(cx: &Context<'_>, request: Request, progress: &ProgressBar) -> Result<Pruned> {
    let (state, store) = (State::read(cx.volume)?, cx.store);
    let Request { since_ms, dry_run, discards_lost } = request;
    if !state.owns(cx.volume, store)? {
        return Err(Error::Refused(
            "another volume owns the archive; prune it there, or run outrider archive adopt".into(),
        ));
    }
    let mut ledger = Ledger::of_catalogs(cx, &state, since_ms, progress)?;
    let store_horizon = |horizon: Horizon| {
        let is_new = !dry_run && Horizon::read(store)? != horizon;
        if is_new { horizon.write(store) } else { Ok(()) }
    };
    // A full target takes the horizon only after some copies are deleted.
    let offer_horizon = |horizon| match store_horizon(horizon) {
        Err(error) if error.is_transient() => Ok(false),
        result => result.map(|()| true),
    };
    let mut has_horizon = offer_horizon(ledger.horizon)?;
    if !has_horizon {
        state::write(cx.volume, state::HORIZON, &ledger.horizon.oldest)?;
        cx.volume.sync()?;
    }
    ledger.read_files(cx, progress)?;
    progress.set_message("deleting");
    let delete = |names: &mut Vec<String>| {
        let names = std::mem::take(names);
        let names = if dry_run { &[][..] } else { &names };
        parallel::map(cx.policy.threads, names, |name| store.delete(name)).map(drop)
    };
    let mut pruned = Pruned { dry_run, ..Pruned::default() };
    let (mut garbage, mut lost, mut pinned) = (Vec::new(), HashSet::new(), HashSet::new());
    store.list(DATA, &mut |object| {
        progress.inc(1);
        let Some(id) = CopyId::of_object(&object.name) else { return Ok(()) };
        match ledger.fate(cx, id, object.time_ms)? {
            Fate::Needed => {}
            Fate::Lost { line, is_needed } if is_needed || !discards_lost => {
                pinned.extend(line.map(|(catalog, _)| catalog));
                lost.insert(id.key());
                pruned.lost_bytes += object.bytes;
            }
            Fate::Lost { .. } | Fate::Expired => {
                pruned.deleted_objects += 1;
                pruned.deleted_bytes += object.bytes;
                garbage.push(object.name);
                if !has_horizon || garbage.len() == 1000 {
                    delete(&mut garbage)?;
                    has_horizon = has_horizon || offer_horizon(ledger.horizon)?;
                }
                return Ok(());
            }
        }
        pruned.kept_objects += 1;
        pruned.kept_bytes += object.bytes;
        Ok(())
    })?;
    delete(&mut garbage)?;
    store_horizon(ledger.horizon)?;
    pruned.lost_files = lost.len() as u64;
    pinned.extend(ledger.unreadable.iter().filter(|_| !discards_lost));
    for name in &ledger.stored {
        if *name >= ledger.horizon.oldest || pinned.contains(name) {
            pruned.kept_catalogs += 1;
            continue;
        }
        pruned.deleted_catalogs += 1;
        delete(&mut vec![name.object()])?;
    }
    if discards_lost {
        store_horizon(Horizon { gap: None, ..ledger.horizon })?;
    }
    Ok(pruned)
}
