//! Loop devices for tests.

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
        let mut losetup = Command::new("losetup");
        let made = losetup.args(["--find", "--show"]).args(options).arg(file).output();
        let made = made.ok().filter(|made| made.status.success());
        let Some(name) = made.and_then(|made| String::from_utf8(made.stdout).ok()) else {
            println!("skipped: needs losetup, and root");
            return None;
        };
        Some(LoopDevice(PathBuf::from(name.trim())))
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
