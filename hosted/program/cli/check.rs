//! `outrider check`: verifies all metadata and reports what is corrupt.
//!
//! # Invariants
//!
//! * Nothing is written.
//! * The exit code has the bits of fsck(8): 0 clean, 4 uncorrected errors, 8 the check failed or is
//!   incomplete, 16 usage error.
//! * With `-a`, a volume whose newest root is valid is reported usable at once, because a crash
//!   cannot corrupt it. Any other volume gets a full check.

use super::findings;
use crate::admin::check::{CLEAN, Checked, ERRORS, OPERATIONAL_ERROR, Remedy, check_volume};
use crate::failure::{FSCK_USAGE, Failure};
use crate::progress::Progress;
use crate::volume::closed;
use crate::volume::device::retried_reads::describe_unreadable;
use crate::volume::device::{DeviceReader, Found};
use crate::volume::metadata::reader::Volume;
use crate::{output, size};
use clap::Args;
use outrider_core::check::{Check, Counts, Finding, Holder, Limit};
use outrider_hosted::sys::escape::plain;
use outrider_util::command;
use outrider_util::plural::plural;
use serde_json::{Map, Value, json};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

/// The lowest rate limit, in bytes per second.
const RATE_MIN: u64 = 64 << 10;

/// Check a volume for corruption, without changing it.
///
/// Prints one line per finding, with its location. The volume may be mounted; one consistent state
/// of it is then checked.
///
/// Exit codes follow fsck(8): 0 clean, 4 errors found, 8 check failed or incomplete, 12 both, 16
/// usage error.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Read at most SIZE bytes per second; at least 64K.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate: Option<NonZeroU64>,
    /// Also verify that the file data of each snapshot is protected. Reads all items for each.
    #[arg(long)]
    snapshots: bool,
    /// Refused: `outrider repair` does that.
    #[arg(long, short = 'r', alias = "yes", short_alias = 'y', hide = true)]
    repair: bool,
    /// Only verify that the volume is usable, as fsck(8) does at boot. If it is not, check all.
    ///
    /// As with a journaling file system, a crash leaves the volume consistent.
    #[arg(short = 'a', short_alias = 'p', action = clap::ArgAction::Count)]
    at_boot: u8,
    /// Force a full check, even with -a.
    #[arg(short = 'f', short_alias = 'n', action = clap::ArgAction::Count)]
    whole: u8,
    /// A directory in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    pub(super) device: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    if options.repair {
        let what = "check changes nothing; outrider repair repairs a volume";
        return Err(Failure { status: FSCK_USAGE, what: what.to_owned() });
    }
    let failed = |failure| Failure { status: OPERATIONAL_ERROR, ..failure };
    if options.at_boot > 0
        && options.whole == 0
        && !options.json
        && !options.snapshots
        && let Some(usable) = usable(&options.device).map_err(failed)?
    {
        output::put(usable.as_bytes())?;
        return Ok(CLEAN);
    }
    let checked =
        check_with_progress(&options.device, options.rate, options.snapshots).map_err(failed)?;
    let device = &options.device;
    match options.json {
        true => output::show(&value(device, &checked), true)?,
        false => output::put((text(device, &checked) + &advice(device, &checked)).as_bytes())?,
    }
    let check = &checked.check;
    let errors = if check.counts().findings == 0 { CLEAN } else { ERRORS };
    Ok(if checked.is_complete() { errors } else { errors | OPERATIONAL_ERROR })
}

/// Returns the message for a usable volume; `None` if the super block is bad, or the newest
/// confirmed root is missing.
fn usable(device: &Path) -> Result<Option<String>, Failure> {
    let reader = DeviceReader::open_with_retries(device)?;
    let Found { volume: super_block, bad_primary: None, .. } = reader.volume_to_repair()? else {
        return Ok(None);
    };
    let volume = Volume { device: reader, super_block };
    let root = volume.confirmed_root();
    volume.device.check_up()?;
    let Ok(root) = root else { return Ok(None) };
    volume.device.warn_of_unreadable();
    let (commit, name) = (root.commit(), volume.device.name());
    let closed = if super_block.is_closed() { closed::notice(name) + "\n" } else { String::new() };
    Ok(Some(format!(
        "{closed}{name} is usable at commit {commit}; outrider check runs a full check\n"
    )))
}

/// Parses a rate limit.
pub(super) fn parse_rate(text: &str) -> Result<NonZeroU64, String> {
    size::parse_rate(text, RATE_MIN)
}

/// Checks the volume on `device`, and shows the progress on a terminal.
pub(super) fn check_with_progress(
    device: &Path,
    rate: Option<NonZeroU64>,
    with_snapshot_data: bool,
) -> Result<Checked, Failure> {
    let mut progress = Progress::new();
    check_volume(device, rate, with_snapshot_data, |check| {
        progress.show(|| {
            let Counts { runs, items, inodes, .. } = check.counts();
            let (runs, items) = (plural(runs, "run"), plural(items, "item"));
            format!("checked {runs}, {items}, {}", plural(inodes, "inode"))
        });
    })
}

/// The object counts, as JSON.
fn counts(check: &Check<'_>) -> Value {
    let counts = check.counts();
    let blocks: Map<String, Value> = (Holder::ALL.iter().zip(counts.blocks))
        .map(|(holder, blocks)| (holder.name().to_owned(), blocks.into()))
        .collect();
    json!({
        "roots": counts.roots,
        "nodes": counts.nodes,
        "records": counts.records,
        "runs": counts.runs,
        "items": counts.items,
        "items_newest": counts.items_newest,
        "inodes": counts.inodes,
        "directories": counts.directories,
        "free_blocks": counts.blocks[Holder::Free as usize],
        "blocks": blocks,
    })
}

/// The report as JSON.
pub(super) fn value(device: &Path, checked: &Checked) -> Value {
    let (check, found) = (&checked.check, &checked.findings);
    let total = check.counts().findings;
    let finding = |finding: &Finding| {
        let mut value = findings::value(finding);
        value["snapshot"] = checked.snapshot_name(finding).into();
        value["remedy"] = match checked.remedy(finding) {
            Remedy::Unneeded => "none",
            Remedy::Rewrite => "scrub",
            Remedy::DeleteSnapshot => "delete-snapshot",
            Remedy::Repair => "repair",
        }
        .into();
        value
    };
    json!({
            "device": device.display().to_string(),
            "clean": total == 0 && checked.is_complete(),
            "closed": checked.volume.is_closed(),
            "commit": check.root().map(|root| root.commit().0),
            "attempts": check.attempt(),
            "pinned": checked.pinned,
            "entries_unreplayed": checked.unreplayed,
            "items_compared": check.are_items_compared(),
            "limit": check.limit().map(findings::limit),
            "findings_total": total,
            "findings": found.iter().map(finding).collect::<Vec<_>>(),
            "unreadable": checked.unreadable.iter().map(|blkno| blkno.0).collect::<Vec<_>>(),
            "counts": counts(check),
    })
}

/// The findings and their summary, as text.
pub(super) fn text(device: &Path, checked: &Checked) -> String {
    let (check, found) = (&checked.check, &checked.findings);
    let total = check.counts().findings;
    let line = |finding| match (findings::line(finding), checked.snapshot_name(finding)) {
        (line, Some(name)) => format!("{} (snapshot {})\n", line.trim_end(), plain(name)),
        (line, None) => line,
    };
    let mut text: String = found.iter().map(line).collect();
    let (name, counts) = (plain(device.display()), check.counts());
    if total > found.len() as u64 {
        text += &format!("{} more findings are not shown\n", total - found.len() as u64);
    }
    if !check.are_items_compared() {
        text += "cross-checks between items were skipped: some item blocks are bad\n";
    }
    if let Some(limit) = check.limit() {
        text += &skipped_checks(limit);
    }
    for loss in &checked.journal_losses {
        text += &format!("{loss}\n");
    }
    if let Some(entries @ 1..) = checked.unreplayed {
        text += &format!(
            "{entries} journal entries are not replayed yet; their clients or the next leader will \
             commit them\n"
        );
    }
    if checked.volume.is_closed() {
        text += &(closed::notice(&name) + "\n");
    }
    if let Some(what) = describe_unreadable(&name, &checked.unreadable) {
        text += &format!("{what}\n");
    }
    text += &match total {
        0 if !checked.unreadable.is_empty() => {
            format!("{name} has no errors in the blocks that could be read\n")
        }
        0 => format!(
            "{name} is clean: {}, {} in {}, {} in {}, {} free blocks\n",
            plural(counts.inodes, "inode"),
            plural(counts.items, "item"),
            plural(counts.runs, "run"),
            plural(counts.records, "record"),
            plural(counts.nodes, "node"),
            counts.blocks[Holder::Free as usize]
        ),
        errors => format!("{name} has {}; none were repaired\n", plural(errors, "error")),
    };
    text
}

/// The line that says what to do about the findings, if there are any.
pub(super) fn advice(device: &Path, checked: &Checked) -> String {
    let accept = match checked.unreadable.is_empty() {
        true => "",
        false => ". If the unreadable blocks cost files, it needs --accept-unreadable",
    };
    match [Remedy::Repair, Remedy::Rewrite, Remedy::Unneeded].map(|remedy| checked.count(remedy)) {
        [0, ..] if checked.count(Remedy::DeleteSnapshot) > 0 => {
            "no live file is affected. Copy what you need from the corrupt snapshots, and remove \
             them with outrider snapshot delete\n"
                .to_owned()
        }
        [0, 0, 0] => String::new(),
        [0, 0, _] if checked.findings.iter().any(|finding| finding.snapshot.is_some()) => {
            "nothing is lost. A bad block of a snapshot is not rewritten; it goes out of use when \
             the snapshots that have it are deleted\n"
                .to_owned()
        }
        [0, 0, _] => format!(
            "these blocks are not in use and need no action; {repair} clears them\n",
            repair = command!("outrider repair {}", device)
        ),
        [0, ..] => format!(
            "nothing is lost, and the volume heals by itself: the leader rewrites a bad block once \
             it is read. {scrub} starts that now; so does outrider repair, offline\n",
            scrub = command!("outrider scrub {}", device)
        ),
        _ => format!(
            "unmount the volume everywhere, stop its servers and run {repair}; with -n it only \
             shows what is lost{accept}\n",
            repair = command!("outrider repair {}", device)
        ),
    }
}

/// Describes the checks that were skipped because `limit` was exceeded.
fn skipped_checks(limit: Limit) -> String {
    let what = match limit {
        Limit::Runs => "items and leaked blocks were not checked",
        Limit::Clients | Limit::Numbers => "client loans were not fully checked",
        Limit::Directories => "reachability from the root directory was not checked",
    };
    format!("too many {} for the check's memory: {what}\n", findings::limit(limit))
}
