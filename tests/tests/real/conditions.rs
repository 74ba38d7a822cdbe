//! The table of all conditions: each is caused on real mounts, seen, and ended by its remedy.
//!
//! A row names a function that causes the fault and returns the remedy. [`Row::run`] does the rest.
//! The rows in `nightly` wait for half a minute or more, so only `cargo xtask nightly` runs them.
//!
//! Needs root and /dev/fuse. Some rows need faketime, and the alerts need `$PROMTOOL` or promtool.

mod alerts;
mod clients;
mod device;
mod healthy;
mod host;
mod replicas;
mod servers;
mod site;
mod space;

use alerts::Scrape;
use site::{Finding, PLAIN, Setup, Site, poll};
use std::collections::BTreeSet;

/// The generated list of the conditions, with their severities and alerts.
const MANUAL: &str = include_str!("../../../docs/reference/conditions.md");

/// The conditions that must outlast the leader.
const LOSSES: [&str; 4] = ["snapshot-corrupt", "data-lost", "metadata-lost", "bad-data"];

/// Makes a test of each row: `module::cause, setup => condition, words of its text;`.
macro_rules! table {
    (gate { $($gate:tt)* } nightly { $($nightly:tt)* }) => {
        table!(@rows [] $($gate)*);

        mod nightly {
            use super::*;

            table!(@rows [#[ignore = "slow; cargo xtask nightly runs it"]] $($nightly)*);
        }
    };
    (@rows $marks:tt $($module:ident::$cause:ident, $setup:expr => $name:expr, $words:expr;)*) => {
        pub(super) const COVERED: &[&str] = &[$($name),*];

        $(table!(@test $marks $cause, Row {
            setup: $setup,
            cause: $module::$cause,
            condition: $name,
            words: $words,
        });)*
    };
    (@test [$(#[$mark:meta])*] $test:ident, $row:expr) => {
        #[test]
        $(#[$mark])*
        fn $test() {
            $row.run();
        }
    };
}

table! {
    gate {
        servers::only_server_dies, PLAIN => "no-leader", "no server is running";
        servers::standby_dies, TWO_SLOTS => "server-down", "the server of slot 1";
        servers::standby_is_shut_down, TWO_SLOTS => "standby-missing", "has 0 standbys";
        servers::standby_is_partitioned, TWO_SLOTS => "server-unreachable", "slot 1";
        servers::standby_loses_its_path, FAULTY_STANDBY => "path-failing", "to use the device";
        servers::leader_loses_its_path, FAULTY_LEADER => "path-failing", "to use the device";
        servers::leader_loses_its_carrier, OWN_LINK => "link-down", "check its cable";
        servers::volume_is_frozen, PLAIN => "frozen", "writers wait";
        servers::volume_is_closed, PLAIN => "closed", "serve only root";

        clients::client_is_paused, PLAIN => "client-unresponsive", "/one is unresponsive";
        clients::client_misses_a_new_leader, PLAIN => "lock-recovery", "locks of client 2";
        clients::client_delays_a_deletion, SNAPSHOTS => "snapshots-blocked", "/one answers";
        clients::clock_is_ahead, CLOCKS => "clock-skew", "ahead of this host's";
        clients::recall_fails, PLAIN => "calls-failing", "in /file";
        clients::archive_loses_an_object, PLAIN => "archiver-failing", "object";

        host::mount_is_paused, HERE => "mount-broken", "/one is hung";
        host::mount_of_fstab_is_absent, FSTAB => "mount-missing", "/three is in /etc/fstab";
        host::fstab_is_unreadable, FSTAB => "not-checked", "cannot read /etc/fstab";
        host::exported_image_is_moved, HERE => "export-failing", "is outdated";
        host::reads_are_slow, FAULTY_HERE => "slow-device", "a 4 KiB block; check the device";

        device::write_is_lost, FAULTY => "data-lost", "in /file";
        device::lost_overwrite_is_settled, FAULTY => "data-unconfirmed", "in /file";
        device::write_is_lost_before_an_unmount, FAULTY => "data-lost", "in /file";
        device::write_is_lost_without_a_leader, FAULTY => "data-lost", "in /file";
        device::health_block_is_corrupt, PLAIN => "data-lost", "the health block was corrupt";
        device::host_loses_its_path, FAULTY => "path-failing", "has failed to use the device";
        device::idle_host_loses_its_path, SHORT_LEASE => "path-failing", "failed to use the device";
        device::file_data_is_corrupt, PLAIN => "bad-data", "1 file (/file)";
        device::item_block_is_lost, FRAGILE => "metadata-lost", "fail with EIO";
        device::scrub_finds_errors, FRAGILE => "metadata-lost", "the last scrub found";
        device::repair_keeps_a_corrupt_snapshot, FRAGILE => "snapshot-corrupt", "snapshot monday";
        device::scrub_finds_corrupt_snapshots, FRAGILE => "snapshot-corrupt", "monday to tuesday";
        device::many_blocks_are_lost, FRAGILE => "bad-blocks-unlisted", "no room";
        device::last_scrub_is_old, CLOCKS => "scrub-overdue", "at least 50 days";

        space::volume_is_full, PLAIN => "full", "the volume is full: delete files";
        space::mapped_stores_lack_space, PLAIN => "data-lost", "in /mapped";
        space::volume_is_nearly_full, LARGE => "nearly-full", "delete files";
        space::calls_lack_space, LARGE => "no-space", "ago on /second: delete files";
        space::free_space_is_fragmented, LARGE => "fragmented", "of large files";
        space::policy_wants_snapshots, SNAPSHOTS => "snapshot-missed", "from the last 1 h";
        space::schedule_lacks_space, SNAPSHOTS => "snapshot-failed", "for lack of space";
        space::schedule_deletes_early, CLOCKS => "snapshots-deleted-early", "1 snapshot";

        replicas::base_holds_space, SNAPSHOTS => "replica-holds-space", "update the replica";
        replicas::replica_is_abandoned, CLOCKS => "replica-behind", "behind";
        replicas::base_is_deleted, CLOCKS => "replica-behind", "has finished no update";
        replicas::updates_fail, CLOCKS => "replica-behind", "1 h; its last error: \"the source has";
        replicas::replica_rots, SNAPSHOTS => "replica-differs", "differs from the volume";
        replicas::source_rots, SNAPSHOTS => "bad-data", "1 file (/file)";
        replicas::old_clone_is_deleted, CLOCKS => "history-short", "has only 1 d";
        replicas::replica_is_dated_ahead, CLOCKS => "replica-behind", "in the future";
    }
    nightly {
        servers::quorum_block_is_corrupt, TWO_SLOTS => "quorum-block-corrupt", "slot 1";
        servers::calls_time_out, TIMING_OUT => "calls-failing", "with EIO";
        clients::client_blocks_a_reader, PLAIN => "lock-wait", "/one blocks 1 request";
        clients::host_dies, EVICTING => "client-unfenced", "/one is evicted but not fenced";
        clients::client_is_evicted, EVICTING => "recent-eviction", "was evicted";
        clients::archiver_is_stopped, PLAIN => "offline-data-wait", "1 request waits";
        host::mount_crashes, PLAIN => "node-error", "restarted after a crash";
        host::mount_dies, HERE => "mount-broken", "/one is dead";
        device::spare_cannot_be_rewritten, FAULTY_SERVER => "metadata-healing", "Nothing is lost";
        device::write_hangs, FAULTY => "request-stalled", "path to the device";
        device::write_hangs_before_a_reader, FAULTY => "revocation-stalled", "path to the device";
        device::write_hangs_at_an_eviction, STUCK_HERE => "mount-not-rejoined", "/one was evicted";
        device::rejoin_is_stuck, STUCK => "node-error", "an evicted mount has not rejoined";
        space::timer_is_stopped, CLOCKS => "snapshot-missed", "has created no snapshot since";
    }
}

const TWO_SLOTS: Setup = Setup { slots: 2, ..PLAIN };
const OWN_LINK: Setup = Setup { has_link: true, ..PLAIN };
const LARGE: Setup = Setup { size: "256M", ..PLAIN };
const SNAPSHOTS: Setup = Setup { size: "128M", mkfs: &["-O", "snapshots"], ..PLAIN };
const CLOCKS: Setup = Setup { shifts_clocks: true, ..SNAPSHOTS };
const FRAGILE: Setup = Setup { mkfs: &["--no-redundancy"], ..PLAIN };
const EVICTING: Setup = Setup { recovery_ms: "15000", options: "nowatchdog", ..PLAIN };
const TIMING_OUT: Setup = Setup { recovery_ms: "15000", options: "noserver=eio:1", ..PLAIN };
const HERE: Setup = Setup { observer: "one", ..PLAIN };
const FSTAB: Setup = Setup { has_fstab: true, ..PLAIN };
const FAULTY: Setup = Setup { faulty: Some(site::Node::Mount), ..PLAIN };
const FAULTY_HERE: Setup = Setup { observer: "one", ..FAULTY };
const SHORT_LEASE: Setup = Setup { recovery_ms: "24000", ..FAULTY };
const STUCK: Setup = Setup { faulty: FAULTY.faulty, ..EVICTING };
const STUCK_HERE: Setup = Setup { observer: "one", ..STUCK };
const FAULTY_SERVER: Setup = Setup { faulty: Some(site::Node::Server), ..PLAIN };
const FAULTY_LEADER: Setup = Setup { slots: 2, ..FAULTY_SERVER };
const FAULTY_STANDBY: Setup = Setup { faulty: Some(site::Node::Standby), ..TWO_SLOTS };

/// What the operator does about a finding.
type Remedy = Box<dyn FnOnce(&mut Site, &Finding)>;

fn remedy(steps: impl FnOnce(&mut Site, &Finding) + 'static) -> Remedy {
    Box::new(steps)
}

struct Row {
    setup: Setup,
    cause: fn(&mut Site) -> Remedy,
    condition: &'static str,
    /// A part of the text that `status` must print.
    words: &'static str,
}

impl Row {
    fn run(&self) {
        let Some(mut site) = Site::new(self.setup) else { return };
        let listed = manual().find(|listed| listed.name == self.condition).unwrap();
        if self.setup.slots > 1 {
            // The row starts the standby.
            site.sh("outrider policy set two --standbys none");
        }
        let before = site.await_health();

        let remedy = (self.cause)(&mut site);
        let (mut finding, during) = self.observe(&site, &listed);
        let mut faulty = vec![during];

        if LOSSES.contains(&self.condition) {
            site.replace_leader();
            let (again, during) = self.observe(&site, &listed);
            finding = again;
            faulty.push(during);
        }

        remedy(&mut site, &finding);
        let after = site.await_health();
        let lasting = site.lasting_alerts;
        site.finish();

        for during in &faulty {
            alerts::assert_course(listed.alert, [&before, during, &after], lasting);
        }
    }

    /// Waits until both `status` and the gauge have the condition.
    fn observe(&self, site: &Site, listed: &Listed) -> (Finding, Scrape) {
        let finding = site.await_finding(self.condition, self.words);
        let scrape = poll("the gauge is set", || {
            Some(site.scrape()).filter(|scrape| scrape.conditions().contains(&self.condition))
        });

        let expected = if listed.severity == "advice" { "healthy" } else { listed.severity };
        assert_eq!(finding.state, expected, "{finding:?}");
        (finding, scrape)
    }
}

/// A line of the manual's table.
struct Listed {
    name: &'static str,
    severity: &'static str,
    alert: &'static str,
}

fn manual() -> impl Iterator<Item = Listed> {
    MANUAL.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells = Vec::from_iter(line.trim_matches('|').split('|').map(str::trim));
        let [name, severity, _, _, alert] = cells[..] else { panic!("{line}") };
        Listed { name: name.trim_matches('`'), severity, alert }
    })
}

/// A unit test of the program keeps the manual's table current.
#[test]
fn each_condition_has_a_row() {
    let covered = BTreeSet::from_iter(COVERED.iter().chain(nightly::COVERED).copied());
    let listed = BTreeSet::from_iter(manual().map(|listed| listed.name));

    let unmatched = Vec::from_iter(listed.symmetric_difference(&covered));
    assert!(unmatched.is_empty(), "only in the manual, or only in the table: {unmatched:?}");
}
