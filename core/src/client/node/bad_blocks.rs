//! The bad blocks that the mount has met: their reports to the leader, and their log entries.
//!
//! ```text
//!   failed read --> Due --> Sent --> Listed ---+ a new leader, or another failed read
//!                    ^       | |               |
//!                    +-------+ +---> Dismissed +--> Due
//!            busy, or a new leader
//! ```
//!
//! # Invariants
//!
//! * A block is logged once, and only if no stale root can explain the failure: the device failed
//!   the read, the checksum was valid, the read failed under a confirmed root, or the leader found
//!   the block in use.
//! * Every leader that supports it gets a report of each block that an earlier one has listed.
//! * A block is reported to one leader at most once in [`REPORT_INTERVAL`], unless it was busy.

use super::Lifecycle;
use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use crate::error::Error;
use crate::format::bad_block::{BadBlock, Cause};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ClientRequest, Verdict};
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// Number of blocks that are remembered.
const ENTRIES_MAX: usize = 32;
/// The minimum time between two reports of a block.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The delay of a report that the leader could not check.
const BUSY_DELAY: Duration = Duration::from_secs(1);
/// The number of times that this delay doubles.
const BUSY_DOUBLINGS: u8 = 6;

/// The state of a block's report, in the order in which entries are evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Report {
    Dismissed,
    Listed,
    Due,
    Sent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Log {
    /// A stale root may explain the failure.
    Unconfirmed,
    Due,
    Done,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    bad: BadBlock,
    report: Report,
    not_before: Instant,
    /// Consecutive times that the leader was busy.
    refusals: u8,
    log: Log,
}

impl Entry {
    /// Marks the block as bad. Returns 1 if that is new.
    fn confirm(&mut self) -> u64 {
        let is_new = self.log == Log::Unconfirmed;
        self.log = if is_new { Log::Due } else { self.log };
        is_new.into()
    }
}

/// The blocks whose reads have failed, oldest first.
#[derive(Default)]
pub(super) struct BadBlocks(Vec<Entry, ENTRIES_MAX>);

impl BadBlocks {
    /// Records a failed read.
    fn add(&mut self, bad: BadBlock) -> &mut Entry {
        let is_it = |entry: &Entry| (entry.bad.blkno, entry.bad.seq) == (bad.blkno, bad.seq);
        let at = self.0.iter().position(is_it).unwrap_or_else(|| {
            if self.0.is_full() {
                let value = |at: &usize| (self.0[*at].report, self.0[*at].log == Log::Due);
                self.0.remove((0..ENTRIES_MAX).min_by_key(value).expect("it is full"));
            }
            let (report, log) = (Report::Due, Log::Unconfirmed);
            self.0.extend([Entry { bad, report, not_before: Instant(0), refusals: 0, log }]);
            self.0.len() - 1
        });
        let entry = &mut self.0[at];
        (entry.bad, entry.report) = (bad, entry.report.max(Report::Due));
        entry
    }

    fn sent(&mut self) -> Option<&mut Entry> {
        self.0.iter_mut().find(|entry| entry.report == Report::Sent)
    }

    /// Called for a session with a new leader, which has none of the reports.
    pub(super) fn on_new_leader(&mut self) {
        for entry in self.0.iter_mut().filter(|entry| entry.report != Report::Dismissed) {
            mutant!(BadBlockNotReportedAgain if entry.report == Report::Listed => continue);
            (entry.report, entry.not_before) = (Report::Due, Instant(0));
        }
    }

    /// A bad block for the log. Each is returned once.
    pub(super) fn poll_log(&mut self) -> Option<BadBlock> {
        let entry = self.0.iter_mut().find(|entry| entry.log == Log::Due)?;
        entry.log = Log::Done;
        Some(entry.bad)
    }

    /// Takes the failed reads of the reader and the compactor.
    pub(super) fn collect(&mut self, mount: Conditions, engine: &mut Engine<'_>) {
        while let Some(bad) =
            engine.reader.poll_bad_block().or_else(|| engine.compactor.poll_bad_block())
        {
            self.record(bad, mount, engine);
        }
    }

    /// Records a failed read.
    pub(super) fn record(&mut self, bad: BadBlock, mount: Conditions, engine: &mut Engine<'_>) {
        let entry = self.add(bad);
        // A snapshot's root is never stale.
        if mount.is_serverless || bad.cause == Cause::Unreadable || bad.cause.is_in_contents() {
            engine.counters.bad_blocks += entry.confirm();
        }
    }

    /// Called when a read of the reader has failed for good, which excludes a stale root.
    pub(super) fn on_read_failed(
        &mut self,
        error: &Error,
        mount: Conditions,
        engine: &mut Engine<'_>,
    ) {
        let Some((blkno, _)) = Cause::of(error) else { return };
        self.collect(mount, engine);
        let mut entries = self.0.iter_mut();
        if let Some(entry) = entries.rfind(|entry| entry.bad.blkno == blkno) {
            engine.counters.bad_blocks += entry.confirm();
        }
    }

    /// Sends the next report, if one is due.
    pub(super) fn send_report(
        &mut self,
        now: Instant,
        mount: Conditions,
        link: &mut Link<'_>,
    ) -> Next {
        mutant!(BadBlockNotReported => return Next::Idle);
        let may_report = mount.lifecycle == Lifecycle::Mounted;
        let due = self.0.iter_mut().filter(|entry| may_report && entry.report == Report::Due);
        let Some(entry) = due.min_by_key(|entry| entry.not_before) else { return Next::Idle };
        if now < entry.not_before {
            return Next::At(entry.not_before);
        }
        // The session takes one report at a time, so the next waits for an answer.
        if link.send(&ClientRequest::ReportBadBlock(entry.bad)) {
            entry.report = Report::Sent;
        }
        Next::Idle
    }

    /// Handles the answer to a report.
    pub(super) fn on_verdict(
        &mut self,
        now: Instant,
        answer: Result<Verdict, ErrorCode>,
        engine: &mut Engine<'_>,
    ) {
        let Some(entry) = self.sent() else { return };
        let (report, delay, is_in_use) = match answer {
            Ok(verdict @ (Verdict::Lost | Verdict::Recoverable)) => {
                entry.bad.is_recovered = verdict == Verdict::Recoverable;
                (Report::Listed, REPORT_INTERVAL, true)
            }
            Err(ErrorCode::TooMany) => (Report::Listed, REPORT_INTERVAL, true),
            // This host's path has returned bad data.
            Ok(Verdict::Valid) => (Report::Dismissed, REPORT_INTERVAL, true),
            Err(ErrorCode::Busy) => (Report::Due, BUSY_DELAY * (1 << entry.refusals), false),
            Ok(Verdict::Unused) | Err(_) => (Report::Dismissed, REPORT_INTERVAL, false),
        };
        (entry.report, entry.not_before) = (report, now.plus(delay));
        entry.refusals =
            if report == Report::Due { BUSY_DOUBLINGS.min(entry.refusals + 1) } else { 0 };
        if is_in_use {
            engine.counters.bad_blocks += entry.confirm();
        }
    }
}
