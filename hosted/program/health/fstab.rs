//! The mounts that this host should have, according to fstab(5).
//!
//! If a mount fails at boot, programs use the empty directory below it and nothing else shows a
//! fault. Only fstab tells that a mount is missing.

use crate::failure::Failure;
use crate::volume::device::uuid;
use crate::volume::find::by_label;
use outrider_core::format::super_block::Super;
use outrider_hosted::sys::mountinfo::{MountEntry, mounts, resolve, unescape};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A mount of a volume that is made at boot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    source: String,
    pub(crate) at: PathBuf,
}

impl Entry {
    /// The device that it names.
    pub(crate) fn device(&self) -> Result<PathBuf, Failure> {
        by_label::resolve(self.source.as_ref())
    }
}

/// The entries that are not in the mount table. A host need not have an fstab.
pub(crate) fn unmounted(table: &[MountEntry]) -> Result<Vec<Entry>, Failure> {
    let is_absent = |entry: &Entry| {
        let is_mounted = |at| table.iter().any(|mount| mount.is_outrider() && mount.path == at);
        !resolve(table, &entry.at).is_ok_and(is_mounted)
    };
    let text = match fs::read("/etc/fstab") {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.map_err(|error| Failure::new(format!("cannot read /etc/fstab: {error}")))?,
    };
    Ok(text.split(|byte| *byte == b'\n').filter_map(parse).filter(is_absent).collect())
}

/// The mount points of those of them that name this volume.
pub(crate) fn missing(device: &Path, volume: &Super) -> Result<Vec<PathBuf>, Failure> {
    let table =
        mounts().map_err(|error| Failure::new(format!("cannot read the mount table: {error}")))?;
    let unmounted = unmounted(&table)?;
    let is_ours = |entry: &Entry| match entry.source.split_once('=') {
        Some(("LABEL", label)) => label == volume.label(),
        Some(("UUID", id)) => id.eq_ignore_ascii_case(&uuid(volume).to_string()),
        _ => resolve(&table, entry.source.as_ref()).ok() == resolve(&table, device).ok(),
    };
    Ok(unmounted.into_iter().filter(is_ours).map(|entry| entry.at).collect())
}

fn parse(line: &[u8]) -> Option<Entry> {
    let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
    let source = fields.next()?;
    let at = fields.next()?;
    let kind = fields.next()?;
    let mut options = fields.next().unwrap_or_default().split(|byte| *byte == b',');

    let is_wanted = !source.starts_with(b"#")
        && matches!(kind, b"outrider" | b"fuse.outrider" | b"fuseblk.outrider")
        && !options.any(|option| matches!(option, b"noauto" | b"x-systemd.automount"));
    let source = unescape(source).to_string_lossy().replace('"', "");
    is_wanted.then(|| Entry { source, at: unescape(at).into() })
}

#[cfg(test)]
mod tests {
    use super::{Entry, parse};

    #[test]
    fn only_volumes_that_are_mounted_at_boot_are_expected() {
        let entry = Entry { source: "LABEL=a".to_owned(), at: "/my data".into() };
        assert_eq!(parse(b" LABEL=\"a\"\t/my\\040data  outrider nofail 0 0"), Some(entry));
        for line in [
            "",
            "#/dev/sdb /data outrider defaults",
            "/dev/sdb /data ext4 defaults",
            "/dev/sdb /data outrider _netdev,noauto",
            "/dev/sdb /data outrider x-systemd.automount",
        ] {
            assert_eq!(parse(line.as_bytes()), None, "{line}");
        }
    }
}
