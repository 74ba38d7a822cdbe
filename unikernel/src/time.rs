//! Timekeeping with two clocks: the TSC, which is fast to read, and the RTC, which keeps running
//! while the guest is paused.
//!
//! The RTC has a resolution of one second. [`Pauses`] learns its offset from the TSC, and reports
//! how much time the TSC has missed.
//!
//! # Invariants
//!
//! * Time is monotonic. An RTC that is set back has no effect. One that is set forward looks like a
//!   pause, which errs on the safe side: waits end early, and leases are held for less than their
//!   term.
//! * `lag` never reports more than the RTC proves. Once the RTC's phase is known, the whole of a
//!   pause is detected within a second of readings.

use core::time::Duration;

const SECOND: i64 = 1_000_000_000;

/// Turns counter ticks into nanoseconds.
#[derive(Debug, Clone, Copy)]
pub struct Scale {
    nanos_per_tick_q32: u64,
}

impl Scale {
    /// For a counter of this many ticks a second; `None` unless it is between 1 MHz and 100 GHz.
    #[must_use]
    pub fn new(hertz: u64) -> Option<Scale> {
        if !(1_000_000..=100_000_000_000).contains(&hertz) {
            return None;
        }
        Some(Scale { nanos_per_tick_q32: ((SECOND as u64) << 32) / hertz })
    }

    /// Nanoseconds that this many ticks take.
    #[must_use]
    pub fn nanos(&self, ticks: u64) -> u64 {
        let nanos = (u128::from(ticks) * u128::from(self.nanos_per_tick_q32)) >> 32;
        u64::try_from(nanos).unwrap_or(u64::MAX)
    }
}

/// Ticks of a PC's interval timer (8254) in a second.
pub const PIT_HERTZ: u64 = 1_193_182;
/// The period of the PIT's counter, in ticks.
const PIT_ROUND: u64 = 1 << 16;

/// The PIT ticks that elapsed while a counter of about `hertz` advanced by `ticks`: `passed` plus
/// whole wraparounds. Correct if the error of `hertz` amounts to less than half a period.
#[must_use]
pub fn pit_ticks(passed: u64, ticks: u64, hertz: u64) -> u64 {
    let expected = u128::from(ticks) * u128::from(PIT_HERTZ) / u128::from(hertz.max(1));
    let expected = u64::try_from(expected).unwrap_or(u64::MAX);
    let rounds = expected.saturating_sub(passed).saturating_add(PIT_ROUND / 2) / PIT_ROUND;
    passed + rounds * PIT_ROUND
}

/// Detects the time that the TSC has missed, from a clock of whole seconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pauses {
    /// Bounds of (real-time clock - own clock), in nanoseconds.
    ahead: Option<(i64, i64)>,
}

impl Pauses {
    /// Takes one reading of both clocks: `now`, in nanoseconds and including all earlier
    /// corrections, and the RTC's seconds. Returns how far `now` is behind.
    pub fn lag(&mut self, now: u64, rtc_seconds: u64) -> Duration {
        let (Ok(now), Ok(rtc)) = (i64::try_from(now), i64::try_from(rtc_seconds)) else {
            return Duration::ZERO;
        };
        let Some(rtc) = rtc.checked_mul(SECOND) else {
            return Duration::ZERO;
        };
        // The RTC shows `rtc` for one second from that time.
        let (low, high) = (rtc - now, rtc - now + SECOND);
        let Some((least, most)) = self.ahead else {
            self.ahead = Some((low, high));
            return Duration::ZERO;
        };
        let missed = low - most;
        self.ahead = Some((least.max(low).min(most), most.min(high)));
        Duration::from_nanos(u64::try_from(missed).unwrap_or(0))
    }

    /// The uncertainty of the RTC's phase; initially one second.
    #[must_use]
    pub fn uncertainty(&self) -> Duration {
        let (least, most) = self.ahead.unwrap_or((0, SECOND));
        Duration::from_nanos(u64::try_from(most - least).unwrap_or(0))
    }
}

/// The registers of a PC's real-time clock (MC146818).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RtcRegisters {
    /// Registers 0, 2, 4, 7, 8 and 9: second, minute, hour, day, month, year of the century.
    pub fields: [u8; 6],
    /// Register B: whether the fields are binary, and the hours count to 24.
    pub mode: u8,
}

impl RtcRegisters {
    /// Seconds since the start of 2000; `None` when the registers hold no date.
    #[must_use]
    pub fn seconds(&self) -> Option<u64> {
        const BINARY: u8 = 1 << 2;
        const HOURS_24: u8 = 1 << 1;
        const PM: u8 = 1 << 7;
        let number = |raw: u8| {
            if self.mode & BINARY != 0 {
                Some(u64::from(raw))
            } else {
                (raw & 15 < 10 && raw >> 4 < 10).then(|| u64::from((raw >> 4) * 10 + (raw & 15)))
            }
        };
        let [second, minute, hour, day, month, year] = self.fields;
        let hour = if self.mode & HOURS_24 != 0 {
            number(hour)?
        } else {
            let half = number(hour & !PM).filter(|hour| (1..=12).contains(hour))? % 12;
            half + if hour & PM != 0 { 12 } else { 0 }
        };
        let (second, minute) = (number(second)?, number(minute)?);
        let (day, month, year) = (number(day)?, number(month)?, number(year)?);
        let valid = second < 60
            && minute < 60
            && hour < 24
            && (1..=31).contains(&day)
            && (1..=12).contains(&month)
            && year < 100;
        valid.then(|| ((days(year, month, day) * 24 + hour) * 60 + minute) * 60 + second)
    }
}

/// Days from the start of 2000 to this date, `year` of 2000. Months count from 1.
fn days(year: u64, month: u64, day: u64) -> u64 {
    const BEFORE: [u64; 12] = [0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334];
    let leap_day = u64::from(year.is_multiple_of(4) && month > 2);
    let leap_years = year.div_ceil(4);
    year * 365 + leap_years + BEFORE[month as usize - 1] + leap_day + day - 1
}

#[cfg(test)]
mod tests {
    use super::{PIT_HERTZ, PIT_ROUND, Pauses, RtcRegisters, Scale, pit_ticks};
    use core::time::Duration;

    const MILLI: u64 = 1_000_000;

    /// Reads both clocks every `step` ms from `from` to `to`, with the RTC `ahead` ms ahead.
    /// Returns the missed time in ms, which is also added to the local clock.
    fn watch(pauses: &mut Pauses, from: u64, to: u64, step: u64, ahead: u64) -> u64 {
        let mut missed = 0;
        for now in (from..to).step_by(step as usize) {
            let own = (now + missed) * MILLI;
            missed += pauses.lag(own, (now + ahead) / 1000).as_millis() as u64;
        }
        missed
    }

    #[test]
    fn steady_clocks_report_no_pause() {
        for ahead in [0, 1, 499, 999, 5_000] {
            let mut pauses = Pauses::default();
            assert_eq!(watch(&mut pauses, 0, 60_000, 16, ahead), 0);
            assert!(pauses.uncertainty() <= Duration::from_millis(16));
        }
    }

    #[test]
    fn whole_pause_is_detected_within_a_second() {
        for ahead in [0, 250, 999] {
            for pause in [1_100, 6_000, 59_999, 60_000, 3_600_000] {
                let mut pauses = Pauses::default();
                watch(&mut pauses, 0, 3_000, 16, ahead);
                let found = watch(&mut pauses, 3_000, 4_100, 16, ahead + pause);
                assert!(found <= pause && found + 40 >= pause, "{found} of {pause}");
            }
        }
    }

    #[test]
    fn rtc_set_back_has_no_effect() {
        let mut pauses = Pauses::default();
        watch(&mut pauses, 0, 3_000, 16, 100_000);
        assert_eq!(watch(&mut pauses, 3_000, 20_000, 16, 50_000), 0);
    }

    #[test]
    fn ticks_convert_to_nanoseconds() {
        let scale = Scale::new(2_500_000_000).unwrap();
        let year = 365 * 86_400;
        let off = scale.nanos(2_500_000_000 * year).abs_diff(year * 1_000_000_000);
        assert!(off < year * 10);
        assert!(Scale::new(0).is_none());
    }

    #[test]
    fn pit_wraparounds_are_counted() {
        for hertz in [1_000_000_000, 2_600_000_000, 5_000_000_000] {
            for pit in [3_580, 11_932, 65_535, 65_536, 65_537, 100_000, 1_193_182, 2_000_000] {
                let ticks = pit * hertz / PIT_HERTZ;
                for estimate in [hertz, hertz - hertz / 100, hertz + hertz / 100] {
                    assert_eq!(pit_ticks(pit % PIT_ROUND, ticks, estimate), pit);
                }
            }
        }
        assert_eq!(pit_ticks(7, 0, 0), 7);
    }

    #[test]
    fn rtc_date_parses_in_binary_and_bcd() {
        let binary = RtcRegisters { fields: [7, 42, 21, 22, 11, 26], mode: 6 };
        let bcd = RtcRegisters { fields: [0x07, 0x42, 0x21, 0x22, 0x11, 0x26], mode: 2 };
        let twelve = RtcRegisters { fields: [0x07, 0x42, 0x89, 0x22, 0x11, 0x26], mode: 0 };
        // date -u -d '2026-11-22 21:42:07' +%s, less that of 2000-01-01.
        let expected = 1_795_383_727 - 946_684_800;
        assert_eq!(binary.seconds(), Some(expected));
        assert_eq!(bcd.seconds(), Some(expected));
        assert_eq!(twelve.seconds(), Some(expected));
        let none = RtcRegisters { fields: [0xff; 6], mode: 0xff };
        assert_eq!(none.seconds(), None);
    }
}
