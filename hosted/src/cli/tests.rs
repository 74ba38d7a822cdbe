//! Checks that `docs/reference/commands.md` matches the program's commands and options.
#![allow(clippy::unwrap_used, reason = "tests")]

use super::Program;
use clap::{Arg, CommandFactory};
use outrider_hosted::mount::MountOptions;
use std::collections::BTreeSet;

const PAGE: &str = include_str!("../../../docs/reference/commands.md");

/// The page's section on a command.
fn section(command: &str) -> &'static str {
    let heading = format!("\n## {command}\n");
    let (_, rest) = PAGE.split_once(&heading).unwrap_or_else(|| panic!("{command} is missing"));
    rest.split("\n## ").next().unwrap()
}

fn words(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !(c.is_ascii_alphanumeric() || "-_".contains(c))).collect()
}

/// The short and long spellings of an option.
fn spelled(arg: &Arg) -> impl Iterator<Item = String> {
    let short = arg.get_short().map(|short| format!("-{short}"));
    short.into_iter().chain(arg.get_long().map(|long| format!("--{long}")))
}

#[test]
fn page_lists_all_commands_and_options() {
    let mut program = Program::command();
    program.build();
    let commands = program.get_subcommands().filter(|command| !command.is_hide_set());
    let commands: Vec<_> = commands.filter(|command| command.get_name() != "help").collect();
    let names: Vec<&str> = commands.iter().map(|command| command.get_name()).collect();
    let headings = PAGE.lines().filter_map(|line| line.strip_prefix("## "));
    let documented: BTreeSet<&str> = headings.filter(|name| *name != "All commands").collect();
    assert_eq!(documented, names.iter().copied().collect());
    for (name, command) in names.iter().zip(commands) {
        let there = words(section(name));
        let actions = command.get_subcommands().flat_map(|action| action.get_arguments());
        let args = command.get_arguments().chain(actions);
        let args: Vec<&Arg> = args.filter(|arg| !arg.is_hide_set()).collect();
        let options: BTreeSet<String> = args.iter().flat_map(|arg| spelled(arg)).collect();
        for option in options.iter().filter(|option| !["-h", "--help"].contains(&option.as_str())) {
            assert!(there.contains(option.as_str()), "{name} {option} is missing");
        }
        for arg in args.iter().filter(|arg| arg.get_action().takes_values()) {
            for value in arg.get_possible_values() {
                let value = value.get_name();
                assert!(words(value).is_subset(&there), "{name}: {value} is missing");
            }
        }
        let is_option = |word: &&&str| {
            word.starts_with('-') && word.contains(|c: char| c.is_ascii_alphabetic())
        };
        for option in there.iter().filter(is_option) {
            assert!(options.contains(*option), "{name} has no {option}");
        }
    }
}

#[test]
fn documented_mount_options_parse() {
    let (_, rows) = section("mount").split_once("\nMount options:\n").unwrap();
    let cells = rows.lines().filter_map(|line| line.strip_prefix("| `")?.split(" |").next());
    let options: Vec<&str> =
        cells.flat_map(|cell| cell.split(", ")).map(|option| option.trim_matches('`')).collect();
    assert!(options.len() > 15, "{options:?}");
    for option in options {
        // Each placeholder whose value is validated needs an example here.
        let typed =
            option.replace("=NR", "=1").replace("SECONDS", "5").replace("ADDRESS:PORT", "9477");
        let list = typed
            .replace("FILTER", "debug")
            .replace("=MIB", "=8")
            .replace("courtesy_ms=MS", "quorum_slot_nr=1,courtesy_ms=0")
            .replace("fence=PROGRAM", "quorum_slot_nr=1,fence=/bin/true");
        assert!(MountOptions::parse(&list, false).is_ok(), "{list}");
    }
}
