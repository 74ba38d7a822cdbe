//! `outrider snapshot auto`: its options, and what they do to the stored schedule.
//!
//! # Invariants
//!
//! * A change of the schedule names the version that it replaces, so no host undoes another's.
//! * No user can stop the schedule by changing a directory.

mod plan;
mod run;

use super::create::{self, live_directory};
use super::requests::Snapshots;
use crate::admin::snapshots::schedule::{MinFree, Rules, Schedule, parse_days, parse_hours};
use crate::admin::snapshots::{is_ready, now_s};
use crate::cli::freeze::ANSWER_MARGIN;
use crate::failure::{Failure, USAGE};
use crate::volume::closed;
use crate::volume::paths::Paths;
use crate::volume::random::random;
use clap::Args;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::{SNAPSHOTS_MAX, ScheduleRecord, Snapshot, VIEWS_MAX};
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer};
use outrider_hosted::sys::log;
use run::Run;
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
    /// Only show what would be done.
    #[arg(short = 'n', long)]
    dry_run: bool,
    /// Only remove the schedule and its warnings, after the timers are disabled.
    #[arg(long)]
    #[arg(conflicts_with_all = ["hourly", "daily", "min_free", "at", "no_at", "private", "once"])]
    off: bool,
}

impl Options {
    pub(super) fn run(&self, snapshots: &mut Snapshots) -> Result<(), Failure> {
        let (old, all) = (Schedule::read(&snapshots.volume()?)?, snapshots.list()?);
        let before = old.or_recovered(&all, now_s()).rules();
        let Rules { hourly, daily, min_free, .. } = self.rules(before);
        if !(1..SNAPSHOTS_MAX).contains(&(usize::from(hourly) + usize::from(daily))) {
            let what = format!("--hourly and --daily must add up to 1 to {}", SNAPSHOTS_MAX - 1);
            return Err(Failure { status: USAGE, what });
        }
        let blocks = snapshots.served.volume.blocks();
        if min_free.blocks(blocks) >= blocks.cast_signed() {
            let what = format!("--min-free {min_free} is the whole volume; give less");
            return Err(Failure { status: USAGE, what });
        }
        if snapshots.served.volume.is_closed() {
            // The restore may need the old ones, and new ones would displace them.
            let notice = closed::notice(snapshots.served.reader.name());
            return Err(Failure::new(format!("no snapshot is created or deleted: {notice}")));
        }
        let (new, change) = self.change_schedule(snapshots, &old, &all)?;
        let result = if self.off { Ok(()) } else { self.follow(snapshots, before, &new) };
        let Some(change) = change else { return result };
        // A failure is one line.
        let with_change = |it: Failure| Failure { what: format!("{}; {change}", it.what), ..it };
        result.map(|()| log::notice(&change)).map_err(with_change)
    }

    fn follow(
        &self,
        snapshots: &mut Snapshots,
        before: Rules,
        new: &Schedule,
    ) -> Result<(), Failure> {
        // An option that was only forgotten does no harm before the operator sees the change.
        let (mut rules, blocks) = (new.rules(), snapshots.served.volume.blocks());
        let least = std::cmp::min_by_key(rules.min_free, before.min_free, |it| it.blocks(blocks));
        rules.min_free = self.min_free.unwrap_or(least);
        rules.hourly = self.hourly.unwrap_or(rules.hourly.max(before.hourly));
        rules.daily = self.daily.unwrap_or(rules.daily.max(before.daily));
        rules.is_private |= before.is_private;
        if rules != new.rules() {
            log::warn(&format!(
                "later runs keep fewer snapshots or create public ones, since an omitted option \
                 returns to its default; to prevent that, repeat the command with {rules}"
            ));
        }
        let token = if self.once { before } else { new.rules() }.token(random()?);
        Run::new(self, snapshots, rules, new.views(), token)?.finish()
    }

    /// The rules that follow from these options and the stored ones.
    fn rules(&self, stored: Rules) -> Rules {
        let replaces = self.hourly.or(self.daily).is_some() || self.min_free.is_some();
        let base = if replaces && !self.once { Rules::DEFAULT } else { stored };
        Rules {
            hourly: self.hourly.unwrap_or(base.hourly),
            daily: self.daily.unwrap_or(base.daily),
            min_free: self.min_free.unwrap_or(base.min_free),
            is_private: self.how.private || base.is_private,
        }
    }

    /// Applies the options. Returns the schedule as this run uses it, and the change in words.
    fn change_schedule(
        &self,
        snapshots: &mut Snapshots,
        old: &Schedule,
        all: &[Snapshot],
    ) -> Result<(Schedule, Option<String>), Failure> {
        let device = snapshots.served.device.clone();
        let (added, removed) = self.changed_views(snapshots, old, all)?;
        let edit = |schedule: &mut Schedule| {
            *schedule = schedule.or_recovered(all, now_s());
            let mut views = Vec::new();
            for dir in schedule.views().iter().chain(&added).filter(|it| !removed.contains(it)) {
                views.extend((!views.contains(dir)).then_some(dir));
            }
            while views.len() >= VIEWS_MAX
                && let Some(oldest) = views.iter().position(|it| !added.contains(it))
            {
                views.remove(oldest);
            }
            match self.off {
                true => schedule.clear(),
                false => schedule.replace(self.rules(schedule.rules()), &views, now_s()),
            }
        };
        let (mut new, mut change) = (*old, None);
        edit(&mut new);
        if new != *old && !self.once {
            let verb = match self.dry_run {
                true => "would change",
                false if let Some(stored) = store(snapshots, edit)? => {
                    new = stored;
                    "changes"
                }
                false => "cannot be stored by a leader of version 0.4, so only this run changes it",
            };
            let [old, new] = [old, &new].map(|it| it.show(&device));
            change = Some(format!("the schedule {verb} from {old} to {new}"));
        }
        if added.iter().any(|dir| !new.views().contains(dir)) {
            let most = VIEWS_MAX - 1;
            log::warn(&format!("too many directories: the first {most} are used"));
        }
        Ok((new, change))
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
        let named = self.no_at.iter().map(|dir| live_directory(snapshots, dir));
        let named = named.filter_map(|it| it.inspect_err(|it| log::warn(&it.what)).ok());
        let (mut removed, mut paths) =
            (Vec::from_iter(named), Paths::new(&snapshots.served.device));
        added.retain(|dir| *dir != ROOT && !removed.contains(dir));
        // A directory that is in no snapshot yet may not be committed.
        let is_known = |dir: &Ino| all.iter().any(|it| is_ready(it) && it.view_of(*dir).is_some());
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

/// Stores what `edit` makes of the schedule, and returns that; `None` if the leader is too old.
fn store(
    snapshots: &mut Snapshots,
    edit: impl Fn(&mut Schedule),
) -> Result<Option<Schedule>, Failure> {
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::StoreSchedule(record) => Some(Schedule(**record)),
        _ => None,
    };
    let mut stored = Schedule::read(&snapshots.volume()?)?;
    loop {
        let mut wanted = stored;
        edit(&mut wanted);
        if wanted != stored {
            if !snapshots.has_new_leader()? {
                return Ok(None);
            }
            let request = ClientRequest::StoreSchedule(&wanted.0);
            let answer = snapshots.ask(|it| it.request_with_timeout(ANSWER_MARGIN, &request, take));
            stored = answer?.map_err(|error| snapshots.rejected(error))?;
        }
        if stored.0 == (ScheduleRecord { version: stored.0.version, ..wanted.0 }) {
            return Ok(Some(stored));
        }
    }
}
