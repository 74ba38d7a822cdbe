//! The alert rules and the reference page that are generated from the list of conditions, and their
//! tests. `OUTRIDER_BLESS=1 cargo test --bin outrider health` writes the files.

mod firing;

use super::conditions::{Alert, CONDITIONS, Condition};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const BASIC: &str = "hosted/program/health/alerts/basic.yaml";
const CHART: &str = "hosted/csi/chart/alerts.yaml";
/// The start of the part of that file which is not generated.
const DRIVER_GROUP: &str = "  - name: outrider-csi\n";
const RULE: &str = "      - alert: ";
const SOURCE: &str = "hosted/program/health/conditions.rs";

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name)
}

fn read(name: &str) -> String {
    fs::read_to_string(path(name)).expect(name)
}

fn alert_name(condition: &Condition) -> String {
    let add = |name: String, word: &str| name + &word[..1].to_uppercase() + &word[1..];
    match condition.alert {
        Alert::Basic(name) => name.to_owned(),
        Alert::AfterMinutes(_) => condition.name.split('-').fold("Outrider".to_owned(), add),
    }
}

/// The annotations of an alert, if it reports any conditions.
fn annotations(alert: &str) -> String {
    let field = |name: &str, of: fn(&Condition) -> &str| {
        let reported = CONDITIONS.iter().filter(|it| alert_name(it) == alert);
        let texts = reported.map(of).collect::<Vec<_>>().join("\n            Or: ");
        (!texts.is_empty()).then(|| format!("          {name}: \"{texts}\"\n"))
    };
    let fields = field("summary", |it| it.summary).zip(field("remedy", |it| it.remedy));
    fields.map_or(String::new(), |(one, other)| format!("        annotations:\n{one}{other}"))
}

/// The basic rules, and one for each other condition.
fn rules() -> String {
    let file = read(BASIC);
    let (_, groups) = file.split_once("groups:").unwrap();
    let mut basic = groups.split(RULE);
    let mut text = format!("# Generated from {BASIC} and {SOURCE}.\ngroups:");
    text += basic.next().unwrap();
    for rule in basic {
        text += &format!("{RULE}{rule}{}", annotations(rule.lines().next().unwrap()));
    }
    text += "  - name: outrider-conditions\n    rules:\n";
    for condition in CONDITIONS {
        if let Alert::AfterMinutes(minutes) = condition.alert {
            let (alert, name) = (alert_name(condition), condition.name);
            text += &format!("{RULE}{alert}\n");
            text += &format!("        expr: outrider_condition{{condition=\"{name}\"}} > 0\n");
            text += &format!("        for: {minutes}m\n{}", annotations(&alert));
        }
    }
    text
}

fn page() -> String {
    let mut text = format!(
        "# Conditions\n\n<!-- Generated from {SOURCE}. -->\n\nThese conditions decide \
         [a volume's health](../operate/monitoring.md#health). [alerts.yaml](alerts.yaml) has \
         their alerts.\n\n\
         | condition | severity | meaning | remedy | alert |\n|---|---|---|---|---|\n"
    );
    for condition @ Condition { name, severity, summary, remedy, .. } in CONDITIONS {
        let (severity, alert) = (severity.name(), alert_name(condition));
        text += &format!("| `{name}` | {severity} | {summary} | {remedy} | {alert} |\n");
    }
    text
}

#[test]
fn alerts_and_manual_are_current() {
    let chart = read(CHART);
    let driver = &chart[chart.find(DRIVER_GROUP).unwrap()..];
    for (name, text) in [
        (CHART, format!("{}  # The driver's rules are not generated.\n{driver}", rules())),
        ("docs/reference/alerts.yaml", rules()),
        ("docs/reference/conditions.md", page()),
    ] {
        if std::env::var_os("OUTRIDER_BLESS").is_some() {
            fs::write(path(name), &text).unwrap();
        }
        assert!(read(name) == text, "{name} is outdated: run this test with OUTRIDER_BLESS=1");
    }
}

#[test]
fn each_condition_has_its_own_name_and_one_alert() {
    let (rules, mut names) = (rules(), BTreeSet::new());
    for condition in CONDITIONS {
        let (name, rule) = (condition.name, format!("{RULE}{}\n", alert_name(condition)));
        assert!(names.insert(name), "{name}");
        assert_eq!(rules.matches(&rule).count(), 1, "{name}");
    }
}
