//! Loop devices for tests.

use crate::needs::Need;
use crate::{Failure, output};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A loop device, detached on drop. Two devices over one file act as two hosts: a lock on one does
/// not affect the other.
pub struct LoopDevice(pub PathBuf);

impl LoopDevice {
    /// Attaches a file. Prints a skip note and returns `None` if loop devices are unavailable.
    pub fn over(file: &Path) -> Option<LoopDevice> {
        LoopDevice::with(file, &[])
    }

    /// Like `over`, with options for losetup(8).
    pub fn with(file: &Path, options: &[&str]) -> Option<LoopDevice> {
        let attach = || LoopDevice::attach(file, options).expect("loop devices work here");
        Need::LoopDevices.is_met().then(attach)
    }

    /// Like `with`, for a caller that cannot be skipped.
    pub fn attach(file: &Path, options: &[&str]) -> Result<LoopDevice, Failure> {
        let mut losetup = Command::new("losetup");
        let name = output("losetup", losetup.args(["--find", "--show"]).args(options).arg(file))?;
        Ok(LoopDevice(name.trim().into()))
    }

    /// The device's path.
    pub fn name(&self) -> &str {
        self.0.to_str().unwrap_or_default()
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        let _ = Command::new("losetup").arg("--detach").arg(&self.0).status();
    }
}
