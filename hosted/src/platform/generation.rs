//! Detection of a revert of this virtual machine to a memory snapshot, by its VM generation id.
//!
//! The hypervisor changes the id before the machine resumes. The process then ends at once, as in a
//! crash, because its locks, its loans and its term may be out of date.
//!
//! Linux does not export the id. On QEMU it is read through `/dev/mem`, before each write. Where
//! that is not possible, the kernel's log reports the change a moment after the machine resumes.
#![expect(unsafe_code, reason = "the id is in a page of physical memory")]

use crate::sys::fault::{self, Condition};
use crate::sys::host::is_local_file;
use crate::sys::log;
use rustix::mm::{MapFlags, ProtFlags, mmap};
use rustix::param::page_size;
use rustix::process::{Signal, getpid, kill_process};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Once, OnceLock};
use std::thread;

/// The size of the firmware's pages. Those of the kernel can be larger.
const PAGE_BYTES: usize = 4096;
/// The offset of the id in its page (QEMU's `docs/specs/vmgenid.rst`).
const ID_OFFSET: usize = 40;

type Id = [AtomicU64; 2];

/// The id in physical memory, and its value when the process started.
static MAPPED: OnceLock<(&Id, [u64; 2])> = OnceLock::new();
/// Set once a change is known.
static CHANGED: OnceLock<()> = OnceLock::new();

/// Begins to watch the id, if the machine has one that this process may see. A volume in a local
/// file is reverted with its machine, so that needs no watch.
///
/// # Errors
///
/// If the device cannot be opened, or the thread cannot be started.
pub fn watch(device: &Path) -> io::Result<()> {
    if File::open(device).and_then(|file| is_local_file(&file))? {
        return Ok(());
    }
    if let Some(id) = find_page().and_then(map_id) {
        MAPPED.get_or_init(|| (id, load(id)));
        log::info("the VM generation id is compared before each write");
    }
    // This also ends a process that does not write.
    let Some(kernel_log) = open_kernel_log() else { return Ok(()) };
    thread::Builder::new().name("generation".into()).spawn(move || follow(kernel_log)).map(drop)
}

/// Does not return if the id has changed.
pub(super) fn check() {
    if CHANGED.get().is_some() || MAPPED.get().is_some_and(|(id, first)| load(id) != *first) {
        end_process();
    }
}

fn end_process() -> ! {
    static LOGGED: Once = Once::new();
    CHANGED.get_or_init(|| ());
    LOGGED.call_once(|| {
        fault::report(
            Condition::MountBroken,
            &[],
            "the VM generation id has changed, as after a revert to a memory snapshot; this \
             process ends, because its memory may be older than the volume; run outrider check",
        );
        log::flush();
    });
    // Unlike an abort, this dumps no core.
    let _ = kill_process(getpid(), Signal::KILL);
    std::process::abort()
}

fn load(id: &Id) -> [u64; 2] {
    id.each_ref().map(|half| half.load(Ordering::Relaxed))
}

/// The physical address of the id's page.
fn find_page() -> Option<u32> {
    let tables = fs::read_dir("/sys/firmware/acpi/tables").ok()?.flatten();
    let mut tables = tables.filter(|it| it.file_name().as_encoded_bytes().starts_with(b"SSDT"));
    tables.find_map(|table| parse_table(&fs::read(table.path()).ok()?))
}

/// QEMU's table has its name in the header, and begins with the 32-bit constant `VGIA`.
fn parse_table(table: &[u8]) -> Option<u32> {
    let value = table.get(36..)?.strip_prefix(b"\x08VGIA\x0c")?.first_chunk()?;
    let page = u32::from_le_bytes(*value);
    let is_page = page != 0 && (page as usize).is_multiple_of(PAGE_BYTES);
    (table[16..].starts_with(b"VMGENID") && is_page).then_some(page)
}

fn map_id(page: u32) -> Option<&'static Id> {
    let (memory, anywhere) = (File::open("/dev/mem").ok()?, std::ptr::null_mut());
    let (start, offset) = locate_id(page, page_size());
    // SAFETY: the mapping is new and is never removed. The id is aligned within it, and is read
    // only with relaxed loads of the machine's word size, which read-only memory allows.
    unsafe {
        let mapped = mmap(anywhere, page_size(), ProtFlags::READ, MapFlags::SHARED, memory, start);
        Some(&*mapped.ok()?.byte_add(offset).cast::<Id>())
    }
}

/// The physical address of the kernel's page that has the id, and the id's offset in it.
fn locate_id(page: u32, kernel_page_bytes: usize) -> (u64, usize) {
    let before = page as usize % kernel_page_bytes;
    (u64::from(page) - before as u64, before + ID_OFFSET)
}

/// The end of the kernel's log, if the kernel has the driver that reports a change.
fn open_kernel_log() -> Option<File> {
    let driver = |bus| format!("/sys/bus/{bus}/drivers/vmgenid");
    let entries = ["acpi", "platform"].into_iter().flat_map(|bus| fs::read_dir(driver(bus)));
    entries.flatten().flatten().find(|device| device.path().join("driver").exists())?;
    let mut file = File::open("/dev/kmsg").ok()?;
    file.seek(SeekFrom::End(0)).ok().map(|_| file)
}

fn follow(mut kernel_log: File) {
    let mut record = [0; 8192];
    loop {
        match kernel_log.read(&mut record) {
            // A container may have another file in its place.
            Ok(0) => return,
            Ok(len) if reports_change(&String::from_utf8_lossy(&record[..len])) => end_process(),
            Ok(_) => {}
            // The first means that records were overwritten.
            Err(error)
                if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::Interrupted) => {}
            Err(error) => {
                return log::warn(&format!("cannot read /dev/kmsg to notice a revert: {error}"));
            }
        }
    }
}

/// The priority is that of a notice from the kernel, which no process can write.
fn reports_change(record: &str) -> bool {
    const MESSAGE: &str = "random: crng reseeded due to virtual machine fork";
    record.starts_with("5,") && record.split_once(';').is_some_and(|it| it.1.starts_with(MESSAGE))
}

#[cfg(test)]
mod tests {
    use super::{locate_id, parse_table, reports_change};

    #[test]
    fn only_qemus_table_gives_a_page() {
        let table = |name: &[u8], page: u32| {
            [&[0; 16], name, &[0; 12], b"\x08VGIA\x0c", &page.to_le_bytes()].concat()
        };
        assert_eq!(parse_table(&table(b"VMGENID\0", 0x7fff_f000)), Some(0x7fff_f000));
        assert_eq!(parse_table(&table(b"VMGENID\0", 0x7fff_f000)[..45]), None);
        assert_eq!(parse_table(&table(b"VMGENID\0", 0)), None);
        assert_eq!(parse_table(&table(b"NVDIMM\0\0", 0x7fff_f000)), None);
    }

    #[test]
    fn mapping_starts_at_a_page_of_the_kernel() {
        let found = [4 << 10, 16 << 10, 64 << 10].map(|bytes| locate_id(0x7fff_f000, bytes));
        assert_eq!(found, [(0x7fff_f000, 0x28), (0x7fff_c000, 0x3028), (0x7fff_0000, 0xf028)]);
    }

    #[test]
    fn only_the_kernels_own_message_reports_a_change() {
        let message = "random: crng reseeded due to virtual machine fork\n";
        assert!(reports_change(&format!("5,412,9081726,-;{message}")));
        assert!(!reports_change(&format!("13,412,9081726,-;{message}")));
        assert!(!reports_change(&format!("5,412,9081726,-;audit: name=;{message}")));
    }
}
