//! The reference pages that are generated from the program's definitions, and the test that keeps
//! them current. `OUTRIDER_BLESS=1 cargo test --bin outrider reference` writes them.

use super::Program;
use super::help::{GROUPS, OTHER_MOUNT_OPTIONS};
use clap::{Arg, Command, CommandFactory};
use outrider_core::metrics::definitions::METRICS;
use outrider_hosted::mount::MOUNT_OPTIONS;
use std::fs;
use std::path::{Path, PathBuf};

/// The pages that explain a command's subject, by their paths in `docs`.
const GUIDES: &[(&str, &[&str])] = &[
    ("deploy/install.md", &["mkfs", "server", "mount", "probe"]),
    ("reference/mount-options.md", &["mount"]),
    ("deploy/doctor.md", &["doctor"]),
    ("deploy/fencing.md", &["fenced", "reserve"]),
    ("operate/monitoring.md", &["status"]),
    ("operate/policy.md", &["policy"]),
    ("operate/scrubbing.md", &["scrub"]),
    ("operate/stopping.md", &["umount"]),
    ("operate/performance.md", &["top"]),
    ("operate/quotas.md", &["quota"]),
    ("operate/upgrade.md", &["reload"]),
    ("operate/reconfigure.md", &["resize", "servers", "enable", "trim", "tune"]),
    ("services/virtual-machines.md", &["export"]),
    ("protect/clones.md", &["clone"]),
    ("protect/snapshots.md", &["snapshot"]),
    ("protect/schedule.md", &["snapshot auto"]),
    ("protect/replicas.md", &["replica"]),
    ("protect/device-copies.md", &["freeze", "thaw"]),
    ("protect/checksums.md", &["checksums", "scrub", "bad-data"]),
    ("recover/repair.md", &["repair", "salvage"]),
    ("recover/incidents.md", &["incidents"]),
    ("recover/debugging.md", &["log-level", "locks"]),
    ("reference/archive.md", &["archive"]),
    ("reference/check.md", &["check"]),
    ("reference/metrics.md", &["metrics"]),
    ("reference/offline.md", &["seal", "release", "stage", "data-waiting"]),
    ("reference/offline.md", &["data-wait-err", "setattr", "punch-offline", "move-blocks"]),
    ("reference/offline.md", &["list-hidden-xattrs", "search-xattrs"]),
    ("reference/offline.md", &["read-xattr-index", "read-xattr-totals"]),
];

const COMMANDS_SOURCE: &str = "the definitions in hosted/program/cli";

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs")
}

/// A link from the page of a command to this one, with its title.
fn link(page: &str) -> String {
    let text = fs::read_to_string(docs().join(page)).expect(page);
    let title = text.lines().next().expect("it has a title").trim_start_matches("# ");
    format!("[{title}](../../{page})")
}

/// Keeps a Markdown renderer from taking words of a help text for HTML.
fn escaped(text: &str) -> String {
    text.replace('<', "\\<")
}

fn title(title: &str, source: &str) -> String {
    format!("# {title}\n\n<!-- Generated from {source}. Edit that, not this page. -->\n\n")
}

fn description(command: &Command) -> String {
    let text = command.get_long_about().or(command.get_about()).expect("it is documented");
    format!("{}.\n\n", escaped(text.to_string().trim_end_matches('.')))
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
    let help = escaped(&help);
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

/// The text below a command's heading, followed by the sections of its actions.
fn section(command: &Command, name: &str, level: usize) -> String {
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
    let mut text = format!("```text\n{usage}\n```\n\n");
    text += &description(command);
    let args = command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help");
    let (operands, options): (Vec<&Arg>, _) = args.partition(|arg| arg.is_positional());
    text.extend(operands.into_iter().chain(options).map(item));
    let guides = GUIDES.iter().filter(|(_, commands)| commands.contains(&name));
    let links: Vec<String> = guides.map(|(page, _)| link(page)).collect();
    if !links.is_empty() {
        text += &format!("\nSee {}.\n", links.join(" and "));
    }
    text = format!("{}\n\n", text.trim_end().replace("\n\n\n", "\n\n"));

    for action in command.get_subcommands().filter(|action| action.get_name() != "help") {
        let name = format!("{name} {}", action.get_name());
        text += &format!("{} {name}\n\n", "#".repeat(level + 1));
        text += &section(action, &name, level + 1);
    }
    text
}

fn command_page(program: &Command, name: &str) -> String {
    let command = program.find_subcommand(name).expect("it is defined");
    let text = title(&format!("outrider {name}"), COMMANDS_SOURCE) + &section(command, name, 1);
    format!("{}\n", text.trim_end())
}

/// The list of all commands, and the rules that they share.
fn command_index(program: &Command) -> String {
    let mut text = title("Commands", COMMANDS_SOURCE);
    text += "| purpose | commands |\n|---|---|\n";
    for group in GROUPS {
        let links = group.commands.iter().map(|name| format!("[{name}](commands/{name}.md)"));
        text += &format!("| {} | {} |\n", group.purpose, links.collect::<Vec<_>>().join(", "));
    }

    text += "\n[JSON](json.md) describes the output of `--json`.\n\n## All commands\n\n";
    text += description(program).split_once("\n\n").expect("the summary comes first").1;
    format!("{}\n", text.trim_end())
}

fn mount_options() -> String {
    let mut text = title("Mount options", "hosted/src/mount/options/table.rs");
    text += "Give these to [`outrider mount -o`](commands/mount.md), or in fstab. ";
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
    text += "[`outrider metrics`](commands/metrics.md) prints or serves these, and so \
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
    let mut program = Program::command();
    program.build();
    let mut pages = vec![
        ("commands.md".to_owned(), command_index(&program)),
        ("mount-options.md".to_owned(), mount_options()),
        ("metrics.md".to_owned(), metrics()),
    ];
    let names = Vec::from_iter(GROUPS.iter().flat_map(|group| group.commands));
    for name in &names {
        pages.push((format!("commands/{name}.md"), command_page(&program, name)));
    }

    let dir = docs().join("reference");
    for (name, text) in pages {
        if std::env::var_os("OUTRIDER_BLESS").is_some() {
            fs::write(dir.join(&name), &text).expect("the page can be written");
        }
        let is_current = fs::read_to_string(dir.join(&name)).is_ok_and(|page| page == text);
        assert!(is_current, "{name} is outdated: run this test with OUTRIDER_BLESS=1");
    }
    let found = fs::read_dir(dir.join("commands")).expect("it exists").count();
    assert_eq!(found, names.len(), "docs/reference/commands has a page of no command");
}
