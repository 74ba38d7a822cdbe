//! The part of the status that `outrider policy` prints: each goal, and how the volume misses it.

use crate::cli::each_volume::Report;
use crate::failure::Failure;
use crate::health::observations::Observations;
use crate::health::policy;
use crate::output::{self, table};
use serde_json::json;

/// Prints the goals, unless they are wanted as JSON.
pub(super) fn report(seen: &Observations<'_>, is_json: bool) -> Result<Report, Failure> {
    if let Some(why) = seen.bad_files.error() {
        return Err(Failure::new(format!("the policy of {} is unknown: {why}", seen.device)));
    }
    let misses = policy::misses(seen);
    let status = if seen.leader.is_err() { 2 } else { u8::from(!misses.is_empty()) };
    if is_json {
        return Ok((status, Some(json!({ "device": seen.device, "policy": policy::value(seen) }))));
    }

    let mut text = String::new();
    table(&mut text, &policy::rows(seen));
    for miss in misses {
        text += &format!("missed: {miss}\n");
    }
    if let Err(why) = seen.leader {
        text += &format!("unknown: {why}\n");
    }
    output::put(text.as_bytes()).map(|()| (status, None))
}
