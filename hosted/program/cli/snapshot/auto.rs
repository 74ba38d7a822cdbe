//! `outrider snapshot auto`: its options, and what they do to the stored schedule.
//!
//! The same command sets the schedule and runs it, so a timer or a mistyped option could shorten
//! the history. A *view* is a directory that shows the snapshots. See `docs/protect/schedule.md`.
//!
//! # Invariants
//!
//! * An omitted option never shortens the history, or changes the privacy of new snapshots.
//! * A command that fails does not change the schedule, or expire what that keeps.
//! * No user can stop the schedule by changing a directory.

use super::create;
use crate::admin::snapshots::auto::run::{Request, Run};
use crate::admin::snapshots::auto::store;
use crate::admin::snapshots::create::live_directory;
use crate::admin::snapshots::requests::Snapshots;
use crate::admin::snapshots::schedule::{MinFree, Rules, Schedule, parse_days, parse_hours};
use crate::admin::snapshots::{is_ready, now_s};
use crate::failure::{Failure, USAGE};
use crate::volume::closed;
use crate::volume::metadata::paths::Paths;
use crate::volume::random::random;
use clap::Args;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::{SNAPSHOTS_MAX, Snapshot, VIEWS_MAX};
use outrider_hosted::sys::log;
use std::cmp::min_by_key;
use std::path::PathBuf;

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Keep the snapshots of this many hours that have one. With 0, one is created each day.
    /// Default: 24.
    #[arg(long, value_name = "COUNT", value_parser = parse_hours)]
    hourly: Option<u8>,
    /// Keep the first snapshot of this many days that have one. Default: 14.
    #[arg(long, value_name = "COUNT", value_parser = parse_days)]
    daily: Option<u8>,
    /// While less is free, create no snapshot, and delete the fewest that help. With 0, none is
    /// deleted early. Default: 5%.
    #[arg(long, value_name = "PERCENT|SIZE", value_parser = MinFree::parse)]
    min_free: Option<MinFree>,
    #[command(flatten)]
    how: create::Options,
    /// Remove this directory from the schedule.
    #[arg(long, value_name = "DIR")]
    no_at: Vec<PathBuf>,
    /// Use the options only for this run.
    #[arg(long)]
    once: bool,
    /// Only store the schedule. Otherwise it is stored after a run that succeeds.
    #[arg(long, conflicts_with = "once")]
    no_run: bool,
    /// Only show what would be done.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Only remove the schedule and its warnings, after the timers are disabled.
    #[arg(long)]
    #[arg(conflicts_with_all = ["hourly", "daily", "min_free", "at", "no_at", "private", "once"])]
    #[arg(conflicts_with = "public")]
    off: bool,
}

/// The end of the message of a run that has failed.
const NOT_STORED: &str = "; the schedule is unchanged, and --no-run changes it without a run";

/// What an edit of the schedule needs beside the options.
struct Change {
    /// The directories that join the schedule, and those that leave it.
    added: Vec<Ino>,
    removed: Vec<Ino>,
    volume_blocks: u64,
}

impl Options {
    pub(super) fn run(&self, snapshots: &mut Snapshots) -> Result<(), Failure> {
        let old = Schedule::read(&snapshots.volume()?)?;
        let all = snapshots.list()?;
        let before = old.or_recovered(&all, now_s()).rules();
        let blocks = snapshots.served.volume.blocks();

        let Rules { hourly, daily, min_free, .. } = self.rules(before, blocks);
        if !(1..SNAPSHOTS_MAX).contains(&(usize::from(hourly) + usize::from(daily))) {
            let what = format!(
                "--hourly and --daily must add up to 1 to {}, and are {hourly} and {daily}",
                SNAPSHOTS_MAX - 1
            );
            return Err(Failure { status: USAGE, what });
        }
        if min_free.blocks(blocks) >= blocks.cast_signed() {
            let what = format!("--min-free {min_free} is the whole volume; give less");
            return Err(Failure { status: USAGE, what });
        }
        if snapshots.served.volume.is_closed() {
            // The restore may need the old ones, and new ones would displace them.
            let notice = closed::notice(snapshots.served.reader.name());
            return Err(Failure::new(format!("no snapshot is created or deleted: {notice}")));
        }

        let (added, removed) = self.changed_views(snapshots, &old, &all)?;
        let change = Change { added, removed, volume_blocks: blocks };
        let edit = |schedule: &mut Schedule| self.edit(schedule, &all, &change);
        let mut new = old;
        edit(&mut new);
        if change.added.iter().any(|dir| !new.views().contains(dir)) {
            let most = VIEWS_MAX - 1;
            log::warn(&format!("too many directories: the first {most} are used"));
        }

        let is_change = new != old && !self.once;
        if !self.off && !self.no_run {
            let token = if self.once { before } else { new.rules() }.token(random()?);
            let is_asked = is_change && (old.is_set() || new.rules() != before);
            let request =
                Request { dry_run: self.dry_run, once: self.once, timeout_s: self.how.timeout };
            let run = Run::new(request, snapshots, new.rules(), new.views(), token);
            run.and_then(|run| run.finish(before)).map_err(|failure| {
                if is_asked && !self.dry_run {
                    Failure { what: failure.what + NOT_STORED, ..failure }
                } else {
                    failure
                }
            })?;
        }

        if is_change {
            self.change_schedule(snapshots, (&old, new), edit)?;
        }
        if let Some(kept) = self.describe_kept(new.rules()) {
            log::notice(&kept);
        }
        Ok(())
    }

    /// Whether the command states the counts and `--min-free` again.
    fn replaces_rules(&self) -> bool {
        (self.hourly.or(self.daily).is_some() || self.min_free.is_some()) && !self.once
    }

    /// The rules that follow from these options and the stored ones.
    fn rules(&self, stored: Rules, volume_blocks: u64) -> Rules {
        let base = if self.replaces_rules() { Rules::DEFAULT } else { stored };
        let least = min_by_key(base.min_free, stored.min_free, |free| free.blocks(volume_blocks));

        // A default takes only the room that the other count leaves.
        let daily = self.daily.unwrap_or(stored.daily);
        let hourly = self.hourly.unwrap_or(stored.hourly.max(base.hourly.min(u8::MAX - daily)));
        Rules {
            hourly,
            daily: self.daily.unwrap_or(daily.max(base.daily.min(u8::MAX - hourly))),
            min_free: self.min_free.unwrap_or(least),
            is_private: self.how.private || stored.is_private && !self.how.public,
        }
    }

    /// Names the omitted options that have not returned to their defaults, and how to ask for that.
    fn describe_kept(&self, rules: Rules) -> Option<String> {
        if !self.replaces_rules() {
            return None;
        }

        let usual = Rules::DEFAULT;
        let mut kept = Vec::new();
        let mut defaults = Vec::new();
        let mut compare = |option: &str, value: String, default: String| {
            if value != default {
                kept.push(format!("{option} {value}"));
                defaults.push(format!("{option} {default}"));
            }
        };
        if self.hourly.is_none() {
            compare("--hourly", rules.hourly.to_string(), usual.hourly.to_string());
        }
        if self.daily.is_none() {
            compare("--daily", rules.daily.to_string(), usual.daily.to_string());
        }
        if self.min_free.is_none() {
            compare("--min-free", rules.min_free.to_string(), usual.min_free.to_string());
        }
        if !rules.is_private && !self.how.public {
            kept.push("--public".to_owned());
            defaults.push("--private".to_owned());
        }
        if kept.is_empty() {
            return None;
        }

        let kept = kept.join(" ");
        let defaults = defaults.join(" ");
        Some(format!("the schedule keeps {kept}; to return to the defaults, add {defaults}"))
    }

    /// Applies the options to a schedule.
    fn edit(&self, schedule: &mut Schedule, all: &[Snapshot], change: &Change) {
        *schedule = schedule.or_recovered(all, now_s());
        if self.off {
            return schedule.clear();
        }

        let Change { added, removed, volume_blocks } = change;
        let mut views = Vec::new();
        for dir in schedule.views().iter().chain(added).filter(|dir| !removed.contains(dir)) {
            if !views.contains(dir) {
                views.push(*dir);
            }
        }

        // The oldest directories make room for those that this command names.
        while views.len() >= VIEWS_MAX
            && let Some(oldest) = views.iter().position(|dir| !added.contains(dir))
        {
            views.remove(oldest);
        }
        schedule.replace(self.rules(schedule.rules(), *volume_blocks), &views, now_s());
    }

    /// Stores a change of the schedule, and prints it.
    fn change_schedule(
        &self,
        snapshots: &mut Snapshots,
        (old, mut new): (&Schedule, Schedule),
        edit: impl Fn(&mut Schedule),
    ) -> Result<(), Failure> {
        let verb = if self.dry_run {
            "would change"
        } else {
            new = store(snapshots, edit)?;
            "changes"
        };

        let [old, new] = [old, &new].map(|schedule| schedule.show(&snapshots.served.device));
        log::notice(&format!("the schedule {verb} from {old} to {new}"));
        Ok(())
    }

    /// The directories that join the schedule, and those that leave it.
    fn changed_views(
        &self,
        snapshots: &Snapshots,
        old: &Schedule,
        all: &[Snapshot],
    ) -> Result<(Vec<Ino>, Vec<Ino>), Failure> {
        let mut added = self.how.views(snapshots, |failure| {
            log::warn(&failure.what);
            Ok(())
        })?;

        let mut removed = Vec::new();
        for dir in &self.no_at {
            match live_directory(snapshots, dir) {
                Ok(ino) => removed.push(ino),
                Err(failure) => log::warn(&failure.what),
            }
        }
        added.retain(|dir| *dir != ROOT && !removed.contains(dir));

        // A directory that is in no snapshot yet may not be committed.
        let is_known = |dir: &Ino| {
            all.iter().any(|snapshot| is_ready(snapshot) && snapshot.view_of(*dir).is_some())
        };
        let mut paths = Paths::new(&snapshots.served.device);
        for dir in old.views().into_iter().filter(is_known) {
            if paths.exists(dir) == Some(false) {
                log::warn(&format!(
                    "a directory of the schedule (inode {}) was deleted; if another has taken its \
                     place, add that with --at",
                    dir.0
                ));
                removed.push(dir);
            }
        }
        Ok((added, removed))
    }
}
