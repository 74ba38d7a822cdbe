//! A file with its copy, and the staging of one window.

use crate::context::Context;
use crate::error::{Error, Result};
use crate::objects;
use crate::record::{Record, Window, gaps};
use crate::store::Origin;
use crate::volume::{Ino, data_ranges};
use std::ops::Range;

/// Reads of a bad object before its waiters are refused.
const ATTEMPTS: usize = 3;
/// The most windows that are staged ahead of a reader.
const WINDOWS_AHEAD_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct File {
    pub(super) ino: Ino,
    pub(super) record: Record,
    pub(super) windows: Vec<Window>,
}

impl File {
    pub(super) fn read(cx: &Context<'_>, ino: Ino, record: Record) -> Result<File> {
        let windows = with_attempts(|| objects::windows(cx.store, &record))?;
        Ok(File { ino, record, windows })
    }

    /// The index of the window whose span has this offset.
    pub(super) fn index_of(&self, offset: u64) -> usize {
        self.windows.partition_point(|window| window.start() <= offset).saturating_sub(1)
    }

    /// A window's ranges with the holes around them. The spans cover the file.
    fn span(&self, index: usize) -> Range<u64> {
        let start = if index == 0 { 0 } else { self.windows[index].start() };
        start..self.windows.get(index + 1).map_or(self.record.size, Window::start)
    }

    /// The spans' number. A file that is one hole has a span, but no window.
    pub(super) fn spans(&self) -> usize {
        self.windows.len().max(1)
    }

    /// The windows to stage ahead of a program that waits at an offset: twice as many as it has
    /// read in sequence. Such a program waits at a window's start, behind windows that are online.
    pub(super) fn ahead_of(&self, cx: &Context<'_>, offset: u64) -> Result<Range<usize>> {
        let index = self.index_of(offset);
        let is_at_start = |window: &Window| offset < window.start() + window.bytes().div_ceil(8);
        if index == 0 || !is_at_start(&self.windows[index]) {
            return Ok(0..0);
        }
        let first = index.saturating_sub(WINDOWS_AHEAD_MAX / 2);
        let behind = self.span(first).start..self.span(index).start;
        let offline = data_ranges(cx.volume, self.ino, &behind, true)?;
        let first_read = offline.last().map_or(first, |last| self.index_of(last.end - 1) + 1);
        Ok(index + 1..self.windows.len().min(index + 1 + 2 * (index - first_read)))
    }

    /// Stages what is offline in a window's span.
    pub(super) fn stage(&self, cx: &Context<'_>, index: usize) -> Result<()> {
        let (volume, File { ino, record, .. }) = (cx.volume, self);
        let offline = data_ranges(volume, *ino, &self.span(index), true)?;
        let window = self.windows.get(index);
        let ranges = window.map_or(&[][..], |window| &window.ranges);
        let pieces = window.map(|window| window.pieces(&offline)).unwrap_or_default();
        // A rebuild that could not read the list has left the holes offline.
        for hole in offline.iter().flat_map(|part| gaps(part, ranges)) {
            volume.punch(*ino, record.version, hole)?;
        }
        let Some(window) = window.filter(|_| !pieces.is_empty()) else { return Ok(()) };
        let data = with_attempts(|| objects::window_data(cx.store, record, window, Origin::Cache))?;
        let pieces: Vec<(u64, &[u8])> =
            pieces.into_iter().map(|(at, of)| (at, &data[of])).collect();
        volume.stage(*ino, record.version, &pieces)?;
        cx.add_staged(*ino);
        let mut report = cx.report();
        report.counters.staged_bytes +=
            pieces.iter().map(|(_, data)| data.len() as u64).sum::<u64>();
        let good = [record.id.object(window.start()), record.id.object("list")];
        let is_about_others = |object: &String| !good.contains(object);
        report
            .problems
            .retain(|old| old.ino != *ino || old.object.as_ref().is_some_and(is_about_others));
        Ok(())
    }
}

/// Repeats a read whose object seemed bad, since the fault may have been on the way.
fn with_attempts<T>(read: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 1..ATTEMPTS {
        match read() {
            Err(Error::Object { .. }) => {}
            result => return result,
        }
    }
    read()
}
