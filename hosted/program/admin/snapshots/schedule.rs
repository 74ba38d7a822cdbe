//! The schedule of the automatic snapshots that a volume stores, and the results of its runs.
//!
//! All hosts must keep the same snapshots, so the rules are in the volume's admin block. See
//! `docs/protect/schedule.md`.
//!
//! # Invariants
//!
//! * The admin block can be lost, and the defaults would then delete the history. So the token of
//!   each automatic snapshot repeats the counts.

use super::show_time;
use crate::failure::Failure;
use crate::size;
use crate::volume::metadata::paths::Paths;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::snapshots::{SCHEDULED_PREFIX, ScheduleRecord, Snapshot, SnapshotName};
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_hosted::sys::escape::plain;
use outrider_util::plural::plural;
use serde_json::{Value, json};
use std::fmt;
use std::path::Path;
use std::time::UNIX_EPOCH;

pub(crate) const HOUR_S: i64 = 3600;
pub(crate) const DAY_HOURS: i64 = 24;
/// The first bytes of a token that has rules.
const TOKEN_TAG: [u8; 2] = *b"au";
const PPM_PER_PERCENT: f64 = 10_000.0;

/// The name for an hour since 1970.
pub(crate) fn name_of(hour: i64) -> SnapshotName {
    let time = show_time(hour * HOUR_S)[.."YYYY-MM-DD-HH".len()].replace('T', "-");
    SnapshotName::new(&format!("{SCHEDULED_PREFIX}{time}")).expect("a date is a valid name")
}

/// The inverse of [`name_of`].
pub(crate) fn hour_of(name: SnapshotName) -> Option<i64> {
    let (day, hour) = name.as_str().strip_prefix(SCHEDULED_PREFIX)?.rsplit_once('-')?;
    let time = humantime::parse_rfc3339(&format!("{day}T{hour}:00:00Z")).ok()?;
    let hour = time.duration_since(UNIX_EPOCH).ok()?.as_secs().cast_signed() / HOUR_S;
    (name_of(hour) == name).then_some(hour)
}

/// The value of `--hourly`.
pub(crate) fn parse_hours(text: &str) -> Result<u8, &'static str> {
    parse_count(text, HOUR_S)
}

/// The value of `--daily`.
pub(crate) fn parse_days(text: &str) -> Result<u8, &'static str> {
    parse_count(text, DAY_HOURS * HOUR_S)
}

/// Parses a count, or the time that so many periods take.
fn parse_count(text: &str, period_s: i64) -> Result<u8, &'static str> {
    let has_unit = text.ends_with(char::is_alphabetic);
    let time_s = outrider_hosted::duration::seconds(text).ok().map(i64::from);
    let count = match time_s {
        Some(time_s) if has_unit && time_s % period_s == 0 => (time_s / period_s).try_into().ok(),
        Some(_) | None => text.parse().ok(),
    };
    count.ok_or("give a count up to 255, or that many hours or days, as in 48h or 30d")
}

/// The space that is to stay free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MinFree {
    /// Millionths of the volume.
    Share(u32),
    Bytes(u64),
}

impl MinFree {
    /// A number without a suffix is a percentage.
    pub(crate) fn parse(text: &str) -> Result<MinFree, String> {
        if text.ends_with(char::is_alphabetic) {
            return size::parse(text).map(MinFree::Bytes);
        }
        let percent = text.trim_suffix('%').parse::<f64>().ok();
        let percent = percent.filter(|value| *value == 0.0 || (0.0001..=99.0).contains(value));
        let share = percent.map(|value| MinFree::Share((value * PPM_PER_PERCENT).round() as u32));
        share.ok_or_else(|| "give a percentage from 0% to 99%, or a size such as 10G".to_owned())
    }

    /// The space in blocks, on a volume of this many.
    pub(crate) fn blocks(self, volume_blocks: u64) -> i64 {
        match self {
            MinFree::Share(ppm) => {
                (u128::from(volume_blocks) * u128::from(ppm)).div_ceil(1_000_000) as i64
            }
            MinFree::Bytes(bytes) => bytes.div_ceil(BLOCK_BYTES as u64).cast_signed(),
        }
    }
}

impl fmt::Display for MinFree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            MinFree::Share(ppm) => write!(f, "{}%", f64::from(ppm) / PPM_PER_PERCENT),
            MinFree::Bytes(bytes) => f.write_str(&size::show(bytes).replace(' ', "")),
        }
    }
}

/// The options that are replaced together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rules {
    pub(crate) hourly: u8,
    pub(crate) daily: u8,
    pub(crate) min_free: MinFree,
    pub(crate) is_private: bool,
}

impl Rules {
    pub(crate) const DEFAULT: Rules =
        Rules { hourly: 24, daily: 14, min_free: MinFree::Share(50_000), is_private: true };

    /// The hours in which one snapshot is created.
    pub(crate) fn period_hours(self) -> i64 {
        if self.hourly == 0 { DAY_HOURS } else { 1 }
    }

    /// The token of a snapshot: the tag, the counts, whether `min_free` is 0, and 31 random bits.
    pub(crate) fn token(self, random: [u8; 4]) -> u64 {
        let flagged = random[0] & !1 | u8::from(self.min_free.blocks(1) == 0);
        let [first, second] = TOKEN_TAG;
        u64::from_le_bytes([
            first,
            second,
            self.hourly,
            self.daily,
            flagged,
            random[1],
            random[2],
            random[3],
        ])
    }

    /// The rules under which a snapshot was created. They keep at least as much as the defaults,
    /// because another token can have the tag by chance.
    fn of(snapshot: &Snapshot) -> Option<Rules> {
        let [first, second, hourly, daily, flagged, ..] = snapshot.spec.token.to_le_bytes();
        let usual = Rules::DEFAULT;
        let hourly = hourly.max(usual.hourly.min(u8::MAX - daily));
        let daily = daily.max(usual.daily.min(u8::MAX - hourly));
        let min_free = if flagged & 1 == 1 { MinFree::Share(0) } else { usual.min_free };
        let is_valid = [first, second] == TOKEN_TAG && hourly.checked_add(daily).is_some();
        is_valid.then_some(Rules { hourly, daily, min_free, is_private: snapshot.spec.is_private })
    }
}

/// Shows the options that decide what is kept.
impl fmt::Display for Rules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Rules { hourly, daily, min_free, .. } = *self;
        write!(f, "--hourly {hourly} --daily {daily} --min-free {min_free}")
    }
}

/// Whether a run has left its hour with a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Success = 0,
    NoSpace = 1,
    Failure = 2,
}

/// A volume's schedule, or the lack of one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Schedule(pub(crate) ScheduleRecord);

impl Schedule {
    pub(crate) fn read(volume: &Volume) -> Result<Schedule, Failure> {
        Ok(Schedule(volume.admin_state()?.schedule))
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.since_s != 0
    }

    /// This schedule if it is set, or else the one under which the newest automatic snapshot was
    /// created.
    pub(crate) fn or_recovered(mut self, all: &[Snapshot], now_s: i64) -> Schedule {
        let mut own = all.iter().rev().filter(|snapshot| hour_of(snapshot.spec.name).is_some());
        if !self.is_set()
            && let Some((rules, newest)) =
                own.find_map(|snapshot| Some((Rules::of(snapshot)?, snapshot)))
        {
            self.replace(rules, &newest.spec.views()[1..], now_s);
        }
        self
    }

    /// The stored rules, or else the defaults.
    pub(crate) fn rules(&self) -> Rules {
        let ScheduleRecord { hourly, daily, private, min_free_bytes, min_free_ppm, .. } = self.0;
        let min_free = match min_free_bytes.get() {
            0 => MinFree::Share(min_free_ppm.get()),
            bytes => MinFree::Bytes(bytes),
        };
        let stored = Rules { hourly, daily, min_free, is_private: private != 0 };
        if self.is_set() { stored } else { Rules::DEFAULT }
    }

    /// The directories other than the root that show the snapshots.
    pub(crate) fn views(&self) -> Vec<Ino> {
        self.0.views.into_iter().filter(|dir| *dir != 0).map(Ino::from).collect()
    }

    /// Takes these rules, and as many of these directories as fit.
    pub(crate) fn replace(&mut self, rules: Rules, views: &[Ino], now_s: i64) {
        if !self.is_set() {
            self.0.since_s = now_s.max(1).into();
        }
        let record = &mut self.0;
        record.hourly = rules.hourly;
        record.daily = rules.daily;
        record.private = rules.is_private.into();
        (record.min_free_ppm, record.min_free_bytes) = match rules.min_free {
            MinFree::Share(ppm) => (ppm.into(), 0.into()),
            MinFree::Bytes(bytes) => (0.into(), bytes.into()),
        };
        record.views = std::array::from_fn(|at| views.get(at).map_or(0, |dir| dir.0).into());
    }

    /// Removes the schedule and its results. The policy stays.
    pub(crate) fn clear(&mut self) {
        let ScheduleRecord { version, goals, .. } = self.0;
        self.0 = ScheduleRecord { version, goals, ..ScheduleRecord::default() };
    }

    pub(crate) fn note_outcome(&mut self, outcome: Outcome, now_s: i64) {
        match outcome {
            Outcome::Success => self.0.failed_s = 0.into(),
            _ if self.0.failure == 0 => self.0.failed_s = now_s.into(),
            Outcome::NoSpace | Outcome::Failure => {}
        }
        self.0.failure = outcome as u8;
    }

    /// Notes that the snapshots of these hours are deleted for space.
    pub(crate) fn note_early(&mut self, hours: &[i64], now_s: i64) {
        if self.early_deletions(now_s).is_none() {
            self.0.early_count = 0.into();
            self.0.early_hours = Default::default();
        }

        let known = self.0.early_hours;
        let record = &mut self.0;
        // Another host may have noted them.
        for hour in
            hours.iter().map(|hour| (*hour as u32).into()).filter(|hour| !known.contains(hour))
        {
            record.early_hours.rotate_right(1);
            record.early_hours[0] = hour;
            record.early_count = record.early_count.get().saturating_add(1).into();
        }
        record.early_s = now_s.into();
    }

    /// The deletions for space in words, if the last was within a day.
    pub(crate) fn early_deletions(&self, now_s: i64) -> Option<String> {
        let count = self.0.early_count.get();
        let last_s = self.0.early_s.get();
        let hours = self.0.early_hours.into_iter().rev().filter(|hour| *hour != 0);
        let names =
            Vec::from_iter(hours.map(|hour| name_of(hour.get().into()).as_str().to_owned()));
        let more = if names.len() < count as usize { "..., " } else { "" };

        (count > 0 && now_s.abs_diff(last_s) < (DAY_HOURS * HOUR_S).cast_unsigned()).then(|| {
            let count = plural(count, "snapshot");
            let last = show_time(last_s);
            format!("{count} ({more}{}), last at {last}", names.join(", "))
        })
    }

    /// The schedule as options, with paths from the volume's root.
    pub(crate) fn show(&self, device: &Path) -> String {
        if !self.is_set() {
            return "none".to_owned();
        }

        let rules = self.rules();
        let readers = if rules.is_private { "--private" } else { "--public" };
        let mut text = format!("{rules} {readers}");
        let mut paths = Paths::new(device);
        for dir in self.views() {
            let path = paths.of(dir).map_or_else(|| format!("(inode {})", dir.0), plain);
            text.extend([" --at ", &path]);
        }
        text
    }

    pub(crate) fn value(&self) -> Value {
        let Rules { hourly, daily, min_free, is_private } = self.rules();
        json!({
            "hourly": hourly,
            "daily": daily,
            "min_free": min_free.to_string(),
            "private": is_private,
            "views": Vec::from_iter(self.views().iter().map(|dir| dir.0)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{SnapshotName, hour_of, name_of};

    #[test]
    fn only_exact_names_are_automatic() {
        assert_eq!((name_of(25).as_str(), hour_of(name_of(25))), ("auto-1970-01-02-01", Some(25)));
        for name in ["auto-", "auto-1970-01-02-1", "auto-1970-02-30-01", "auto-1970-01-02-01-old"] {
            assert_eq!(hour_of(SnapshotName::new(name).unwrap()), None, "{name}");
        }
    }
}
