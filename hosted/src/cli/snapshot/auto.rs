//! `outrider snapshot auto`: hourly and daily snapshots.

use super::requests::Snapshots;
use super::retention::{DAY_HOURS, expired};
use super::{create, expire, show_time};
use crate::admin::snapshots::{blocks_held_only_by, is_ready, now_s};
use crate::cli::output;
use crate::failure::{Failure, USAGE};
use crate::volume::closed;
use clap::Args;
use outrider_core::format::snapshots::{SNAPSHOTS_MAX, Snapshot, SnapshotName, SnapshotState};
use outrider_hosted::sys::log;
use std::time::UNIX_EPOCH;

const PREFIX: &str = "auto-";
const HOUR_S: i64 = 3600;
/// The difference between the clocks of hosts that gives no warning.
const SKEW_MAX_S: i64 = 300;

#[derive(Debug, Args)]
pub(super) struct Schedule {
    /// Keep the snapshots of this many hours that have one. With 0, one is created each day.
    #[arg(long, value_name = "COUNT", default_value = "24")]
    hourly: u8,
    /// Keep the first snapshot of this many days that have one.
    #[arg(long, value_name = "COUNT", default_value = "14")]
    daily: u8,
    /// While less of the volume is free, create none, and delete the oldest if that helps.
    #[arg(long, value_name = "PERCENT", default_value = "5%", value_parser = parse_percent)]
    min_free: u8,
}

fn parse_percent(text: &str) -> Result<u8, String> {
    let percent = text.strip_suffix('%').unwrap_or(text).parse().ok().filter(|it| *it < 100);
    percent.ok_or_else(|| "give a whole percentage from 0% to 99%".to_owned())
}

/// The name for an hour since 1970.
fn name_of(hour: i64) -> SnapshotName {
    let time = show_time(hour * HOUR_S)[.."YYYY-MM-DD-HH".len()].replace('T', "-");
    SnapshotName::new(&format!("{PREFIX}{time}")).expect("a date is a valid name")
}

/// The inverse of [`name_of`].
fn hour_of(name: SnapshotName) -> Option<i64> {
    let (day, hour) = name.as_str().strip_prefix(PREFIX)?.rsplit_once('-')?;
    let time = humantime::parse_rfc3339(&format!("{day}T{hour}:00:00Z")).ok()?;
    let hour = time.duration_since(UNIX_EPOCH).ok()?.as_secs().cast_signed() / HOUR_S;
    (name_of(hour) == name).then_some(hour)
}

/// The automatic snapshots and their hours, oldest first.
fn automatic(all: &[Snapshot]) -> (Vec<Snapshot>, Vec<i64>) {
    all.iter()
        .filter(|it| is_ready(it))
        .filter_map(|it| Some((*it, hour_of(it.spec.name)?)))
        .unzip()
}

impl Schedule {
    pub(super) fn run(
        &self,
        snapshots: &mut Snapshots,
        how: &create::Options,
    ) -> Result<(), Failure> {
        if !(1..SNAPSHOTS_MAX).contains(&(usize::from(self.hourly) + usize::from(self.daily))) {
            let what = format!("--hourly and --daily must add up to 1 to {}", SNAPSHOTS_MAX - 1);
            return Err(Failure { status: USAGE, what });
        }
        if snapshots.served.volume.is_closed() {
            // The restore may need the old ones, and new ones would displace them.
            let notice = closed::notice(snapshots.served.reader.name());
            return Err(Failure::new(format!("no snapshot is created or deleted: {notice}")));
        }
        let created =
            self.make_room(snapshots).and_then(|()| self.create(snapshots, &how.scheduled()));
        // This is due after a failure too, which may be for their number.
        let (own, hours) = automatic(&snapshots.list()?);
        let now = snapshots.median_time_s()? / HOUR_S;
        let old: Vec<_> =
            expired(&hours, now, self.hourly, self.daily).into_iter().map(|at| own[at]).collect();
        created.and(expire(snapshots, &old, false))
    }

    fn create(&self, snapshots: &mut Snapshots, how: &create::Options) -> Result<(), Failure> {
        let (now, period) = (now_s() / HOUR_S, if self.hourly == 0 { DAY_HOURS } else { 1 });
        let (name, (_, hours)) = (name_of(now), automatic(&snapshots.list()?));
        if let Some(newest) = hours.last().filter(|hour| **hour * HOUR_S > now_s() + SKEW_MAX_S) {
            log::warn(&format!(
                "the newest snapshot, {}, is ahead of this host's time; check all hosts' clocks",
                name_of(*newest).as_str()
            ));
        }
        if hours.iter().all(|hour| hour / period != now / period) && how.create(snapshots, name)? {
            output::put(format!("created {}\n", name.as_str()).as_bytes())?;
        }
        Ok(())
    }

    /// Deletes the oldest automatic snapshots until enough is free, while they hold at least half
    /// of what is missing. Otherwise any user could have them all deleted, by filling the volume.
    fn make_room(&self, snapshots: &mut Snapshots) -> Result<(), Failure> {
        use SnapshotState::{Closing, Deleting};
        loop {
            let (all, space) = (snapshots.list()?, snapshots.space()?);
            let wanted = space.blocks / 100 * u64::from(self.min_free);
            let (missing, (own, _)) = (wanted.saturating_sub(space.blocks_free), automatic(&all));
            if missing == 0 {
                return Ok(());
            }
            // The deletion that another host has begun may suffice.
            if let Some(begun) = all.iter().find(|it| matches!(it.state, Closing | Deleting)) {
                snapshots.delete(&[*begun], true)?;
            } else if let Some(oldest) = own.first()
                && blocks_held_only_by(&snapshots.volume()?, &all, &own)? >= missing.div_ceil(2)
            {
                expire(snapshots, &[*oldest], true)?;
            } else {
                return Err(Failure::new(format!(
                    "less than {}% of {} is free, so no snapshot is created; delete files or other \
                     snapshots, or lower --min-free",
                    self.min_free,
                    snapshots.served.reader.name()
                )));
            }
        }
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
