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
//! * After a refused delete the other copies are still deleted, but no catalog is.

use crate::context::Context;
use crate::error::{Error, Result};
use crate::history::Horizon;
use crate::ledger::{Fate, Ledger, Retention};
use crate::names::{CopyId, DATA};
use crate::parallel::{self, lock};
use crate::report::log;
use crate::state::{self, State};
use indicatif::ProgressBar;
use serde::Serialize;
use std::collections::{BTreeSet, HashSet};
use std::sync::Mutex;

/// What to prune.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    pub(crate) retention: Retention,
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
    /// The time of the oldest state that is kept.
    pub(crate) oldest_time_ms: Option<u64>,
    /// What interrupted puts have left in a directory.
    pub(crate) deleted_temporary_files: u64,
}

pub(crate) fn prune(cx: &Context<'_>, request: Request, progress: &ProgressBar) -> Result<Pruned> {
    let (state, store) = (State::read(cx.volume)?, cx.store);
    let Request { retention, dry_run, discards_lost } = request;
    if !state.owns(cx.volume, store)? {
        return Err(Error::Refused(
            "another volume owns the archive; prune it there, or run outrider archive adopt".into(),
        ));
    }
    let mut ledger = match Ledger::of_catalogs(cx, &state, retention, progress) {
        Err(error @ Error::Object { .. }) if !dry_run => {
            if let Err(error) = Horizon::add_bad_catalogs(store) {
                log(&format!("do not delete the bad catalog yet: {error}"));
            }
            return Err(error);
        }
        ledger => ledger?,
    };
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
    let deletions = Deletions { cx, dry_run, refused: Mutex::default() };
    let mut pruned = Pruned { dry_run, oldest_time_ms: ledger.oldest_ms, ..Pruned::default() };
    let (mut garbage, mut lost) = (Vec::new(), HashSet::new());
    let (mut pinned, mut proofs) = (BTreeSet::new(), BTreeSet::new());
    store.list(DATA, &mut |object| {
        progress.inc(1);
        let Some(id) = CopyId::of_object(&object.name) else { return Ok(()) };
        match ledger.fate(cx, id, object.time_ms)? {
            Fate::Needed => {}
            Fate::Lost { lines, is_needed } if is_needed || !discards_lost => {
                pinned.extend(lines.iter().filter(|_| !discards_lost).map(|line| line.0));
                lost.insert(id.key());
                pruned.lost_bytes += object.bytes;
            }
            Fate::Lost { .. } | Fate::Expired => {
                pruned.deleted_objects += 1;
                pruned.deleted_bytes += object.bytes;
                garbage.push(object.name);
                if !has_horizon || garbage.len() == 1000 {
                    deletions.delete(&mut garbage)?;
                    has_horizon = has_horizon || offer_horizon(ledger.horizon)?;
                }
                return Ok(());
            }
        }
        proofs.extend(ledger.proofs(id.key()));
        pruned.kept_objects += 1;
        pruned.kept_bytes += object.bytes;
        Ok(())
    })?;
    deletions.delete(&mut garbage)?;
    store_horizon(ledger.horizon).map_err(|error| match error {
        Error::Store(cause) => Error::Store(format!(
            "{cause}; if it is full, too few copies have expired: prune with a shorter --keep \
             while an agent runs, or enlarge it"
        )),
        error => error,
    })?;
    if let Some((count, cause)) = lock(&deletions.refused).take() {
        return Err(Error::Refused(format!(
            "deleted {} objects, but the target has refused to delete {count}: {cause}; allow \
             that, or prune again when their retention in the target has ended",
            pruned.deleted_objects - count
        )));
    }
    pruned.lost_files = lost.len() as u64;
    pinned.extend(pinned.first().map(|lowest| proofs.split_off(lowest)).unwrap_or_default());
    pinned.extend(ledger.unreadable.iter().filter(|_| !discards_lost));
    for name in &ledger.stored {
        if *name >= ledger.horizon.oldest || pinned.contains(name) {
            pruned.kept_catalogs += 1;
            continue;
        }
        pruned.deleted_catalogs += 1;
        if !dry_run {
            store.delete(&name.object())?;
        }
    }
    if discards_lost {
        store_horizon(Horizon { gap: None, ..ledger.horizon })?;
    }
    Ok(pruned)
}

struct Deletions<'a> {
    cx: &'a Context<'a>,
    dry_run: bool,
    /// How many the target has refused, and why it refused the first.
    refused: Mutex<Option<(u64, String)>>,
}

impl Deletions<'_> {
    /// Deletes these objects, and leaves the list empty. Only an outage fails it.
    fn delete(&self, names: &mut Vec<String>) -> Result<()> {
        let (store, names) = (self.cx.store, std::mem::take(names));
        let delete = |name: &String| match store.delete(name) {
            Err(Error::Store(cause)) => store
                .check_readable()
                .map(|()| lock(&self.refused).get_or_insert((0, cause)).0 += 1),
            result => result,
        };
        parallel::map(self.cx.policy.threads, if self.dry_run { &[] } else { &names }, delete)
            .map(drop)
    }
}
