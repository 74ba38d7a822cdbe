//! The shipped alerts, evaluated by promtool on the metrics that the program has printed.
//!
//! Each scrape is repeated for a phase that is longer than the delay of any alert. The clock of
//! promtool starts at 0, so timestamps are shifted: each has its real age when its phase begins.

use crate::needs::skip;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::{env, fs};

const RULES: &str = concat!(tests_dir!(), "/../docs/reference/alerts.yaml");

/// The time between two samples, and between two evaluations.
const INTERVAL_MINUTES: u32 = 5;
const PHASE_SAMPLES: u32 = 15;
const PHASE_MINUTES: u32 = PHASE_SAMPLES * INTERVAL_MINUTES;

/// One output of `outrider metrics`.
pub(super) struct Scrape {
    clock_s: f64,
    samples: BTreeMap<String, f64>,
}

impl Scrape {
    pub(super) fn parse(clock_s: f64, page: &str) -> Scrape {
        let sample = |line: &str| {
            let (series, value) = line.rsplit_once(' ').unwrap();
            (series.to_owned(), value.parse().unwrap())
        };
        let lines = page.lines().filter(|line| !line.starts_with('#'));
        Scrape { clock_s, samples: lines.map(sample).collect() }
    }

    /// The value of the first series of a metric.
    pub(super) fn value(&self, metric: &str) -> f64 {
        let is_meant = |series: &str| series.split('{').next() == Some(metric);
        *self.samples.iter().find(|(series, _)| is_meant(series)).expect(metric).1
    }

    /// The conditions whose gauge is set.
    pub(super) fn conditions(&self) -> Vec<&str> {
        let set = self.samples.iter().filter(|(_, value)| **value > 0.0);
        let labels = set.filter_map(|(series, _)| series.strip_prefix("outrider_condition{"));
        labels.map(|labels| labels.split('"').nth(1).unwrap()).collect()
    }

    /// The samples of a series during a phase, in promtool's notation.
    fn values(&self, series: &str, phase: u32) -> String {
        let repeats = PHASE_SAMPLES - 1;
        match self.samples.get(series) {
            None => format!("stale _x{repeats}"),
            Some(time_s) if series.contains("_timestamp_seconds{") => {
                let start_s = f64::from(phase * PHASE_MINUTES * 60);
                format!("{}+0x{repeats}", time_s - self.clock_s + start_s)
            }
            Some(value) => format!("{value}+0x{repeats}"),
        }
    }
}

/// Asserts that no alert fires before a fault, that `alert` fires during it, and that only the
/// `lasting` ones fire at the end of the phase after it.
pub(super) fn assert_course(alert: &str, scrapes: [&Scrape; 3], lasting: &[&str]) {
    let of_alert = format!("ALERTS{{alertstate='firing',alertname='{alert}'}}");
    let others = format!("ALERTS{{alertstate='firing',alertname!~'{}'}}", lasting.join("|"));
    let expectations = [
        expect(&fired("ALERTS{alertstate='firing'}", 1), 0, None),
        expect(&fired(&of_alert, 1), 1, Some(alert)),
        expect(&others, 2, None),
    ];
    evaluate(&scrapes, &expectations);
}

/// Asserts that no alert fires during these scrapes.
pub(super) fn assert_silence(scrapes: &[&Scrape]) {
    let phases = u32::try_from(scrapes.len()).unwrap();
    evaluate(scrapes, &[expect(&fired("ALERTS{alertstate='firing'}", phases), phases - 1, None)]);
}

/// A query for those of the alerts that have fired at any time in the last phases.
fn fired(alerts: &str, phases: u32) -> String {
    format!("max_over_time({alerts}[{}m])", phases * PHASE_MINUTES - 1)
}

/// The expectation that a query finds this alert at the end of a phase, or none.
fn expect(query: &str, phase: u32, alert: Option<&str>) -> Value {
    let sample =
        alert.map(|name| json!({ "labels": format!("{{alertname='{name}'}}"), "value": 1 }));
    json!({
        "expr": format!("max by (alertname) ({query})"),
        "eval_time": format!("{}m", (phase + 1) * PHASE_MINUTES - INTERVAL_MINUTES),
        "exp_samples": sample.as_slice(),
    })
}

fn evaluate(scrapes: &[&Scrape], expectations: &[Value]) {
    let all = BTreeSet::from_iter(scrapes.iter().flat_map(|scrape| scrape.samples.keys()));
    let input = |series: &String| {
        let phases = scrapes.iter().zip(0..).map(|(scrape, phase)| scrape.values(series, phase));
        json!({ "series": series, "values": Vec::from_iter(phases).join(" ") })
    };
    let interval = format!("{INTERVAL_MINUTES}m");
    let test = json!({
        "interval": interval,
        "input_series": all.into_iter().map(input).collect::<Value>(),
        "promql_expr_test": expectations,
    });

    let file = tempfile::NamedTempFile::new().unwrap();
    let tests = json!({ "rule_files": [RULES], "evaluation_interval": interval, "tests": [test] });
    fs::write(&file, tests.to_string()).unwrap();

    let mut promtool = Command::new(env::var_os("PROMTOOL").unwrap_or("promtool".into()));
    let Ok(output) = promtool.args(["test", "rules"]).arg(file.path()).output() else {
        return skip("promtool");
    };
    let printed = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
}
