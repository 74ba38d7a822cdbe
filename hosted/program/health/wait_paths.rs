//! The files that waiting lock requests are about.
//!
//! The leader knows only the lock. If that covers a group of inodes, the waiting mount is asked.

use crate::admin::activity;
use crate::admin::connection::VerifiedLeader;
use crate::volume::metadata::paths::{Paths, describe};
use outrider_core::format::Ino;
use outrider_core::format::key::{Key, KeyBytes};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::LockWaitRecord;
use outrider_core::lock::{LockName, Scope};
use outrider_hosted::sys::escape::plain;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

/// No further mount is asked after this time.
const BUDGET: Duration = Duration::from_secs(1);

/// The known paths, by waiting client and lock.
#[derive(Debug, Clone, Default)]
pub(crate) struct WaitPaths(BTreeMap<(u64, KeyBytes), String>);

impl WaitPaths {
    pub(crate) fn query(
        device: &Path,
        volume: &Super,
        leader: &VerifiedLeader,
        waits: &[LockWaitRecord],
    ) -> WaitPaths {
        let scope =
            |wait: &LockWaitRecord| LockName::parse(&wait.name.into()).map(|lock| lock.scope());
        let in_groups = waits.iter().filter(|wait| matches!(scope(wait), Ok(Scope::Group(_))));
        let clients: BTreeSet<u64> = in_groups.map(|wait| wait.waiter.get()).collect();
        let began = Instant::now();
        let clients = clients.into_iter().take_while(|_| began.elapsed() < BUDGET);
        // Without reports, the locks are still shown by their numbers.
        let reports = activity::query(volume, leader, clients, 0).unwrap_or_default();
        let mut paths = Paths::new(device);
        let named = waits.iter().filter_map(|wait| {
            let client = wait.waiter.get();
            let ino = if let Ok(Scope::Inode(ino)) = scope(wait) {
                ino
            } else {
                let locks = &reports.get(&client)?.as_ref()?.locks;
                Ino(locks.iter().find(|lock| lock.name == wait.name)?.ino.get())
            };
            Some(((client, wait.name), paths.of(ino)?))
        });
        WaitPaths(named.collect())
    }

    pub(crate) fn path(&self, wait: &LockWaitRecord) -> Option<&String> {
        self.0.get(&(wait.waiter.get(), wait.name))
    }

    /// The path, or else what the lock covers.
    pub(crate) fn text(&self, wait: &LockWaitRecord) -> String {
        let key = Key::from(wait.name);
        let lock = || LockName::parse(&key).map_or_else(|_| key.to_string(), describe);
        self.path(wait).map_or_else(lock, plain)
    }
}
