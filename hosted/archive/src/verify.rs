//! Reading every file's copy and the chain of catalogs, and rewriting what the volume still has.
//!
//! # Invariants
//!
//! * Every file with offline data is found, also if it has lost all its attributes.
//! * A file without a good copy and a bad catalog are [recorded](doubt), in a dry run too.
//! * A copy that the target does not deliver for now is not marked, and the pass goes on.

use crate::catalog::{self, Catalog};
use crate::context::Context;
use crate::doubt::{self, Fault};
use crate::error::{Error, Result, unless_stale};
use crate::parallel::{self, lock};
use crate::record::{Attributes, MARKER, STRANDED};
use crate::state::{self, State};
use crate::volume::{Feed, Ino, Position, path_of};
use indicatif::ProgressBar;
use serde::Serialize;
use std::sync::Mutex;

/// With more files whose copies are not delivered, the target counts as down.
const UNCHECKED_MAX: usize = 16;

#[derive(Debug, Default, Serialize)]
pub(crate) struct Verified {
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    pub(crate) catalogs: u64,
    pub(crate) bad: Vec<Bad>,
    /// For each copy that the target has not delivered, the file and the cause.
    pub(crate) unchecked: Vec<String>,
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
    let mut found = std::mem::take(&mut *lock(&verifier.found));
    let is_left = |bad: &Bad| bad.ino.is_some() && !bad.repaired;
    if found.bad.iter().any(is_left) {
        cx.volume.sync()?;
    } else if may_repair
        && !cx.policy.is_other_target
        && found.unchecked.is_empty()
        && asked.is_some()
        && asked == state::unverified(cx.volume)?
    {
        cx.volume.remove_xattr(cx.volume.lock_file(), state::UNVERIFIED)?;
    }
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
        let Err(Error::Object { name, problem }) = walk else { return walk };
        let problem = match doubt::record_catalogs(cx.volume, cx.store) {
            Ok(()) => problem,
            Err(error) => format!("{problem}; cannot record that: {error}"),
        };
        self.add(None, Some(name), problem, false);
        Ok(())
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
            Ok(true) => self.add_without_record(ino, STRANDED.into()),
            // A corrupt record is reported already.
            Ok(false) | Err(Error::Refused(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn file(&self, ino: Ino) -> Result<()> {
        let (cx, volume) = (self.cx, self.cx.volume);
        let attempt = || {
            let attributes = Attributes::list(volume, ino)?;
            let Some(record) = attributes.newest(volume, ino)? else { return Ok(()) };
            let faults = doubt::inspect(cx, (ino, &record), self.may_repair, self.progress)?;
            let is_good = faults.iter().all(|fault| fault.is_rewritten);
            for Fault { object, problem, is_rewritten } in faults {
                self.add(Some(ino), Some(object), problem, is_rewritten);
            }
            let mut found = lock(&self.found);
            found.files += 1;
            found.bytes += record.bytes;
            drop(found);
            match is_good && !self.dry_run {
                true => doubt::ask_to_recheck(volume, ino, &attributes),
                false => Ok(()),
            }
        };
        match unless_stale(attempt()) {
            Err(Error::Refused(problem)) => self.add_without_record(ino, problem),
            Err(Error::Store(cause)) if lock(&self.found).unchecked.len() < UNCHECKED_MAX => {
                cx.store.check_readable()?;
                let file = path_of(volume, ino).unwrap_or(format!("inode {ino}"));
                lock(&self.found).unchecked.push(format!("{file}: not checked: {cause}"));
                Ok(())
            }
            result => result.map(drop),
        }
    }

    fn add_without_record(&self, ino: Ino, problem: String) -> Result<()> {
        self.add(Some(ino), None, problem, false);
        // Without a record, nothing is released.
        if self.dry_run { Ok(()) } else { doubt::mark_offline(self.cx.volume, ino) }
    }

    fn add(&self, ino: Option<Ino>, object: Option<String>, problem: String, repaired: bool) {
        let path = ino.and_then(|ino| path_of(self.cx.volume, ino));
        lock(&self.found).bad.push(Bad { object, problem, ino, path, repaired });
    }
}
