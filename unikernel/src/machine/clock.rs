//! The clock: a [counter], plus the time that the RTC proves it has missed.
//!
//! ```text
//! Measurement::start -> (other work) -> MachineClock::new -> (other work) -> settle
//!                                       good to a percent                    good to 1/500
//! ```
//!
//! * The clock is monotonic, also when its calibration changes.
//! * The final frequency comes from two measurements that agree. Boot continues while they run, so
//!   a boot of less than a second only waits for the rest of a measurement's window.
//! * The RTC is read at most once in [`RTC_INTERVAL`] of TSC time, because each register access is
//!   a VM exit.

use super::counter;
use super::cpu::{inb, outb, tsc};
use super::interrupts::{arm_timer, timer_ticks};
use crate::machine::log::warning;
use core::time::Duration;
use outrider_hal::{Clock, Instant};
use outrider_unikernel::time::{PIT_HERTZ, Pauses, RtcRegisters, Scale, pit_ticks};

/// The minimum TSC time between two RTC reads.
const RTC_INTERVAL: Duration = Duration::from_millis(16);
/// Once the RTC's phase is known this well, an idle machine stops waking up to refine it.
const PHASE_KNOWN: Duration = Duration::from_millis(50);
/// After this time the phase estimate is accepted as it is.
const PHASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pauses from this length on are logged. Shorter ones are drift between the clocks.
const PAUSE_LOGGED_MIN: Duration = Duration::from_millis(200);

/// The machine's clock.
pub(crate) struct MachineClock {
    measurement: Measurement,
    counter_hertz: u64,
    /// Ticks of the timer, and of the counter in the same time.
    timer_rate: (u64, u64),
    scale: Scale,
    /// The TSC value at which the clock, without missed time, read `start_nanos`.
    start_ticks: u64,
    start_nanos: u64,
    missed: Duration,
    pauses: Pauses,
    /// Seconds that the real-time clock showed at the start; `None` without one.
    rtc_start: Option<u64>,
    rtc_read_nanos: u64,
}

/// The frequencies of the TSC and the APIC timer.
pub(crate) struct Rates {
    /// Ticks of the counter in a second.
    pub(crate) counter_hertz: u64,
    /// Ticks of the local APIC's timer in a second.
    pub(crate) timer_hertz: u64,
    /// The source of the TSC frequency.
    pub(crate) source: &'static str,
}

impl MachineClock {
    /// Starts the clock at zero, with a rough frequency that is good enough for timeouts. `None` if
    /// the TSC frequency cannot be determined.
    pub(crate) fn new(measurement: Measurement) -> Option<MachineClock> {
        let expected = Some(measurement.estimate()?);
        let last = measurement.sample_after(FIRST_WINDOW_MICROS, expected)?;
        let first = &measurement.first;
        let counter_hertz = measurement.counter_hertz(&last, expected)?;
        let timer_rate = (u64::from(first.timer - last.timer), last.counter - first.counter);
        Some(MachineClock {
            measurement,
            counter_hertz,
            timer_rate,
            scale: Scale::new(counter_hertz)?,
            start_ticks: counter::read(),
            start_nanos: 0,
            missed: Duration::ZERO,
            pauses: Pauses::default(),
            rtc_start: read_rtc_retrying(),
            rtc_read_nanos: 0,
        })
    }

    /// Switches to a frequency on which two measurements agree. The second runs from the start of
    /// the first, so a later call is more exact and waits less, up to [`WINDOW_SECONDS_MAX`].
    /// `None` if no two agree.
    pub(crate) fn settle(&mut self) -> Option<Rates> {
        /// Measurements that may be too long, or disagree with the one before.
        const TRIES: u32 = 8;
        for _ in 0..TRIES {
            let last = self.counter_hertz;
            let sample = self.measurement.sample_after(WINDOW_MICROS, Some(last))?;
            let ticks = sample.counter - self.measurement.first.counter;
            if self.measurement.known.is_none() && ticks / last >= WINDOW_SECONDS_MAX {
                self.measurement = Measurement::start()?;
                continue;
            }
            let next = self.measurement.counter_hertz(&sample, Some(last))?;
            self.run_at(next)?;
            if next.abs_diff(last) <= next / 500 {
                let source = self.measurement.known.map_or("interval timer", |(_, source)| source);
                let (counter_hertz, timer_hertz) = (next, self.timer_hertz());
                return Some(Rates { counter_hertz, timer_hertz, source });
            }
            self.measurement = Measurement::start()?;
        }
        None
    }

    /// Measures the frequency again, because the machine may be on a host with another TSC. If that
    /// fails, the last frequency stays.
    pub(crate) fn measure_again(&mut self) {
        let fresh = Measurement::start().and_then(MachineClock::new);
        let switched = fresh.and_then(|mut fresh| {
            fresh.settle()?;
            self.run_at(fresh.counter_hertz)?;
            self.timer_rate = fresh.timer_rate;
            Some(())
        });
        if switched.is_none() {
            warning!("clock: the TSC frequency could not be measured again");
        }
    }

    /// Switches to this frequency.
    fn run_at(&mut self, counter_hertz: u64) -> Option<()> {
        let ticks = counter::read();
        self.start_nanos += self.scale.nanos(ticks.saturating_sub(self.start_ticks));
        self.start_ticks = ticks;
        self.scale = Scale::new(counter_hertz)?;
        self.counter_hertz = counter_hertz;
        Some(())
    }

    fn timer_hertz(&self) -> u64 {
        let (timer, counter) = self.timer_rate;
        timer * self.counter_hertz / counter.max(1)
    }

    /// Whether there is an RTC, without which pauses cannot be detected.
    pub(crate) fn has_rtc(&self) -> bool {
        self.rtc_start.is_some()
    }

    /// Whether this clock and the RTC agree on the elapsed time, within the RTC's resolution.
    pub(crate) fn agrees_with_rtc(&mut self) -> bool {
        /// The RTC's resolution, plus some time to get here.
        const SLACK: Duration = Duration::from_millis(1200);
        let Some(start) = self.rtc_start else {
            return true;
        };
        let now = Duration::from_nanos(self.now().0);
        read_rtc_retrying().is_some_and(|seconds| {
            now.abs_diff(Duration::from_secs(seconds.saturating_sub(start))) <= SLACK
        })
    }

    /// All the time that the counter has missed.
    pub(crate) fn missed(&self) -> Duration {
        self.missed
    }

    fn nanos(&self) -> u64 {
        let ticks = counter::read().saturating_sub(self.start_ticks);
        let counted = self.start_nanos.saturating_add(self.scale.nanos(ticks));
        counted.saturating_add(self.missed.as_nanos() as u64)
    }

    fn sync_with_rtc(&mut self, now: u64) -> u64 {
        self.rtc_read_nanos = now;
        let Some(seconds) = read_rtc() else {
            return now;
        };
        let lag = self.pauses.lag(now, seconds);
        self.missed += lag;
        if lag >= PAUSE_LOGGED_MIN {
            let (missed, total) = (lag.as_millis() as u64, self.missed.as_millis() as u64);
            warning!("clock: the machine was paused for {} ms, {} ms in total", missed, total);
        }
        let now = now.saturating_add(lag.as_nanos() as u64);
        self.rtc_read_nanos = now;
        now
    }

    /// The longest halt that the clock allows.
    pub(crate) fn longest_sleep(&self) -> Duration {
        let learning = self.has_rtc()
            && self.pauses.uncertainty() > PHASE_KNOWN
            && self.nanos() < PHASE_TIMEOUT.as_nanos() as u64;
        if learning { RTC_INTERVAL } else { Duration::from_secs(1) }
    }

    /// Arms the timer. It fires early if the duration exceeds its range.
    pub(crate) fn arm(&self, after: Duration) {
        let ticks = after.as_nanos() * u128::from(self.timer_hertz()) / 1_000_000_000;
        arm_timer(u32::try_from(ticks).unwrap_or(u32::MAX));
    }
}

impl Clock for MachineClock {
    fn now(&mut self) -> Instant {
        let mut now = self.nanos();
        if self.has_rtc()
            && now.saturating_sub(self.rtc_read_nanos) >= RTC_INTERVAL.as_nanos() as u64
        {
            now = self.sync_with_rtc(now);
        }
        super::trace::set_micros(now / 1000);
        Instant(now)
    }
}

/// The window of the first, rough measurement.
const FIRST_WINDOW_MICROS: u64 = 3_000;
/// The window of the final measurement.
const WINDOW_MICROS: u64 = 10_000;
/// A longer window would only confirm the rough frequency, whose error miscounts the PIT's wraps.
const WINDOW_SECONDS_MAX: u64 = 1;

/// A frequency measurement in progress.
pub(crate) struct Measurement {
    first: Sample,
    /// The TSC frequency and its source, if CPUID gives it.
    known: Option<(u64, &'static str)>,
}

impl Measurement {
    /// Starts the timers.
    pub(crate) fn start() -> Option<Measurement> {
        arm_timer(u32::MAX);
        start_pit();
        Some(Measurement { first: sample()?, known: counter::known_hertz() })
    }

    /// A frequency that is good enough to count the wraps of the PIT, on a host that stalls the
    /// guest. A missed wrap only raises the result of a window, so the least of several counts.
    fn estimate(&self) -> Option<u64> {
        /// The windows that must end on time. A stall almost always makes its window late.
        const PUNCTUAL: u32 = 5;
        const WINDOWS_MAX: u32 = 64;
        const MICROS: u64 = 500;
        if let Some((hertz, _)) = self.known {
            return Some(hertz);
        }
        let (mut least, mut punctual) = (u64::MAX, 0);
        for _ in 0..WINDOWS_MAX {
            let window = Measurement { first: sample()?, known: None };
            let end = window.sample_after(MICROS, None)?;
            least = least.min(window.counter_hertz(&end, None)?);
            let micros = window.pit_ticks(&end, None) * 1_000_000 / PIT_HERTZ;
            punctual += u32::from(micros < 2 * MICROS);
            if punctual == PUNCTUAL {
                break;
            }
        }
        Some(least)
    }

    /// Samples the timers once `micros` have passed since the start. `None` if they do not advance.
    /// `expected` is the assumed TSC frequency.
    fn sample_after(&self, micros: u64, expected: Option<u64>) -> Option<Sample> {
        const POLLS: u32 = 1_000_000;
        let reached = |sample: &Sample| match self.known {
            Some((hertz, _)) => sample.counter - self.first.counter >= hertz / 1_000_000 * micros,
            None => self.pit_ticks(sample, expected) >= PIT_HERTZ * micros / 1_000_000,
        };
        (0..POLLS).find_map(|_| sample().filter(reached))
    }

    /// PIT ticks since the start. Without `expected`, the result is wrong if the host stalled the
    /// guest for so long that the PIT wrapped.
    fn pit_ticks(&self, sample: &Sample, expected: Option<u64>) -> u64 {
        let passed = self.first.pit.wrapping_sub(sample.pit).into();
        let ticks = sample.counter - self.first.counter;
        expected.map_or(passed, |hertz| pit_ticks(passed, ticks, hertz))
    }

    /// The counter's rate from the start to this sample.
    fn counter_hertz(&self, sample: &Sample, expected: Option<u64>) -> Option<u64> {
        if let Some((hertz, _)) = self.known {
            return Some(hertz);
        }
        let ticks = u128::from(sample.counter - self.first.counter) * u128::from(PIT_HERTZ);
        u64::try_from(ticks.checked_div(self.pit_ticks(sample, expected).into())?).ok()
    }
}

/// The three timers, read together.
struct Sample {
    counter: u64,
    timer: u32,
    pit: u16,
}

/// Starts a one-shot countdown of PIT channel 0 from its maximum. Its interrupt is masked.
fn start_pit() {
    outb(0x43, 0x30);
    outb(0x40, 0xff);
    outb(0x40, 0xff);
}

fn read_pit() -> u16 {
    outb(0x43, 0);
    let low = inb(0x40);
    u16::from(inb(0x40)) << 8 | u16::from(low)
}

/// Reads the timers a few times, and keeps the reading that the host disturbed least.
fn sample() -> Option<Sample> {
    const READINGS: u32 = 5;
    let mut best: Option<(u64, Sample)> = None;
    for _ in 0..READINGS {
        let before = counter::read();
        let pit = read_pit();
        let counter = counter::read();
        let timer = timer_ticks();
        let took = counter::read() - before;
        if best.as_ref().is_none_or(|(quickest, _)| took < *quickest) {
            best = Some((took, Sample { counter, timer, pit }));
        }
    }
    best.map(|(_, sample)| sample)
}

/// Spins until the RTC has advanced by `seconds`. Returns early if it is absent or stands still.
pub(crate) fn wait_seconds(seconds: u64) {
    const COUNTER_HERTZ_MAX: u64 = 10_000_000_000;
    let (Some(start), ticks) = (read_rtc_retrying(), tsc()) else { return };
    while read_rtc_retrying().is_some_and(|now| now.abs_diff(start) < seconds)
        && tsc().wrapping_sub(ticks) < seconds * COUNTER_HERTZ_MAX
    {}
}

/// Reads the RTC, retrying during an update. `None` if there is no RTC.
fn read_rtc_retrying() -> Option<u64> {
    // An update takes at most two milliseconds, and a read at least one microsecond.
    (0..10_000).find_map(|_| read_rtc())
}

/// Reads the real-time clock; `None` while it changes, or when there is none.
fn read_rtc() -> Option<u64> {
    const UPDATING: u8 = 1 << 7;
    let register = |number: u8| {
        outb(0x70, number);
        inb(0x71)
    };
    if register(10) & UPDATING != 0 {
        return None;
    }
    let fields = [0, 2, 4, 7, 8, 9].map(register);
    let mode = register(11);
    // If the second has changed, the other fields may have changed too.
    if register(0) != fields[0] {
        return None;
    }
    RtcRegisters { fields, mode }.seconds()
}
