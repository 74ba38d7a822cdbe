//! The clock's counter: kvmclock if the hypervisor offers one that works, and otherwise the TSC.

use super::cpu::{Hardware, tsc};
use core::arch::asm;
use core::arch::x86_64::__cpuid;
use core::cell::UnsafeCell;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};
use outrider_unikernel::kvmclock::{Monotonic, TimeInfo};
use spin::Mutex;

/// The first leaf of CPUID that hypervisors use.
const HYPERVISOR: u32 = 0x4000_0000;
/// `KVM_FEATURE_CLOCKSOURCE2`, and its register `MSR_KVM_SYSTEM_TIME_NEW`.
const FEATURE_KVMCLOCK: u32 = 1 << 3;
const SYSTEM_TIME: u32 = 0x4b56_4d01;
const TRIES: u32 = 1000;

static TIME_INFO: Hardware<TimeInfo> = Hardware(UnsafeCell::new(TimeInfo::BLANK));
static USES_KVMCLOCK: AtomicBool = AtomicBool::new(false);
static SUM: Mutex<Monotonic> = Mutex::new(Monotonic::NEW);

/// Chooses the counter, before its first use.
pub(crate) fn init() {
    // KVM's leaves follow those of another hypervisor that it imitates.
    let offers = [HYPERVISOR, HYPERVISOR + 0x100].into_iter().any(|base| {
        let leaf = __cpuid(base);
        [leaf.ebx, leaf.ecx, leaf.edx].map(u32::to_le_bytes).as_flattened() == b"KVMKVMKVM\0\0\0"
            && __cpuid(base + 1).eax & FEATURE_KVMCLOCK != 0
    });
    if offers {
        let enabled = TIME_INFO.0.get().expose_provenance() as u32 | 1;
        // SAFETY: the register exists. KVM then writes only the record, which is in the image and
        // so below 4 GiB.
        unsafe {
            asm!("wrmsr", in("ecx") SYSTEM_TIME, in("eax") enabled, in("edx") 0u32);
        }
        let advances = |first| (0..TRIES).any(|_| read_kvmclock() > Some(first));
        USES_KVMCLOCK.store(read_kvmclock().is_some_and(advances), Relaxed);
    }
}

fn read_kvmclock() -> Option<u64> {
    // SAFETY: the record is always readable, and any bytes are a value of its type.
    let copy = || unsafe { TIME_INFO.0.get().read_volatile() };
    (0..TRIES).find_map(|_| {
        let (before, ticks, after) = (copy(), tsc(), copy());
        before.nanos(ticks).filter(|_| before == after)
    })
}

/// The counter's value. It never decreases.
pub(super) fn read() -> u64 {
    let reading = match USES_KVMCLOCK.load(Relaxed) {
        true => read_kvmclock().expect("KVM keeps its record valid"),
        false => tsc(),
    };
    SUM.lock().advance(reading)
}

/// The counter's frequency and the source of that, unless it has to be measured.
pub(super) fn known_hertz() -> Option<(u64, &'static str)> {
    if USES_KVMCLOCK.load(Relaxed) {
        return Some((1_000_000_000, "kvmclock"));
    }
    if __cpuid(1).ecx >> 31 != 0 && __cpuid(HYPERVISOR).eax >= HYPERVISOR + 0x10 {
        let kilohertz = u64::from(__cpuid(HYPERVISOR + 0x10).eax);
        if kilohertz != 0 {
            return Some((kilohertz * 1000, "hypervisor"));
        }
    }
    if __cpuid(0).eax >= 0x15 {
        let leaf = __cpuid(0x15);
        let (denominator, numerator, crystal) =
            (u64::from(leaf.eax), u64::from(leaf.ebx), u64::from(leaf.ecx));
        if denominator != 0 && numerator != 0 && crystal != 0 {
            return Some((crystal * numerator / denominator, "cpuid"));
        }
    }
    None
}
