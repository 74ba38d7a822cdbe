//! The reference pages that are generated from the program's definitions, and the test that keeps
//! them current. `OUTRIDER_BLESS=1 cargo test --bin outrider reference` writes them.

use super::Program;
use super::help::{GROUPS, Group, OTHER_MOUNT_OPTIONS, Shown};
use clap::{Arg, Command, CommandFactory};
use outrider_core::metrics::definitions::METRICS;
use outrider_hosted::mount::MOUNT_OPTIONS;
use std::fs;
use std::path::Path;

/// The pages that explain a command's subject.
const GUIDES: &[(&str, &[&str])] = &[
    ("../deploy/install.md", &["mkfs", "server", "mount"]),
    ("mount-options.md", &["mount"]),
    ("../deploy/install.md", &["probe"]),
    ("../operate/monitoring.md", &["status"]),
    ("../operate/scrubbing.md", &["scrub"]),
    ("../operate/stopping.md", &["umount"]),
    ("../operate/performance.md", &["top"]),
    ("../deploy/doctor.md", &["doctor"]),
    ("../operate/quotas.md", &["quota"]),
    ("../services/virtual-machines.md", &["export"]),
    ("../protect/clones.md", &["clone"]),
    ("../protect/snapshots.md", &["snapshot"]),
    ("../protect/schedule.md", &["snapshot auto"]),
    ("../protect/replicas.md", &["replica"]),
    ("archive.md", &["archive"]),
    ("../protect/device-copies.md", &["freeze", "thaw"]),
    ("../operate/upgrade.md", &["reload", "enable"]),
    ("../operate/reconfigure.md", &["resize", "servers", "enable", "trim", "tune"]),
    ("../protect/checksums.md", &["checksums", "scrub"]),
    ("../protect/checksums.md", &["bad-data"]),
    ("check.md", &["check"]),
    ("../recover/repair.md", &["repair", "salvage"]),
    ("../deploy/fencing.md", &["fenced", "reserve"]),
    ("metrics.md", &["metrics"]),
    ("../recover/debugging.md", &["log-level", "locks"]),
    ("offline.md", &["seal", "release", "stage", "data-waiting"]),
    ("offline.md", &["data-wait-err", "setattr", "punch-offline", "move-blocks"]),
    ("offline.md", &["list-hidden-xattrs", "search-xattrs"]),
    ("offline.md", &["read-xattr-index", "read-xattr-totals"]),
];

fn title(title: &str, source: &str) -> String {
    format!("# {title}\n\n<!-- Generated from {source}. Edit that, not this page. -->\n\n")
}

fn description(command: &Command) -> String {
    let text = command.get_long_about().or(command.get_about()).expect("it is documented");
    format!("{}.\n\n", text.to_string().trim_end_matches('.'))
}

/// The way to write an argument, such as `-o, --offset SIZE`.
fn form(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}"));
    let longs = arg.get_long_and_visible_aliases().into_iter().flatten();
    let names: Vec<String> = short.into_iter().chain(longs.map(|it| format!("--{it}"))).collect();
    let values = arg.get_value_names().filter(|_| arg.get_action().takes_values());
    let values: Vec<&str> = values.into_iter().flatten().map(|name| name.as_str()).collect();
    format!("{} {}", names.join(", "), values.join(" ")).trim().to_owned()
}

/// An argument as an item of a list.
fn item(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).expect("it is documented").to_string();
    let mut text =
        format!("* `{}`: {}.", form(arg), help.trim_end_matches('.').replace("\n\n", " "));
    if !arg.get_action().takes_values() {
        return text + "\n";
    }
    for default in arg.get_default_values() {
        text += &format!(" Default: `{}`.", default.display());
    }
    for value in arg.get_possible_values().iter().filter(|value| !value.is_hide_set()) {
        let help = value.get_help().map(|help| format!(": {help}")).unwrap_or_default();
        text += &format!("\n  * `{}`{help}", value.get_name());
    }
    text + "\n"
}

/// The section of a command, followed by those of its actions.
fn section(command: &Command, name: &str, level: usize) -> String {
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
    let mut text = format!("{} {name}\n\n```text\n{usage}\n```\n\n", "#".repeat(level));
    text += &description(command);
    let args = command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help");
    let (operands, options): (Vec<&Arg>, _) = args.partition(|arg| arg.is_positional());
    text.extend(operands.into_iter().chain(options).map(item));
    let guides = GUIDES.iter().filter(|(_, commands)| commands.contains(&name));
    let links: Vec<String> =
        guides.map(|(page, _)| format!("[{}]({page})", page.trim_start_matches("../"))).collect();
    if !links.is_empty() {
        text += &format!("\nSee {}.\n", links.join(" and "));
    }
    text = format!("{}\n\n", text.trim_end().replace("\n\n\n", "\n\n"));
    let actions = command.get_subcommands().filter(|action| action.get_name() != "help");
    text.extend(actions.map(|it| section(it, &format!("{name} {}", it.get_name()), level + 1)));
    text
}

/// A page of commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Page {
    Main,
    Monitoring,
    Snapshots,
    LowLevel,
}

impl Page {
    fn of(group: &Group, command: &str) -> Page {
        if ["clone", "snapshot", "replica"].contains(&command) {
            Page::Snapshots
        } else if group.shown == Shown::Omitted || group.commands.contains(&"changes") {
            Page::LowLevel
        } else if group.commands.contains(&"metrics") {
            Page::Monitoring
        } else {
            Page::Main
        }
    }
}

fn commands(page: Page, heading: &str) -> String {
    let mut program = Program::command();
    program.build();
    let mut text = title(heading, "the definitions in hosted/src/cli");
    let names =
        |group: &'static Group| group.commands.iter().filter(move |it| Page::of(group, it) == page);
    text += "| purpose | commands |\n|---|---|\n";
    for group in GROUPS.iter().filter(|it| names(it).next().is_some()) {
        let links = names(group).map(|name| format!("[{name}](#{name})"));
        text += &format!("| {} | {} |\n", group.purpose, links.collect::<Vec<_>>().join(", "));
    }
    text.push('\n');
    if page == Page::Main {
        text += "The commands for [snapshots, clones and replicas](snapshot-commands.md), those \
                 for [monitoring and debugging](monitoring-commands.md), and the \
                 [low-level commands](low-level-commands.md) for tracking changes and for \
                 archivers, have their own pages. [JSON](json.md) describes the output of \
                 `--json`.\n\n## All commands\n\n";
        text += description(&program).split_once("\n\n").expect("the summary comes first").1;
    }
    for name in GROUPS.iter().flat_map(names) {
        text += &section(program.find_subcommand(name).expect("it is defined"), name, 2);
    }
    format!("{}\n", text.trim_end())
}

fn mount_options() -> String {
    let mut text = title("Mount options", "hosted/src/mount/options/table.rs");
    text += "Give these to [`outrider mount -o`](commands.md#mount), or in fstab. ";
    text += &format!("{OTHER_MOUNT_OPTIONS}\n\n");
    for option in MOUNT_OPTIONS {
        text += &format!("* `{}`: {}", option.forms.join("`, `"), option.help);
        if !option.default.is_empty() {
            text += &format!(" Default: {}.", option.default);
        }
        text.push('\n');
    }
    text
}

fn metrics() -> String {
    let mut text = title("Metrics", "core/src/metrics/definitions.rs");
    text += "[`outrider metrics`](monitoring-commands.md#metrics) prints or serves these, and so \
             does the option `metrics` of a mount or a server. All have the volume's `label` and \
             `uuid` as labels.\n\n| metric | type | meaning |\n|---|---|---|\n";
    for metric in METRICS {
        let kind = metric.kind.name();
        text += &format!("| `{}` | {kind} | {} |\n", metric.name, metric.help);
    }
    text
}

#[test]
fn reference_pages_are_current() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let pages = [
        ("commands.md", commands(Page::Main, "Commands")),
        (
            "monitoring-commands.md",
            commands(Page::Monitoring, "Commands for monitoring and debugging"),
        ),
        (
            "snapshot-commands.md",
            commands(Page::Snapshots, "Commands for snapshots, clones and replicas"),
        ),
        ("low-level-commands.md", commands(Page::LowLevel, "Low-level commands")),
        ("mount-options.md", mount_options()),
        ("metrics.md", metrics()),
    ];
    for (name, text) in pages {
        if std::env::var_os("OUTRIDER_BLESS").is_some() {
            fs::write(dir.join(name), &text).expect("the page can be written");
        }
        let is_current = fs::read_to_string(dir.join(name)).is_ok_and(|page| page == text);
        assert!(is_current, "{name} is outdated: run this test with OUTRIDER_BLESS=1");
    }
}
