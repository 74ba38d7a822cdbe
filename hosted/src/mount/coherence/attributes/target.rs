//! The state of a [sync](super::sync): its target, its call, and its end.

use super::Tick;
use super::applied::Effect;
use super::request::{Kind, Writing};
use crate::fuse::{CachedAttributes, Values};
use outrider_core::client::op::Attr;
use outrider_core::mutant;

/// A sync in progress.
#[derive(Debug)]
pub(super) struct Sync {
    pub(super) began: Tick,
    pub(super) target: Option<Target>,
    pub(super) holds_writes: bool,
    pub(super) holds_reads: bool,
    /// It waits for something that may wait for a page.
    pub(super) is_blocked: bool,
    /// The client could not read the attributes.
    pub(super) has_failed: bool,
    /// What its last refresh has read back, once that has returned.
    pub(super) read_back: Option<Option<CachedAttributes>>,
}

/// The attributes that a sync gives the kernel.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target {
    pub(super) attr: Attr,
    /// They were read after this.
    pub(super) read_after: Tick,
    /// The client had parked requests then.
    pub(super) has_parked: bool,
    /// The beginning of their last grace period.
    pub(super) grace: Option<Tick>,
    pub(super) was_pushed: bool,
    /// The kernel's attributes may have changed since the refresh began.
    pub(super) is_disturbed: bool,
}

/// The end of a sync.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ended {
    pub(super) outcome: Outcome,
    /// It serves the requests that have arrived up to this.
    pub(super) read_after: Tick,
    /// No reply has changed the kernel's attributes since.
    pub(super) is_current: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    /// The kernel has these attributes.
    Synced(Attr),
    /// The file has these, but a parked resize keeps them from the kernel.
    Parked(Attr),
    /// The mount cannot reach the file.
    Failed,
}

/// A refresh that has not returned.
#[derive(Debug)]
pub(super) struct Refresh {
    /// Its sync, by the beginning.
    pub(super) sync: Tick,
    /// The size that it has pushed.
    pub(super) pushed: Option<u64>,
    /// The count of the file's page reads at its start, unless the kernel had pages then.
    pub(super) page_reads: Option<u64>,
}

impl Refresh {
    /// Whether its thread may still clear cached data below this end.
    pub(super) fn may_clear(&self, end: u64) -> bool {
        self.pushed.is_some_and(|size| size < end)
    }
}

/// A write or a resize without a reply.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) thread: u32,
    pub(super) kind: Kind,
    /// The end to which it raises the size, and when its result arrived.
    pub(super) result: Option<(u64, Tick)>,
    /// It waits for offline data.
    pub(super) is_paused: bool,
}

impl Sync {
    /// A sync, which may begin with the result of a request that has arrived at this tick.
    pub(super) fn new(began: Tick, result: Option<(Attr, Tick)>) -> Sync {
        Sync {
            began,
            target: result.map(|(attr, arrived)| Target::new(attr, arrived, false)),
            holds_writes: false,
            holds_reads: false,
            is_blocked: false,
            has_failed: false,
            read_back: None,
        }
    }

    /// A reply with this effect is about to be written.
    pub(super) fn on_effect(&mut self, effect: Effect) {
        mutant!(OldTargetPushed => return);
        self.target.take_if(|target| !effect.keeps(target.values()));
    }

    /// A reply with this effect has been applied, at an unknown time.
    pub(super) fn on_applied(&mut self, effect: Effect) {
        if self.target.is_some_and(|target| !effect.keeps(target.values())) {
            self.disturb();
        }
    }

    pub(super) fn disturb(&mut self) {
        if let Some(target) = &mut self.target {
            target.is_disturbed = true;
        }
    }
}

impl Target {
    pub(super) fn new(attr: Attr, read_after: Tick, has_parked: bool) -> Target {
        Target { attr, read_after, has_parked, grace: None, was_pushed: false, is_disturbed: false }
    }

    pub(super) fn values(&self) -> Values {
        Values::from(&self.attr)
    }

    /// Whether these are its attributes. The kernel shows other owners than it has if the mount
    /// point maps ids, so after a push the time of the last change stands for them.
    pub(super) fn is_shown_by(&self, cached: &CachedAttributes) -> bool {
        let has_ctime = self.was_pushed && cached.ctime == self.attr.ctime;
        let is_same = cached.values == self.values();
        !self.is_disturbed && (is_same || has_ctime && cached.values.size == self.attr.size)
    }

    pub(super) fn is_parked(&self, change: &Change) -> bool {
        change.result.is_none() && (self.has_parked || change.is_paused)
    }

    /// Whether a write in progress ends beyond the file's end.
    pub(super) fn is_exceeded_by(&self, change: &Change) -> bool {
        let size = self.attr.size;
        let is_misplaced =
            matches!(change.kind, Kind::Write { at, how: Writing::Append, .. } if size < at);
        let is_truncated =
            change.result.is_some_and(|(end, at)| size < end && at < self.read_after);
        (is_misplaced || is_truncated) && !self.is_parked(change)
    }
}
