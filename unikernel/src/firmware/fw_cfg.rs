//! The files of QEMU's firmware configuration device (QEMU's `docs/specs/fw_cfg.rst`).

use super::{Error, until_nul};
use core::ops::Range;

const SIGNATURE: u16 = 0;
const DIRECTORY: u16 = 0x19;
/// The keys that files can have.
const FILES: Range<u16> = 0x20..0x4000;

/// The device's two registers.
pub trait Device {
    /// Goes to the start of an item.
    fn select(&mut self, key: u16);
    /// Reads the item's next bytes.
    fn read(&mut self, bytes: &mut [u8]);
}

/// The address of the VM generation id, as the firmware told it to QEMU (`docs/specs/vmgenid.rst`).
pub fn generation_id_address(device: &mut impl Device) -> Option<u64> {
    open(device, b"etc/vmgenid_addr").ok()?.filter(|bytes| *bytes == 8)?;
    Some(u64::from_le_bytes(next(device))).filter(|addr| *addr != 0 && addr.is_multiple_of(8))
}

/// Selects a file, and returns its size. `None` if there is no such file, or no device.
pub(super) fn open(device: &mut impl Device, name: &[u8]) -> Result<Option<usize>, Error> {
    device.select(SIGNATURE);
    if next(device) != *b"QEMU" {
        return Ok(None);
    }
    device.select(DIRECTORY);
    let count = u32::from_be_bytes(next(device));
    if count as usize > FILES.len() {
        return Err(Error::FwCfg);
    }
    for _ in 0..count {
        let bytes = u32::from_be_bytes(next(device));
        let [key @ .., _, _] = next::<4>(device);
        if until_nul(&next::<56>(device)) == Some(name) {
            let key = Some(u16::from_be_bytes(key)).filter(|key| FILES.contains(key));
            device.select(key.ok_or(Error::FwCfg)?);
            return Ok(Some(bytes as usize));
        }
    }
    Ok(None)
}

fn next<const N: usize>(device: &mut impl Device) -> [u8; N] {
    let mut bytes = [0; N];
    device.read(&mut bytes);
    bytes
}
