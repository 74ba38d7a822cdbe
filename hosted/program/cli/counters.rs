//! `outrider counters`: a mount's event counters.

use crate::admin::virtual_xattr::{malformed_reply, mount_of, text};
use crate::failure::Failure;
use crate::output;
use clap::Args;
use outrider_hosted::mount::COUNTERS_XATTR;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;

/// Show a mount's event counters, one name and value per line.
///
/// Needs root. The set of names is not stable.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A path in the mount.
    path: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let at = mount_of(&options.path)?;
    let lines = text(&at, COUNTERS_XATTR)?;
    let mut counters = BTreeMap::new();
    for line in lines.lines() {
        let (name, value) = line.split_once(' ').ok_or_else(|| malformed_reply(&at))?;
        let value: u64 = value.parse().map_err(|_| malformed_reply(&at))?;
        counters.insert(name, value);
    }
    if options.json {
        let fields = counters.into_iter().map(|(name, value)| (name.to_owned(), value.into()));
        return output::show(&Value::Object(fields.collect::<Map<_, _>>()), true);
    }
    let mut shown = String::new();
    for (name, value) in counters {
        let _ = writeln!(shown, "{name} {value}");
    }
    output::put(shown.as_bytes())
}
