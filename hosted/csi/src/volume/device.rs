//! The checks before a server or a mount uses the device.

use crate::error::{Context, Result};
use crate::process::{outrider, report};
use crate::reports::{Printed, SuperBlock};
use outrider_core::format::features::INCOMPAT_QUOTAS;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;
use tonic::Status;
use uuid::Uuid;

/// The zeroes at each end of a blank disk. The last copy of a LUKS header begins at 4 MiB.
const BLANK_BYTES: u64 = 8 << 20;

/// Checks that the device holds this volume, with the feature that the driver needs.
pub(crate) fn verify(device: &Path, uuid: Uuid) -> Result<()> {
    let wrong = |why: &str| {
        Status::failed_precondition(format!("{device:?} does not hold volume {uuid}: {why}"))
    };
    let found = super_block(device).map_err(|error| wrong(error.message()))?;
    if found.uuid != uuid.to_string() {
        return Err(wrong(&format!("it holds {:?}; attach the right disk", found.uuid)));
    }
    if found.features.incompat & INCOMPAT_QUOTAS == 0 {
        let why = format!("volume {uuid} needs the feature quotas; see outrider enable");
        return Err(Status::failed_precondition(why));
    }
    Ok(())
}

/// Checks that both ends of the device are zero, so that it has no label of any format there.
pub(crate) fn verify_blank(device: &Path) -> Result<()> {
    let Some(at) = first_data(device).cannot(format!("read {device:?}"))? else { return Ok(()) };
    let why = match super_block(device) {
        Ok(SuperBlock { uuid, .. }) => format!("an Outrider volume; to use it, set uuid={uuid}"),
        Err(_) => format!(
            "data at byte {at}; if that is not needed, zero its first and last {} MiB",
            BLANK_BYTES >> 20
        ),
    };
    let why = format!("the driver formats only a blank disk: {device:?} holds {why}");
    Err(Status::failed_precondition(why))
}

/// The offset of the first nonzero byte within [`BLANK_BYTES`] of an end.
fn first_data(device: &Path) -> std::io::Result<Option<u64>> {
    let mut file = File::open(device)?;
    let size = file.seek(SeekFrom::End(0))?;
    // Another node may have written since this one cached the device.
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let mut bytes = vec![0; size.min(BLANK_BYTES) as usize];
    for start in [0, size.saturating_sub(BLANK_BYTES)] {
        file.read_exact_at(&mut bytes, start)?;
        if let Some(at) = bytes.iter().position(|byte| *byte != 0) {
            return Ok(Some(start + at as u64));
        }
    }
    Ok(None)
}

fn super_block(device: &Path) -> Result<SuperBlock> {
    Ok(report::<Printed>(outrider(&["print"])?.arg(device).arg("super"))?.super_block)
}

/// Checks that the node has a machine id. Without one, its reboot would not count as fencing.
pub(crate) fn verify_machine_id() -> Result<()> {
    let text = std::fs::read_to_string("/etc/machine-id").unwrap_or_default();
    if Uuid::parse_str(text.trim()).is_ok_and(|id| !id.is_nil()) {
        return Ok(());
    }
    let why = "/etc/machine-id holds no id; run systemd-machine-id-setup on this node";
    Err(Status::failed_precondition(why))
}

#[cfg(test)]
mod tests {
    use super::{BLANK_BYTES, FileExt, first_data};

    #[test]
    fn one_byte_near_either_end_is_found() {
        const SIZE: u64 = (64 << 20) + 512;
        for at in [0, BLANK_BYTES - 1, SIZE - BLANK_BYTES, SIZE - 1] {
            let disk = tempfile::NamedTempFile::new().unwrap();
            disk.as_file().set_len(SIZE).unwrap();
            disk.as_file().write_all_at(b"x", at).unwrap();
            assert_eq!(first_data(disk.path()).unwrap(), Some(at));
        }
    }
}
