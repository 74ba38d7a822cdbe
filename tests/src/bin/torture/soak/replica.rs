//! The soak's replica, which is a file of host 0.
//!
//! # Invariants
//!
//! * An update may fail only if it is killed, or if another event happens during it.
//! * After an update in calm, `verify` finds no difference.
//! * The promoted replica is clean, and has the files that the source had at the end.

use super::snapshots::{DIGEST, first_difference};
use super::{Soak, array};
use outrider_cluster::Failure;
use outrider_tests::sim::rng::Rng;
use std::time::Duration;

const HOST: usize = 0;
const SOURCE: &str = "-- outrider replica serve $MOUNT";
/// The beginning of the names of the replica's snapshots on the source.
const PREFIX: &str = "replica-main-";
/// The time after which an update is killed or meets another event, at most.
const DELAY_MAX_MS: u64 = 2500;
/// The time for which it then goes on beside that event.
const AFTER_EVENT: Duration = Duration::from_secs(8);
/// Makes such an update last.
const RATE: &str = "--rate 1M";
/// The exit status of `timeout` after SIGKILL.
const KILLED: &str = "137";
/// What only a copy of the blocks keeps.
const IDENTITIES: &str = "find . -printf '%p %i %n %C@\\n' | sort";
/// Its mount has the server, on the loopback interface of the host.
const PROMOTE: &str = "outrider replica promote $REPLICA -Q 0,127.0.0.1,7100 -U random -L promoted
    outrider check --snapshots $REPLICA";
const MOUNT_PROMOTED: &str = "at=$REPLICA.mount; mkdir -p $at
    outrider mount -o quorum_slot_nr=0 $REPLICA $at &> $REPLICA.log ||
        { cat $REPLICA.log >&2; false; }
    trap 'cd /; outrider umount $at >&2' EXIT; cd $at";

/// What the replica's file has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Replica {
    /// The first copy is missing or incomplete.
    New,
    /// The source has its base.
    Following,
    /// Its base was deleted on the source.
    Abandoned,
}

impl Replica {
    fn sync_options(self) -> &'static str {
        match self {
            Replica::New => "--create",
            Replica::Following => "",
            Replica::Abandoned => "--create -f",
        }
    }
}

impl Soak<'_> {
    /// Starts a slow update that is killed at a random time, and lets another event meet it.
    pub(super) fn disturb_update(&mut self, rng: &mut Rng) -> Result<(), Failure> {
        // A third of them meet their end, or the other event, while they create the snapshot.
        let within = if rng.one_in(3) { DELAY_MAX_MS / 4 } else { DELAY_MAX_MS };
        let delay = Duration::from_millis(rng.within(10..=within));
        let life = if self.meanwhile.is_some() { delay + AFTER_EVENT } else { delay };
        let (seconds, options) = (life.as_secs_f64(), self.replica.sync_options());
        let start = format!(
            "exec 9> $REPLICA.lock; flock 9; : > $REPLICA.status
            (set +e; timeout -s KILL {seconds:.3} \
                outrider replica sync $REPLICA {options} {RATE} {SOURCE}
            echo $? > $REPLICA.status) < /dev/null &> $REPLICA.log &"
        );
        self.run(HOST, &start)?;
        if self.meanwhile.is_some() {
            self.sleep(delay)?;
            self.last(Duration::ZERO, None)?;
        }
        // A power cut of the host leaves no status.
        let ended = "flock $REPLICA.lock cat $REPLICA.status $REPLICA.log 2> /dev/null || true";
        let said = self.hosts.sh(HOST, ended)?;
        let outcome = match said.lines().next() {
            Some("0") => {
                self.replica = Replica::Following;
                "(updates completed)"
            }
            Some(KILLED) => "(updates killed)",
            Some("1") | None if !self.is_calm => "(updates failed)",
            _ => return Err(Failure(format!("an update has ended with {said}"))),
        };
        let why = said.lines().find(|it| it.starts_with("outrider: ")).unwrap_or_default();
        self.say(&format!("  {outcome} {why}"));
        self.count(outcome);
        Ok(())
    }

    /// Updates and verifies the replica. The source must be healthy.
    pub(super) fn update_replica(&mut self) -> Result<(), Failure> {
        let options = self.replica.sync_options();
        let script = format!(
            "outrider replica sync $REPLICA {options} {SOURCE}
            outrider replica status $REPLICA --max-age 5m
            outrider replica verify $REPLICA {SOURCE}"
        );
        self.run(HOST, &script)?;
        self.replica = Replica::Following;
        self.say("the replica is updated and verified");
        self.count("(updates verified)");
        match self.replica_snapshots()?.as_slice() {
            [_base] => Ok(()),
            names => Err(Failure(format!("after an update, the source has {names:?}"))),
        }
    }

    /// The base, and what interrupted updates have left on the source.
    pub(super) fn replica_snapshots(&self) -> Result<Vec<String>, Failure> {
        let list = self.hosts.ask(HOST, "snapshot list $MOUNT")?;
        let ready = array(&list["snapshots"]).iter().filter(|it| it["state"] == "ready");
        let names = ready.filter_map(|it| it["name"].as_str());
        Ok(names.filter(|it| it.starts_with(PREFIX)).map(String::from).collect())
    }

    /// Deletes the replica's snapshots on the source, so that it has to start again.
    pub(super) fn abandon_replica(&mut self) -> Result<(), Failure> {
        for name in self.replica_snapshots()? {
            // It warns of the effect on the replica.
            let delete = format!("outrider snapshot delete --force --wait $MOUNT {name}");
            self.run(HOST, &format!("said=$({delete} 2>&1) || {{ echo $said >&2; false; }}"))?;
            self.replica = Replica::Abandoned;
        }
        Ok(())
    }

    /// Updates the replica, promotes it, and compares it. The workload must have ended.
    pub(super) fn fail_over(&mut self) -> Result<(), Failure> {
        self.update_replica()?;
        let describe = format!("{DIGEST}\n{IDENTITIES}");
        let wanted = self.hosts.sh(1, &format!("cd $MOUNT; {describe}"))?;
        self.run(HOST, PROMOTE)?;
        let found = self.hosts.sh(HOST, &format!("{MOUNT_PROMOTED}\n{describe}\necho > new"))?;
        if found != wanted {
            let line = first_difference(&found, &wanted);
            return Err(Failure(format!("the promoted replica differs: {line:?}")));
        }
        self.run(HOST, "outrider check --snapshots $REPLICA")?;
        self.say("the promoted replica is clean, and equals the source");
        self.abandon_replica()
    }
}
