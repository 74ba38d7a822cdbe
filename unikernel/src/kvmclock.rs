//! The arithmetic of kvmclock (Linux's `Documentation/virt/kvm/x86/msr.rst`).
//!
//! KVM keeps a record in the guest's memory that converts the TSC to nanoseconds. It changes the
//! record when the TSC's rate does, as after a migration.

/// KVM's `pvclock_vcpu_time_info`. The alignment keeps it within one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C, align(32))]
pub struct TimeInfo {
    /// It is odd while KVM changes the record.
    version: u32,
    /// A value of the TSC, and the nanoseconds at that time.
    ticks: u64,
    nanos: u64,
    factor_q32: u32,
    shift: i8,
}

impl TimeInfo {
    /// A record that KVM has not written.
    pub const BLANK: TimeInfo =
        TimeInfo { version: 0, ticks: 0, nanos: 0, factor_q32: 0, shift: 0 };

    /// The nanoseconds at this value of the TSC. `None` if the record is not valid.
    #[must_use]
    pub fn nanos(&self, ticks: u64) -> Option<u64> {
        let (passed, bits) =
            (u128::from(ticks.saturating_sub(self.ticks)), self.shift.unsigned_abs());
        if self.version % 2 == 1 || self.factor_q32 == 0 || bits > 32 {
            return None;
        }
        let shifted = if self.shift < 0 { passed >> bits } else { passed << bits };
        self.nanos.checked_add(((shifted * u128::from(self.factor_q32)) >> 32).try_into().ok()?)
    }
}

/// The sum of a counter's advances. It keeps advancing if the counter is set back.
#[derive(Debug, Clone, Copy)]
pub struct Monotonic {
    last: u64,
    total: u64,
}

impl Monotonic {
    /// A sum that starts at the counter's first reading.
    pub const NEW: Monotonic = Monotonic { last: 0, total: 0 };

    /// Takes a reading, and returns the sum.
    pub fn advance(&mut self, reading: u64) -> u64 {
        self.total = self.total.saturating_add(reading.saturating_sub(self.last));
        self.last = reading;
        self.total
    }
}

#[cfg(test)]
mod tests {
    use super::{Monotonic, TimeInfo};
    use core::mem::offset_of;

    #[test]
    fn record_has_the_documented_layout() {
        let times = [offset_of!(TimeInfo, ticks), offset_of!(TimeInfo, nanos)];
        let scale = [offset_of!(TimeInfo, factor_q32), offset_of!(TimeInfo, shift)];
        assert_eq!((times, scale, size_of::<TimeInfo>()), ([8, 16], [24, 28], 32));
    }

    #[test]
    fn year_of_ticks_converts_at_each_rate() {
        const YEAR: u64 = 365 * 86_400;
        for (megahertz, factor_q32, shift) in
            [(800, 0xa000_0000, 1), (2000, 0x8000_0000, 0), (3200, 0xa000_0000, -1)]
        {
            let info = TimeInfo { version: 2, ticks: 77, nanos: 5, factor_q32, shift };
            assert_eq!(
                info.nanos(77 + YEAR * megahertz * 1_000_000),
                Some(5 + YEAR * 1_000_000_000)
            );
            assert_eq!(info.nanos(76), Some(5));
            assert_eq!(TimeInfo { version: 3, ..info }.nanos(99), None);
            assert_eq!(TimeInfo { shift: i8::MIN, ..info }.nanos(99), None);
        }
        assert_eq!(TimeInfo::BLANK.nanos(99), None);
    }

    #[test]
    fn counter_that_is_set_back_goes_on() {
        let mut sum = Monotonic::NEW;
        assert_eq!([100, 110, 20, 25].map(|reading| sum.advance(reading)), [100, 110, 110, 115]);
    }
}
