//! Copying one file to the target.
//!
//! # Invariants
//!
//! * A file gets a record only after each object was read back, and only if it still had the
//!   sealed version after its last byte was read.

use crate::content::{CHANGED, layout, read, stat_of_version};
use crate::context::Context;
use crate::doubt;
use crate::error::{Error, Result, unless_stale};
use crate::names::{self, Hash, Serial};
use crate::parallel;
use crate::partial::Partial;
use crate::record::{Access, Attributes, MARKER, Record, STRANDED, Window};
use crate::report::{Activity, log};
use crate::state::Term;
use crate::store::Origin;
use crate::volume::{Ino, Reader};
use bytes::Bytes;
use rustix::fs::FileType;
use std::ops::Range;

/// Windows of one file that are transferred at a time.
const STREAMS: usize = 4;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Job {
    pub(crate) ino: Ino,
    pub(crate) begun: Serial,
}

/// Copies a file unless its version has a copy, which it mends if that is in doubt. Returns whether
/// it has one now. A file that changes meanwhile is left for its next entry in the feed. After a
/// transient error, the same job goes on where it was.
pub(crate) fn copy(cx: &Context<'_>, job: Job) -> Result<bool> {
    let mut partial = cx.partials.take(job.ino, job.begun);
    let result = update(cx, job, &mut partial).and_then(|has_copy| {
        if let Some(abandoned) = &partial {
            abandoned.discard(cx.volume, cx.store, cx.policy.threads)?;
        }
        Ok(has_copy)
    });
    if let Some(partial) = partial.filter(|_| result.as_ref().is_err_and(Error::is_transient)) {
        cx.partials.keep(partial);
    }
    result
}

/// Leaves in `partial` a copy that has got no record.
fn update(cx: &Context<'_>, job: Job, partial: &mut Option<Partial>) -> Result<bool> {
    let (volume, ino) = (cx.volume, job.ino);
    let mut attempt = || {
        let (stat, attributes) = (volume.stat(ino)?, Attributes::list(volume, ino)?);
        let has_data = stat.kind() == FileType::RegularFile && stat.size > 0;
        let version = match has_data {
            true if attributes.records.contains(&stat.version) => {
                if attributes.bad.contains(&stat.version) {
                    let record = Record::read(volume, ino, stat.version)?.ok_or(CHANGED)?;
                    match doubt::mend(cx, ino, &record) {
                        // It stays marked. A retry would read the whole copy in vain.
                        Err(error @ Error::Object { .. }) if stat.offline_blocks > 0 => {
                            log(&format!("inode {ino}: {error}"));
                        }
                        result => result?,
                    }
                }
                Some(stat.version)
            }
            true if stat.nlink > 0 && stat.offline_blocks > 0 => {
                return Err(Error::Refused(STRANDED.into()));
            }
            true if stat.nlink > 0 && ino != volume.lock_file() => {
                if !attributes.has_marker {
                    volume.create_xattr(ino, MARKER, &[])?;
                }
                Some(copy_version(cx, job, &attributes, partial)?)
            }
            true => None,
            false => Some(stat.version),
        };
        version.map_or(Ok(()), |version| attributes.remove_older(volume, ino, version))?;
        attributes.remove_retries(volume, ino)?;
        Ok(has_data && version.is_some())
    };
    Ok(unless_stale(attempt())?.unwrap_or(false))
}

fn copy_version(
    cx: &Context<'_>,
    job: Job,
    attributes: &Attributes,
    slot: &mut Option<Partial>,
) -> Result<u64> {
    let (volume, ino) = (cx.volume, job.ino);
    // Before the seal, since the holder of a lease may still have data to write.
    let reader = volume.open(ino, Origin::Cache)?;
    let version = volume.seal(ino)?;
    let stat = stat_of_version(cx, ino, version)?;
    if stat.size == 0 {
        return Err(CHANGED);
    }
    let access = Some(Access::read(volume, ino, &stat)?);
    if let Some(old) = slot.as_ref().filter(|old| old.version() != version) {
        old.discard(cx.volume, cx.store, cx.policy.threads)?;
        *slot = None;
    }
    let partial = match slot {
        Some(partial) => partial,
        None => {
            let content = (version, layout(cx, ino, &stat)?);
            slot.insert(Partial::open(volume, (ino, job.begun), content, attributes)?)
        }
    };
    put_windows(cx, ino, &reader, partial)?;
    let (id, windows) = (partial.id(), partial.windows());
    // A file that is all holes has had no check yet.
    stat_of_version(cx, ino, version)?;
    let bytes = windows.iter().map(Window::bytes).sum();
    let (list, blake3) = match &windows[..] {
        [only] if bytes == stat.size => (false, only.blake3),
        _ => {
            let list = Bytes::from(names::json(&windows));
            partial.put(cx.store, &id.object("list"), &list)?;
            (true, Hash::of(&list))
        }
    };
    let record =
        Record { id, version, size: stat.size, mtime: stat.mtime, bytes, list, blake3, access };
    // A successor may take this copy for abandoned.
    Term(job.begun.term).check(volume)?;
    if volume.create_xattr(ino, &Record::attribute(version), &names::json(&record))? {
        let mut report = cx.report();
        report.counters.copied_files += 1;
        report.counters.copied_bytes += bytes;
        drop(report);
        slot.take().map_or(Ok(()), |recorded| recorded.remove_attribute(volume))?;
    }
    Ok(version)
}

fn put_windows(cx: &Context<'_>, ino: Ino, reader: &Reader<'_>, partial: &Partial) -> Result<()> {
    let put = |(index, ranges): &(usize, &[Range<u64>])| {
        cx.transfers.with_permit(|| {
            let data = read(cx, reader, ranges)?;
            stat_of_version(cx, ino, partial.version())?;
            partial.put_window(cx.volume, cx.store, *index, &data)
        })
    };
    let mut remaining = &partial.remaining()[..];
    // After an error, one window shows whether the target works again.
    if let Some((first, rest)) = remaining.split_first().filter(|_| partial.is_begun()) {
        put(first)?;
        cx.report().set_error(Activity::Copy, None);
        remaining = rest;
    }
    parallel::map(STREAMS.min(cx.policy.threads), remaining, put).map(drop)
}
