//! The refusal of a reload from a release that is too old.
//!
//! Packages reload every mount. A mount that continued with this program beside an old leader would
//! be refused by it, and lose its changes. So the trial fails, and the mount goes on unchanged.
//!
//! The first format of the saved state does not name its sender. So the trial, which is that
//! process's child, asks its program.

use super::Config;
use crate::admin::connection;
use crate::volume::device::DeviceReader;
use outrider_core::upgrade::{OLDEST_PEER, UPGRADE_ADVICE};
use outrider_hosted::sys::procfs::Process;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Fails if the parent process or its leader is too old to work with this program.
pub(super) fn refuse(config: &Config<'_>) -> Result<(), String> {
    let version = parent_version().ok_or("its version is unknown; unmount and mount again")?;
    if is_too_old(&version) {
        return Err(format!("it runs {version}, a release before {OLDEST_PEER}. {UPGRADE_ADVICE}"));
    }

    // The mount itself refuses a reload while it reaches no leader.
    let reader = DeviceReader::open(config.device).map_err(|failure| failure.what)?;
    let leader = connection::leader(&reader, config.volume).map_err(|failure| failure.what)?;
    match leader.map(|leader| connection::is_compatible(config.volume, leader.endpoint)) {
        Some(Ok(false)) => Err(connection::server_too_old()),
        Some(Ok(true) | Err(_)) | None => Ok(()),
    }
}

fn parent_version() -> Option<String> {
    let parent = Process::listed(Process::current().status().ok()?.parent()?);
    let mut command = Command::new(parent.path("exe"));
    let output = command.arg0("outrider").arg("--version").stdin(Stdio::null()).output().ok()?;
    str::from_utf8(&output.stdout).ok()?.split_whitespace().nth(1).map(str::to_owned)
}

fn is_too_old(version: &str) -> bool {
    let numbers = |text: &str| Vec::from_iter(text.split('.').map_while(|part| part.parse().ok()));
    let found: Vec<u32> = numbers(version);
    found < numbers(OLDEST_PEER)
}

#[cfg(test)]
mod tests {
    use super::is_too_old;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert!(["0.5.0", "0.5.9-rc1", "0.2.0", "unknown"].into_iter().all(is_too_old));
        assert!(!["0.6.0", "0.6.1-rc1", "0.10.0", "1.0.0"].into_iter().any(is_too_old));
    }
}
