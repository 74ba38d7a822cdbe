//! The layers between a block device and its disks: device mapper, MD RAID and bcache.
//!
//! Each host runs its own instance of a layer. Hosts can share a disk only through layers that
//! compute where a block is and what it holds, and keep no state of their own on the disk.
//!
//! # Invariants
//!
//! * A device-mapper target counts as safe only if it is listed in `STATELESS`.

mod mapper;

use super::sysfs::{device_dir, entries, name, text, whole_device};
use std::io;
use std::path::{Path, PathBuf};

/// The targets of device mapper that keep no state.
const STATELESS: [&str; 9] =
    ["linear", "striped", "unstriped", "crypt", "multipath", "delay", "flakey", "error", "zero"];
/// The beginnings of the names of some others, and what operators call them.
const STATEFUL: [(&str, &str); 8] = [
    ("integrity", "dm-integrity"),
    ("thin", "a thin volume"),
    ("cache", "dm-cache"),
    ("writecache", "dm-writecache"),
    ("snapshot", "a device-mapper snapshot or its origin"),
    ("raid", "device-mapper RAID"),
    ("mirror", "a device-mapper mirror"),
    ("vdo", "VDO"),
];
const SECTOR_BYTES: u64 = 512;

/// What to do about a [`Stateful`](Hazard::Stateful) layer.
pub const REMEDY: &str = "Put the volume on the disk itself, on LUKS without integrity, or on a \
    linear logical volume. The layer is harmless only if no other host runs it on the same disk.";

/// A layer through which hosts may not be able to share a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hazard {
    /// It keeps state on one host. The text names it and its kind.
    Stateful(String),
    /// Its table cannot be read. The text names it and the reason.
    Unknown(String),
}

/// The uppermost such layers of the block device with this number.
#[must_use]
pub fn hazards(device: u64) -> Vec<Hazard> {
    hazards_below(&device_dir(Path::new("/sys"), device), &mapper::kinds)
}

fn hazards_below(link: &Path, kinds: &dyn Fn(&str) -> io::Result<Vec<String>>) -> Vec<Hazard> {
    let Some(dir) = whole_device(link) else { return Vec::new() };
    let map = text(&dir.join("dm/name"));
    let path =
        format!("/dev/{}", map.as_ref().map_or(name(&dir).into(), |it| format!("mapper/{it}")));
    let kind = match map.as_deref().map(kinds) {
        Some(Ok(kinds)) => kinds.iter().find_map(|it| describe_target(it)),
        Some(Err(error)) => {
            return vec![Hazard::Unknown(format!("the table of {path} cannot be read: {error}"))];
        }
        None => describe_driver(&dir).map(str::to_owned),
    };
    let Some(kind) = kind else {
        return entries(&dir.join("slaves"))
            .iter()
            .flat_map(|it| hazards_below(it, kinds))
            .collect();
    };
    vec![Hazard::Stateful(format!(
        "{path} is {kind}, which keeps state on one host, so hosts that share the disk below it \
         will corrupt the volume"
    ))]
}

fn describe_target(kind: &str) -> Option<String> {
    let known = STATEFUL.iter().find(|(start, _)| kind.starts_with(start));
    let other = || format!("the device-mapper target {kind}");
    (!STATELESS.contains(&kind)).then(|| known.map_or_else(other, |(_, it)| (*it).to_owned()))
}

fn describe_driver(dir: &Path) -> Option<&'static str> {
    if name(dir).starts_with("bcache") {
        return Some("bcache");
    }
    let is_redundant = !["raid0", "linear"].contains(&&*text(&dir.join("md/level"))?);
    let is_clustered = text(&dir.join("md/bitmap/metadata")).is_some_and(|it| it == "clustered");
    (is_redundant && !is_clustered).then_some("MD RAID without a clustered bitmap")
}

/// The one device below this one, if this is a dm-crypt device that cryptsetup has opened.
pub(super) fn below_encryption(dir: &Path) -> Option<PathBuf> {
    let uuid = text(&dir.join("dm/uuid"))?;
    let is_encrypted = ["CRYPT-LUKS", "CRYPT-PLAIN-"].iter().any(|start| uuid.starts_with(start));
    let [below] = entries(&dir.join("slaves")).try_into().ok().filter(|_| is_encrypted)?;
    Some(below)
}

/// The place of a device's first byte on the device below its encryption. It is 0 without any.
pub(super) fn encrypted_offset(dir: &Path) -> io::Result<u64> {
    let Some(below) = below_encryption(dir) else { return Ok(0) };
    let sectors = mapper::crypt_offset(&text(&dir.join("dm/name")).unwrap_or_default())?;
    Ok(sectors * SECTOR_BYTES + encrypted_offset(&below)?)
}

#[cfg(test)]
mod tests {
    use super::{Hazard, hazards_below};
    use std::{fs, io};

    /// The hazards of a stack, from its top. A map is named after its targets.
    fn hazards(stack: &[&str]) -> Vec<Hazard> {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: String, text: &str| {
            fs::create_dir_all(sys.path().join(&path).parent().unwrap()).unwrap();
            fs::write(sys.path().join(path), format!("{text}\n")).unwrap();
        };
        let mut dir = "top".to_owned();
        for (at, layer) in stack.iter().enumerate() {
            match layer.split(' ').collect::<Vec<_>>()[..] {
                ["dm", kinds] => put(format!("{dir}/dm/name"), kinds),
                ["md", level, bitmap] => {
                    put(format!("{dir}/md/level"), level);
                    put(format!("{dir}/md/bitmap/metadata"), bitmap);
                }
                _ => put(format!("{dir}/size"), "1"),
            }
            let next = stack.get(at + 1).and_then(|it| it.split(' ').next());
            dir += &format!("/slaves/{}", next.unwrap_or_default());
        }
        let kinds = |name: &str| match name {
            "denied" => Err(io::ErrorKind::PermissionDenied.into()),
            kinds => Ok(kinds.split('+').map(str::to_owned).collect()),
        };
        hazards_below(&sys.path().join("top"), &kinds)
    }

    #[test]
    fn layers_without_state_are_no_hazard() {
        for stack in [
            &["sda"][..],
            &["dm crypt", "dm linear+striped", "dm multipath", "sda"],
            &["md raid0 internal", "md raid1 clustered", "sda"],
        ] {
            assert_eq!(hazards(stack), [], "{stack:?}");
        }
    }

    #[test]
    fn uppermost_layer_with_state_is_named() {
        for (stack, start) in [
            (&["dm crypt", "dm integrity", "sda"][..], "/dev/mapper/integrity is dm-integrity,"),
            (&["dm thin", "dm thin-pool", "sda"], "/dev/mapper/thin is a thin volume,"),
            (&["dm linear+mirror", "sda"], "/dev/mapper/linear+mirror is a device-mapper mirror,"),
            (&["dm era", "sda"], "/dev/mapper/era is the device-mapper target era,"),
            (&["dm linear", "md raid1 internal", "sda"], "/dev/md is MD RAID without"),
            (&["dm crypt", "bcache0", "sda"], "/dev/bcache0 is bcache,"),
        ] {
            let found = hazards(stack);
            assert!(
                matches!(&found[..], [Hazard::Stateful(it)] if it.starts_with(start)),
                "{found:?}"
            );
        }
        assert!(matches!(hazards(&["dm denied", "sda"])[..], [Hazard::Unknown(_)]));
    }
}
