//! The soak's snapshots and clones. Those that it verifies are made between its events.
//!
//! # Invariants
//!
//! * A snapshot of the held workload is the same as the live tree, which the oracle has just
//!   judged.
//! * A snapshot and a clone read the same on every host, for as long as they exist.
//! * A parallel backup of a snapshot goes on while other snapshots are created and deleted.

use super::Soak;
use crate::request::BACKUP;
use outrider_cluster::Failure;
use outrider_tests::sim::rng::Rng;
use std::sync::Arc;

const KEPT_MAX: usize = 3;
/// The snapshots of one event.
pub(super) const BURST: usize = 8;
/// Describes the current directory. A snapshot cannot stage the data of an offline file.
pub(super) const DIGEST: &str = "find . -printf '%p %y %U %m %s %T@ %l\\n' | sort
    find . -type f ! -path '*Offline*' -exec cksum {} + | sort";

/// The directories that must not change, oldest first, with their digests.
#[derive(Default)]
pub(super) struct Copies {
    snapshots: Vec<(String, String)>,
    clones: Vec<(String, String)>,
    made: u64,
}

impl Soak<'_> {
    /// Verifies all snapshots and clones, and replaces one of each.
    pub(super) fn renew_copies(&mut self, host: usize, rng: &mut Rng) -> Result<(), Failure> {
        if rng.one_in(8) {
            // The next event meets overwrites in place.
            self.abandon_replica()?;
            return self.delete_snapshots(host);
        }
        self.verify_copies()?;
        // A round has the event `snapshots` only once, which would make backups rare.
        if rng.one_in(4) {
            self.take_snapshots(host, 1, rng)?;
        }
        if self.copies.snapshots.len() == KEPT_MAX {
            self.delete_snapshot(host, rng.below(KEPT_MAX as u64) as usize)?;
        }
        if self.copies.clones.len() == 2 * KEPT_MAX {
            let (dir, _) = self.copies.clones.remove(0);
            self.run(host, &format!("rm -r $MOUNT/{dir}"))?;
        }
        self.copies.made += 1;
        let (name, work) = (self.copies.made, Arc::clone(&self.work));
        let (old, clones) = (format!(".snapshots/{name}/load"), format!("clones/{name}"));
        let held = rng.one_in(2).then(|| work.hold());
        held.iter().try_for_each(|_| work.audit(rng))?;
        self.create_snapshot(host, &name.to_string())?;
        let digest = self.digest(host, if held.is_some() { "load" } else { &old })?;
        drop(held);
        let clone = format!(
            "cd $MOUNT; mkdir -p {clones}; outrider clone {old}/Data0 {clones}/old
            outrider clone load/Data0 {clones}/live; cmp {old}/Data0 {clones}/old
            outrider snapshot hold . {name}"
        );
        self.run(host, &clone)?;
        self.copies.snapshots.push((old, digest));
        self.copies.clones.push((clones.clone(), self.digest(host, &clones)?));
        self.count("(snapshots)");
        Ok(())
    }

    /// Takes `count` snapshots in quick succession, and deletes them. Meanwhile a random host makes
    /// a backup of an earlier one.
    pub(super) fn take_snapshots(
        &self,
        host: usize,
        count: usize,
        rng: &mut Rng,
    ) -> Result<(), Failure> {
        let names: Vec<String> = (0..count).map(|number| format!("burst{number}")).collect();
        let delete = |names: &str| {
            self.run(host, &format!("outrider snapshot delete --wait $MOUNT {names}"))
        };

        self.create_snapshot(host, BACKUP)?;
        let reader = rng.below(self.clients.len() as u64) as usize;
        self.say(&format!("  a backup on host {reader}"));
        self.work.beside_backup(reader, || {
            names.iter().try_for_each(|name| self.create_snapshot(host, name))?;
            delete(&names.join(" "))
        })?;
        delete(BACKUP)
    }

    fn create_snapshot(&self, host: usize, name: &str) -> Result<(), Failure> {
        // The files of a failed host may still be retained.
        let create = format!("outrider snapshot create $MOUNT {name}");
        self.run(host, &format!("for try in $(seq 90); do {create} && exit; sleep 1; done; false"))
    }

    /// Verifies all snapshots and clones, and deletes the snapshots.
    pub(super) fn delete_snapshots(&mut self, host: usize) -> Result<(), Failure> {
        self.verify_copies()?;
        (0..self.copies.snapshots.len()).try_for_each(|_| self.delete_snapshot(host, 0))
    }

    fn delete_snapshot(&mut self, host: usize, index: usize) -> Result<(), Failure> {
        let (dir, _) = self.copies.snapshots.remove(index);
        let name = dir.split('/').nth(1).expect("it is in .snapshots");
        let script = format!(
            "(! outrider snapshot delete $MOUNT {name} 2>&1) | grep 'on hold' &&
            outrider snapshot release $MOUNT {name} &&
            outrider snapshot delete --wait $MOUNT {name}"
        );
        self.run(host, &script)
    }

    fn verify_copies(&self) -> Result<(), Failure> {
        let all = self.copies.snapshots.iter().chain(&self.copies.clones);
        for (turn, (dir, wanted)) in (2 * self.copies.made as usize..).zip(all) {
            let host = turn % self.clients.len();
            let found = self.digest(host, dir)?;
            if found != *wanted {
                let line = first_difference(&found, wanted);
                return Err(Failure(format!("host {host}: {dir} has changed: {line:?}")));
            }
        }
        Ok(())
    }

    fn digest(&self, host: usize, dir: &str) -> Result<String, Failure> {
        self.hosts.sh(host, &format!("cd $MOUNT/{dir}; {DIGEST}"))
    }
}

/// The first pair of lines in which two digests differ.
pub(super) fn first_difference<'a>(found: &'a str, wanted: &'a str) -> Option<(&'a str, &'a str)> {
    found.lines().zip(wanted.lines()).find(|(one, other)| one != other)
}
