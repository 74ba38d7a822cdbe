//! The node's read-only mount, as the source of targets.
//!
//! runc 1.2 and later clear the flags of a bind mount unless the pod itself asks for `readOnly`.
//! They cannot make a read-only superblock writable.

use crate::error::Result;
use crate::process::{POLL_INTERVAL, output, outrider};
use crate::state::State;
use crate::volume::Mounted;
use outrider_hosted::sys::log;
use outrider_util::polling::Polling;
use std::time::Duration;
use tonic::Status;

/// How long one call waits for the mount. Kubelet repeats it.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks the supervisor for the mount, and waits for it.
pub(super) fn open(state: &State) -> Result<Mounted> {
    let state = state.read_only();
    state.create_mount_point()?;
    let polling = Polling::start(START_TIMEOUT, POLL_INTERVAL);
    while state.mount()?.is_none() && polling.pause() {}
    state.volume().map_err(|error| {
        Status::unavailable(format!("{}; see the log of this node's mount pod", error.message()))
    })
}

/// The mount's own metrics, if it exists. A port of its own would be a target that is mostly down.
pub(super) fn metrics(state: &State) -> String {
    let page = state.read_only().mount().and_then(|mount| {
        mount.map_or(Ok(String::new()), |it| output(outrider(&["metrics"])?.arg(it.path)))
    });
    let page = page.unwrap_or_else(|error| {
        log::warn(&format!("cannot read the read-only mount's metrics: {}", error.message()));
        r#"outrider_mount_works{state="unknown"} 0"#.to_owned()
    });
    let is_own = |line: &&str| {
        let named = line.trim_start_matches("# HELP ").trim_start_matches("# TYPE ");
        named.starts_with("outrider_mount_")
    };
    page.lines().filter(is_own).flat_map(|line| [line, "\n"]).collect()
}
