//! The bare-metal server: a single image that QEMU (PVH) or GRUB (Multiboot 2) boots on x86-64,
//! without an operating system.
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
mod disks;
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
use crate::machine::traps::{MAIN_STACK_END, STACKS};
use crate::machine::{counter, handover, interrupts, paging, power, serial, trace, traps};
use crate::platform::Platform;
use crate::virtio::Devices;
use core::arch::global_asm;
use core::mem::MaybeUninit;
use outrider_unikernel::firmware::Area;
use outrider_unikernel::options::{Mode, Options};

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
extern "sysv64" fn boot(magic: u32, loader_info: u64) -> ! {
    serial::CONSOLE.init();
    traps::init();
    let image = paging::image();
    // SAFETY: this is the only call, and the page tables are replaced after it.
    let (settings, mut areas) = unsafe { handover::read(magic, loader_info, image.whole) };
    if paging::init(&image, &mut areas, &traps::guard_pages()).is_err() {
        refuse!("not enough memory for the page tables");
    }
    if !interrupts::init() {
        refuse!("the interrupt controllers can't be mapped");
    }
    counter::init();
    let measurement = Measurement::start();
    let options = match Options::parse(settings.options) {
        Ok(options) => options,
        Err(error) => refuse!("{error}"),
    };
    trace::set_filter(options.trace_filter());
    if options.trace_stream.is_some() && !trace::start_stream() {
        refuse!("trace_stream needs a second serial port (COM2), and this machine has none");
    }
    let devices = Devices::find();
    power::init(devices.has_pci);
    let Some(entropy) = Source::find(devices.entropy) else {
        refuse!(
            "no entropy: the CPU has no working RDSEED or RDRAND, and there is no virtio-rng \
             device; add -device virtio-rng-pci, or in Proxmox --rng0 source=/dev/urandom"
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
    let platform = Platform { options, clock, entropy, uuid: settings.uuid, devices, region };
    match platform.options.mode {
        Mode::Fault(fault) => acceptance::inject(fault),
        Mode::Server(slot) => serve::run(platform, slot),
        Mode::SelfTest => run_selftest::run(platform),
    }
}

/// The node's memory region: the largest remaining area.
fn region(areas: &[Area], image: Area) -> &'static mut [MaybeUninit<u8>] {
    let largest = areas.iter().max_by_key(|area| area.bytes());
    let area = largest.expect("the area of the image is among them");
    info!("memory: image {} KiB, node {} KiB", image.bytes() / 1024, area.bytes() / 1024);
    // SAFETY: the area is mapped, page-aligned and unused, and is handed out once.
    unsafe {
        core::slice::from_raw_parts_mut(area.start as *mut MaybeUninit<u8>, area.bytes() as usize)
    }
}
