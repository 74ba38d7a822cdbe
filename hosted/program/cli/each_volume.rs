//! Reports on one volume or, without a path, on each that is mounted on this host.

use crate::admin::connection::Target;
use crate::failure::{Failure, USAGE};
use crate::output;
use outrider_hosted::sys::log;
use serde_json::{Value, json};
use std::path::Path;

/// The exit code for a volume, and its JSON unless the report was printed as text.
pub(super) type Report = (u8, Option<Value>);

/// Returns the highest exit code. A failure on one volume does not hide the others.
pub(super) fn run(
    path: Option<&Path>,
    is_json: bool,
    mut report: impl FnMut(Target) -> Result<Report, Failure>,
) -> Result<u8, Failure> {
    if let Some(path) = path {
        let (status, value) = report(Target::find(path)?)?;
        value.map_or(Ok(()), |value| output::show(&value, true))?;
        return Ok(status);
    }
    let targets = Target::all_mounted()?;
    if targets.is_empty() {
        let what = "no volume is mounted on this host; specify a device".to_owned();
        return Err(Failure { status: USAGE, what });
    }
    let (mut highest, mut volumes) = (0, Vec::new());
    for target in targets {
        let (status, value) = report(target).unwrap_or_else(|failure| {
            log::command_error(&failure.what);
            (failure.status, None)
        });
        highest = highest.max(status);
        volumes.extend(value);
    }
    if is_json {
        output::show(&json!({ "volumes": volumes }), true)?;
    }
    Ok(highest)
}
