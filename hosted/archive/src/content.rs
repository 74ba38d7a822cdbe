//! The content of an online file as windows, and the rewriting of a copy's objects from it.
//!
//! # Invariants
//!
//! * An object is rewritten only with bytes that have the recorded hash.

use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::names::{self, Hash};
use crate::objects::put_verified;
use crate::record::{Record, Window, bytes_of};
use crate::store::Origin;
use crate::volume::{Ino, Reader, Stat, data_ranges};
use bytes::Bytes;
use outrider_util::polling::Polling;
use rustix::io::Errno;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub(crate) const CHANGED: Error = Error::Volume { call: "copy a file", errno: Errno::STALE };

pub(crate) fn stat_of_version(cx: &Context<'_>, ino: Ino, version: u64) -> Result<Stat> {
    Some(cx.volume.stat(ino)?).filter(|stat| stat.version == version).ok_or(CHANGED)
}

/// Divides a file's data into the ranges of each window.
pub(crate) fn layout(cx: &Context<'_>, ino: Ino, stat: &Stat) -> Result<Vec<Vec<Range<u64>>>> {
    let (mut windows, mut room) = (Vec::<Vec<Range<u64>>>::new(), 0);
    for mut range in data_ranges(cx.volume, ino, &(0..stat.size), false)? {
        while !range.is_empty() {
            if room == 0 {
                windows.push(Vec::new());
                room = cx.policy.window_bytes;
            }
            let len = room.min(range.end - range.start);
            let last = windows.len() - 1;
            windows[last].push(range.start..range.start + len);
            (range.start, room) = (range.start + len, room - len);
        }
    }
    Ok(windows)
}

pub(crate) fn read(cx: &Context<'_>, reader: &Reader<'_>, ranges: &[Range<u64>]) -> Result<Bytes> {
    if cx.is_stopping.load(Ordering::Relaxed) {
        return Err(Error::Deposed);
    }
    let (mut data, mut at) = (vec![0; bytes_of(ranges) as usize], 0);
    for range in ranges {
        let len = (range.end - range.start) as usize;
        reader(range.start, &mut data[at..at + len])?;
        at += len;
    }
    Ok(data.into())
}

/// `None` if a program does not give up its lease on the file within a second.
fn open_to_rewrite<'a>(cx: &Context<'a>, ino: Ino) -> Result<Option<Reader<'a>>> {
    let polling = Polling::start(Duration::from_secs(1), Duration::from_millis(50));
    loop {
        match cx.volume.open(ino, Origin::Cache) {
            Err(error) if error.is_leased() && polling.pause() => {}
            Err(error) if error.is_leased() => return Ok(None),
            opened => return opened.map(Some),
        }
    }
}

/// Rewrites a window's object from the file. Returns false if the file no longer has that data
/// online, or stays leased.
pub(crate) fn rewrite_window(
    cx: &Context<'_>,
    ino: Ino,
    record: &Record,
    window: &Window,
) -> Result<bool> {
    let attempt = || {
        stat_of_version(cx, ino, record.version)?;
        for range in &window.ranges {
            if !data_ranges(cx.volume, ino, range, true)?.is_empty() {
                return Ok(false);
            }
        }
        let Some(reader) = open_to_rewrite(cx, ino)? else { return Ok(false) };
        let data = read(cx, &reader, &window.ranges)?;
        if Hash::of(&data) != window.blake3 {
            return Ok(false);
        }
        put_verified(cx.store, &record.id.object(window.start()), &data).map(|()| true)
    };
    Ok(unless_stale(cx.transfers.with_permit(attempt))?.unwrap_or(false))
}

/// Rewrites a copy's list from the file, which must be wholly online, and returns its windows.
pub(crate) fn rewrite_list(
    cx: &Context<'_>,
    ino: Ino,
    record: &Record,
) -> Result<Option<Vec<Window>>> {
    let attempt = || {
        let stat = stat_of_version(cx, ino, record.version)?;
        if stat.offline_blocks > 0 {
            return Ok(None);
        }
        let Some(reader) = open_to_rewrite(cx, ino)? else { return Ok(None) };
        let mut windows = Vec::new();
        for ranges in layout(cx, ino, &stat)? {
            windows.push(Window { blake3: Hash::of(&read(cx, &reader, &ranges)?), ranges });
        }
        let list = Bytes::from(names::json(&windows));
        if Hash::of(&list) != record.blake3 {
            return Ok(None);
        }
        put_verified(cx.store, &record.id.object("list"), &list).map(|()| Some(windows))
    };
    Ok(unless_stale(cx.transfers.with_permit(attempt))?.flatten())
}
