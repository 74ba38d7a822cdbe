//! Read-only leader discovery, for mounts and other nodes that are not voters.
//!
//! # Invariants
//!
//! * `leader` is only ever a leader in the `Listening` state, and is `None` if a later term has
//!   been elected: a connection attempt would fail or reach a deposed leader.
//! * An invalid or unreadable block counts as no leader. This is safe because a watcher makes no
//!   election decisions. A block's statement about a finished term stays true however old it is.
//! * While `polling` is set, the watcher scans once per interval, however often it is polled. The
//!   interval starts short and grows to `scan_ms`, or beyond while the device fails. Otherwise the
//!   watcher starts no scan.
//! * A leader is *seen to write* if its block differs from `first`, the version read when polling
//!   began. On a copy of the device, the block of the original's leader never changes.
//!
//! The watcher does not check whether the leader is reachable over the network.

use super::Slots;
use super::scan::{Scan, ScanBlocks, SlotView};
use super::servers::published_voters;
use super::timing::{FAST_POLL_DOUBLINGS, Timing, TimingError, ms};
use crate::arena::{Arena, ArenaFull};
use crate::format::Term;
use crate::format::block::Volume;
use crate::format::quorum::{Incarnation, SLOTS, Slot, SlotRecord, State};
use core::time::Duration;
use outrider_hal::{BlockNo, BlockRequest, Completion, Endpoint, Instant};

/// Number of scans at each interval before it doubles. The fast intervals cover a clean handover,
/// which takes a few I/Os. The others cover a failover, which takes a lease. A caller is waiting in
/// both cases.
const SCANS_PER_FAST_INTERVAL: u32 = 4;
const SCANS_PER_INTERVAL: u32 = 8;

/// A leader that accepts connections, according to its quorum block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// Its term.
    pub term: Term,
    /// The endpoint at which it listens.
    pub endpoint: Endpoint,
    /// Sequence number of its quorum block. Increases while the leader is alive.
    pub seq: u64,
    /// The leader's incarnation.
    pub incarnation: Incarnation,
}

/// Polls the quorum blocks to find the leader.
pub struct Watcher<'m> {
    timing: Timing,
    scan: Scan<'m>,
    polling: bool,
    /// Scans started since polling began.
    scans: u32,
    failures: u32,
    leader: Option<Leader>,
    /// The first version read from each slot since polling began.
    first: [Option<Version>; SLOTS],
}

/// Identifies one version of a slot's block; `None` is the blank block.
type Version = Option<(u64, Incarnation)>;

/// The buffers of a [`Watcher`]: one block per slot.
pub struct WatcherBlocks<'m>(ScanBlocks<'m>);

impl<'m> WatcherBlocks<'m> {
    /// Carves the buffers from `arena`.
    pub fn carve(arena: &mut Arena<'m>) -> Result<WatcherBlocks<'m>, ArenaFull> {
        Ok(WatcherBlocks(ScanBlocks::carve(arena)?))
    }
}

impl<'m> Watcher<'m> {
    /// Number of tags that the watcher uses, starting at `tag_base`.
    pub const TAGS: u64 = SLOTS as u64;

    /// Creates a watcher for the quorum area at `base` with the configured slots `voters`. Polling
    /// starts immediately.
    pub fn new(
        volume: Volume,
        base: BlockNo,
        voters: Slots,
        timing: Timing,
        tag_base: u64,
        blocks: WatcherBlocks<'m>,
    ) -> Result<Watcher<'m>, TimingError> {
        timing.validate()?;
        let scan = Scan::new(volume, base, voters, &timing, tag_base, blocks.0);
        Ok(Watcher {
            timing,
            scan,
            polling: true,
            scans: 0,
            failures: 0,
            leader: None,
            first: [None; SLOTS],
        })
    }

    /// Starts polling for a leader.
    pub fn start_polling(&mut self) {
        if !self.polling {
            (self.scans, self.first) = (0, [None; SLOTS]);
        }
        self.polling = true;
    }

    /// Stops polling. Used while the caller has a leader.
    pub fn stop_polling(&mut self) {
        self.polling = false;
    }

    /// Returns true if the watcher is polling.
    #[must_use]
    pub fn is_polling(&self) -> bool {
        self.polling
    }

    /// Returns the newest listening leader as of the last complete scan. May change with each
    /// completion and with [`poll_request`](Self::poll_request).
    #[must_use]
    pub fn leader(&self) -> Option<Leader> {
        self.leader
    }

    /// Returns true if the leader's block has changed since polling began.
    #[must_use]
    pub fn has_written(&self, leader: &Leader) -> bool {
        let first = Slot::new(leader.term.slot()).and_then(|slot| self.first[slot.index()]);
        first.is_some_and(|first| first != Some((leader.seq, leader.incarnation)))
    }

    /// Returns true if the slot's block has changed since polling began, whichever voter wrote it.
    #[must_use]
    pub fn is_written(&self, slot: Slot) -> bool {
        let versions = self.first[slot.index()].zip(self.version(slot));
        versions.is_some_and(|(first, last)| first != last)
    }

    /// Returns true if the last complete scan found no running voter: each slot is blank, is
    /// stopped, or has been unchanged for a full lease (or for `timeout`, if that is shorter). An
    /// unreadable block is assumed to be unwritable too.
    #[must_use]
    pub fn sees_no_running_voter(&self, timeout: Duration) -> bool {
        let is_quiet = |slot: Slot| {
            let lease_ms = match self.scan.view(slot) {
                SlotView::Unread => return false,
                SlotView::Blank | SlotView::Unreadable(_) => return true,
                SlotView::Valid(record) if record.state == State::Stopped => return true,
                SlotView::Valid(record) => record.lease_ms,
                SlotView::Invalid(_) => self.timing.lease_ms,
            };
            let quiet = self.timing.window(lease_ms).min(timeout);
            self.scan.unchanged_since(slot).is_some_and(|at| at.plus(quiet) <= self.scan.began())
        };
        self.scan.is_idle() && Slot::ALL.into_iter().all(is_quiet)
    }

    /// Returns true if the last scan is complete and started after `at`.
    #[must_use]
    pub fn has_read_since(&self, at: Instant) -> bool {
        self.scan.is_idle() && at < self.scan.began()
    }

    /// Returns true if the last scan proves that the slot's block has not changed since `at`.
    #[must_use]
    pub fn is_unchanged_since(&self, slot: Slot, at: Instant) -> bool {
        let since = self.scan.unchanged_since(slot);
        self.scan.view(slot).is_known() && since.is_some_and(|since| since <= at)
    }

    fn version(&self, slot: Slot) -> Option<Version> {
        match self.scan.view(slot) {
            SlotView::Blank => Some(None),
            SlotView::Valid(record) => Some(Some((record.seq, record.incarnation))),
            SlotView::Unread | SlotView::Invalid(_) | SlotView::Unreadable(_) => None,
        }
    }

    /// Returns the result of the last read of `slot`.
    #[must_use]
    pub fn view(&self, slot: Slot) -> &SlotView {
        self.scan.view(slot)
    }

    /// Returns true if a leader of term `since` or later is seen to have shut down with no client
    /// recorded. A client that was admitted in `since` or earlier and sends no new greeting is then
    /// permanently removed from the records, whichever voter leads now or next. See case 40a of
    /// `docs/internals/proofs/sessions.md`.
    #[must_use]
    pub fn is_vacated(&self, since: Term) -> bool {
        let mut records = Slot::ALL.iter().filter_map(|slot| self.scan.view(*slot).record());
        records.any(|record| record.vacant && record.held >= since)
    }

    /// Handles the completion of one of the watcher's requests.
    pub fn handle_completion(&mut self, now: Instant, done: Completion<'m>) {
        if self.scan.handle_completion(now, done) {
            self.on_scan();
        }
    }

    fn on_scan(&mut self) {
        for slot in Slot::ALL {
            let first = self.first[slot.index()].or(self.version(slot));
            self.first[slot.index()] = first;
        }
        let failed = |slot: &Slot| matches!(self.scan.view(*slot), SlotView::Unreadable(_));
        let failing = Slot::ALL.iter().all(failed);
        self.failures = if failing { self.failures.saturating_add(1) } else { 0 };
        self.leader = self.newest();
        let records = Slot::ALL.iter().filter_map(|slot| self.scan.view(*slot).record());
        if let Some(voters) = published_voters(0, records) {
            self.scan.set_awaited(voters);
        }
    }

    /// Returns the next request to submit: at most [`SLOTS`] reads per interval.
    pub fn poll_request(&mut self, now: Instant) -> Option<BlockRequest<'m>> {
        if self.scan.expire(now) {
            self.on_scan();
        }
        if self.scan.is_idle() && self.poll_timeout().is_some_and(|due| due <= now) {
            self.scan.begin(now);
            self.scans = self.scans.saturating_add(1);
        }
        self.scan.poll_request()
    }

    /// Returns the time at which [`poll_request`](Self::poll_request) must be called again.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        if !self.polling {
            return None;
        }
        if !self.scan.is_idle() {
            return self.scan.deadline();
        }
        if self.scan.number() == 0 {
            return Some(Instant::default());
        }
        let interval = match self.scans.checked_sub(SCANS_PER_FAST_INTERVAL * FAST_POLL_DOUBLINGS) {
            None => self.timing.fast_poll(self.scans / SCANS_PER_FAST_INTERVAL),
            Some(scans) => self.timing.backoff(1 + scans / SCANS_PER_INTERVAL),
        };
        let interval = interval.min(ms(self.timing.scan_ms));
        let interval = interval.max(self.timing.backoff(self.failures));
        Some(self.scan.began().plus(interval))
    }

    fn newest(&self) -> Option<Leader> {
        let records = Slot::ALL.iter().filter_map(|slot| self.scan.view(*slot).record());
        let newest = records.max_by_key(|record| record.held)?;
        match newest.state {
            State::Listening => {
                let SlotRecord { held: term, seq, incarnation, .. } = *newest;
                Some(Leader { term, endpoint: newest.endpoint?, seq, incarnation })
            }
            // A new claim in the slot means that the term it held has ended.
            State::Idle | State::Claiming | State::Elected | State::Resigned | State::Stopped => {
                None
            }
        }
    }
}
