//! The texts of the help that clap cannot derive: the overview of commands, and the mount options.

use super::Program;
use crate::failure::Failure;
use crate::output;
use clap::{Args, Command, CommandFactory};
use outrider_hosted::mount::MOUNT_OPTIONS;
use std::fmt::Write as _;

/// The width to which help is wrapped.
const COLUMNS: usize = 100;

/// How `outrider --help` shows a group. `outrider commands` describes the commands of all.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Shown {
    Described,
    Named,
    Omitted,
}

/// The commands for one purpose.
pub(super) struct Group {
    pub(super) purpose: &'static str,
    pub(super) shown: Shown,
    pub(super) commands: &'static [&'static str],
}

/// All commands that are not hidden.
pub(super) const GROUPS: &[Group] = &[
    Group {
        purpose: "Set up a volume",
        shown: Shown::Described,
        commands: &["mkfs", "server", "mount", "status", "doctor"],
    },
    Group {
        purpose: "Operate it",
        shown: Shown::Described,
        commands: &[
            "umount", "df", "top", "quota", "export", "clone", "snapshot", "replica", "archive",
            "freeze", "thaw", "reload",
        ],
    },
    Group {
        purpose: "Deal with failures",
        shown: Shown::Described,
        commands: &["check", "scrub", "repair", "salvage", "fenced", "reserve"],
    },
    Group {
        purpose: "Change a volume",
        shown: Shown::Named,
        commands: &["resize", "servers", "enable", "trim", "tune", "checksums", "policy"],
    },
    Group {
        purpose: "Monitor",
        shown: Shown::Named,
        commands: &[
            "incidents",
            "bad-data",
            "metrics",
            "locks",
            "counters",
            "log-level",
            "print",
            "probe",
        ],
    },
    Group {
        purpose: "Track changes",
        shown: Shown::Named,
        commands: &["changes", "walk-inodes", "ino-path", "stat", "statfs"],
    },
    Group {
        purpose: "Get help",
        shown: Shown::Named,
        commands: &["commands", "man", "completions"],
    },
    Group {
        purpose: "Write an archiver",
        shown: Shown::Omitted,
        commands: &[
            "seal",
            "release",
            "stage",
            "data-waiting",
            "data-wait-err",
            "setattr",
            "punch-offline",
            "move-blocks",
            "list-hidden-xattrs",
            "search-xattrs",
            "read-xattr-index",
            "read-xattr-totals",
        ],
    },
];

/// List all commands, including the low-level ones for archivers.
#[derive(Debug, Args)]
pub(crate) struct CommandsOptions {}

/// The program's definition, with the overview as its help.
pub(crate) fn definition() -> Command {
    let program = Program::command();
    let mut text = format!("{}\n\nUsage: outrider COMMAND [OPTIONS]\n", about(&program));
    for group in GROUPS.iter().filter(|group| group.shown == Shown::Described) {
        describe(&mut text, &program, group, 9);
    }
    text.push('\n');
    for group in GROUPS.iter().filter(|group| group.shown == Shown::Named) {
        let _ = writeln!(text, "{}: {}", group.purpose, group.commands.join(", "));
    }
    text += "Low-level commands for archivers: see outrider commands\n";
    text += "See also: outrider COMMAND --help, outrider --version\n";
    program.override_help(text)
}

/// Prints all commands, each with its summary.
pub(super) fn commands() -> Result<(), Failure> {
    let (program, mut text) = (Program::command(), String::new());
    GROUPS.iter().for_each(|group| describe(&mut text, &program, group, 20));
    output::put(text.trim_start().as_bytes())
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

fn describe(text: &mut String, program: &Command, group: &Group, width: usize) {
    let _ = writeln!(text, "\n{}:", group.purpose);
    for command in group.commands.iter().filter_map(|name| program.find_subcommand(name)) {
        let _ = writeln!(text, "  {:width$}{}", command.get_name(), about(command));
    }
}

/// What holds for the options that are not in the table.
pub(super) const OTHER_MOUNT_OPTIONS: &str = "Generic options of fstab, such as defaults, noauto, \
    nofail, _netdev and x-..., are ignored. Unknown options are refused, and so are sync, mand, \
    strictatime and lazytime.";

/// The end of `outrider mount --help`.
pub(super) fn mount_options() -> String {
    let mut text = "Mount options:\n".to_owned();
    for option in MOUNT_OPTIONS {
        let _ = writeln!(text, "  {}", option.forms.join(", "));
        let default = match option.default {
            "" => String::new(),
            default => format!(" Default: {default}."),
        };
        wrap(&mut text, &format!("{}{default}", option.help), 10);
    }
    text.push('\n');
    wrap(&mut text, OTHER_MOUNT_OPTIONS, 0);
    text
}

/// Appends a paragraph as indented lines.
pub(super) fn wrap(text: &mut String, paragraph: &str, indent: usize) {
    let mut words = paragraph.split(' ').peekable();
    while let Some(first) = words.next() {
        let mut line = format!("{:indent$}{first}", "");
        while let Some(word) = words.next_if(|word| line.len() + 1 + word.len() <= COLUMNS) {
            line = format!("{line} {word}");
        }
        let _ = writeln!(text, "{line}");
    }
}

#[cfg(test)]
mod tests {
    use super::{GROUPS, definition};

    #[test]
    fn each_command_is_in_one_group() {
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|it| it.commands).copied().collect();
        let program = definition();
        let visible = program.get_subcommands().filter(|command| !command.is_hide_set());
        let mut defined: Vec<&str> = visible.map(clap::Command::get_name).collect();
        grouped.sort_unstable();
        defined.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn help_fits_one_screen() {
        let help = definition().render_long_help().to_string();
        assert!(help.lines().count() <= 40, "{help}");
        assert_eq!(help.lines().find(|line| line.len() > 80), None);
    }
}
