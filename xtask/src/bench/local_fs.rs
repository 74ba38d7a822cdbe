//! A file system of the kernel, for comparison.

use crate::tools::{Failure, output};
use outrider_cluster::loop_device::LoopDevice;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A file system on a block device, unmounted on drop.
pub(super) struct LocalFs {
    device: PathBuf,
    /// The device, if it is over a backing file.
    _attached: Option<LoopDevice>,
    options: &'static str,
    /// Its mount point.
    pub(super) dir: PathBuf,
    mounted: bool,
}

impl LocalFs {
    /// Mounts a formatted file or device below `dir`, with these options.
    pub(super) fn new(path: &Path, dir: &Path, options: &'static str) -> Result<LocalFs, Failure> {
        let attach = || LoopDevice::attach(path, &["--direct-io=on"]);
        let attached = path.is_file().then(attach).transpose()?;
        let device = attached.as_ref().map_or(path, |it| &it.0).to_owned();
        let dir = dir.join("mnt");
        fs::create_dir(&dir).map_err(|error| Failure::at(&dir, error))?;
        let mut local = LocalFs { device, _attached: attached, options, dir, mounted: false };
        local.mount()?;
        Ok(local)
    }

    pub(super) fn mount(&mut self) -> Result<(), Failure> {
        let mut mount = Command::new("mount");
        output("mount", mount.args(["-o", self.options]).arg(&self.device).arg(&self.dir))?;
        self.mounted = true;
        Ok(())
    }

    pub(super) fn unmount(&mut self) -> Result<(), Failure> {
        if self.mounted {
            output("umount", Command::new("umount").arg(&self.dir))?;
            self.mounted = false;
        }
        Ok(())
    }
}

impl Drop for LocalFs {
    fn drop(&mut self) {
        if let Err(Failure(what)) = self.unmount() {
            eprintln!("xtask: cannot release {}: {what}", self.device.display());
        }
    }
}
