//! The bare-metal server: a single image that QEMU boots (PVH, x86-64), without an operating
//! system.
//!
//! ```text
//! boot.s -> boot() -> page tables, interrupts, devices, entropy, clock -> a node, event loop
//! ```
//!
//! # Invariants
//!
//! * One CPU, one stack, no preemption. Interrupts are enabled only while the CPU is halted, and
//!   their only effect is to end the halt.
//! * No allocation. The node lives in one region: the memory left by the image and the page tables.
//! * A startup error is reported in one line of text, and the machine exits with a failure.
#![no_std]
#![no_main]
#![allow(unsafe_code)]

mod acceptance;
mod event_loop;
mod machine;
mod platform;
mod run_selftest;
mod serve;
mod virtio;

use crate::machine::clock::{MachineClock, Measurement};
use crate::machine::entropy::Source;
use crate::machine::exit::refuse;
use crate::machine::log::{info, warning};
use crate::machine::serial::say;
use crate::machine::traps::{Hardware, MAIN_STACK_END, STACKS};
use crate::machine::{interrupts, paging, power, serial, trace, traps};
use crate::platform::Platform;
use crate::virtio::Devices;
use core::arch::global_asm;
use core::cell::UnsafeCell;
use core::mem::MaybeUninit;
use outrider_unikernel::options::{Mode, Options};
use outrider_unikernel::pvh::{self, Area, COMMAND_LINE_MAX, MapEntry, StartInfo};

global_asm!(
    include_str!("machine/boot.s"),
    main_stack = sym STACKS,
    main_stack_end = const MAIN_STACK_END,
    exit_port = const machine::exit::PORT,
    exit_failure = const machine::exit::FAILURE,
    boot = sym boot,
    options(att_syntax)
);
global_asm!(include_str!("machine/memory.s"), options(att_syntax));

/// Called by the boot code on the main stack, with interrupts off and everything mapped.
extern "sysv64" fn boot(start_info: u64) -> ! {
    serial::CONSOLE.init();
    say!("outrider: unikernel {}", env!("CARGO_PKG_VERSION"));
    traps::init();
    let image = paging::image();
    let (command_line, mut areas) = read_start_info(start_info, image.whole);
    if paging::init(&image, &mut areas, &traps::guard_pages()).is_err() {
        refuse!("not enough memory for the page tables");
    }
    if !interrupts::init() {
        refuse!("the interrupt controllers can't be mapped");
    }
    let measurement = Measurement::start();
    let options = match Options::parse(command_line) {
        Ok(options) => options,
        Err(error) => refuse!("{error}"),
    };
    trace::set_filter(options.trace_filter());
    if options.trace_stream.is_some() && !trace::start_stream() {
        refuse!("trace_stream needs a second serial port (COM2), and this machine has none");
    }
    let mut devices = Devices::find();
    if devices.unused > 0 {
        warning!("ignoring {} virtio devices", devices.unused);
    }
    power::init(devices.has_pci);
    let Some(entropy) = Source::find(devices.entropy.take()) else {
        refuse!(
            "no entropy: the CPU has no working RDSEED or RDRAND, and there is no virtio-rng device"
        );
    };
    info!("entropy: {}", entropy.name());
    let Some(clock) = measurement.and_then(MachineClock::new) else {
        refuse!("no clock: neither CPUID nor the PIT gives the TSC frequency");
    };
    if !clock.has_rtc() {
        warning!("clock: no real-time clock; pauses of the machine cannot be detected");
    }
    let region = region(&areas, image.whole);
    let platform = Platform { options, clock, entropy, devices, region };
    match platform.options.mode {
        Mode::Fault(fault) => acceptance::inject(fault),
        Mode::Server(slot) => serve::run(platform, slot),
        Mode::SelfTest => run_selftest::run(platform),
    }
}

/// Copies the command line and the usable memory areas out of the PVH start info.
fn read_start_info(
    start_info: u64,
    image: Area,
) -> (&'static str, heapless::Vec<Area, { pvh::AREAS_MAX }>) {
    // SAFETY: the boot protocol gives the structure's address, and the boot page tables map it.
    let info = unsafe { (start_info as *const StartInfo).read_unaligned() };
    if info.magic != pvh::MAGIC || info.version == 0 {
        refuse!("not started through PVH with a memory map");
    }
    let line = read_command_line(info.command_line);
    let count = (info.memory_map_entries as usize).min(pvh::AREAS_MAX);
    let mut map = heapless::Vec::<MapEntry, { pvh::AREAS_MAX }>::new();
    for index in 0..count {
        // SAFETY: as for the structure; the map has this many entries.
        let entry = unsafe { (info.memory_map as *const MapEntry).add(index).read_unaligned() };
        map.push(entry).expect("counted to the capacity");
    }
    match pvh::usable(&map, image) {
        Some(areas) => (line, areas),
        None => refuse!("the memory map is invalid"),
    }
}

/// Copies the NUL-terminated string at `addr`.
fn read_command_line(addr: u64) -> &'static str {
    static COMMAND_LINE: Hardware<[u8; COMMAND_LINE_MAX]> =
        Hardware(UnsafeCell::new([0; COMMAND_LINE_MAX]));
    if addr == 0 {
        return "";
    }
    // SAFETY: called once, so this is the only reference to the buffer.
    let line = unsafe { &mut *COMMAND_LINE.0.get() };
    // SAFETY: the string is mapped like the start info, and is NUL-terminated.
    let text = (0..).map(|index| unsafe { (addr as *const u8).add(index).read() });
    let mut len = 0;
    for byte in text.take_while(|&byte| byte != 0) {
        let Some(place) = line.get_mut(len) else {
            refuse!("the command line is longer than {COMMAND_LINE_MAX} bytes");
        };
        *place = byte;
        len += 1;
    }
    match core::str::from_utf8(&line[..len]) {
        Ok(line) => line,
        Err(_) => refuse!("the command line is not UTF-8"),
    }
}

/// The node's memory region: the largest remaining area.
fn region(areas: &[Area], image: Area) -> &'static mut [MaybeUninit<u8>] {
    let largest = areas.iter().max_by_key(|area| area.bytes());
    let area = largest.expect("the area of the image is among them");
    let left = areas.iter().map(Area::bytes).sum::<u64>() - area.bytes();
    info!(
        "memory: image {} KiB, node {} KiB, unused {} KiB",
        image.bytes() / 1024,
        area.bytes() / 1024,
        left / 1024
    );
    // SAFETY: the area is mapped, page-aligned and unused, and is handed out once.
    unsafe {
        core::slice::from_raw_parts_mut(area.start as *mut MaybeUninit<u8>, area.bytes() as usize)
    }
}
