//! What each read may return, and which requests may fail.
//!
//! # Invariants
//!
//! * A host's epoch is odd from before a fault that may cost it its unsynced changes, until it has
//!   recovered. Only a request that overlaps such a time may fail.
//! * A cell has the value of its last *certain* version, or of a later one. A version is certain if
//!   its put has succeeded, and was synced or its host is still in the same even epoch.
//! * A value that is read while no host is failing is a version too, so all hosts must agree on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the starts and ends of a condition, which holds while the count is odd.
#[derive(Debug, Default)]
pub(super) struct Epoch(AtomicU64);

impl Epoch {
    pub(super) fn now(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }

    pub(super) fn holds(&self) -> bool {
        self.now() % 2 == 1
    }

    pub(super) fn set(&self, holds: bool) {
        self.0.fetch_add((self.holds() != holds).into(), Ordering::SeqCst);
    }

    /// Whether the condition has held at any time since the count was `then`.
    pub(super) fn has_held_since(&self, then: u64) -> bool {
        then % 2 == 1 || self.now() != then
    }
}

/// The outcome of a put.
#[derive(Debug, Clone, Copy)]
pub(super) enum Outcome {
    Synced,
    /// It has succeeded on this host, and began in this epoch.
    Cached {
        host: usize,
        epoch: u64,
    },
    Failed,
}

/// The versions of a cell, from the last synced one on.
#[derive(Debug, Clone)]
pub(super) struct Cell(Vec<(u64, Outcome)>);

impl Cell {
    pub(super) fn new() -> Cell {
        Cell(vec![(0, Outcome::Synced)])
    }

    pub(super) fn put(&mut self, value: u64, outcome: Outcome) {
        if let Outcome::Synced = outcome {
            self.0.clear();
        }
        self.0.push((value, outcome));
    }

    /// Judges a value that was read. `reader` is given if no host was failing meanwhile.
    /// Returns the host that has lost a later value, as it was allowed to.
    pub(super) fn observe(
        &mut self,
        value: u64,
        hosts: &[Epoch],
        reader: Option<Outcome>,
    ) -> Result<Option<usize>, String> {
        let certain = self.0.iter().rposition(|(_, outcome)| match *outcome {
            Outcome::Synced => true,
            Outcome::Cached { host, epoch } => !hosts[host].has_held_since(epoch),
            Outcome::Failed => false,
        });
        let possible = &self.0[certain.expect("the first is synced")..];
        if !possible.iter().any(|(it, _)| *it == value) {
            let shown = match value {
                crate::request::GARBAGE => "bytes that it never had".to_owned(),
                _ => format!("the value {value}"),
            };
            return Err(format!("has {shown}, instead of one of {possible:?}"));
        }

        let mut later = possible.iter().rev().take_while(|(other, _)| *other != value);
        let loser = later.find_map(|(_, outcome)| match *outcome {
            Outcome::Cached { host, .. } => Some(host),
            Outcome::Synced | Outcome::Failed => None,
        });
        self.0.extend(reader.filter(|_| possible.len() > 1).map(|reader| (value, reader)));
        Ok(loser)
    }
}

/// A file to which all hosts append under a lock, with fsync.
#[derive(Debug, Default)]
pub(super) struct Log {
    acknowledged: BTreeMap<u64, u64>,
    failed: BTreeSet<u64>,
}

impl Log {
    /// Notes an append, with its index if it has succeeded.
    pub(super) fn append(&mut self, value: u64, index: Option<u64>) -> Result<(), String> {
        self.failed.extend(index.is_none().then_some(value));
        match index.and_then(|index| self.acknowledged.insert(index, value)) {
            Some(other) => Err(format!("the records {other} and {value} have one index")),
            None => Ok(()),
        }
    }

    /// Judges all records, while no append is in progress. They are final afterwards.
    pub(super) fn observe(&mut self, records: &[u64]) -> Result<(), String> {
        for (index, value) in (0..).zip(records) {
            if self.failed.remove(value) {
                self.append(*value, Some(index))?;
            }
            let expected = self.acknowledged.get(&index);
            if expected != Some(value) {
                return Err(format!("record {index} is {value}, instead of {expected:?}"));
            }
        }
        self.failed.clear();
        match self.acknowledged.len() - records.len() {
            0 => Ok(()),
            lost => Err(format!("{lost} records are lost")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Cell, Epoch, Log, Outcome};

    #[test]
    fn only_unsynced_values_of_a_failing_host_may_be_lost() {
        let (hosts, mut cell) = ([Epoch::default(), Epoch::default()], Cell::new());
        let possible = |cell: &mut Cell| -> Vec<u64> {
            (0..5).filter(|value| cell.observe(*value, &hosts, None).is_ok()).collect()
        };
        cell.put(1, Outcome::Synced);
        cell.put(2, Outcome::Cached { host: 0, epoch: 0 });
        hosts[1].set(true);
        assert_eq!(possible(&mut cell), [2]);
        hosts[0].set(true);
        cell.put(3, Outcome::Failed);
        hosts.iter().for_each(|host| host.set(false));
        assert_eq!(possible(&mut cell), [1, 2, 3]);
        cell.observe(1, &hosts, Some(Outcome::Cached { host: 1, epoch: 2 })).unwrap();
        assert_eq!(possible(&mut cell), [1]);
    }

    #[test]
    fn only_a_missing_acknowledged_value_is_a_loss() {
        let hosts = [Epoch::default(), Epoch::default()];
        let mut cell = Cell::new();
        cell.put(1, Outcome::Cached { host: 1, epoch: 0 });
        hosts[1].set(true);
        cell.put(2, Outcome::Failed);

        let losers = [0, 1, 2].map(|value| cell.observe(value, &hosts, None).unwrap());
        assert_eq!(losers, [Some(1), None, None]);
    }

    #[test]
    fn log_has_each_acknowledged_record_once() {
        let accepts = |records: &[u64]| {
            let mut log = Log::default();
            log.append(7, Some(0)).and(log.append(8, None)).unwrap();
            let verdict = log.observe(records);
            assert!(log.append(9, Some(0)).is_err());
            verdict.is_ok()
        };
        assert!(accepts(&[7]) && accepts(&[7, 8]));
        assert!(![&[][..], &[8], &[7, 7], &[7, 8, 8], &[7, 0]].into_iter().any(accepts));
    }
}
