//! The addition of the boot code to the marker of an older volume.
//!
//! No node writes that block, and every version tolerates the change. So the volume may be in use.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error};
use outrider_core::format::layout::MARKER_BLKNO;
use outrider_core::format::marker::{self, BOOT_CODE, SECTOR};
use outrider_hosted::platform::disk::{Access, open_file};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Makes a BIOS pass over the volume on this device. Returns false if it already does.
pub(crate) fn update(device: &DeviceReader, path: &Path) -> Result<bool, Failure> {
    let mut block = device.read(MARKER_BLKNO)?;
    let signature = SECTOR.len() - 2..SECTOR.len();
    if block.0.starts_with(&SECTOR) || block.0[signature.clone()] != SECTOR[signature] {
        return Ok(false);
    }
    if !marker::is_in(&block) {
        return Err(Failure::new(format!(
            "another program has written the first sector of {}, so it is left as it is; put the \
             server image before the volume in the boot order",
            device.name()
        )));
    }
    block.0[..BOOT_CODE.len()].copy_from_slice(&BOOT_CODE);
    let write = || {
        let file = open_file(path, Access::ReadWrite)?;
        file.write_all_at(&block.0, 0).and_then(|()| file.sync_data())
    };
    write().map(|()| true).map_err(|error| system_error(path, "write", &error))
}
