//! Report output, as JSON or as indented text.
//!
//! # Invariants
//!
//! * Both forms are rendered from one value, so they have the same content.
//! * Control characters are escaped, except by [`put_verbatim`].
//! * A closed pipe on standard output is not an error.

use crate::failure::Failure;
use outrider_hosted::sys::escape::{plain, plain_lines};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};
use std::fmt::Write as _;
use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;

pub(crate) use outrider_hosted::table::{column_widths, table};

/// Clears the terminal.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// Writes lines to standard output.
pub(crate) fn put(lines: &[u8]) -> Result<(), Failure> {
    put_verbatim(plain_lines(&String::from_utf8_lossy(lines)).as_bytes())
}

/// Waits for `pause`, and returns whether standard output is still open.
pub(crate) fn is_read_after(pause: &Timespec) -> bool {
    let out = std::io::stdout();
    !matches!(poll(&mut [PollFd::new(&out, PollFlags::empty())], Some(pause)), Ok(1..))
}

/// Writes unescaped bytes to standard output: data for a program, or terminal control sequences.
pub(crate) fn put_verbatim(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::new(format!("cannot write to standard output: {error}")))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Prints a report.
pub(crate) fn show(report: &Value, json: bool) -> Result<(), Failure> {
    let mut text = String::new();
    if json {
        let _ = writeln!(text, "{report:#}");
    } else {
        write_value(&mut text, report, 0);
    }
    put(text.as_bytes())
}

/// The header row of a table.
pub(crate) fn heading<const CELLS: usize>(cells: [&str; CELLS]) -> Vec<String> {
    cells.map(str::to_owned).to_vec()
}

/// Formats a value on one line, without braces.
fn inline(value: &Value) -> String {
    match value {
        Value::String(string) => plain(string),
        Value::Null => "-".to_owned(),
        Value::Object(fields) => {
            let show = |(name, value): (&String, &Value)| format!("{name} {}", inline(value));
            fields.iter().map(show).collect::<Vec<_>>().join(", ")
        }
        Value::Array(values) => values.iter().map(inline).collect::<Vec<_>>().join(" "),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    }
}

fn is_flat(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(|value| !value.is_object() && is_flat(value)),
        Value::Array(values) => values.iter().all(|value| !value.is_object() && !value.is_array()),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}

fn write_value(text: &mut String, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let listed = value.is_object() || (value.is_array() && !is_flat(value));
                if listed {
                    let _ = writeln!(text, "{indent}{name}:");
                    write_value(text, value, depth + 1);
                } else {
                    let _ = writeln!(text, "{indent}{name}: {}", inline(value));
                }
            }
        }
        Value::Array(values) => {
            for value in values {
                if is_flat(value) {
                    let _ = writeln!(text, "{indent}{}", inline(value));
                } else {
                    let _ = writeln!(text, "{indent}-");
                    write_value(text, value, depth + 1);
                }
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            let _ = writeln!(text, "{indent}{}", inline(value));
        }
    }
}

/// Adds `paths` to an object, and their exact bytes if one is not UTF-8.
pub(crate) fn with_paths(mut object: Value, paths: &[PathBuf]) -> Value {
    let paths: Vec<_> = paths.iter().map(|path| path.as_os_str().as_encoded_bytes()).collect();
    object["paths"] = paths.iter().map(|path| String::from_utf8_lossy(path)).collect();
    if paths.iter().any(|path| str::from_utf8(path).is_err()) {
        object["path_bytes"] = json!(paths);
    }
    object
}
