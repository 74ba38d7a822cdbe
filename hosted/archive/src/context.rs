//! What the activities of one agent share.

use crate::error::Error;
use crate::parallel::{Semaphore, lock};
use crate::partial::Partials;
use crate::record::WINDOW_BYTES_MAX;
use crate::report::Report;
use crate::store::Store;
use crate::volume::{Ino, Volume};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

/// The policy's parameters. The options of `run` explain them.
#[derive(Debug, Clone)]
pub(crate) struct Policy {
    pub(crate) high: u8,
    pub(crate) low: u8,
    pub(crate) pin_limit: u8,
    pub(crate) settle_ms: u64,
    pub(crate) catalog_ms: u64,
    pub(crate) sweep_ms: u64,
    pub(crate) retry_ms: u64,
    pub(crate) retry_file_ms: u64,
    pub(crate) min_resident_ms: u64,
    pub(crate) space_timeout_ms: u64,
    pub(crate) stage_timeout_ms: Option<u64>,
    pub(crate) threads: usize,
    pub(crate) stage_threads: usize,
    pub(crate) window_bytes: u64,
    /// The most inodes that each source adds to one catalog.
    pub(crate) catalog_inodes: usize,
    /// The target may be a replica of the agent's.
    pub(crate) is_other_target: bool,
}

impl Policy {
    /// For the commands that do not follow the feeds.
    pub(crate) fn with_threads(threads: usize) -> Policy {
        Policy {
            high: 100,
            low: 100,
            pin_limit: 100,
            settle_ms: 0,
            catalog_ms: 0,
            sweep_ms: u64::MAX,
            retry_ms: 0,
            retry_file_ms: 0,
            min_resident_ms: 0,
            space_timeout_ms: 0,
            stage_timeout_ms: None,
            threads,
            stage_threads: threads,
            window_bytes: WINDOW_BYTES_MAX,
            catalog_inodes: 5000,
            is_other_target: false,
        }
    }
}

pub(crate) struct Context<'a> {
    pub(crate) volume: &'a dyn Volume,
    pub(crate) store: &'a dyn Store,
    pub(crate) policy: Policy,
    /// Bounds the windows in memory that are being copied or verified.
    pub(crate) transfers: Semaphore,
    /// The same for those that are compared before a release, which must not wait for copies.
    pub(crate) comparisons: Semaphore,
    /// The files whose release is in progress.
    pub(crate) releasing: Mutex<BTreeSet<Ino>>,
    pub(crate) is_stopping: AtomicBool,
    /// The volume has passed the high watermark, and not yet come down to the low one.
    pub(crate) is_pressed: AtomicBool,
    /// A stage has found no space.
    pub(crate) is_starved: AtomicBool,
    /// The usage that would show the last releases, and since when it is awaited.
    pub(crate) expected_usage: Mutex<Option<(u64, Option<u64>)>>,
    /// The bytes below the high watermark that staging ahead may still take.
    pub(crate) room: AtomicU64,
    /// A user's release waits for a catalog.
    pub(crate) is_catalog_wanted: AtomicBool,
    /// When each file was last wanted or staged, for those that must not be released yet.
    pub(crate) in_use: Mutex<BTreeMap<Ino, u64>>,
    /// Staged files. The next catalog takes them without waiting for the feed.
    pub(crate) staged: Mutex<BTreeSet<Ino>>,
    pub(crate) partials: Partials,
    /// How far the wall clock is ahead of the monotonic one.
    pub(crate) skew_ms: AtomicI64,
    report: Mutex<Report>,
}

impl<'a> Context<'a> {
    pub(crate) fn new(volume: &'a dyn Volume, store: &'a dyn Store, policy: Policy) -> Context<'a> {
        Context {
            volume,
            store,
            transfers: Semaphore::new(policy.threads),
            comparisons: Semaphore::new(policy.threads),
            releasing: Mutex::default(),
            policy,
            is_stopping: AtomicBool::new(false),
            is_pressed: AtomicBool::new(false),
            is_starved: AtomicBool::new(false),
            expected_usage: Mutex::default(),
            room: AtomicU64::new(0),
            is_catalog_wanted: AtomicBool::new(false),
            in_use: Mutex::default(),
            staged: Mutex::default(),
            partials: Partials::default(),
            skew_ms: AtomicI64::new(0),
            report: Mutex::default(),
        }
    }

    /// Takes bytes of `room`, if it has that many.
    pub(crate) fn take_room(&self, bytes: u64) -> bool {
        let rest = |room: u64| room.checked_sub(bytes);
        self.room.try_update(Ordering::Relaxed, Ordering::Relaxed, rest).is_ok()
    }

    /// Has the next catalog take a file, if there is room in it.
    pub(crate) fn add_staged(&self, ino: Ino) {
        let mut staged = lock(&self.staged);
        if staged.len() < self.policy.catalog_inodes {
            staged.insert(ino);
        }
    }

    /// The wall clock at a time of the monotonic clock.
    pub(crate) fn wall_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_add_signed(self.skew_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn add_problem(&self, now_ms: u64, ino: Ino, error: &Error) {
        self.report().add_problem(self.wall_ms(now_ms), ino, error);
    }

    pub(crate) fn report(&self) -> MutexGuard<'_, Report> {
        lock(&self.report)
    }
}
