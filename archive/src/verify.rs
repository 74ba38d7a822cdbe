//! Reading every file's copy and the chain of catalogs, and rewriting what the volume still has.

use crate::catalog::{self, Catalog};
use crate::context::Context;
use crate::copy;
use crate::error::{Error, Result, unless_stale};
use crate::objects;
use crate::parallel::{self, lock};
use crate::record::{Attributes, MARKER};
use crate::state::{self, SWEEP_REQUEST, State};
use crate::volume::{Ino, path_of};
use indicatif::ProgressBar;
use serde::Serialize;
use std::sync::Mutex;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Verified {
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    pub(crate) catalogs: u64,
    pub(crate) bad: Vec<Bad>,
}

/// A missing or corrupt object.
#[derive(Debug, Serialize)]
pub(crate) struct Bad {
    pub(crate) object: Option<String>,
    pub(crate) problem: String,
    /// `None` for a catalog.
    pub(crate) ino: Option<Ino>,
    pub(crate) path: Option<String>,
    pub(crate) repaired: bool,
}

pub(crate) fn verify(cx: &Context<'_>, dry_run: bool, progress: &ProgressBar) -> Result<Verified> {
    let state = State::read(cx.volume)?;
    let may_repair = state.owns(cx.volume, cx.store)? && !dry_run;
    let verifier = Verifier { cx, may_repair, progress, found: Mutex::default() };
    verifier.chain(&state)?;
    let mut after = 0;
    loop {
        let inos = cx.volume.search(MARKER, after)?;
        let Some(last) = inos.last() else { break };
        after = *last;
        parallel::map(cx.policy.threads, &inos, |ino| match unless_stale(verifier.file(*ino)) {
            Err(error @ Error::Refused(_)) => verifier.note(Some(*ino), error, || Ok(false)),
            result => result.map(drop),
        })?;
    }
    let mut found = std::mem::take(&mut *lock(&verifier.found));
    found.bad.sort_by_key(|bad| bad.ino);
    Ok(found)
}

struct Verifier<'a> {
    cx: &'a Context<'a>,
    may_repair: bool,
    progress: &'a ProgressBar,
    found: Mutex<Verified>,
}

impl Verifier<'_> {
    fn chain(&self, state: &State) -> Result<()> {
        let (cx, Some(head), Some(_)) = (self.cx, state.head, state.base) else { return Ok(()) };
        let walk = Catalog::read(cx.store, head).and_then(|head| {
            catalog::walk_chain(cx.store, &head.header, |_| {
                lock(&self.found).catalogs += 1;
                Ok(())
            })
        });
        // After the sweep, the chain no longer has that catalog.
        let request_sweep = || {
            state::write(cx.volume, SWEEP_REQUEST, &state::barrier(cx.volume)?)?;
            cx.volume.sync().map(|()| false)
        };
        walk.or_else(|error| self.note(None, error, request_sweep))
    }

    fn file(&self, ino: Ino) -> Result<()> {
        let cx = self.cx;
        let Some(record) = Attributes::list(cx.volume, ino)?.newest(cx.volume, ino)? else {
            return Ok(());
        };
        let mut windows = Vec::new();
        match objects::windows(cx.store, &record) {
            Ok(found) => windows = found,
            Err(error) => self.note(Some(ino), error, || {
                Ok(copy::rewrite_list(cx, ino, &record)?.map(|found| windows = found).is_some())
            })?,
        }
        for window in &windows {
            if let Err(error) = objects::window_data(cx.store, &record, window) {
                self.note(Some(ino), error, || copy::rewrite_window(cx, ino, &record, window))?;
            }
            self.progress.inc(window.bytes());
        }
        let mut found = lock(&self.found);
        found.files += 1;
        found.bytes += record.bytes;
        Ok(())
    }

    /// Reports a bad object and tries to repair it. Any other error ends the verification.
    fn note(
        &self,
        ino: Option<Ino>,
        error: Error,
        repair: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        let (object, problem) = match error {
            Error::Object { name, problem } => (Some(name), problem),
            Error::Refused(problem) => (None, problem),
            Error::Volume { .. } | Error::Store(_) | Error::Deposed => return Err(error),
        };
        let repaired = self.may_repair && repair()?;
        let path = ino.and_then(|ino| path_of(self.cx.volume, ino));
        lock(&self.found).bad.push(Bad { object, problem, ino, path, repaired });
        Ok(())
    }
}
