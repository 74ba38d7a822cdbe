//! Access to the loader's and the firmware's tables, while the boot page tables map them.

use super::cpu::Hardware;
use super::cpu::{inb, outw};
use super::exit::refuse;
use super::log::info;
use super::screen;
use super::serial::say;
use core::cell::UnsafeCell;
use outrider_unikernel::firmware::{
    Area, Areas, Memory, OPTIONS_BYTES_MAX, Settings, fw_cfg, multiboot, pvh,
};

/// The end of what the boot page tables map.
const MAPPED_END: u64 = 1 << 32;
const FW_CFG_SELECTOR: u16 = 0x510;
const FW_CFG_DATA: u16 = 0x511;

/// The memory outside the image and the screen.
struct Physical {
    image: Area,
}

impl Memory for Physical {
    fn read(&self, addr: u64, bytes: usize) -> Option<&[u8]> {
        let end = addr.checked_add(bytes as u64)?;
        let written = [self.image, screen::MEMORY];
        let is_outside = written.iter().all(|area| end <= area.start || area.end <= addr);
        // SAFETY: the range is mapped, and is not written for as long as `self` lives.
        (addr != 0 && end <= MAPPED_END && is_outside)
            .then(|| unsafe { core::slice::from_raw_parts(addr as *const u8, bytes) })
    }
}

/// QEMU's firmware configuration device.
pub(super) struct FwCfg;

impl fw_cfg::Device for FwCfg {
    fn select(&mut self, key: u16) {
        outw(FW_CFG_SELECTOR, key);
    }

    fn read(&mut self, bytes: &mut [u8]) {
        bytes.fill_with(|| inb(FW_CFG_DATA));
    }
}

/// Prints the first lines, and returns the settings and the free memory. `magic` and `addr` are
/// what the loader passed.
///
/// # Safety
///
/// Must be called once, before the boot page tables are replaced.
pub(crate) unsafe fn read(magic: u32, addr: u64, image: Area) -> (Settings<'static>, Areas) {
    static OPTIONS: Hardware<[u8; OPTIONS_BYTES_MAX]> =
        Hardware(UnsafeCell::new([0; OPTIONS_BYTES_MAX]));
    // SAFETY: there is one call, so this is the only reference to the buffer.
    let buffer = unsafe { &mut *OPTIONS.0.get() };
    let memory = Physical { image };
    let handover = match magic {
        multiboot::MAGIC => multiboot::parse(&memory, addr),
        _ => pvh::parse(&memory, addr),
    };
    if handover.is_ok_and(|handover| handover.has_text_screen) {
        screen::init();
    }
    say!("outrider: unikernel {}", env!("CARGO_PKG_VERSION"));
    let found = handover.and_then(|handover| {
        let mut log = |source, words: &str| info!("options from {source}: {words}");
        let settings = Settings::gather(&handover, &memory, &mut FwCfg, buffer, &mut log)?;
        if settings.options.is_empty() {
            info!("no options on the command line, in fw_cfg or in SMBIOS");
        }
        Ok((settings, handover.map.areas(image)?))
    });
    found.unwrap_or_else(|error| refuse!("{error}"))
}
