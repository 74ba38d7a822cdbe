//! The command `prune`.

use super::run::millis;
use super::{Pass, Place, progress, recording, show};
use crate::clock;
use crate::context::{Context, Policy};
use crate::daemon::now_ms;
use crate::error::{Error, Result};
use crate::ledger::Retention;
use crate::prune::{Request, prune};
use crate::snapshots;
use indicatif::HumanBytes;
use outrider_util::plural::plural;
use outrider_util::time_units;
use std::io::{IsTerminal, Write, stderr, stdin};
use std::time::{Duration, SystemTime};

const DAY: Duration = Duration::from_hours(24);

#[derive(Debug, clap::Args)]
#[group(id = "prune")]
pub(super) struct Options {
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    pass: Pass,
    /// Keep what is needed to rebuild any state of this recent time, such as 12h, 90d or 6months.
    /// The states since the oldest snapshot stay too.
    #[arg(long, value_name = "TIME", default_value = "30d")]
    #[arg(value_parser = parse_keep)]
    keep: Duration,
    /// Do not ask on a terminal before keeping less than a day.
    #[arg(short, long)]
    yes: bool,
    /// Also delete the copies of files that vanished without a recorded deletion, as in a
    /// repair. restore --lost brings those back.
    #[arg(long)]
    discard_lost: bool,
}

fn parse_keep(text: &str) -> std::result::Result<Duration, String> {
    time_units::check_clear(text)?;
    humantime::parse_duration(text).map_err(|error| error.to_string())
}

pub(super) fn run(Options { place, pass, keep, yes, discard_lost }: &Options) -> Result<u8> {
    let (volume, target) = place.open(false)?;
    let (dry_run, words) = (pass.dry_run, in_words(*keep));
    if *keep < DAY && !dry_run && !yes && stdin().is_terminal() && stderr().is_terminal() {
        confirm(&words)?;
    }
    let cx = Context::new(&volume, &target, Policy::with_threads(pass.threads.into()));
    let keep_ms = millis(*keep);
    let snapshot = snapshots::oldest_need(&volume)?;
    let retention = Retention {
        keep_ms,
        since_ms: now_ms().saturating_sub(keep_ms),
        snapshot_head: snapshot.as_ref().map(|need| need.head),
    };
    let bar = progress("{spinner} {msg}: {human_pos}, {elapsed}");
    let request = Request { retention, dry_run, discards_lost: *discard_lost };
    let mut done = recording(&volume, &target, || prune(&cx, request, &bar))?;
    if !dry_run {
        // If the clocks are wrong, a put in progress fails and is repeated.
        done.deleted_temporary_files = target.delete_temporary(SystemTime::now() - DAY)?;
    }
    drop(bar);
    let line = |verb, catalogs, objects, bytes| {
        format!("{verb} {catalogs} catalogs, and {objects} objects with {}", HumanBytes(bytes))
    };
    let verb = if dry_run { "would delete" } else { "deleted" };
    let oldest = done.oldest_time_ms.map(|it| format!("; the oldest is of {}", clock::shown(it)));
    let mut lines = vec![
        line(verb, done.deleted_catalogs, done.deleted_objects, done.deleted_bytes),
        line("kept", done.kept_catalogs, done.kept_objects, done.kept_bytes),
    ];
    lines.extend((done.lost_files > 0).then(|| {
        format!(
            "{} of that belong to {} that vanished without a recorded deletion; bring them \
             back with outrider archive restore --lost, or add --discard-lost",
            HumanBytes(done.lost_bytes),
            plural(done.lost_files, "file")
        )
    }));
    lines.push(format!("the states of the last {words} stay{}", oldest.unwrap_or_default()));
    lines.extend(snapshot.map(|need| {
        format!("the states since the snapshot {} stay until it is deleted", need.snapshot)
    }));
    show(pass.json, &done, &lines).map(|()| 0)
}

fn confirm(words: &str) -> Result<()> {
    let mut answer = String::new();
    write!(stderr(), "Delete all states but those of the last {words}? [y/N] ")
        .and_then(|()| stdin().read_line(&mut answer))
        .map_err(|error| Error::Refused(format!("cannot ask: {error}; add --yes")))?;
    match ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        true => Ok(()),
        false => Err(Error::Refused("nothing is deleted; for months, write --keep 6months".into())),
    }
}

/// A duration in the largest unit of which it has at least two, rounded down.
fn in_words(time: Duration) -> String {
    let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
    let unit = units.into_iter().find(|(seconds, _)| time.as_secs() >= 2 * seconds);
    let (seconds, name) = unit.unwrap_or((1, "seconds"));
    format!("{} {name}", time.as_secs() / seconds)
}
