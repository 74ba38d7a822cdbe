//! The list of all conditions that need an operator.
//!
//! # Invariants
//!
//! * A `name` never changes: programs and alerts depend on it.
//! * Each text of a `check` names its subject and the remedy.
//! * A condition that clears by itself within seconds is not reported.
//! * A `check` only reads the observations, so it never waits.

use super::observations::Observations;
use super::policy::goal::Goal;
use super::{
    bad_blocks, bad_data, clients, exports, incidents, mounts, replicas, schedule, servers,
    silence, space, trouble,
};
use crate::admin::leader_status::LeaderStatus;
use crate::volume::closed;
use Check::{Always, WithLeader};

/// The effect of a condition on the verdict, worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Severity {
    Down,
    Degraded,
    /// The volume stays healthy.
    Advice,
}

impl Severity {
    /// The name in JSON and in labels.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Severity::Down => "down",
            Severity::Degraded => "degraded",
            Severity::Advice => "advice",
        }
    }
}

/// The alert that reports a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Alert {
    /// A generated one, which fires when the gauge has been set for this many minutes.
    AfterMinutes(u32),
    /// This one of `alerts/basic.yaml`. Most need no gauge, which the server image lacks.
    Basic(&'static str),
}

/// A function that describes each case of a condition.
#[derive(Debug, Clone, Copy)]
enum Check {
    Always(fn(&Observations<'_>) -> Vec<String>),
    WithLeader(fn(&Observations<'_>, &LeaderStatus) -> Vec<String>),
}

/// Something that can be wrong with a volume.
#[derive(Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "a test generates the alerts and the manual"))]
pub(crate) struct Condition {
    pub(crate) name: &'static str,
    pub(crate) severity: Severity,
    pub(super) summary: &'static str,
    /// What to do in general.
    pub(super) remedy: &'static str,
    pub(super) alert: Alert,
    check: Check,
}

impl Condition {
    /// The text of each case; `None` if it is not checked, for lack of a leader.
    pub(crate) fn cases(&self, seen: &Observations<'_>) -> Option<Vec<String>> {
        match self.check {
            Always(check) => Some(check(seen)),
            WithLeader(check) => seen.leader.ok().map(|leader| check(seen, leader)),
        }
    }
}

/// The one alert for all goals of the policy.
const GOAL_MISSED: Alert = Alert::Basic("OutriderGoalMissed");

/// All conditions, in the order in which they are reported.
pub(crate) const CONDITIONS: &[Condition] = &[
    Condition {
        name: "no-leader",
        severity: Severity::Down,
        summary: "No leader responds.",
        remedy: "Start a server, or see the log of one that is running.",
        alert: Alert::Basic("OutriderDown"),
        check: Always(servers::no_leader),
    },
    Condition {
        name: "lock-recovery",
        severity: Severity::Down,
        summary: "A new leader waits for the locks of a client.",
        remedy: "Check the host of that client, or wait for its eviction.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(|seen, leader| Vec::from_iter(clients::recovery(seen, leader))),
    },
    Condition {
        name: "quorum-block-corrupt",
        severity: Severity::Down,
        summary: "A quorum block is corrupt, so no change becomes durable.",
        remedy: "Start the one server of that slot with `--fenced any`.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(|seen, _| servers::corrupt(seen)),
    },
    Condition {
        name: "closed",
        severity: Severity::Degraded,
        summary: "The volume is closed, so mounts serve only root.",
        remedy: "Restore all files, and run `outrider tune --reopen`.",
        alert: Alert::AfterMinutes(15),
        check: Always(|seen| Vec::from_iter(seen.is_closed.then(|| closed::notice(seen.device)))),
    },
    Condition {
        name: "metadata-lost",
        severity: Severity::Degraded,
        summary: "A metadata block is lost, or the last scrub found errors.",
        remedy: "Follow the advice of `outrider check`, and scrub again.",
        alert: Alert::Basic("OutriderNeedsRepair"),
        check: WithLeader(bad_blocks::lost),
    },
    Condition {
        name: "data-lost",
        severity: Severity::Degraded,
        summary: "A host has lost acknowledged writes, unsynced changes or its last syncs.",
        remedy: "Check or restore the files that `outrider incidents list` names, and accept the \
                 loss.",
        alert: Alert::Basic("OutriderDataLost"),
        check: Always(incidents::data_lost),
    },
    Condition {
        name: "snapshot-corrupt",
        severity: Severity::Degraded,
        summary: "A repair or a scrub has found a snapshot that has lost items.",
        remedy: "Copy what you need from the snapshots that `outrider snapshot list` marks, and \
                 delete them.",
        alert: Alert::AfterMinutes(15),
        check: WithLeader(|seen, leader| {
            Vec::from_iter(incidents::corrupt_snapshots(seen, leader))
        }),
    },
    Condition {
        name: "metadata-healing",
        severity: Severity::Degraded,
        summary: "The leader is rewriting a bad metadata block.",
        remedy: "Check the health of the device.",
        alert: Alert::Basic("OutriderBadBlockNotHealed"),
        check: WithLeader(|_, leader| Vec::from_iter(bad_blocks::healing(leader))),
    },
    Condition {
        name: "bad-blocks-unlisted",
        severity: Severity::Degraded,
        summary: "There are more bad metadata blocks than the leader can list.",
        remedy: "Run `outrider check`, and check the health of the device.",
        alert: Alert::AfterMinutes(15),
        check: WithLeader(|seen, leader| Vec::from_iter(bad_blocks::unlisted(seen.device, leader))),
    },
    Condition {
        name: "bad-data",
        severity: Severity::Degraded,
        summary: "A file has corrupt or unreadable data.",
        remedy: "Check the device, and delete or restore what `outrider bad-data list` names.",
        alert: Alert::AfterMinutes(1),
        check: Always(|seen| bad_data::problems(&seen.bad_files)),
    },
    Condition {
        name: "full",
        severity: Severity::Degraded,
        summary: "Less than 1 MiB is free.",
        remedy: "Delete files or snapshots, or enlarge the device and run `outrider resize`.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(|_, leader| Vec::from_iter(space::full(leader))),
    },
    Condition {
        name: "no-space",
        severity: Severity::Degraded,
        summary: "Calls on a mount keep failing for lack of space, whatever `df` shows.",
        remedy: "Delete files or snapshots, or enlarge the device and run `outrider resize`.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(trouble::refusals),
    },
    Condition {
        name: "fragmented",
        severity: Severity::Degraded,
        summary: "Too little space is free in long extents, so creating files can fail.",
        remedy: "Delete the oldest snapshots or large files, or enlarge the volume.",
        alert: Alert::AfterMinutes(15),
        check: WithLeader(|seen, leader| Vec::from_iter(space::fragmented(seen, leader))),
    },
    Condition {
        name: "mount-broken",
        severity: Severity::Degraded,
        summary: "A mount on this host is dead, hung or evicted, or has lost open files.",
        remedy: "Mount it again, or restart the programs that have lost files.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(|seen, _| mounts::broken(seen)),
    },
    Condition {
        name: "mount-not-rejoined",
        severity: Severity::Degraded,
        summary: "A mount on this host was evicted and has not rejoined, so its calls wait.",
        remedy: "See what its log says that it waits for, or abort it and mount it again.",
        alert: Alert::AfterMinutes(2),
        check: WithLeader(|seen, _| mounts::not_rejoined(seen)),
    },
    Condition {
        name: "mount-missing",
        severity: Severity::Degraded,
        summary: "A mount in the fstab of this host is absent.",
        remedy: "Mount it, or mark it `noauto`.",
        alert: Alert::AfterMinutes(5),
        check: Always(mounts::missing),
    },
    Condition {
        name: "export-failing",
        severity: Severity::Degraded,
        summary: "An export on this host cannot serve, or failed a request within 10 minutes.",
        remedy: "See `outrider export list`, and check the guest.",
        alert: Alert::Basic("OutriderExportStalled"),
        check: WithLeader(|seen, _| exports::failing(seen)),
    },
    Condition {
        name: "frozen",
        severity: Severity::Degraded,
        summary: "The volume is frozen, so writers wait.",
        remedy: "Run `outrider thaw`.",
        alert: Alert::AfterMinutes(5),
        check: WithLeader(|seen, leader| {
            Vec::from_iter(silence::frozen(seen.device, &leader.health))
        }),
    },
    Condition {
        name: "link-down",
        severity: Severity::Degraded,
        summary: "The network link of the leader is down.",
        remedy: "Check its cable and its switch port.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(|_, leader| Vec::from_iter(silence::link_down(&leader.health))),
    },
    Condition {
        name: "lock-wait",
        severity: Severity::Degraded,
        summary: "A client has blocked the lock request of another for 5 s or more.",
        remedy: "Check the host of that client, or unmount it there.",
        alert: Alert::Basic("OutriderRequestsWait"),
        check: WithLeader(clients::waits),
    },
    Condition {
        name: "offline-data-wait",
        severity: Severity::Degraded,
        summary: "A request has waited a minute for offline data.",
        remedy: "Check that the archiver runs and reaches its target.",
        alert: Alert::AfterMinutes(15),
        check: WithLeader(|_, leader| Vec::from_iter(clients::data_waits(leader))),
    },
    Condition {
        name: "client-unresponsive",
        severity: Severity::Degraded,
        summary: "A client does not respond to the leader.",
        remedy: "Check that its host is up and reaches the leader.",
        alert: Alert::Basic("OutriderNodeUnreachable"),
        check: WithLeader(clients::unresponsive),
    },
    Condition {
        name: "client-unfenced",
        severity: Severity::Degraded,
        summary: "A client is evicted, but not fenced.",
        remedy: "Reboot its host, or power it off and run `outrider fenced`.",
        alert: Alert::Basic("OutriderClientEvicted"),
        check: WithLeader(clients::evicted),
    },
    Condition {
        name: "request-stalled",
        severity: Severity::Degraded,
        summary: "A request has made no progress for a minute.",
        remedy: "Check what `outrider status` says that it waits for, or abort its mount.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(trouble::requests),
    },
    Condition {
        name: "revocation-stalled",
        severity: Severity::Degraded,
        summary: "A mount has made no progress for a minute in giving up a cluster lock.",
        remedy: "Check the path from its host to the device, or abort the mount.",
        alert: Alert::AfterMinutes(1),
        check: WithLeader(trouble::revocations),
    },
    Condition {
        name: "snapshots-blocked",
        severity: Severity::Degraded,
        summary: "The list of snapshots is unreadable, or a deletion waits for a client.",
        remedy: "Run `outrider check`, or check the host of that client.",
        alert: Alert::AfterMinutes(15),
        check: WithLeader(|seen, leader| Vec::from_iter(space::snapshots(seen, leader))),
    },
    Condition {
        name: "server-down",
        severity: Severity::Degraded,
        summary: "A server has stopped writing to the device, without a clean shutdown.",
        remedy: "Start it again. If it is running, check its path to the device.",
        alert: Alert::AfterMinutes(5),
        check: WithLeader(|seen, _| servers::missing(seen)),
    },
    Condition {
        name: "server-unreachable",
        severity: Severity::Degraded,
        summary: "A running standby accepts no connection from this host.",
        remedy: "Check the network and the firewall.",
        alert: Alert::Basic("OutriderNodeUnreachable"),
        check: WithLeader(|seen, _| silence::unreachable(seen.voters, seen.unreachable)),
    },
    Condition {
        name: "path-failing",
        severity: Severity::Degraded,
        summary: "Within 10 minutes, a mount or a server has failed to use the device.",
        remedy: "Repair that host's path to the device. `outrider incidents accept` ends the wait.",
        alert: Alert::AfterMinutes(1),
        check: Always(incidents::path_failing),
    },
    Condition {
        name: "recent-eviction",
        severity: Severity::Degraded,
        summary: "A client was evicted within the last minute.",
        remedy: "Check the programs on its host, which have lost their unsynced changes.",
        alert: Alert::Basic("OutriderEviction"),
        check: WithLeader(|_, leader| Vec::from_iter(silence::recent_eviction(&leader.health))),
    },
    Condition {
        name: "slow-device",
        severity: Severity::Degraded,
        summary: "Reading one block took 0.5 s on this host.",
        remedy: "Check the device and the path to it.",
        alert: Alert::AfterMinutes(5),
        check: WithLeader(|seen, _| Vec::from_iter(servers::slow(seen))),
    },
    Condition {
        name: "nearly-full",
        severity: Severity::Degraded,
        summary: "At least 95% of the volume is used.",
        remedy: "Delete files or snapshots, or enlarge the device and run `outrider resize`.",
        alert: Alert::Basic("OutriderNearlyFull"),
        check: WithLeader(|_, leader| Vec::from_iter(space::nearly_full(leader))),
    },
    Condition {
        name: "snapshots-deleted-early",
        severity: Severity::Advice,
        summary: "The schedule has deleted snapshots for lack of space within the last day.",
        remedy: "Delete files, enlarge the volume, or keep fewer snapshots.",
        alert: Alert::AfterMinutes(1),
        check: Always(|seen| Vec::from_iter(schedule::early(seen))),
    },
    Condition {
        name: "snapshot-failed",
        severity: Severity::Degraded,
        summary: "The last run of the schedule could not create its snapshot.",
        remedy: "Run `outrider snapshot auto`, and follow its advice.",
        alert: Alert::AfterMinutes(15),
        check: Always(|seen| Vec::from_iter(schedule::failed(seen))),
    },
    Condition {
        name: "archiver-failing",
        severity: Severity::Degraded,
        summary: "Within 10 minutes, the archiver was held up, or has found an object lost.",
        remedy: "See `outrider archive status`. `outrider incidents accept` ends the wait.",
        alert: Alert::AfterMinutes(1),
        check: Always(incidents::archiver_failing),
    },
    Condition {
        name: "calls-failing",
        severity: Severity::Degraded,
        summary: "Within 10 minutes, a mount has given EIO for another cause than a bad block.",
        remedy: "See that host's log. `outrider incidents accept` ends the wait.",
        alert: Alert::AfterMinutes(1),
        check: Always(incidents::calls_failing),
    },
    Condition {
        name: "data-unconfirmed",
        severity: Severity::Degraded,
        summary: "Within 10 minutes, overwrites that a crash interrupted have got new checksums.",
        remedy: "Check the files if the device is suspect. \
                 `outrider incidents accept` ends the wait.",
        alert: Alert::AfterMinutes(1),
        check: Always(incidents::data_unconfirmed),
    },
    Condition {
        name: "node-error",
        severity: Severity::Degraded,
        summary: "Within 10 minutes, a node has logged an error that has no other condition.",
        remedy: "Follow the advice in that host's log. `outrider incidents accept` ends the wait.",
        alert: Alert::AfterMinutes(1),
        check: Always(incidents::node_errors),
    },
    Condition {
        name: "not-checked",
        severity: Severity::Degraded,
        summary: "A source of the verdict cannot be read, so a problem may be hidden.",
        remedy: "Repair the device or the file that `outrider status` names.",
        alert: Alert::AfterMinutes(5),
        check: Always(|seen| seen.missing.to_vec()),
    },
    Condition {
        name: "clock-skew",
        severity: Severity::Degraded,
        summary: "The clock of a client is 5 s off that of this host.",
        remedy: "Synchronize the clocks with NTP.",
        alert: Alert::AfterMinutes(15),
        check: WithLeader(clients::clocks),
    },
    Condition {
        name: "replica-holds-space",
        severity: Severity::Advice,
        summary: "The snapshots for a replica hold more than half as much space as is free.",
        remedy: "Update the replica, or else enlarge the device and run `outrider resize`. Only as \
                 a last resort, run `outrider snapshot delete --force`.",
        alert: Alert::AfterMinutes(30),
        check: WithLeader(replicas::holding),
    },
    Condition {
        name: "replica-differs",
        severity: Severity::Degraded,
        summary: "A replica reports blocks that differ from the volume's.",
        remedy: "Run `outrider replica verify --fix` on its host, and follow its advice.",
        alert: Alert::Basic("OutriderReplicaDiffers"),
        check: WithLeader(|seen, _| replicas::differing(seen)),
    },
    Condition {
        name: "standby-missing",
        severity: Severity::Degraded,
        summary: "Fewer servers can take over than the policy wants.",
        remedy: "Start another server.",
        alert: GOAL_MISSED,
        check: WithLeader(|seen, leader| Goal::Standbys.cases(seen, leader)),
    },
    Condition {
        name: "snapshot-missed",
        severity: Severity::Degraded,
        summary: "The newest snapshot is older than the policy allows.",
        remedy: "Check `outrider-snapshot@.timer`.",
        alert: GOAL_MISSED,
        check: WithLeader(|seen, leader| Goal::SnapshotAge.cases(seen, leader)),
    },
    Condition {
        name: "replica-behind",
        severity: Severity::Degraded,
        summary: "A replica is older than the policy allows, is dated in the future, or is absent.",
        remedy: "Check `outrider-replica@.timer` and `outrider replica status` on its host. If it \
                 is retired, run `outrider replica retire`.",
        alert: GOAL_MISSED,
        check: WithLeader(|seen, leader| Goal::ReplicaAge.cases(seen, leader)),
    },
    Condition {
        name: "history-short",
        severity: Severity::Degraded,
        summary: "The history of a replica has fewer days than the policy wants.",
        remedy: "Check the space and the options at the replica's site.",
        alert: GOAL_MISSED,
        check: WithLeader(|seen, leader| Goal::History.cases(seen, leader)),
    },
    Condition {
        name: "scrub-overdue",
        severity: Severity::Degraded,
        summary: "The last scrub is older than the policy allows, or is dated in the future.",
        remedy: "Run `outrider scrub`, with `--data` on a volume that has checksums. Check \
                 `outrider-scrub.timer`, or under Kubernetes the controller's log.",
        alert: GOAL_MISSED,
        check: WithLeader(|seen, leader| Goal::ScrubAge.cases(seen, leader)),
    },
];
