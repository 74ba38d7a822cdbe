//! The page tables: an identity mapping with the least permissions for each page, and a window for
//! the addresses that the firmware chooses.
//!
//! | what | access |
//! |---|---|
//! | page 0 and the rest of the first mebibyte, guard pages, everything not named here | none |
//! | the image's code | read, execute |
//! | its constants | read |
//! | its data, all other memory | read, write |
//! | the text screen, and the registers of each device that is found | read, write, not cached |
//!
//! * No page can be both written and executed.
//! * Page tables and device rings come from a fixed pool, which is reserved before the rest of
//!   memory is handed out.

use core::arch::asm;
use core::ptr::NonNull;
use outrider_unikernel::firmware::{Area, PAGE_BYTES};
use spin::Mutex;
use virtio_drivers::PhysAddr;

const PRESENT: u64 = 1;
const WRITE: u64 = 1 << 1;
const UNCACHED: u64 = 0x18;
const LARGE: u64 = 1 << 7;
const NO_EXECUTE: u64 = 1 << 63;
const ADDRESS: u64 = 0x000f_ffff_ffff_f000;
const LARGE_BYTES: u64 = 2 << 20;

/// Pages kept for device rings and the tables of device registers.
const POOL_PAGES: u64 = 64;
/// The end of the identity mapping, and the start of the window.
const WINDOW: u64 = 1 << 46;

/// The permissions of a page.
#[derive(Clone, Copy)]
enum Access {
    Execute,
    Read,
    Write,
    Device,
}

impl Access {
    fn bits(self) -> u64 {
        match self {
            Access::Execute => PRESENT,
            Access::Read => PRESENT | NO_EXECUTE,
            Access::Write => PRESENT | WRITE | NO_EXECUTE,
            Access::Device => PRESENT | WRITE | NO_EXECUTE | UNCACHED,
        }
    }
}

/// The page tables and their pool of pages.
struct Tables {
    root: u64,
    pool: Area,
    /// The first unused address of the window.
    window: u64,
}

static TABLES: Mutex<Tables> =
    Mutex::new(Tables { root: 0, pool: Area { start: 0, end: 0 }, window: WINDOW });

/// The pool is used up, or the address can't be mapped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MapError;

impl Tables {
    /// Allocates contiguous zeroed pages.
    fn pages(&mut self, count: u64) -> Result<u64, MapError> {
        let start = self.pool.start;
        let bytes = count.checked_mul(PAGE_BYTES).ok_or(MapError)?;
        let end = start.checked_add(bytes).filter(|&end| end <= self.pool.end).ok_or(MapError)?;
        self.pool.start = end;
        // SAFETY: the pool is usable memory that stays mapped, and is handed out only here.
        unsafe { core::ptr::write_bytes(start as *mut u8, 0, bytes as usize) };
        Ok(start)
    }

    /// The entry of `addr` in the table at `level` (1: pages of 4 KiB), with the tables above it.
    /// `None` when a large page covers the address.
    fn entry(&mut self, addr: u64, level: u32) -> Result<Option<&mut u64>, MapError> {
        let mut table = self.root;
        let mut at = 4;
        loop {
            let index = addr >> (12 + 9 * (at - 1)) & 511;
            // SAFETY: `table` is one of our tables: a page of 512 entries that only this lock's
            // holder touches.
            let entry = unsafe { &mut *(table as *mut u64).add(index as usize) };
            if at == level {
                return Ok(Some(entry));
            }
            if *entry == 0 {
                *entry = self.pages(1)? | PRESENT | WRITE;
            } else if *entry & LARGE != 0 {
                return Ok(None);
            }
            table = *entry & ADDRESS;
            at -= 1;
        }
    }

    /// Maps whole pages, using large ones where they fit. Existing mappings are kept.
    fn map(&mut self, area: Area, access: Access) -> Result<(), MapError> {
        if area.end > WINDOW {
            return Err(MapError);
        }
        let mut addr = area.start;
        while addr < area.end {
            let large = addr.is_multiple_of(LARGE_BYTES) && addr + LARGE_BYTES <= area.end;
            let (level, extra, bytes) =
                if large { (2, LARGE, LARGE_BYTES) } else { (1, 0, PAGE_BYTES) };
            if let Some(entry) = self.entry(addr, level)?
                && *entry == 0
            {
                *entry = addr | access.bits() | extra;
            }
            addr += bytes;
        }
        Ok(())
    }
}

/// Bounds of the image's parts, from the linker script.
pub(crate) struct Image {
    pub(crate) whole: Area,
    text: Area,
    rodata: Area,
    data: Area,
}

/// The addresses of the image's segments.
pub(crate) fn image() -> Image {
    unsafe extern "C" {
        static image_start: u8;
        static image_end: u8;
        static text_start: u8;
        static text_end: u8;
        static rodata_start: u8;
        static rodata_end: u8;
        static data_start: u8;
        static data_end: u8;
    }
    let area = |start: *const u8, end: *const u8| Area { start: start as u64, end: end as u64 };
    Image {
        whole: area(&raw const image_start, &raw const image_end),
        text: area(&raw const text_start, &raw const text_end),
        rodata: area(&raw const rodata_start, &raw const rodata_end),
        data: area(&raw const data_start, &raw const data_end),
    }
}

/// Builds the tables for the image and these memory areas, and switches to them. The first area
/// follows the image; the tables and the pool are taken from its start.
pub(crate) fn init(image: &Image, areas: &mut [Area], guards: &[u64]) -> Result<(), MapError> {
    let mut tables = TABLES.lock();
    let first = *areas.first().ok_or(MapError)?;
    tables.pool = first;
    tables.root = tables.pages(1)?;
    tables.map(image.text, Access::Execute)?;
    tables.map(image.rodata, Access::Read)?;
    let mut start = image.data.start;
    for &guard in guards {
        tables.map(Area { start, end: guard }, Access::Write)?;
        start = guard + PAGE_BYTES;
    }
    tables.map(Area { start, end: image.data.end }, Access::Write)?;
    for area in areas.iter() {
        tables.map(*area, Access::Write)?;
    }
    if let Some(screen) = super::screen::memory() {
        tables.map(screen, Access::Device)?;
    }
    let end = tables.pool.start + POOL_PAGES * PAGE_BYTES;
    if end > first.end {
        return Err(MapError);
    }
    tables.pool.end = end;
    areas[0].start = end;
    // SAFETY: the tables identity-map everything in use, with the permissions that it needs.
    unsafe { asm!("mov cr3, {}", in(reg) tables.root, options(nostack)) };
    Ok(())
}

/// Maps device registers at any physical address. Returns their virtual address.
pub(crate) fn map_registers(addr: u64, bytes: u64) -> Result<NonNull<u8>, MapError> {
    map_window(addr, bytes, Access::Device)
}

/// The same for memory that the firmware has reserved, and that is only read.
pub(crate) fn map_reserved(addr: u64, bytes: u64) -> Result<NonNull<u8>, MapError> {
    map_window(addr, bytes, Access::Read)
}

fn map_window(addr: u64, bytes: u64, access: Access) -> Result<NonNull<u8>, MapError> {
    let end = addr.checked_add(bytes).filter(|end| *end <= ADDRESS).ok_or(MapError)?;
    let mut tables = TABLES.lock();
    let start = tables.window + addr % PAGE_BYTES;
    for page in (addr & ADDRESS..end).step_by(PAGE_BYTES as usize) {
        let at = tables.window;
        *tables.entry(at, 1)?.ok_or(MapError)? = page | access.bits();
        tables.window += PAGE_BYTES;
    }
    NonNull::new(start as *mut u8).ok_or(MapError)
}

/// Identity-maps device registers that have a fixed address.
pub(crate) fn map_device(addr: u64, bytes: u64) -> Result<(), MapError> {
    let start = addr / PAGE_BYTES * PAGE_BYTES;
    let end = addr
        .checked_add(bytes)
        .and_then(|end| end.checked_next_multiple_of(PAGE_BYTES))
        .ok_or(MapError)?;
    // Small pages only: a large page could cover other addresses as well.
    let mut tables = TABLES.lock();
    for page in (start..end).step_by(PAGE_BYTES as usize) {
        tables.map(Area { start: page, end: page + PAGE_BYTES }, Access::Device)?;
    }
    Ok(())
}

/// Zeroed pages for a device's ring.
pub(crate) fn ring_pages(count: usize) -> Result<PhysAddr, MapError> {
    TABLES.lock().pages(count as u64)
}
