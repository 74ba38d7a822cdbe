//! The right commands for actions that other tools have, as in `btrfs scrub start`.

use std::ffi::OsString;
use std::path::Path;

/// A command, the words that may follow it out of habit, and the answer.
const HABITS: &[(&str, &[&str], &str)] = &[
    ("scrub", &["start", "resume"], "outrider scrub --data PATH scrubs in the foreground"),
    ("scrub", &["status"], "outrider status PATH shows the last scrub"),
    (
        "scrub",
        &["cancel", "stop", "pause", "-s", "-p"],
        "end a scrub with Ctrl-C, or with systemctl stop outrider-scrub",
    ),
    (
        "checksums",
        &["on", "enable"],
        "outrider enable checksums PATH turns them on for a volume, and outrider checksums add -r \
         PATH for existing files",
    ),
    ("checksums", &["disable", "remove"], "run outrider checksums off PATH"),
    ("checksums", &["status", "list", "get"], "run outrider checksums show PATH"),
    ("checksums", &["verify", "check"], "run outrider scrub --data PATH"),
    ("quota", &["on", "enable"], "run outrider enable quotas PATH"),
    ("quota", &["off", "disable"], "outrider quota clear --all PATH removes all limits"),
    ("quota", &["rescan"], "run outrider quota scan PATH"),
    ("quota", &["show", "status", "get"], "run outrider quota list PATH"),
    ("quota", &["limit"], "run outrider quota set DIR --bytes SIZE"),
    (
        "snapshot",
        &["rollback", "restore", "revert"],
        "outrider clone -r --replace MOUNT/.snapshots/NAME/DIR MOUNT/DIR rolls a tree back",
    ),
    ("trim", &["start"], "run outrider trim PATH"),
];

/// The end of the message for a command line that has failed. It is empty without such a habit.
pub(crate) fn advice(args: &[OsString]) -> String {
    let [_, command, word, ..] = args else { return String::new() };
    let habit = HABITS.iter().find(|it| command == it.0 && it.1.iter().any(|it| word == it));
    // The word may be a path after all.
    habit.filter(|_| !Path::new(word).exists()).map(|it| format!("; {}", it.2)).unwrap_or_default()
}
