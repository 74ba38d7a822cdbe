//! The test of each alert with `promtool test rules`: it fires for its fault, and not otherwise.
//!
//! Needs `$PROMTOOL` or promtool.

use super::{CHART, RULE, alert_name, path, read};
use crate::health::conditions::{Alert, CONDITIONS};
use outrider_cluster::needs::skip;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;

/// The values of a series over 70 minutes, on a healthy volume and with the fault.
type Course = [&'static str; 2];

const RISES: Course = ["0x70", "0 1x69"];
const FALLS: Course = ["1x70", "1 0x69"];
const GROWS: Course = ["5x70", "5+1x70"];

/// The series that raise the alerts which are not generated.
const FAULTS: &[(&str, &str, Course)] = &[
    ("TargetDown", "up{job='outrider'}", FALLS),
    ("TargetDown", "up{job='storage/outrider-metrics'}", FALLS),
    ("Absent", "outrider_up", ["1x70", "1 stale"]),
    // Another volume is still scraped.
    ("Absent", "outrider_up{uuid='u'}", ["1x70", "1 stale"]),
    ("Absent", "outrider_replica_state_timestamp_seconds{uuid='u'}", ["0+60x70", "0 stale"]),
    ("GoalMissed", "outrider_goal_missed{goal='replica-age'}", RISES),
    ("ReplicaDiffers", "outrider_condition{condition='replica-differs'}", RISES),
    ("Down", "outrider_up", FALLS),
    ("MountFails", "outrider_mount_works", FALLS),
    ("ClientEvicted", r#"outrider_mounts{state="cut_off"}"#, RISES),
    ("Eviction", "outrider_evictions_total", GROWS),
    ("NodeUnreachable", "outrider_mounts{state='silent'}", RISES),
    ("NodeUnreachable", "outrider_unreachable_servers", RISES),
    ("RequestsWait", "outrider_longest_lock_wait_seconds", ["3x70", "3+60x70"]),
    ("NearlyFull", "outrider_free_bytes", ["6x70", "4x70"]),
    ("NeedsRepair", "outrider_bad_blocks{state='lost'}", RISES),
    ("NeedsRepair", "outrider_scrub_errors", RISES),
    ("DataLost", "outrider_incidents{kind='lost-write'}", RISES),
    ("DataLost", "outrider_incidents{kind='lost-changes'}", RISES),
    ("DataLost", "outrider_incidents{kind='lost-journal'}", RISES),
    ("ReplicaDiffers", "outrider_replica_differing_blocks", RISES),
    ("ReplicaUpdateFails", "outrider_replica_update_failed", RISES),
    ("BadBlockNotHealed", "outrider_bad_blocks{state='recoverable'}", RISES),
    ("DeviceCorruptsBlocks", "outrider_bad_blocks_found_total", GROWS),
    ("FileDataCorrupt", "outrider_mount_events_total{event='checksum_errors'}", GROWS),
    ("ExportStalled", "outrider_mount_exports{state='no_space'}", RISES),
    ("ExportRequestsFail", "outrider_mount_export_io_total{kind='errors'}", GROWS),
    ("ReloadPending", "outrider_csi_reload_pending", RISES),
    ("ClaimsFail", "outrider_csi_failing_objects", RISES),
    ("DriverCallsFail", "outrider_csi_calls_total{code='Internal'}", GROWS),
    ("ControllerTaskFails", "outrider_csi_task_failing{task='scrub'}", RISES),
    ("MountPodDeleted", "outrider_csi_stopping_mounts", RISES),
];

/// The alerts that take days: a series over 120 hours, and whether the alert then fires.
const SLOW_CASES: &[(&str, &str, &str, bool)] = &[
    ("MetadataUnlimited", "outrider_csi_metadata_unlimited", "1x120", true),
    ("MetadataUnlimited", "outrider_csi_metadata_unlimited", "0x110 1x10", false),
    // On the replica: daily updates go on, or stop; it has no state; its state is dated ahead.
    ("ReplicaOutdated", STATE, "0x23 86400x23 172800x23 259200x23 345600x24", false),
    ("ReplicaOutdated", STATE, "0x23 86400x23 172800x23 259200x48", true),
    ("ReplicaOutdated", STATE, "0x120", true),
    ("ReplicaOutdated", STATE, "0+3600x24 2678400x96", true),
];
const STATE: &str = "outrider_replica_state_timestamp_seconds";

/// A test that only this alert fires after this many intervals, or none.
fn case(alert: Option<&str>, series: &str, values: &str, (count, unit): (u32, char)) -> Value {
    let background = [
        ("outrider_up", "1x120"),
        ("outrider_volume_bytes", "100x120"),
        ("up{job='node'}", "0x120"),
    ];
    let all = background.into_iter().filter(|it| it.0 != series).chain([(series, values)]);
    let input = all.map(|(series, values)| json!({ "series": series, "values": values }));
    let firing = alert.map(|it| json!({ "labels": format!("{{alertname='{it}'}}"), "value": 1 }));
    json!({
        "name": format!("{series} {values}"),
        "interval": format!("1{unit}"),
        "input_series": input.collect::<Value>(),
        "promql_expr_test": [{
            "expr": "count by (alertname) (ALERTS{alertstate='firing'})",
            "eval_time": format!("{count}{unit}"),
            "exp_samples": firing.as_slice(),
        }],
    })
}

#[test]
fn each_alert_fires_only_for_its_fault() {
    let generated = CONDITIONS.iter().filter(|it| matches!(it.alert, Alert::AfterMinutes(_)));
    let gauge = |name| format!("outrider_condition{{condition='{name}'}}");
    let generated = generated.map(|it| (alert_name(it), gauge(it.name), RISES));
    let basic = FAULTS.iter().map(|it| (format!("Outrider{}", it.0), it.1.to_owned(), it.2));
    let (mut fast, mut slow, mut covered) = (Vec::new(), Vec::new(), BTreeSet::new());
    for (alert, series, [healthy, faulty]) in basic.chain(generated) {
        fast.push(case(None, &series, healthy, (70, 'm')));
        fast.push(case(Some(&alert), &series, faulty, (70, 'm')));
        covered.insert(alert);
    }
    for (alert, series, values, fires) in SLOW_CASES {
        let alert = fires.then(|| format!("Outrider{alert}"));
        slow.push(case(alert.as_deref(), series, values, (120, 'h')));
        covered.extend(alert);
    }
    let chart = read(CHART);
    let alerts = chart.lines().filter_map(|line| line.strip_prefix(RULE));
    assert_eq!(covered, alerts.map(str::to_owned).collect());

    let promtool = || Command::new(std::env::var_os("PROMTOOL").unwrap_or("promtool".into()));
    if promtool().arg("--version").output().is_err() {
        return skip("promtool");
    }
    for (tests, interval) in [(fast, "5m"), (slow, "6h")] {
        let all =
            json!({ "rule_files": [path(CHART)], "evaluation_interval": interval, "tests": tests });
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, all.to_string()).unwrap();
        let ended = promtool().args(["test", "rules"]).arg(file.path()).output().unwrap();
        let printed = [ended.stdout, ended.stderr].concat();
        assert!(ended.status.success(), "{}", String::from_utf8_lossy(&printed));
    }
}
