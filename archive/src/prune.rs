//! Deleting old catalogs, and the copies that nothing names any more.
//!
//! # Invariants
//!
//! * Kept are the volume's own chain, the newest complete one, and the chain of each catalog that
//!   is younger than the retention time.
//! * A copy is deleted only if it is settled, older than that time, and named neither by a kept
//!   catalog nor by a file. The state is read first, so such a copy can get no record later, and
//!   the verdict stays true however long the deletion takes.
//! * Nothing is deleted unless all of that could be read. Catalogs go before the copies that they
//!   name.

use crate::catalog::{self, Catalog};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::mutant::Mutant;
use crate::names::{CopyId, DATA, Serial};
use crate::parallel;
use crate::record::{Attributes, MARKER, Record};
use crate::state::State;
use indicatif::ProgressBar;
use serde::Serialize;
use std::collections::HashSet;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Pruned {
    pub(crate) dry_run: bool,
    pub(crate) deleted_catalogs: u64,
    pub(crate) deleted_objects: u64,
    pub(crate) deleted_bytes: u64,
    pub(crate) kept_catalogs: u64,
    pub(crate) kept_objects: u64,
    pub(crate) kept_bytes: u64,
}

/// Prunes what is not needed for the states of the volume since `since_ms`.
pub(crate) fn prune(
    cx: &Context<'_>,
    since_ms: u64,
    dry_run: bool,
    progress: &ProgressBar,
) -> Result<Pruned> {
    let (state, store) = (State::read(cx.volume)?, cx.store);
    if !state.owns(cx.volume, store)? {
        return Err(Error::Refused("another volume owns the archive; prune it there".into()));
    }
    let stored = catalog::list(store)?;
    let mut live = HashSet::new();
    let oldest_kept = read_catalogs(cx, &state, &stored, since_ms, &mut live, progress)?;
    if !Mutant::PruneLive.is_active() {
        read_files(cx, &mut live, progress)?;
    }
    let mut pruned = Pruned { dry_run, ..Pruned::default() };
    progress.set_message("deleting");
    for (name, _) in stored.iter().rev() {
        if *name >= oldest_kept {
            pruned.kept_catalogs += 1;
            continue;
        }
        pruned.deleted_catalogs += 1;
        if !dry_run {
            store.delete(&name.object())?;
        }
    }
    let delete = |names: &mut Vec<String>| {
        let names = std::mem::take(names);
        let names = if dry_run { &[][..] } else { &names };
        parallel::map(cx.policy.threads, names, |name| store.delete(name)).map(drop)
    };
    let is_settled = |id: CopyId| id.begun < state.settled || Mutant::PruneLive.is_active();
    let mut garbage = Vec::new();
    store.list(DATA, &mut |object| {
        progress.inc(1);
        let Some(id) = CopyId::of_object(&object.name) else { return Ok(()) };
        if live.contains(&id.random) || !is_settled(id) || object.time_ms > since_ms {
            pruned.kept_objects += 1;
            pruned.kept_bytes += object.bytes;
            return Ok(());
        }
        pruned.deleted_objects += 1;
        pruned.deleted_bytes += object.bytes;
        garbage.push(object.name);
        if garbage.len() < 1000 { Ok(()) } else { delete(&mut garbage) }
    })?;
    delete(&mut garbage).map(|()| pruned)
}

/// Adds the copies of the catalogs to keep, and returns the lowest name to keep.
fn read_catalogs(
    cx: &Context<'_>,
    state: &State,
    stored: &[(Serial, u64)],
    since_ms: u64,
    live: &mut HashSet<u128>,
    progress: &ProgressBar,
) -> Result<Serial> {
    progress.set_message("reading catalogs");
    let own = state.base.or(state.sweep.as_ref().map(|sweep| sweep.first));
    // Without a chain of its own, the volume may be about to begin one.
    let mut oldest = own.unwrap_or_default();
    // The catalog that was the newest at that time counts as young.
    let young = stored.iter().position(|(_, time_ms)| *time_ms > since_ms);
    let young = young.unwrap_or(stored.len()).saturating_sub(1);
    let mut has_complete = false;
    for (index, (name, _)) in stored.iter().enumerate().rev() {
        let is_head = index >= young || !has_complete;
        if !is_head && *name < oldest {
            break;
        }
        let catalog = Catalog::read(cx.store, *name)?;
        if is_head {
            oldest = oldest.min(catalog.header.base.unwrap_or(*name));
            has_complete |= catalog.header.base.is_some();
        }
        live.extend(catalog.entries.iter().flat_map(|each| &each.copy).map(|copy| copy.id.random));
        progress.inc(catalog.entries.len() as u64);
    }
    Ok(oldest)
}

/// Adds the copies that files name, including files that are open but have no name.
fn read_files(cx: &Context<'_>, live: &mut HashSet<u128>, progress: &ProgressBar) -> Result<()> {
    progress.set_message("reading files");
    let mut after = 0;
    loop {
        let found = cx.volume.search(MARKER, after)?;
        let Some(last) = found.last() else { return Ok(()) };
        after = *last;
        for ino in found {
            let attributes = unless_stale(Attributes::list(cx.volume, ino))?;
            for version in attributes.map(|found| found.records).unwrap_or_default() {
                let record = unless_stale(Record::read(cx.volume, ino, version))?.flatten();
                live.extend(record.map(|record| record.id.random));
            }
            progress.inc(1);
        }
    }
}
