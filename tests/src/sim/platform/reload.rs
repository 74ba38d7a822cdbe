//! Reloads of a simulated mount, and the file lock calls that outlast them.
//!
//! # Invariants
//!
//! * The new mount gets nothing from the old one but the saved records. Calls, results and
//!   invalidations stay, because they stand for the kernel.

use super::bad_disk::BadDiskPort;
use super::{Call, Platform, Running, Visibility, WriteFault};
use crate::model::{OpOutput, User};
use crate::sim::node::{Boot, Guest, Program};
use outrider_core::arena::Arena;
use outrider_core::client::node::{MountConfig, MountLimits};
use outrider_core::client::op::{KernelCheck, Op, OpError, ReplyTtl, RequestId};
use outrider_core::file_locks::FileLock;
use outrider_core::file_locks::client::LockCommand;
use outrider_core::format::item::Time;
use outrider_core::format::reload::Record;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_hal::Instant;
use outrider_hosted::mount::continuity;
use outrider_hosted::mount::rejoin::{Rejoin, RejoinCounters, RejoinPolicy};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::time::Duration;

/// What the kernel and the test keep while the mount's process is replaced.
struct Kept {
    waiting: VecDeque<(u64, Call)>,
    running: BTreeMap<u64, Running>,
    done: BTreeMap<u64, Result<OpOutput, OpError>>,
    reply_ttl: BTreeMap<u64, ReplyTtl>,
    invalidations: VecDeque<Invalidation>,
    threads: BTreeMap<u64, (u32, KernelCheck)>,
    ids: u64,
    visibility: Visibility,
    protected_regular: u8,
    has_stale_pages: bool,
    has_lost_overwrite: bool,
    write_fault: Option<WriteFault>,
    retry_limit: Duration,
    shortages: u64,
    bad_disk: Option<BadDiskPort>,
}

/// The saved state of a mount that rejoins.
struct SavedRejoin {
    policy: RejoinPolicy,
    times_left: usize,
    counters: RejoinCounters,
    records: Vec<continuity::Record>,
}

/// The program that takes over from a saved mount.
pub struct Successor {
    config: MountConfig,
    limits: MountLimits,
    records: Vec<(u64, Vec<u64>)>,
    rejoin: Option<SavedRejoin>,
    kept: RefCell<Option<Kept>>,
}

impl Platform {
    /// Starts a file lock call and returns its id.
    ///
    /// # Panics
    ///
    /// If the mount has no room for it.
    pub fn lock_file(&mut self, want: LockCommand, lock: &FileLock) -> u64 {
        self.ids += 1;
        let op = Op::Getattr { ino: lock.file.ino };
        let call = Call { user: User::ROOT, now: Time::default(), op, data: Vec::new() };
        self.running.insert(self.ids, Running::new(call));
        let id = RequestId(self.ids);
        match &mut self.rejoin {
            // The time is used only to submit an open, which waits for no timer.
            Some(rejoin) => rejoin.submit_file_lock(&mut self.mount, Instant(0), id, (want, *lock)),
            None => self.mount.submit_file_lock(id, want, lock).expect("there is room"),
        }
        self.ids
    }

    /// Saves the mount, if nothing prevents that. The node must then be
    /// [replaced](crate::sim::world::World::replace_process) at once.
    pub fn save(&mut self, limits: MountLimits) -> Option<Successor> {
        let mut records = Vec::new();
        let is_busy = |it: &Rejoin<'_>| !it.is_at_rest() || it.tracks_holders();
        if self.running.len() != self.mount.file_lock_calls()
            || self.rejoin.as_ref().is_some_and(is_busy)
        {
            return None;
        }
        let mut sink = |record: Record| {
            let mut fields = Vec::new();
            records.push((record.emit(&mut fields), fields));
        };
        self.mount.save(&mut sink).ok()?;
        let kept = Kept {
            waiting: take(&mut self.waiting),
            running: take(&mut self.running),
            done: take(&mut self.done),
            reply_ttl: take(&mut self.reply_ttl),
            invalidations: take(&mut self.invalidations),
            threads: take(&mut self.threads),
            ids: self.ids,
            visibility: self.visibility,
            protected_regular: self.protected_regular,
            has_stale_pages: self.has_stale_pages,
            has_lost_overwrite: self.has_lost_overwrite,
            write_fault: self.write_fault,
            retry_limit: self.retry_limit,
            shortages: self.shortages,
            bad_disk: self.bad_disk.take(),
        };
        let rejoin = self.rejoin.as_ref().map(|rejoin| {
            let mut records = Vec::new();
            rejoin.save(&mut records);
            let (policy, times_left) = (self.rejoin_policy, self.next_mounts.len());
            SavedRejoin { policy, times_left, counters: self.rejoin_counters(), records }
        });
        let config = *self.mount.config();
        Some(Successor { config, limits, records, rejoin, kept: Some(kept).into() })
    }
}

impl Program for Successor {
    fn region_bytes(&self) -> usize {
        // It uses its predecessor's memory.
        0
    }

    fn start(&self, mut boot: Boot) -> Box<dyn Guest> {
        let mut config = self.config;
        boot.entropy.fill(&mut config.secret);
        let mut arena = Arena::new(boot.region).expect("regions are aligned");
        let mut new = Platform::carve(&mut arena, &self.limits, &config).expect("the same limits");
        for (number, fields) in &self.records {
            let record = Record::parse(*number, fields).ok().flatten().expect("it was saved");
            let restored = new.mount.restore(boot.now, &record);
            restored.unwrap_or_else(|error| panic!("{record:?} {error}"));
        }
        if let Some(saved) = &self.rejoin {
            let rejoins = (saved.policy, saved.times_left);
            new.allow_rejoins(&mut arena, &self.limits, rejoins, &mut boot.entropy)
                .expect("the same limits");
            let rejoin = new.rejoin.as_mut().expect("it rejoins");
            saved.records.iter().for_each(|record| rejoin.restore(record));
            new.earlier_rejoins = saved.counters;
        }
        let kept = self.kept.take().expect("it starts once");
        (new.waiting, new.running, new.done) = (kept.waiting, kept.running, kept.done);
        (new.reply_ttl, new.invalidations) = (kept.reply_ttl, kept.invalidations);
        (new.threads, new.ids) = (kept.threads, kept.ids);
        (new.visibility, new.protected_regular) = (kept.visibility, kept.protected_regular);
        (new.has_stale_pages, new.has_lost_overwrite) =
            (kept.has_stale_pages, kept.has_lost_overwrite);
        (new.write_fault, new.retry_limit) = (kept.write_fault, kept.retry_limit);
        new.shortages = kept.shortages;
        new.bad_disk = kept.bad_disk;
        new.is_reloaded = true;
        Box::new(new)
    }
}
