//! The program `outrider-archive`, and what other commands ask it.

use outrider_hosted::sys::log;
use outrider_hosted::sys::mountinfo::mounts;
use outrider_hosted::sys::timed_call::with_timeout;
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

pub(crate) const PROGRAM: &str = "outrider-archive";
/// Timeout for the archiver's status, which needs a mount that answers.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The command that runs the program.
pub(crate) fn program() -> Command {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    Command::new(beside.filter(|path| path.exists()).unwrap_or_else(|| PROGRAM.into()))
}

/// The usage from which `archive wait` waits, while an agent releases files of this volume. It is
/// known only on a host with the program and with a mount of the whole volume.
pub(crate) fn wait_bytes(device: &Path) -> Option<u64> {
    let device = device.canonicalize().ok()?;
    let mut all = mounts().ok()?.into_iter().filter(move |mount| {
        mount.is_outrider()
            && Path::new(&mount.source).canonicalize().is_ok_and(|source| source == device)
    });
    let status = move || {
        all.find_map(|mount| {
            let output = program().args(["status", "--json"]).arg(mount.path).output().ok()?;
            serde_json::from_slice::<Value>(&output.stdout).ok()
        })
    };
    let warn = |error: &_| log::warn(&format!("the archiver's watermark is unknown: {error}"));
    let status = with_timeout(STATUS_TIMEOUT, status).inspect_err(warn).ok()??;
    status["wait_bytes"].as_u64().filter(|_| status["agent"]["stage_only"] == false)
}
