//! A node logs an error only together with its condition, so that `outrider status` shows it.
//!
//! Rust's privacy keeps most code from the function that logs errors. This closes the other ways.

/// Each way to log an error, and the starts of the paths that may use it.
const WAYS: &[(&str, &[&str])] = &[
    ("error!", &["hosted/src/sys/log.rs"]),
    ("Level::ERROR", &["hosted/src/sys/log/"]),
    // The levels of `doctor` have the same name. A server's event needs a condition for this level.
    (
        "Level::Error",
        &[
            "hosted/src/sys/log",
            "hosted/program/cli/doctor",
            "core/src/trace/",
            "core/src/server/events.rs",
        ],
    ),
    ("log_server_error", &["hosted/src/sys/fault.rs", "hosted/program/daemon/server/event_log.rs"]),
    // These tell the caller of a command, and set its exit code.
    (
        "command_error",
        &[
            "hosted/src/sys/log.rs",
            "hosted/program/main.rs",
            "hosted/program/cli/",
            "hosted/csi/src/cli.rs",
            "hosted/csi/src/node.rs",
        ],
    ),
];

/// What is wrong with this line of code, if it logs an error without a condition.
pub(crate) fn find(path: &str, line: &str) -> Option<String> {
    let is_product = ["core/", "hosted/", "unikernel/"].iter().any(|dir| path.starts_with(dir));
    let is_used = |way: &str| {
        let is_word_start =
            |at: usize| !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_');
        line.match_indices(way).any(|(at, _)| is_word_start(at))
    };
    let is_allowed = |places: &[&str]| places.iter().any(|start| path.starts_with(start));

    let (way, _) =
        WAYS.iter().find(|(way, places)| is_product && is_used(way) && !is_allowed(places))?;
    Some(format!("{way} logs an error that status cannot show; use fault::report"))
}
