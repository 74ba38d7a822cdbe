//! What has happened between two samples. The fields are those of the JSON.

use super::sample::Sample;
use crate::admin::activity::Report;
use crate::health::names::plain;
use crate::volume::metadata::paths::{Paths, describe};
use outrider_core::format::Ino;
use outrider_core::format::key::KeyBytes;
use outrider_core::format::wire::message::TrafficRecord;
use outrider_core::lock::{LockName, Scope};
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};
use zerocopy::FromZeros;
use zerocopy::little_endian::U64;

/// The most locks in a report.
const CONTENDED_MAX: usize = 10;
/// The most files in a report whose pages are read repeatedly.
const REREAD_MAX: usize = 10;
/// How long a path is shown before it is read again.
const NAME_TTL: Duration = Duration::from_secs(30);

#[derive(Serialize)]
pub(super) struct Rates {
    pub(super) device: String,
    pub(super) device_read_us: u64,
    pub(super) mounts: Vec<Mount>,
    pub(super) contended: Vec<Contended>,
    pub(super) exports: Vec<Export>,
    pub(super) reread: Vec<Reread>,
}

#[derive(Serialize)]
pub(super) struct Mount {
    pub(super) client: u64,
    pub(super) host_name: Option<String>,
    mounted_at: Option<String>,
    pub(super) unknown: Option<Unknown>,
    pub(super) traffic: Option<Traffic>,
    pub(super) waited: Option<Waited>,
}

/// The reason why a mount has no figures.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Unknown {
    Unresponsive,
    New,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Traffic {
    pub(super) interval_us: u64,
    pub(super) operations: u64,
    pub(super) latency_sum_us: u64,
    pub(super) bytes_read: u64,
    pub(super) bytes_written: u64,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Waited {
    pub(super) device_us: u64,
    pub(super) locks_us: u64,
    pub(super) leader_us: u64,
}

#[derive(Default, Serialize)]
pub(super) struct Contended {
    lock: String,
    pub(super) covers: String,
    inos: BTreeSet<u64>,
    pub(super) paths: Vec<String>,
    pub(super) clients: BTreeSet<u64>,
    pub(super) waits: Option<u64>,
    pub(super) waited_percent: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct Export {
    pub(super) client: u64,
    pub(super) ino: u64,
    pub(super) path: Option<String>,
    pub(super) traffic: Traffic,
}

/// A mapped file whose pages a mount reads repeatedly.
#[derive(Serialize)]
pub(super) struct Reread {
    pub(super) client: u64,
    pub(super) ino: u64,
    pub(super) path: Option<String>,
    pub(super) bytes_reread: u64,
}

/// The paths of earlier reports, and when they were read.
#[derive(Default)]
pub(super) struct NameCache(BTreeMap<u64, (String, Instant)>);

impl NameCache {
    fn path(&mut self, ino: u64, paths: &mut Paths<'_>) -> Option<String> {
        if let Some((path, _)) = self.0.get(&ino) {
            return Some(path.clone());
        }
        paths.of(Ino(ino)).inspect(|path| _ = self.0.insert(ino, (path.clone(), Instant::now())))
    }
}

impl Rates {
    pub(super) fn between(
        before: &Sample,
        after: &Sample,
        device: &Path,
        names: &mut NameCache,
    ) -> Rates {
        let (mut mounts, mut exports, mut locks) = (Vec::new(), Vec::new(), BTreeMap::new());
        for &client in after.reports.keys() {
            let info = after.status.client_infos.iter().find(|info| info.client.get() == client);
            let interval = Interval::of(client, before, after);
            mounts.push(Mount {
                client,
                host_name: info.map(|info| plain(info.host())),
                mounted_at: info.map(|info| plain(info.at())),
                unknown: interval.err(),
                traffic: interval.ok().map(Interval::traffic),
                waited: interval.ok().map(Interval::waited),
            });
            if let Ok(interval) = interval {
                exports.extend(interval.exports());
                interval.add_locks(&mut locks);
            }
        }
        // Only the leader knows a holder that never waits, and the waits of a mount without report.
        for wait in before.status.waits.iter().chain(&after.status.waits) {
            if wait.holder.get() != 0 {
                let clients = &mut locks.entry(wait.name).or_default().clients;
                clients.extend([wait.waiter.get(), wait.holder.get()]);
            }
        }
        names.0.retain(|_, (_, read_at)| read_at.elapsed() < NAME_TTL);
        let mut paths = Paths::new(device);
        let contended = most_contended(locks, |ino| names.path(ino, &mut paths));
        exports.sort_by_key(|export| Reverse(export.traffic.latency_sum_us));
        exports.iter_mut().for_each(|export| export.path = names.path(export.ino, &mut paths));
        let reread = most_reread(after, |ino| names.path(ino, &mut paths));
        let device = device.display().to_string();
        let device_read_us = after.device_read.as_micros() as u64;
        Rates { device, device_read_us, mounts, contended, exports, reread }
    }
}

/// These are totals, because programs often start less than once in an interval.
fn most_reread(sample: &Sample, mut path: impl FnMut(u64) -> Option<String>) -> Vec<Reread> {
    let mut files = Vec::new();
    for (&client, report) in &sample.reports {
        for file in report.iter().flat_map(|report| &report.reread) {
            let (ino, bytes_reread) = (file.ino.get(), file.traffic.bytes_read.get());
            files.push(Reread { client, ino, path: None, bytes_reread });
        }
    }
    files.sort_by_key(|file| Reverse(file.bytes_reread));
    files.into_iter().take(REREAD_MAX).map(|file| Reread { path: path(file.ino), ..file }).collect()
}

fn most_contended(
    locks: BTreeMap<KeyBytes, Contended>,
    mut path: impl FnMut(u64) -> Option<String>,
) -> Vec<Contended> {
    let mut locks = Vec::from_iter(locks);
    // The first use of any lock is a short wait of one mount.
    locks.retain(|(_, lock)| lock.clients.len() > 1 || lock.waited_percent > Some(0));
    locks.sort_by_key(|(_, lock)| Reverse((lock.waited_percent, lock.waits)));
    let named = locks.into_iter().take(CONTENDED_MAX).filter_map(|(key, mut lock)| {
        let name = LockName::parse(&key.into()).ok()?;
        if let Scope::Inode(ino) = name.scope() {
            lock.inos.insert(ino.0);
        }
        let paths = lock.inos.iter().filter_map(|ino| path(*ino)).collect();
        Some(Contended { lock: name.start().to_string(), covers: describe(name), paths, ..lock })
    });
    named.collect()
}

/// Two reports of a mount from one period of measuring.
#[derive(Clone, Copy)]
struct Interval<'s> {
    client: u64,
    old: &'s Report,
    new: &'s Report,
}

impl<'s> Interval<'s> {
    fn of(client: u64, before: &'s Sample, after: &'s Sample) -> Result<Interval<'s>, Unknown> {
        match (before.reports.get(&client), &after.reports[&client]) {
            (Some(Some(old)), Some(new)) if old.totals.period == new.totals.period => {
                Ok(Interval { client, old, new })
            }
            (_, Some(_)) => Err(Unknown::New),
            (_, None) => Err(Unknown::Unresponsive),
        }
    }

    fn length_us(self) -> u64 {
        growth(self.old.totals.elapsed_us, self.new.totals.elapsed_us).max(1)
    }

    fn difference(self, old: &TrafficRecord, new: &TrafficRecord) -> Traffic {
        Traffic {
            interval_us: self.length_us(),
            operations: growth(old.operations, new.operations),
            latency_sum_us: growth(old.latency_ns, new.latency_ns) / 1000,
            bytes_read: growth(old.bytes_read, new.bytes_read),
            bytes_written: growth(old.bytes_written, new.bytes_written),
        }
    }

    /// The requests of programs and of exports.
    fn traffic(self) -> Traffic {
        let mut sum = self.difference(&self.old.totals.traffic, &self.new.totals.traffic);
        for Export { traffic, .. } in self.exports() {
            sum.operations += traffic.operations;
            sum.latency_sum_us += traffic.latency_sum_us;
            sum.bytes_read += traffic.bytes_read;
            sum.bytes_written += traffic.bytes_written;
        }
        sum
    }

    fn waited(self) -> Waited {
        let (old, new) = (&self.old.totals, &self.new.totals);
        Waited {
            device_us: growth(old.device_us, new.device_us),
            locks_us: growth(old.locks_us, new.locks_us),
            leader_us: growth(old.leader_us, new.leader_us),
        }
    }

    fn exports(self) -> impl Iterator<Item = Export> {
        self.new.exports.iter().map(move |new| {
            let old = self.old.exports.iter().find(|old| old.ino == new.ino);
            let old = old.map_or(TrafficRecord::new_zeroed(), |old| old.traffic);
            let traffic = self.difference(&old, &new.traffic);
            Export { client: self.client, ino: new.ino.get(), path: None, traffic }
        })
    }

    fn add_locks(self, locks: &mut BTreeMap<KeyBytes, Contended>) {
        for new in &self.new.locks {
            let old =
                self.old.locks.iter().find(|it| (it.name, it.serial) == (new.name, new.serial));
            let old = old.copied().unwrap_or_else(FromZeros::new_zeroed);
            let (waits, time_us) =
                (growth(old.waits, new.waits), growth(old.waited_us, new.waited_us));
            if waits > 0 || time_us > 0 {
                let lock = locks.entry(new.name).or_default();
                lock.clients.insert(self.client);
                lock.inos.extend(Some(new.ino.get()).filter(|ino| *ino != 0));
                *lock.waits.get_or_insert(0) += waits;
                lock.waited_percent =
                    lock.waited_percent.max(Some(percent(time_us, self.length_us())));
            }
        }
    }
}

/// Zero for a total that has begun again.
fn growth(old: U64, new: U64) -> u64 {
    new.get().saturating_sub(old.get())
}

pub(super) fn percent(part: u64, whole: u64) -> u64 {
    part.saturating_mul(100) / whole
}
