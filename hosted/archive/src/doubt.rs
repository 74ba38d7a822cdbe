//! Doubt about a copy: how it is found, recorded and cleared, and that it blocks a release.
//!
//! # Invariants
//!
//! * A file whose copy has a bad object is entered in the index [`BAD`](crate::record::BAD),
//!   whether it is online or not. If it is online, the agent's retries then [`mend`] the copy.
//! * The entry goes only when the whole copy has been read and is good, or with its record.
//! * Restored files share copies. So the lock file names a bad copy from before that entry, until
//!   the copy is good or a [`Search`] has entered each of its files that has online data.
//! * A release needs a copy that is not named there, a file without that entry, and a byte of each
//!   object.

use crate::content::{rewrite_list, rewrite_window};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::mutant::mutant;
use crate::names::CopyId;
use crate::objects;
use crate::parallel::{self, lock};
use crate::record::{Attributes, MARKER, Record, Window, bad_attribute, retry_attribute};
use crate::report::log;
use crate::volume::{Ino, Volume};
use indicatif::ProgressBar;
use rustix::io::Errno;
use std::collections::HashSet;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Begins the name of the lock file's attribute for a bad copy.
const SUSPECT: &str = "scoutfs.hide.archive.suspect.";

/// A missing, corrupt or unreadable object.
pub(crate) struct Fault {
    pub(crate) object: String,
    pub(crate) problem: String,
    pub(crate) is_rewritten: bool,
}

/// Records that a copy is bad, whichever files name it.
pub(crate) fn suspect(volume: &dyn Volume, id: CopyId) -> Result<()> {
    volume.create_xattr(volume.lock_file(), &format!("{SUSPECT}{id}"), &[]).map(drop)
}

fn is_suspect(volume: &dyn Volume, id: CopyId) -> Result<bool> {
    Ok(volume.xattr(volume.lock_file(), format!("{SUSPECT}{id}").as_bytes())?.is_some())
}

/// The bad copies whose files are not all found yet.
pub(crate) fn suspects(volume: &dyn Volume) -> Result<HashSet<String>> {
    let id = |name: &Vec<u8>| Some(str::from_utf8(name).ok()?.strip_prefix(SUSPECT)?.to_owned());
    Ok(volume.hidden_xattr_names(volume.lock_file())?.iter().filter_map(id).collect())
}

/// A pass over all files with records, which finds those of the [`suspects`].
#[derive(Default)]
pub(crate) struct Search {
    ids: HashSet<String>,
    after: Ino,
}

impl Search {
    /// Looks at a catalog's worth of files, if any copy is suspect.
    pub(crate) fn step(&mut self, cx: &Context<'_>) -> Result<()> {
        let (volume, mut count) = (cx.volume, 0);
        if self.ids.is_empty() {
            *self = Search { ids: suspects(volume)?, after: 0 };
        }
        while !self.ids.is_empty() && count < cx.policy.catalog_inodes {
            let found = volume.search(MARKER, self.after)?;
            for id in self.ids.extract_if(|_| found.is_empty()) {
                volume.remove_xattr(volume.lock_file(), &format!("{SUSPECT}{id}"))?;
            }
            for ino in found {
                match unless_stale(self.visit(volume, ino)) {
                    // The next step tries again.
                    Err(error) if error.is_transient() => return Ok(()),
                    // A file whose record is unreadable is not released.
                    Err(_) => volume.sync()?,
                    Ok(_) => {}
                }
                (self.after, count) = (ino, count + 1);
            }
        }
        Ok(())
    }

    fn visit(&self, volume: &dyn Volume, ino: Ino) -> Result<()> {
        let stat = volume.stat(ino)?;
        let record = Record::read(volume, ino, stat.version)?.filter(|_| stat.online_blocks > 0);
        match record.filter(|record| self.ids.contains(&record.id.to_string())) {
            Some(record) if is_suspect(volume, record.id)? => enter(volume, ino, record.version),
            Some(_) | None => Ok(()),
        }
    }
}

/// Records that the copy of a version is bad.
pub(crate) fn mark(volume: &dyn Volume, ino: Ino, version: u64) -> Result<()> {
    match unless_stale(Record::read(volume, ino, version)) {
        Ok(Some(Some(record))) => suspect(volume, record.id)?,
        Ok(_) | Err(Error::Refused(_)) => {}
        Err(error) => return Err(error),
    }
    enter(volume, ino, version)
}

/// Enters one file in the index, and has the agent mend its copy if it is online.
fn enter(volume: &dyn Volume, ino: Ino, version: u64) -> Result<()> {
    let attempt = || {
        let (stat, found) = (volume.stat(ino)?, Attributes::list(volume, ino)?);
        if !found.bad.contains(&version) {
            volume.create_xattr(ino, &bad_attribute(version), &[])?;
        }
        if (stat.version, stat.offline_blocks) == (version, 0) && found.retries.is_empty() {
            volume.create_xattr(ino, &retry_attribute(0), &[])?;
        }
        Ok(())
    };
    unless_stale(attempt()).map(drop)
}

/// Records that a file's offline data has no good copy, if it has any.
pub(crate) fn mark_offline(volume: &dyn Volume, ino: Ino) -> Result<()> {
    let stat = unless_stale(volume.stat(ino))?.filter(|stat| stat.offline_blocks > 0);
    stat.map_or(Ok(()), |stat| mark(volume, ino, stat.version))
}

/// Ends the doubt about a copy that [`inspect`] has left good.
pub(crate) fn clear(
    volume: &dyn Volume,
    ino: Ino,
    record: &Record,
    found: &Attributes,
) -> Result<()> {
    let Record { id, version, .. } = *record;
    if is_suspect(volume, id)? {
        volume.remove_xattr(volume.lock_file(), &format!("{SUSPECT}{id}"))?;
    }
    if found.bad.contains(&version) && volume.stat(ino)?.version == version {
        found.remove_retries(volume, ino)?;
    }
    let mut ended = found.bad.iter().filter(|bad| **bad <= version);
    ended.try_for_each(|bad| volume.remove_xattr(ino, &bad_attribute(*bad)))
}

/// Reads a whole copy, and returns its faults. It marks the file for those that it has not
/// rewritten.
pub(crate) fn inspect(
    cx: &Context<'_>,
    (ino, record): (Ino, &Record),
    may_rewrite: bool,
    progress: &ProgressBar,
) -> Result<Vec<Fault>> {
    let (faults, mut windows) = (Mutex::new(Vec::new()), Vec::new());
    let handle = |error: Error, rewrite: &mut dyn FnMut() -> Result<bool>| {
        let Error::Object { name, mut problem } = error else { return Err(error) };
        let rewritten = if may_rewrite { rewrite() } else { Ok(false) };
        let is_rewritten = rewritten == Ok(true);
        let marked = if is_rewritten { Ok(()) } else { mark(cx.volume, ino, record.version) };
        match rewritten {
            Err(Error::Store(cause)) => {
                cx.store.check_readable()?;
                problem = format!("{problem}; cannot rewrite it: {cause}");
            }
            result => drop(result?),
        }
        match marked {
            Err(error) if error.is_transient() || error.is(Errno::ROFS) => {
                problem = format!("{problem}; the file may still be released: {error}");
            }
            result => result?,
        }
        lock(&faults).push(Fault { object: name, problem, is_rewritten });
        Ok(())
    };
    let list = || objects::windows(cx.store, record);
    match with_backoff(cx, &record.id.object("list"), list) {
        Ok(found) => windows = found,
        Err(error) => handle(error, &mut || {
            Ok(rewrite_list(cx, ino, record)?.map(|found| windows = found).is_some())
        })?,
    }
    parallel::map(cx.policy.threads, &windows, |window| {
        let get = || objects::window_data(cx.store, record, window).map(drop);
        let name = record.id.object(window.start());
        progress.inc(window.bytes());
        with_backoff(cx, &name, || cx.transfers.with_permit(get))
            .or_else(|error| handle(error, &mut || rewrite_window(cx, ino, record, window)))
    })?;
    Ok(std::mem::take(&mut *lock(&faults)))
}

/// Repeats a read for two minutes while the target fails it, but delivers its owner. A lasting
/// internal error is then the object's fault. Throttling and timeouts never are.
fn with_backoff<T>(cx: &Context<'_>, name: &str, read: impl Fn() -> Result<T>) -> Result<T> {
    for seconds in [1, 2, 4, 8, 15, 30, 60] {
        let cause = match read() {
            Err(Error::Store(cause)) => cause,
            result => return result,
        };
        cx.store.check_readable()?;
        if seconds > 8 && cause.contains("500 Internal Server Error") {
            return Err(objects::unreadable(name, &cause));
        }
        if cx.is_stopping.load(Ordering::Relaxed) {
            return Err(Error::Deposed);
        }
        cx.store.pause(Duration::from_secs(seconds));
    }
    read()
}

/// Rewrites the bad objects of a copy, and ends the doubt. Only an outage gives a transient error,
/// so a target that refuses this file's requests holds up no other.
pub(crate) fn mend(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<()> {
    let faults = match inspect(cx, (ino, record), true, &ProgressBar::hidden()) {
        Err(Error::Store(cause)) => {
            cx.store.check_readable()?;
            return Err(Error::Refused(format!("its copy cannot be read now: {cause}")));
        }
        faults => faults?,
    };
    for Fault { object, problem, is_rewritten } in faults {
        if !is_rewritten {
            return Err(Error::Object { name: object, problem });
        }
        log(&format!("inode {ino}: object {object}: {problem}; wrote it again"));
    }
    cx.report().problems.retain(|old| old.ino != ino);
    clear(cx.volume, ino, record, &Attributes::list(cx.volume, ino)?)
}

/// Whether a file may be released for all that is known about its copy, which this probes.
pub(crate) fn allows_release(cx: &Context<'_>, ino: Ino, record: &Record) -> Result<bool> {
    // In this order, since a search enters the file first.
    let is_in_doubt = is_suspect(cx.volume, record.id)?
        || Attributes::list(cx.volume, ino)?.bad.contains(&record.version);
    mutant!(DoubtIgnored => let is_in_doubt = false);
    if is_in_doubt {
        // It had no retry if it was offline when it was marked.
        return enter(cx.volume, ino, record.version).map(|()| false);
    }
    let probe = |window: &Window| {
        let name = record.id.object(window.start());
        let size = cx.store.probe(&name);
        mutant!(ReleaseUnread => let size = cx.store.size(&name));
        (size? == Some(window.bytes()))
            .then_some(())
            .ok_or_else(|| objects::missing(cx.store, &name))
    };
    let windows = objects::windows(cx.store, record);
    match windows.and_then(|windows| parallel::map(cx.policy.threads, &windows, probe)) {
        Err(Error::Object { .. }) => {
            mark(cx.volume, ino, record.version)?;
            mend(cx, ino, record).map(|()| true)
        }
        result => result.map(|_| true),
    }
}
