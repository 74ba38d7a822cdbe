//! The layers between a block device and its disks: device mapper, MD RAID, bcache and loop.
//!
//! Each host runs its own instance of a layer. Hosts can share a disk only through layers that
//! compute where a block is and what it holds, and keep no state of their own on the disk.
//!
//! # Invariants
//!
//! * A device-mapper target counts as safe only if it is listed in `STATELESS`. Only if a map's
//!   table cannot be read does its UUID decide.
//! * A device that sysfs does not show never counts as safe. Nor does one of another driver that
//!   stacks on disks, or one that a process serves.

pub(super) mod mapper;

use super::sysfs::{device_dir, entries, name, text, whole_device};
use std::io;
use std::path::{Path, PathBuf};

/// The targets of device mapper that keep no state.
const STATELESS: [&str; 9] =
    ["linear", "striped", "unstriped", "crypt", "multipath", "delay", "flakey", "error", "zero"];
/// The beginnings of the UUIDs of maps that have such targets: those of multipathd, kpartx and
/// cryptsetup. dm-integrity is a map of its own below LUKS.
const STATELESS_UUIDS: [&str; 4] = ["mpath-", "part", "CRYPT-LUKS", "CRYPT-PLAIN-"];
/// The beginnings of the names of some other targets, and what operators call them.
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
/// The beginnings of the names of devices whose state cannot be seen from here, and what they are.
const OPAQUE: [(&str, &str); 3] = [
    ("drbd", "DRBD, whose hosts each have a copy of their own"),
    ("nbd", "served by a process, which may have a cache or an image format"),
    ("ublk", "served by a process, which may have a cache or an image format"),
];
const SECTOR_BYTES: u64 = 512;
/// The most of a disk that plain dm-crypt may leave out and still count as all of it. That is the
/// default size of a LUKS2 header.
const PLAIN_MARGIN_BYTES: u64 = 16 << 20;

/// What to do about a [`Stateful`](Hazard::Stateful) layer.
pub const REMEDY: &str = "Put the volume on the disk itself, on LUKS without integrity, or on a \
    linear logical volume. The layer is harmless only if no other host runs it on the same disk.";

/// What to do about an [`Opaque`](Hazard::Opaque) layer.
pub const OPAQUE_REMEDY: &str =
    "Make sure that each host reads at once what any other has written, also after a failure.";

/// A layer through which hosts may not be able to share a disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hazard {
    /// It keeps state on one host. The text names it and its kind.
    Stateful(String),
    /// It cannot be examined. The text names it and the reason.
    Unknown(String),
    /// Its driver may or may not keep state. The text names it and its kind.
    Opaque(String),
}

/// Reads the kinds of the targets of the map with this name.
type Kinds<'a> = &'a dyn Fn(&str) -> io::Result<Vec<String>>;

/// The uppermost such layers of the block device with this number.
#[must_use]
pub fn hazards(device: u64) -> Vec<Hazard> {
    hazards_below(&device_dir(Path::new("/sys"), device), &mapper::kinds)
}

fn hazards_below(link: &Path, kinds: Kinds<'_>) -> Vec<Hazard> {
    let Some(dir) = whole_device(link) else {
        return vec![Hazard::Unknown(format!("/sys does not show the device {}", name(link)))];
    };
    let map = text(&dir.join("dm/name"));
    let path =
        format!("/dev/{}", map.as_ref().map_or(name(&dir).into(), |it| format!("mapper/{it}")));
    let kind = match &map {
        Some(map) => describe_map(&dir, map, kinds),
        None => Ok(describe_driver(&dir).map(str::to_owned)),
    };
    let mut found = match kind {
        Ok(Some(kind)) => {
            return vec![Hazard::Stateful(format!(
                "{path} is {kind}, which keeps state on one host, so hosts that share the disk \
                 below it will corrupt the volume"
            ))];
        }
        Ok(None) => Vec::from_iter(
            describe_opaque(&dir).map(|kind| Hazard::Opaque(format!("{path} is {kind}"))),
        ),
        Err(error) => vec![Hazard::Unknown(format!("the table of {path} cannot be read: {error}"))],
    };
    let below = entries(&dir.join("slaves")).into_iter().chain(below_loop(&dir));
    for hazard in below.flat_map(|it| hazards_below(&it, kinds)) {
        // Several partitions or maps can lead to one layer.
        if !found.contains(&hazard) {
            found.push(hazard);
        }
    }
    found
}

fn describe_map(dir: &Path, map: &str, kinds: Kinds<'_>) -> io::Result<Option<String>> {
    let uuid = text(&dir.join("dm/uuid")).unwrap_or_default();
    let kinds = match kinds(map) {
        Err(_) if STATELESS_UUIDS.iter().any(|start| uuid.starts_with(start)) => Vec::new(),
        kinds => kinds?,
    };
    // A reencryption that runs puts an overlay below the map. One that is interrupted leaves a
    // target for each key.
    let overlay = Some(format!("{map}-overlay"));
    let is_overlay = |below: &PathBuf| text(&below.join("dm/name")) == overlay;
    if uuid.starts_with("CRYPT-LUKS2-")
        && (kinds.len() > 1 || entries(&dir.join("slaves")).iter().any(is_overlay))
    {
        return Ok(Some("LUKS with an unfinished reencryption".to_owned()));
    }
    Ok(kinds.iter().find_map(|it| describe_target(it)))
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
    if below_loop(dir).is_some() && text(&dir.join("loop/dio")).is_some_and(|it| it == "0") {
        return Some("a loop device without direct I/O");
    }
    let is_redundant = !["raid0", "linear"].contains(&&*text(&dir.join("md/level"))?);
    let is_clustered = text(&dir.join("md/bitmap/metadata")).is_some_and(|it| it == "clustered");
    (is_redundant && !is_clustered).then_some("MD RAID without a clustered bitmap")
}

fn describe_opaque(dir: &Path) -> Option<&'static str> {
    let listed = OPAQUE.iter().find(|(start, _)| name(dir).starts_with(start));
    let unlisted = is_unknown_stack(dir).then_some("a layer of an unknown driver");
    listed.map(|(_, kind)| *kind).or(unlisted)
}

/// Whether a device lies on others, and belongs neither to device mapper nor to MD.
pub(super) fn is_unknown_stack(dir: &Path) -> bool {
    let is_known = dir.join("dm").exists() || dir.join("md").exists();
    !is_known && !entries(&dir.join("slaves")).is_empty()
}

/// The block device below this one, if this is a loop device that is not on a file.
fn below_loop(dir: &Path) -> Option<PathBuf> {
    let backing = text(&dir.join("loop/backing_file"))?;
    Some(dir.join("subsystem").join(backing.strip_prefix("/dev/")?)).filter(|it| it.exists())
}

/// The one device below this one, if this is a dm-crypt device that cryptsetup has opened.
pub(super) fn below_encryption(dir: &Path) -> Option<PathBuf> {
    let uuid = text(&dir.join("dm/uuid"))?;
    let is_encrypted = ["CRYPT-LUKS", "CRYPT-PLAIN-"].iter().any(|start| uuid.starts_with(start));
    let [below] = entries(&dir.join("slaves")).try_into().ok().filter(|_| is_encrypted)?;
    Some(below)
}

/// Whether this is, or is encryption on, a plain dm-crypt device that covers only a part of the
/// device below it. Unlike LUKS, that has no header to claim the rest, which may have other users.
pub(super) fn encrypts_a_part(dir: &Path) -> bool {
    let Some(below) = below_encryption(dir) else { return false };
    let is_plain = text(&dir.join("dm/uuid")).is_some_and(|uuid| uuid.starts_with("CRYPT-PLAIN-"));

    // The sizes bound what is left out at both ends. The offset is only in the table.
    let sectors = |device: &Path| text(&device.join("size"))?.parse::<u64>().ok();
    let is_whole = sectors(dir)
        .zip(sectors(&below))
        .is_some_and(|(own, all)| all.saturating_sub(own) <= PLAIN_MARGIN_BYTES / SECTOR_BYTES);
    (is_plain && !is_whole) || encrypts_a_part(&below)
}

/// The place of a device's first byte on the device below its encryption. It is 0 without any.
pub(super) fn encrypted_offset(dir: &Path) -> io::Result<u64> {
    let Some(below) = below_encryption(dir) else { return Ok(0) };
    let map = text(&dir.join("dm/name")).unwrap_or_default();
    let sectors = mapper::crypt_offset(&map).map_err(|error| {
        io::Error::new(error.kind(), format!("the table of {map} cannot be read: {error}"))
    })?;
    Ok(sectors * SECTOR_BYTES + encrypted_offset(&below)?)
}

#[cfg(test)]
mod tests {
    use super::{Hazard, hazards_below};
    use std::assert_matches;
    use std::os::unix::fs::symlink;
    use std::{fs, io};

    /// The hazards of a stack, from its top. A map is named after its targets, and may have a UUID.
    fn hazards(stack: &[&str]) -> Vec<Hazard> {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: String, text: &str| {
            fs::create_dir_all(sys.path().join(&path).parent().unwrap()).unwrap();
            fs::write(sys.path().join(path), format!("{text}\n")).unwrap();
        };
        let mut dir = "top".to_owned();
        for (at, layer) in stack.iter().enumerate() {
            let next = stack.get(at + 1).and_then(|it| it.split(' ').next()).unwrap_or("shm/file");
            let mut links = "slaves";
            match layer.split(' ').collect::<Vec<_>>()[..] {
                ["dm", kinds, ref uuid @ ..] => {
                    put(format!("{dir}/dm/name"), kinds);
                    put(format!("{dir}/dm/uuid"), &uuid.concat());
                }
                ["md", level, bitmap] => {
                    put(format!("{dir}/md/level"), level);
                    put(format!("{dir}/md/bitmap/metadata"), bitmap);
                }
                ["loop", dio] => {
                    put(format!("{dir}/loop/dio"), dio);
                    put(format!("{dir}/loop/backing_file"), &format!("/dev/{next}"));
                    links = "subsystem";
                }
                _ => put(format!("{dir}/size"), "1"),
            }
            dir += &format!("/{links}/{next}");
        }
        hazards_below(&sys.path().join("top"), &kinds)
    }

    fn kinds(name: &str) -> io::Result<Vec<String>> {
        match name.trim_end_matches("-overlay") {
            "denied" => Err(io::ErrorKind::PermissionDenied.into()),
            kinds => Ok(kinds.split('+').map(str::to_owned).collect()),
        }
    }

    #[track_caller]
    fn assert_named(stack: &[&str], start: &str) {
        let found = hazards(stack);
        assert_matches!(&found[..], [Hazard::Stateful(it)] if it.starts_with(start), "{found:?}");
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
            assert_named(stack, start);
        }
        assert_matches!(hazards(&["dm denied", "sda"])[..], [Hazard::Unknown(_)]);
    }

    #[test]
    fn other_stacks_and_devices_of_processes_are_not_safe() {
        for (stack, start) in [
            (&["dm linear", "drbd0", "sda"][..], "/dev/drbd0 is DRBD,"),
            (&["dm linear", "drbd0"], "/dev/drbd0 is DRBD,"),
            (&["dm crypt", "nbd0"], "/dev/nbd0 is served by a process,"),
            (&["dm crypt", "ublkb0"], "/dev/ublkb0 is served by a process,"),
            (&["dm crypt", "cas1-1", "sda"], "/dev/cas1-1 is a layer of an unknown driver"),
        ] {
            let found = hazards(stack);
            assert_matches!(
                &found[..],
                [Hazard::Opaque(why)] if why.starts_with(start),
                "{found:?}"
            );
        }
    }

    #[test]
    fn device_that_sysfs_lacks_is_unknown() {
        assert_matches!(hazards(&[])[..], [Hazard::Unknown(_)]);
    }

    #[test]
    fn unreadable_table_hides_no_layer_below_it() {
        let found = hazards(&["dm denied LVM-1", "md raid1 internal", "sda"]);
        assert_matches!(found[..], [Hazard::Unknown(_), Hazard::Stateful(_)], "{found:?}");
    }

    #[test]
    fn luks_and_multipath_need_no_table() {
        let luks = "dm denied CRYPT-LUKS2-1-data";
        assert_eq!(hazards(&[luks, "dm denied part1-mpath-36", "dm denied mpath-36", "sda"]), []);
        let with_integrity = hazards(&[luks, "dm denied CRYPT-SUBDEV-1-data_dif", "sda"]);
        assert_matches!(with_integrity[..], [Hazard::Unknown(_)]);
    }

    #[test]
    fn unfinished_reencryption_keeps_state() {
        let interrupted = ["dm crypt+crypt CRYPT-LUKS2-1-data", "sda"];
        assert_named(&interrupted, "/dev/mapper/crypt+crypt is LUKS with an unfinished");
        let running = ["dm linear CRYPT-LUKS2-1-data", "dm linear-overlay", "sda"];
        assert_named(&running, "/dev/mapper/linear is LUKS with an unfinished");
        assert_eq!(hazards(&["dm crypt CRYPT-LUKS2-1-data", "dm linear+linear LVM-1", "sda"]), []);
    }

    #[test]
    fn loop_device_on_a_disk_needs_direct_io_and_hides_no_layer() {
        assert_named(&["loop 0", "sda"], "/dev/top is a loop device without direct I/O,");
        assert_named(&["loop 1", "dm thin", "sda"], "/dev/mapper/thin is a thin volume,");
        assert_eq!(hazards(&["loop 1", "sda"]), []);
        assert_eq!(hazards(&["loop 0"]), [], "it is on a file");
    }

    #[test]
    fn layer_below_two_partitions_is_named_once() {
        let sys = tempfile::tempdir().unwrap();
        let at = |path: &str| sys.path().join(path);
        fs::create_dir_all(at("top/slaves")).unwrap();
        fs::create_dir_all(at("top/md")).unwrap();
        for part in ["p1", "p2"] {
            fs::create_dir_all(at("bcache0").join(part).join("partition")).unwrap();
            symlink(at("bcache0").join(part), at("top/slaves").join(part)).unwrap();
        }
        assert_eq!(hazards_below(&at("top"), &kinds).len(), 1);
    }
}
