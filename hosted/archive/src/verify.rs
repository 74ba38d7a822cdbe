//! Reading every file's copy and the chain of catalogs, and rewriting what the volume still has.
//!
//! # Invariants
//!
//! * Every file with offline data is found, also if it has lost all its attributes.
//! * An offline file without a good copy is entered in an index, so that `status` fails too.

use crate::catalog::{self, Catalog};
use crate::context::Context;
use crate::copy;
use crate::error::{Error, Result, unless_stale};
use crate::objects;
use crate::parallel::{self, lock};
use crate::record::{Attributes, MARKER, Record, STRANDED, bad_attribute, mark_bad};
use crate::state::{self, SWEEP_REQUEST, State};
use crate::volume::{Feed, Ino, Position, path_of};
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

/// A missing, corrupt or unreadable object.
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
    let asked = state::unverified(cx.volume)?;
    let state = State::read(cx.volume)?;
    let may_repair = state.owns(cx.volume, cx.store)? && !dry_run;
    let verifier = Verifier { cx, may_repair, dry_run, progress, found: Mutex::default() };
    verifier.chain(&state)?;
    let mut after = 0;
    loop {
        let inos = cx.volume.search(MARKER, after)?;
        let Some(last) = inos.last() else { break };
        after = *last;
        parallel::map(cx.policy.threads, &inos, |ino| verifier.file(*ino))?;
    }
    verifier.offline_files()?;
    if verifier.may_repair && asked.is_some() && asked == state::unverified(cx.volume)? {
        cx.volume.remove_xattr(cx.volume.lock_file(), state::UNVERIFIED)?;
    }
    let mut found = std::mem::take(&mut *lock(&verifier.found));
    found.bad.sort_by_key(|bad| bad.ino);
    Ok(found)
}

struct Verifier<'a> {
    cx: &'a Context<'a>,
    may_repair: bool,
    dry_run: bool,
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
        walk.or_else(|error| self.note(None, error, request_sweep).map(drop))
    }

    /// Checks the offline files that the search has missed. The data feed has every file.
    fn offline_files(&self) -> Result<()> {
        let (volume, mut after) = (self.cx.volume, Position::default());
        let end = Position::end_of(volume.changes(Feed::Data, after)?.stable);
        while let page = volume.changes(Feed::Data, after)?
            && let Some(last) = page.entries.last().filter(|_| after < end)
        {
            after = *last;
            parallel::map(self.cx.policy.threads, &page.entries, |Position(_, ino)| {
                unless_stale(self.offline_file(*ino))
            })?;
        }
        Ok(())
    }

    fn offline_file(&self, ino: Ino) -> Result<()> {
        let volume = self.cx.volume;
        if volume.stat(ino)?.offline_blocks == 0 {
            return Ok(());
        }
        if !Attributes::list(volume, ino)?.has_marker {
            self.file(ino)?;
        }
        match Attributes::is_stranded(volume, ino) {
            Ok(true) => {
                self.note(Some(ino), Error::Refused(STRANDED.into()), || Ok(false)).map(drop)
            }
            // A corrupt record is reported already.
            Ok(false) | Err(Error::Refused(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn file(&self, ino: Ino) -> Result<()> {
        let volume = self.cx.volume;
        let attempt = || {
            let attributes = Attributes::list(volume, ino)?;
            let Some(record) = attributes.newest(volume, ino)? else { return Ok(()) };
            let is_good = self.copy(ino, &record)?;
            let mut found = lock(&self.found);
            found.files += 1;
            found.bytes += record.bytes;
            drop(found);
            match is_good && attributes.bad.contains(&record.version) && !self.dry_run {
                true => volume.remove_xattr(ino, &bad_attribute(record.version)),
                false => Ok(()),
            }
        };
        match unless_stale(attempt()) {
            Err(error @ Error::Refused(_)) => self.note(Some(ino), error, || Ok(false)).map(drop),
            result => result.map(drop),
        }
    }

    /// Returns whether the copy is good now.
    fn copy(&self, ino: Ino, record: &Record) -> Result<bool> {
        let (cx, mut windows) = (self.cx, Vec::new());
        let list = || objects::windows(cx.store, record);
        match objects::or_unreadable(cx.store, &record.id.object("list"), list) {
            Ok(found) => windows = found,
            Err(error) => {
                let rewrite =
                    || Ok(copy::rewrite_list(cx, ino, record)?.map(|it| windows = it).is_some());
                if !self.note(Some(ino), error, rewrite)? {
                    return Ok(false);
                }
            }
        }
        let are_good = parallel::map(cx.policy.threads, &windows, |window| {
            let get = || objects::window_data(cx.store, record, window).map(drop);
            let read = || objects::or_unreadable(cx.store, &record.id.object(window.start()), get);
            let rewrite = || copy::rewrite_window(cx, ino, record, window);
            self.progress.inc(window.bytes());
            cx.transfers
                .with_permit(read)
                .map_or_else(|error| self.note(Some(ino), error, rewrite), |()| Ok(true))
        })?;
        Ok(!are_good.contains(&false))
    }

    /// Reports a bad object, and returns whether it is repaired. Any other error ends the
    /// verification.
    fn note(
        &self,
        ino: Option<Ino>,
        error: Error,
        repair: impl FnOnce() -> Result<bool>,
    ) -> Result<bool> {
        let (object, mut problem) = match error {
            Error::Object { name, problem } => (Some(name), problem),
            Error::Refused(problem) => (None, problem),
            Error::Volume { .. } | Error::Store(_) | Error::Deposed => return Err(error),
        };
        let repaired = match self.may_repair.then(repair).transpose() {
            Err(Error::Store(cause)) => {
                objects::check_readable(self.cx.store)?;
                problem = format!("{problem}; cannot rewrite it: {cause}");
                false
            }
            result => result? == Some(true),
        };
        if let Some(ino) = ino.filter(|_| !repaired && !self.dry_run) {
            mark_bad(self.cx.volume, ino)?;
        }
        let path = ino.and_then(|ino| path_of(self.cx.volume, ino));
        lock(&self.found).bad.push(Bad { object, problem, ino, path, repaired });
        Ok(repaired)
    }
}
