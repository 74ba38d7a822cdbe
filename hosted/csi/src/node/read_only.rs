//! The node's read-only mount, as the source of targets.
//!
//! runc 1.2 and later clear the flags of a bind mount unless the pod itself asks for `readOnly`.
//! They cannot make a read-only superblock writable.

use crate::error::{Context, Result};
use crate::metrics::UNPROTECTED_TARGETS;
use crate::process::{POLL_INTERVAL, output, outrider};
use crate::state::State;
use crate::volume::Mounted;
use outrider_api::polling::Polling;
use outrider_hosted::sys::host::CLIENTS_VARIABLE;
use outrider_hosted::sys::log;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use tonic::Status;

/// How long one call waits for the mount. Kubelet repeats it.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks the supervisor for the mount, and waits for it. `None` under a supervisor of version 0.3,
/// which cannot start one.
pub(super) fn open(state: &State) -> Result<Option<Mounted>> {
    if !is_offered(state)? {
        return Ok(None);
    }
    let state = state.read_only();
    state.create_mount_point()?;
    let polling = Polling::start(START_TIMEOUT, POLL_INTERVAL);
    while state.mount()?.is_none() && polling.pause() {}
    state.volume().map(Some).map_err(|error| {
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

/// Every later supervisor gives its mounts [`CLIENTS_VARIABLE`].
fn is_offered(state: &State) -> Result<bool> {
    let restarting = || Status::unavailable("the mount of this node is restarting");
    let path = format!("/proc/{}/environ", state.mount_pid().ok_or_else(restarting)?);
    let mut variables = vec![0; 1 << 20];
    // With a single read, an exit or a reload gives all variables or none.
    let len = std::fs::File::open(&path)
        .and_then(|file| Ok(rustix::io::read(file, &mut variables[..])?))
        .cannot(format!("read {path}"))?;
    if len == 0 {
        return Err(restarting());
    }
    let mut variables = variables[..len].split(|byte| *byte == 0);
    Ok(variables.any(|it| it.starts_with(CLIENTS_VARIABLE.as_bytes())))
}

/// The targets that need the read-only mount and lack it. After a restart of the plugin, kubelet's
/// repeated calls fill the set again.
#[derive(Default)]
pub(super) struct Unprotected(Mutex<HashSet<PathBuf>>);

impl Unprotected {
    pub(super) fn update(&self, target: &Path, is_unprotected: bool) {
        let mut all = self.0.lock().expect("a panic ends the process");
        if !is_unprotected {
            all.remove(target);
        } else if all.insert(target.to_owned()) {
            log::warn(&format!(
                "the container runtime may make {target:?} writable; set readOnly in its pod, or \
                 drain this node and delete its mount pod"
            ));
        }
        UNPROTECTED_TARGETS.set(i64::try_from(all.len()).unwrap_or(i64::MAX));
    }
}
