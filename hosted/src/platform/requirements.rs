//! The requirements on a shared device that sysfs can show.
//!
//! A device that misses one may work on the first host, and fail only under load, on a second host
//! or after the loss of a path. [`layers`](super::layers) examines the layers that keep state, and
//! [`io_timeout`](super::io_timeout) how long a write can be held.
//!
//! # Invariants
//!
//! * An attribute that cannot be read is no finding.

use super::sysfs::{device_dir, entries, name, text, whole_device};
use crate::sys::log;
use outrider_hal::BLOCK_BYTES;
use std::path::Path;

/// The feature `exclusive-lock` of an RBD image.
const RBD_EXCLUSIVE_LOCK: u64 = 1 << 2;

/// A requirement that a device does not meet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unmet {
    /// The device and what is wrong with it, as a sentence.
    pub finding: String,
    /// What to do, as a sentence.
    pub remedy: &'static str,
}

/// The requirements that the block device with this number, or one below it, does not meet.
#[must_use]
pub fn unmet(device: u64) -> Vec<Unmet> {
    unmet_by(&device_dir(Path::new("/sys"), device))
}

/// Logs a warning for each of those.
pub fn warn(device: u64) {
    for Unmet { finding, remedy } in unmet(device) {
        log::warn(&format!("{finding} {remedy}"));
    }
}

fn unmet_by(link: &Path) -> Vec<Unmet> {
    let Some(dir) = whole_device(link) else { return Vec::new() };
    // A layer can hide the geometry of its disks, so only that of the top counts.
    let mut found = Vec::from_iter([large_sectors(&dir), zones(&dir)].into_iter().flatten());
    examine_stack(&dir, false, &mut found);
    found
}

/// Examines a device and those below it. `is_path` says that a multipath map leads to it.
fn examine_stack(dir: &Path, is_path: bool, found: &mut Vec<Unmet>) {
    let bypass = if is_path { None } else { single_path(dir) };
    for unmet in [exclusive_lock(dir), bypass].into_iter().flatten() {
        // Several partitions or maps can lead to one device.
        if !found.contains(&unmet) {
            found.push(unmet);
        }
    }
    for below in entries(&dir.join("slaves")).iter().filter_map(|link| whole_device(link)) {
        examine_stack(&below, is_multipath(dir), found);
    }
}

fn exclusive_lock(dir: &Path) -> Option<Unmet> {
    let features = text(&dir.join("device/features")).filter(|_| name(dir).starts_with("rbd"))?;
    let features = u64::from_str_radix(features.strip_prefix("0x")?, 16).ok()?;
    (features & RBD_EXCLUSIVE_LOCK != 0).then(|| Unmet {
        finding: format!(
            "/dev/{} is an RBD image with the feature exclusive-lock, so one host writes at a \
             time, and the leases of the others expire.",
            name(dir)
        ),
        remedy: "Run `rbd feature disable POOL/IMAGE fast-diff object-map exclusive-lock`, and \
            also name journaling if the image has that. Create images with `--image-shared`.",
    })
}

fn single_path(dir: &Path) -> Option<Unmet> {
    let map = entries(&dir.join("holders")).into_iter().find(|holder| is_multipath(holder))?;
    let map = text(&map.join("dm/name"))?;
    Some(Unmet {
        finding: format!(
            "/dev/{} is one path of the multipath map /dev/mapper/{map}, so the loss of that path \
             stops this host.",
            name(dir)
        ),
        remedy: "Use the map in place of the path.",
    })
}

fn is_multipath(dir: &Path) -> bool {
    text(&dir.join("dm/uuid")).is_some_and(|uuid| uuid.starts_with("mpath-"))
}

fn large_sectors(dir: &Path) -> Option<Unmet> {
    let bytes: usize = text(&dir.join("queue/logical_block_size"))?.parse().ok()?;
    (bytes > BLOCK_BYTES).then(|| Unmet {
        finding: format!(
            "/dev/{} has sectors of {bytes} bytes, so it cannot write one block of {BLOCK_BYTES}.",
            name(dir)
        ),
        remedy: "Use a device with sectors of 512 or 4096 bytes.",
    })
}

fn zones(dir: &Path) -> Option<Unmet> {
    (text(&dir.join("queue/zoned"))? == "host-managed").then(|| Unmet {
        finding: format!("/dev/{} is zoned, so it cannot overwrite a block.", name(dir)),
        remedy: "Use a device without zones.",
    })
}

#[cfg(test)]
mod tests {
    use super::unmet_by;
    use std::fs;

    /// The findings for a device, whose directory has these attributes.
    fn findings(device: &str, attributes: &[(&str, &str)]) -> String {
        let sys = tempfile::tempdir().unwrap();
        for (path, value) in attributes {
            let path = sys.path().join(device).join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{value}\n")).unwrap();
        }
        unmet_by(&sys.path().join(device)).into_iter().map(|unmet| unmet.finding).collect()
    }

    #[test]
    fn exclusive_lock_of_rbd_is_found_also_below_a_layer() {
        let default = "0x000000000000003d";
        assert!(findings("rbd0", &[("device/features", default)]).contains("exclusive-lock"));
        let encrypted = findings("dm-0", &[("slaves/rbd1/device/features", default)]);
        assert!(encrypted.starts_with("/dev/rbd1 is"), "{encrypted}");
        assert_eq!(findings("rbd0", &[("device/features", "0x0000000000000021")]), "");
        assert_eq!(findings("vda", &[("device/features", default)]), "");
    }

    #[test]
    fn path_of_a_multipath_map_is_found_unless_the_map_leads_to_it() {
        let path = [("holders/dm-0/dm/uuid", "mpath-36"), ("holders/dm-0/dm/name", "mpatha")];
        assert!(findings("sdb", &path).contains("/dev/mapper/mpatha"));
        let map = [
            ("dm/uuid", "mpath-36"),
            ("slaves/sdb/holders/dm-0/dm/uuid", "mpath-36"),
            ("slaves/sdb/holders/dm-0/dm/name", "mpatha"),
        ];
        assert_eq!(findings("dm-0", &map), "");
    }

    #[test]
    fn device_must_overwrite_single_blocks() {
        assert!(findings("sda", &[("queue/logical_block_size", "8192")]).contains("sectors"));
        assert!(findings("sda", &[("queue/zoned", "host-managed")]).contains("zoned"));
        let usual = [("queue/logical_block_size", "4096"), ("queue/zoned", "none")];
        assert_eq!(findings("sda", &usual), "");
    }
}
