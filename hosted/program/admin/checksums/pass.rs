//! A pass over many files, with its progress line and its report.
//!
//! # Invariants
//!
//! * A file's error ends the pass only if it applies to the whole mount.
//! * As text, a problem is printed when it is found, so an interrupted pass loses none.

use crate::admin::bad_data::Doubt;
use crate::admin::bad_data::{self, BadData};
use crate::admin::check::ERRORS;
use crate::admin::checksums::{Files, Found};
use crate::admin::snapshot_files::PathFinder;
use crate::admin::virtual_xattr::volume_of;
use crate::failure::Failure;
use crate::output::with_paths;
use crate::progress::Progress;
use crate::{output, size};
use outrider_api::checksums::ChecksumAction;
use outrider_api::{Error, Ino, ROOT};
use outrider_core::format::bad_data::{BadRange, BadRanges};
use outrider_hosted::sync::locked;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use outrider_util::plural::plural;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

/// The files that are handled at a time.
const THREADS: usize = 4;

/// A set of inodes, as a sparse bitmap.
#[derive(Clone, Default)]
pub(crate) struct Inodes(BTreeMap<u64, u64>);

impl Inodes {
    pub(crate) fn insert(&mut self, ino: Ino) {
        *self.0.entry(ino.0 / 64).or_default() |= 1 << (ino.0 % 64);
    }

    pub(crate) fn contains(&self, ino: Ino) -> bool {
        self.0.get(&(ino.0 / 64)).is_some_and(|word| word >> (ino.0 % 64) & 1 == 1)
    }

    pub(crate) fn set(&mut self, ino: Ino, is_member: bool) {
        if is_member {
            self.insert(ino);
        } else if let Some(word) = self.0.get_mut(&(ino.0 / 64)) {
            *word &= !(1 << (ino.0 % 64));
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.values().map(|word| u64::from(word.count_ones())).sum()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Ino> {
        self.0.iter().flat_map(|(index, word)| {
            (0..64).filter(move |bit| word >> bit & 1 == 1).map(move |bit| Ino(index * 64 + bit))
        })
    }
}

/// The text of an error of a call on checksums.
fn explain(error: Error) -> String {
    match error {
        Error::NotSupported => "the volume lacks the feature; run outrider enable checksums".into(),
        Error::Busy => "it waits for the fence of a host or for space to copy what that host may \
                        still write, or is in doubt and has the entry `more` in outrider bad-data \
                        list; see outrider status"
            .into(),
        Error::Invalid => "only regular files and directories have checksums".into(),
        error => error.to_string(),
    }
}

/// Turns such an error into the command's.
pub(crate) fn failure(path: &Path) -> impl Fn(Error) -> Failure {
    move |error| Failure::new(format!("{}: {}", path.display(), explain(error)))
}

/// What becomes of a listed file whose corrupt data has lost its checksum. It was probably
/// overwritten, but that write may have failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unverifiable {
    Stays,
    Leaves,
}

/// The results so far.
pub(crate) struct Pass {
    is_json: bool,
    progress: Progress,
    files: u64,
    totals: Found,
    /// The files with corrupt or unreadable data, and those with an error.
    bad: u64,
    failed: u64,
    problems: Vec<Value>,
    reported: Inodes,
    bad_ranges: BadRanges,
    finder: PathFinder,
}

impl Pass {
    pub(crate) fn new(is_json: bool) -> Pass {
        let (files, totals, bad, failed, problems, reported, finder) = Default::default();
        Pass {
            is_json,
            progress: Progress::new(),
            files,
            totals,
            bad,
            failed,
            problems,
            reported,
            bad_ranges: BadRanges::default(),
            finder,
        }
    }

    /// The inodes with bad data or an error.
    pub(crate) fn reported(&self) -> &Inodes {
        &self.reported
    }

    /// Counts files that need no work, and their bytes without checksums.
    pub(crate) fn count_unchanged(&mut self, files: u64, unprotected: u64) {
        self.files += files;
        self.totals.unprotected += unprotected;
    }

    /// Whether an error has kept it from finishing some file.
    pub(crate) fn has_failures(&self) -> bool {
        self.failed > 0
    }

    /// The bad data that it has found, as far as a volume's list can hold it.
    pub(crate) fn bad_ranges(&self) -> &[BadRange] {
        self.bad_ranges.all()
    }

    /// Verifies the selected files of the list of bad data, unless it has reported them already.
    /// Returns those that are sound or deleted.
    pub(crate) fn verify_listed(
        &mut self,
        files: &Files,
        list: &BadData,
        unverifiable: Unverifiable,
        is_selected: impl Fn(Ino) -> bool,
    ) -> Result<Vec<Ino>, Failure> {
        let mut inos = Vec::from_iter(list.entries.keys().copied());
        inos.retain(|ino| {
            *ino != BadRange::MORE_FILES.ino && is_selected(*ino) && !self.reported.contains(*ino)
        });
        for ino in &inos {
            let mut found = Found::default();
            let result = list.verify(files, *ino, &mut found);
            if result == Ok(Some(Doubt::Withheld)) {
                self.reported.insert(*ino);
                log::warn(&format!(
                    "inode {} has doubtful data; restore the file, or run outrider bad-data accept",
                    ino.0
                ));
            } else if result == Ok(Some(Doubt::LostChecksum)) {
                let outcome = match unverifiable {
                    Unverifiable::Leaves => "it is taken to be restored",
                    Unverifiable::Stays => {
                        self.reported.insert(*ino);
                        "the file is skipped. If you have restored it, run outrider bad-data verify"
                    }
                };
                log::warn(&format!(
                    "the corrupt data of inode {} has no checksum any more; {outcome}",
                    ino.0
                ));
            }
            let result = result.map(drop);
            // The totals count a file only once.
            self.note(files, *ino, result, &Found { protected: 0, unprotected: 0, ..found })?;
        }
        inos.retain(|ino| !self.reported.contains(*ino));
        Ok(inos)
    }

    /// Does `work` on each file, in the order of their numbers. `on_progress` gets the lowest
    /// unfinished inode, at least once a second.
    pub(crate) fn run(
        &mut self,
        files: &Files,
        inodes: &Inodes,
        work: impl Fn(Ino, &mut Found) -> Result<(), Error> + Sync,
        mut on_progress: impl FnMut(u64),
    ) -> Result<(), Failure> {
        let total = self.files + inodes.count();
        let (rest, begun) = (Mutex::new(inodes.iter()), Mutex::new(BTreeSet::new()));
        let take = || locked(&rest).next().inspect(|ino| _ = locked(&begun).insert(ino.0));
        let next = || {
            let (ino, mut found) = (take()?, Found::default());
            Some((ino, work(ino, &mut found), found))
        };
        std::thread::scope(|scope| {
            let (sender, results) = sync_channel(THREADS);
            for sender in vec![sender; THREADS] {
                scope.spawn(move || std::iter::from_fn(next).all(|it| sender.send(it).is_ok()));
            }
            loop {
                let received = results.recv_timeout(Duration::from_secs(1));
                let at =
                    locked(&begun).first().copied().inspect(|at| on_progress(*at)).unwrap_or(0);
                match received {
                    Ok((ino, result, found)) => {
                        let stopped = |it: Failure| format!("{} (stopped at inode {at})", it.what);
                        self.note(files, ino, result, &found)
                            .map_err(stopped)
                            .map_err(Failure::new)?;
                        locked(&begun).remove(&ino.0);
                        self.files += 1;
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                }
                self.progress.show(|| {
                    let read = size::show(files.bytes_read.load(Ordering::Relaxed));
                    format!("{} of {total} files, {read} read, at inode {at}", self.files)
                });
            }
        })
    }

    /// Records the result for one inode.
    pub(crate) fn note(
        &mut self,
        files: &Files,
        ino: Ino,
        result: Result<(), Error>,
        found: &Found,
    ) -> Result<(), Failure> {
        let (volume, failure) = (&files.volume, failure(files.volume.path()));
        let error = match result {
            Ok(()) => None,
            // It was deleted meanwhile.
            Err(Error::Stale) => return Ok(()),
            Err(error @ (Error::ReadOnly | Error::NotSupported | Error::NoSpace)) => {
                return Err(failure(error));
            }
            Err(error) => Some(volume.stat(ROOT).map(|_| explain(error)).map_err(failure)?),
        };
        if found.has_doubts && found.protected > 0 {
            log::warn(&format!(
                "inode {} is in doubt since a crash, so corruption in parts of it goes unnoticed",
                ino.0
            ));
        }
        self.totals.add_counts(found);
        self.bad += u64::from(!found.is_sound());
        self.failed += u64::from(error.is_some());
        if found.is_sound() && error.is_none() {
            return Ok(());
        }
        self.reported.insert(ino);
        if !found.is_sound()
            && let Ok(extents) = volume.extents(ino)
        {
            // Without them, the mount's own report still lists the file.
            bad_data::collect(&mut self.bad_ranges, ino, &extents, found);
        }
        // If its paths cannot be read, its number still names it.
        let paths = self.finder.paths(volume, ino).unwrap_or_default();
        let mut value = with_paths(json!({ "ino": ino.0, "error": error }), &paths);
        let mut text = format!("inode {}\n", ino.0);
        text.extend(paths.iter().map(|path| format!("  path: {}\n", plain(path.display()))));
        for (kind, ranges) in [("corrupt", &found.corrupt), ("unreadable", &found.unreadable)] {
            let ranges = ranges.iter().map(|Range { start, end }| (start, end - start));
            value[kind] =
                ranges.clone().map(|(at, len)| json!({ "offset": at, "bytes": len })).collect();
            text.extend(ranges.map(|(at, len)| format!("  {kind}: {len} bytes at offset {at}\n")));
        }
        text.extend(error.map(|error| format!("  failed: {error}\n")));
        if self.is_json {
            self.problems.push(value);
            return Ok(());
        }
        self.progress.erase();
        output::put(text.as_bytes())
    }

    /// Returns the exit code, in which `failed` stands for errors, and the JSON. Without that, it
    /// prints the totals.
    pub(crate) fn finish(mut self, failed: u8) -> Result<(u8, Value), Failure> {
        self.progress.erase();
        let Found { protected, unprotected, added, .. } = self.totals;
        let value = json!({
            "files": self.files,
            "protected_bytes": protected,
            "unprotected_bytes": unprotected,
            "added_bytes": added,
            "problems": self.problems,
        });
        let [protected, unprotected, added] = [protected, unprotected, added].map(size::show);
        let files = plural(self.files, "file");
        let mut text =
            format!("{files}: {protected} protected ({added} added), {unprotected} unprotected\n");
        let remedy = "with bad data; replace it, or read what is left with mount -o ro,noverify";
        let mut status = 0;
        for (count, code, what) in [(self.bad, ERRORS, remedy), (self.failed, failed, "failed")] {
            if count > 0 {
                text.extend([&plural(count, "file"), " ", what, "\n"]);
                status |= code;
            }
        }
        output::put(if self.is_json { &[] } else { text.as_bytes() }).map(|()| (status, value))
    }
}

/// The mount of `path`, if it serves this caller's calls and its volume has the feature.
pub(crate) fn open(path: &Path, rate: Option<NonZeroU64>) -> Result<Files, Failure> {
    let volume = volume_of(path)?;
    let served = volume.checksums(ROOT, 0..0, ChecksumAction::Verify);
    match served.and_then(|_| volume.identity()).map_err(failure(path))?.has_checksums {
        true => Ok(Files::new(volume, rate)),
        false => Err(failure(path)(Error::NotSupported)),
    }
}
