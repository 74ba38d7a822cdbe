//! The GDT, TSS and IDT, and the report of a CPU exception.
//!
//! * Every handler runs on a dedicated stack (IST) between guard pages.
//! * An exception is fatal: the trace is dumped, the exception is reported, and the machine exits
//!   with a failure.
//! * An interrupt only ends a HLT.

use super::cpu::{Hardware, fault_address};
use super::exit;
use super::interrupts::{APIC_EOI, SPURIOUS_VECTOR};
use super::serial::say;
use super::trace;
use core::arch::{asm, global_asm};
use core::cell::UnsafeCell;
use core::mem::{offset_of, size_of};
use core::sync::atomic::{AtomicBool, Ordering};

const CODE: u16 = 8;
const DATA: u16 = 16;
const TASK: u16 = 24;

/// Size of the main stack. A node of several tens of KiB is constructed on it and then moved.
/// Much more would keep a server of four clients from booting in 12 MiB.
pub(crate) const MAIN_STACK_BYTES: usize = 488 << 10;
const VECTOR_STACK_BYTES: usize = 8 << 10;

#[repr(C, align(4096))]
struct Guard([u8; 4096]);

/// All stacks, each with a guard page below it.
#[repr(C, align(4096))]
pub(crate) struct Stacks {
    main_guard: Guard,
    main: [u8; MAIN_STACK_BYTES],
    exception_guard: Guard,
    exception: [u8; VECTOR_STACK_BYTES],
    fault_guard: Guard,
    fault: [u8; VECTOR_STACK_BYTES],
    interrupt_guard: Guard,
    interrupt: [u8; VECTOR_STACK_BYTES],
}

/// Offset of the main stack's end in [`STACKS`].
pub(crate) const MAIN_STACK_END: usize = offset_of!(Stacks, main) + MAIN_STACK_BYTES;

/// The memory of the stacks.
// SAFETY: (of the zeroes) the stacks are plain bytes.
pub(crate) static STACKS: Hardware<Stacks> =
    Hardware(UnsafeCell::new(unsafe { core::mem::zeroed() }));

/// Addresses of the guard pages.
pub(crate) fn guard_pages() -> [u64; 4] {
    let base = STACKS.0.get().addr();
    [
        offset_of!(Stacks, main_guard),
        offset_of!(Stacks, exception_guard),
        offset_of!(Stacks, fault_guard),
        offset_of!(Stacks, interrupt_guard),
    ]
    .map(|offset| (base + offset) as u64)
}

/// The 64-bit task state segment (Intel SDM volume 3, figure 8-11).
#[repr(C, packed(4))]
struct TaskState {
    reserved0: u32,
    privileged_stacks: [u64; 3],
    reserved1: u64,
    interrupt_stacks: [u64; 7],
    reserved2: u64,
    reserved3: u16,
    io_map: u16,
}

/// Index into `interrupt_stacks`, plus 1, for each kind of vector.
const STACK_EXCEPTION: u8 = 1;
const STACK_FAULT: u8 = 2;
const STACK_INTERRUPT: u8 = 3;

/// An interrupt gate (Intel SDM volume 3, figure 6-8).
#[repr(C)]
#[derive(Clone, Copy)]
struct Gate {
    offset_low: u16,
    selector: u16,
    stack: u8,
    kind: u8,
    offset_middle: u16,
    offset_high: u32,
    reserved: u32,
}

impl Gate {
    fn new(entry: u64, stack: u8) -> Gate {
        Gate {
            offset_low: entry as u16,
            selector: CODE,
            stack,
            kind: 0x8e,
            offset_middle: (entry >> 16) as u16,
            offset_high: (entry >> 32) as u32,
            reserved: 0,
        }
    }
}

struct Tables {
    task: TaskState,
    segments: [u64; 5],
    gates: [Gate; 256],
}

// SAFETY: (of the zeroes) the tables are plain numbers.
static TABLES: Hardware<Tables> = Hardware(UnsafeCell::new(unsafe { core::mem::zeroed() }));

#[repr(C, packed)]
struct Pointer {
    limit: u16,
    base: u64,
}

unsafe extern "C" {
    static exception_vectors: [u64; 32];
    fn interrupt_entry();
    fn spurious_entry();
}

global_asm!(
    include_str!("vectors.s"),
    report = sym report,
    apic_eoi = const APIC_EOI,
    options(att_syntax)
);

/// Loads segments, task state and vectors. Called once, by the boot code.
pub(crate) fn init() {
    let stacks = STACKS.0.get() as u64;
    let top = |offset: usize| stacks + (offset + VECTOR_STACK_BYTES) as u64;
    // SAFETY: called once, before any interrupt: nothing else uses the tables.
    let tables = unsafe { &mut *TABLES.0.get() };
    let mut interrupt_stacks = [0; 7];
    interrupt_stacks[usize::from(STACK_EXCEPTION) - 1] = top(offset_of!(Stacks, exception));
    interrupt_stacks[usize::from(STACK_FAULT) - 1] = top(offset_of!(Stacks, fault));
    interrupt_stacks[usize::from(STACK_INTERRUPT) - 1] = top(offset_of!(Stacks, interrupt));
    tables.task.interrupt_stacks = interrupt_stacks;
    tables.task.io_map = size_of::<TaskState>() as u16;
    let task = &raw const tables.task as u64;
    let limit = size_of::<TaskState>() as u64 - 1;
    tables.segments = [
        0,
        0x00af_9a00_0000_ffff,
        0x00cf_9200_0000_ffff,
        limit | (task & 0xff_ffff) << 16 | 0x89 << 40 | (task >> 24 & 0xff) << 56,
        task >> 32,
    ];
    // Any vector may arrive: UEFI can leave its timer's interrupt pending.
    tables.gates.fill(Gate::new(interrupt_entry as *const () as u64, STACK_INTERRUPT));
    // SAFETY: the array is constant.
    for (number, entry) in unsafe { exception_vectors }.into_iter().enumerate() {
        // A double fault and a non-maskable interrupt may come while the exception stack is in use.
        let stack = if matches!(number, 2 | 8) { STACK_FAULT } else { STACK_EXCEPTION };
        tables.gates[number] = Gate::new(entry, stack);
    }
    tables.gates[usize::from(SPURIOUS_VECTOR)] =
        Gate::new(spurious_entry as *const () as u64, STACK_INTERRUPT);
    let segments =
        Pointer { limit: size_of::<[u64; 5]>() as u16 - 1, base: tables.segments.as_ptr() as u64 };
    let gates =
        Pointer { limit: size_of::<[Gate; 256]>() as u16 - 1, base: tables.gates.as_ptr() as u64 };
    // SAFETY: the tables are static, and describe the segments in use as the boot GDT does.
    unsafe {
        asm!(
            "lgdt [{segments}]",
            "push {code}",
            "lea {scratch}, [rip + 2f]",
            "push {scratch}",
            "retfq",
            "2:",
            "mov ds, {data:e}",
            "mov es, {data:e}",
            "mov ss, {data:e}",
            "ltr {task:x}",
            "lidt [{gates}]",
            segments = in(reg) &raw const segments,
            gates = in(reg) &raw const gates,
            code = const CODE as u64,
            data = in(reg) u64::from(DATA),
            task = in(reg) u64::from(TASK),
            scratch = out(reg) _,
        );
    }
}

/// Truncates the IDT after the double-fault vector and causes a page fault. Neither that nor the
/// resulting protection fault can be delivered.
pub(crate) fn inject_double_fault() {
    let base = TABLES.0.get() as u64 + offset_of!(Tables, gates) as u64;
    let gates = Pointer { limit: size_of::<[Gate; 9]>() as u16 - 1, base };
    // SAFETY: none; the processor must stop it.
    unsafe { asm!("lidt [{}]", "mov al, [8]", in(reg) &raw const gates, out("al") _) };
}

/// The registers that the entry stubs push.
#[repr(C)]
struct Frame {
    r15: u64,
    r14: u64,
    r13: u64,
    r12: u64,
    r11: u64,
    r10: u64,
    r9: u64,
    r8: u64,
    rbp: u64,
    rdi: u64,
    rsi: u64,
    rdx: u64,
    rcx: u64,
    rbx: u64,
    rax: u64,
    vector: u64,
    error: u64,
    rip: u64,
    cs: u64,
    rflags: u64,
    rsp: u64,
    ss: u64,
}

fn name(vector: u64) -> &'static str {
    match vector {
        0 => "divide error",
        1 => "debug",
        2 => "non-maskable interrupt",
        3 => "breakpoint",
        6 => "invalid opcode",
        7 => "device not available",
        8 => "double fault",
        11 => "segment not present",
        12 => "stack fault",
        13 => "general protection fault",
        14 => "page fault",
        16 | 19 => "floating point error",
        17 => "alignment check",
        18 => "machine check",
        21 => "control protection fault",
        _ => "exception",
    }
}

/// The access that caused a page fault (Intel SDM volume 3, 4.7).
fn access(error: u64) -> &'static str {
    match (error & 1 != 0, error & 2 != 0, error & 16 != 0) {
        (_, _, true) => "execute",
        (false, true, false) => "write unmapped",
        (false, false, false) => "read unmapped",
        (true, true, false) => "write protected",
        (true, false, false) => "read protected",
    }
}

/// Reports the exception and exits. A nested fault exits without a report.
extern "sysv64" fn report(frame: &Frame) -> ! {
    static REPORTING: AtomicBool = AtomicBool::new(false);
    if REPORTING.swap(true, Ordering::Relaxed) {
        exit::failure();
    }
    let cr2 = fault_address();
    trace::dump();
    say!(
        "outrider: {} (vector {}, error {:#x}) at rip {:#018x}",
        name(frame.vector),
        frame.vector,
        frame.error,
        frame.rip
    );
    if frame.vector == 14 {
        let guard = guard_pages().contains(&(cr2 & !0xfff));
        let overflow = if guard { ", stack overflow" } else { "" };
        say!("  {} at {:#018x}{overflow}", access(frame.error), cr2);
    }
    let f = frame;
    say!("  rsp {:#018x} cs {:#x} ss {:#x} rflags {:#x}", f.rsp, f.cs, f.ss, f.rflags);
    say!("  rax {:#018x} rbx {:#018x} rcx {:#018x} rdx {:#018x}", f.rax, f.rbx, f.rcx, f.rdx);
    say!("  rsi {:#018x} rdi {:#018x} rbp {:#018x} cr2 {:#018x}", f.rsi, f.rdi, f.rbp, cr2);
    say!("  r8  {:#018x} r9  {:#018x} r10 {:#018x} r11 {:#018x}", f.r8, f.r9, f.r10, f.r11);
    say!("  r12 {:#018x} r13 {:#018x} r14 {:#018x} r15 {:#018x}", f.r12, f.r13, f.r14, f.r15);
    exit::failure()
}
