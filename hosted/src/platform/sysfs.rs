//! Reading the directories of block devices in sysfs. What cannot be read counts as missing.

use std::fs;
use std::path::{Path, PathBuf};

/// The link to the directory of the block device with this number.
pub(super) fn device_dir(sys: &Path, device: u64) -> PathBuf {
    let number = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    sys.join("dev/block").join(number)
}

/// The directory that a link leads to. For a partition, it is that of the whole device.
pub(super) fn whole_device(link: &Path) -> Option<PathBuf> {
    let mut dir = link.canonicalize().ok()?;
    if dir.join("partition").exists() {
        dir.pop();
    }
    Some(dir)
}

pub(super) fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// The entries of a directory, in order.
pub(super) fn entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

pub(super) fn text(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok().map(|text| text.trim_end().to_owned())
}
