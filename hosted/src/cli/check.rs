//! `outrider check`: reads everything and tells what is wrong.
//!
//! # Invariants
//!
//! * Nothing is written.
//! * The status is made of the bits of fsck(8): 0 nothing is wrong, 4 errors were found and left, 8
//!   the check could not be made, or not wholly, 16 the command line is wrong.
//! * A volume may be in use: what is told is about one state of it, or nothing is told but that it
//!   was too busy. If somebody leads, it is asked to keep that state as long as it is read.
//! * Findings beyond [`FINDINGS_MAX`] are counted, and not shown.
//! * fsck(8) at boot doesn't wait for what no crash can have damaged: it is told at once that a
//!   volume can be used. One that can't is checked.
//!
//! What this module deliberately doesn't know: how anything is found.

use super::progress::Progress;
use super::{findings, output};
use crate::admin::pin::Pinning;
use crate::failure::{FSCK_USAGE, Failure};
use crate::volume::device::{Image, carved, drive};
use crate::volume::journals::{self, Journal};
use crate::volume::reader::Volume;
use clap::Args;
use outrider_core::check::{ATTEMPTS, Check, Counts, Finding, Holder, Limit};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use serde_json::{Map, Value, json};
use std::path::{Path, PathBuf};

const CLEAN: u8 = 0;
const ERRORS: u8 = 4;
/// The status of a check that could not be made, or not wholly.
pub(super) const OPERATION: u8 = 8;
/// Findings that are shown.
const FINDINGS_MAX: usize = 10_000;

/// Check a volume; nothing is changed.
///
/// Each line names one thing that is wrong, and where. The volume may be mounted: then one state of
/// it is checked.
///
/// Exits with 0 if nothing is wrong, 4 if errors were found, 8 if the check could not be made or
/// not wholly, 12 if both, and 16 if the command line is wrong, as fsck(8) says.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Repair what is wrong: not possible yet.
    #[arg(long, short = 'r', alias = "yes", short_alias = 'y', hide = true)]
    repair: bool,
    /// For fsck(8) when a host boots: read no more than tells whether the volume can be used.
    ///
    /// Whatever crashes leave is whole, as of a journaled file system.
    #[arg(short = 'a', short_alias = 'p', action = clap::ArgAction::Count)]
    at_boot: u8,
    /// For fsck(8): read everything, also with -a.
    #[arg(short = 'f', short_alias = 'n', action = clap::ArgAction::Count)]
    whole: u8,
    /// The block device, by its path, LABEL=... or UUID=..., or a file.
    pub(super) device: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    if options.repair {
        let what = "--repair is not possible yet; check without it, and restore what is damaged";
        return Err(Failure { status: FSCK_USAGE, what: what.to_owned() });
    }
    if options.at_boot > 0
        && options.whole == 0
        && !options.json
        && let Ok(usable) = usable(&options.device)
    {
        output::put(usable.as_bytes())?;
        return Ok(CLEAN);
    }
    let examined = examine(options).map_err(|failure| Failure { status: OPERATION, ..failure })?;
    report(options, &examined)?;
    let check = &examined.check;
    let errors = if check.counts().findings == 0 { CLEAN } else { ERRORS };
    Ok(if check.limit().is_some() { errors | OPERATION } else { errors })
}

/// Says that a volume can be used, if its newest root is there.
fn usable(device: &Path) -> Result<String, Failure> {
    let image = Image::open(device)?;
    let found = image.volume()?;
    let volume = Volume { image, found };
    let (commit, name) = (volume.confirmed_root()?.commit(), volume.image.name());
    Ok(format!("{name} can be used, from commit {commit} on; outrider check reads all of it\n"))
}

/// A check that was made.
struct Examined {
    check: Check<'static>,
    findings: Vec<Finding>,
    /// The leader has kept what was checked until the end.
    pinned: bool,
    /// Entries of journals that hold what its root lacks; none if that can't be read.
    unreplayed: Option<u64>,
}

fn examine(options: &Options) -> Result<Examined, Failure> {
    let image = Image::open(&options.device)?;
    let volume = image.volume_or_spare()?;
    let mut check = carved(|arena| Check::carve(arena, &volume))?;
    let (mut findings, mut attempt) = (Vec::new(), check.attempt());
    // Before the ring is read, in each attempt.
    let (mut pin, mut chosen) = (Pinning::begin(&image, &volume), false);
    let (mut taken, mut progress) = (true, Progress::new());
    while taken && !check.is_done() {
        taken = false;
        drive(&mut check, &options.device, Access::ReadOnly, |check| {
            progress.show(|| {
                let Counts { runs, items, inodes, .. } = check.counts();
                format!("so far {runs} runs with {items} items, and {inodes} inodes")
            });
            if attempt != check.attempt() {
                attempt = check.attempt();
                findings.clear();
                // The first is over before the next begins.
                drop(pin.take());
                (pin, chosen) = (Pinning::begin(&image, &volume), false);
            }
            if let Some(root) = check.root().copied().filter(|_| !chosen) {
                chosen = true;
                match pin.as_mut().is_some_and(|pin| pin.choose(&root)) {
                    true => check.pin(),
                    false => pin = None,
                }
            }
            while let Some(finding) = check.poll_finding() {
                taken = true;
                if findings.len() < FINDINGS_MAX {
                    findings.push(finding);
                }
            }
            if check.doubts_pin() {
                taken = true;
                check.pin_held(pin.as_mut().is_some_and(Pinning::holds));
            }
        })?;
    }
    let name = image.name();
    if check.is_busy() {
        return Err(Failure::new(format!(
            "{name} is too busy: it was changed under each of {ATTEMPTS} checks; \
             try again when less is written"
        )));
    }
    if !check.is_done() {
        return Err(Failure::new(format!("the check of {name} did not end")));
    }
    let volume = Volume { image, found: volume };
    let journals = check.root().and_then(|root| journals::read(&volume, root).ok());
    let unreplayed =
        journals.map(|all| all.iter().map(Journal::entries).fold(0, u64::saturating_add));
    let pinned = pin.as_mut().is_some_and(Pinning::holds);
    Ok(Examined { check, findings, pinned, unreplayed })
}

/// What there is of everything, for JSON.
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

fn report(options: &Options, examined: &Examined) -> Result<(), Failure> {
    let (check, found) = (&examined.check, &examined.findings);
    let total = check.counts().findings;
    if options.json {
        let value = json!({
            "device": options.device.display().to_string(),
            "clean": total == 0 && check.limit().is_none(),
            "commit": check.root().map(|root| root.commit().0),
            "attempts": check.attempt(),
            "pinned": examined.pinned,
            "entries_unreplayed": examined.unreplayed,
            "items_compared": check.are_items_compared(),
            "limit": check.limit().map(findings::limit),
            "findings_total": total,
            "findings": found.iter().map(findings::value).collect::<Vec<_>>(),
            "counts": counts(check),
        });
        return output::show(&value, true);
    }
    let mut text: String = found.iter().map(findings::line).collect();
    let (name, counts) = (plain(options.device.display()), check.counts());
    if total > found.len() as u64 {
        text += &format!("{} more findings are not shown\n", total - found.len() as u64);
    }
    if !check.are_items_compared() {
        text += "what files and directories have in common was not checked: \
                 not all items could be read\n";
    }
    if let Some(limit) = check.limit() {
        text += &beyond(limit);
    }
    if let Some(entries @ 1..) = examined.unreplayed {
        text += &format!(
            "{entries} entries of journals are not replayed yet: their mounts, or the next server, \
             see to that\n"
        );
    }
    text += &match total {
        0 => format!(
            "{name} is clean: {} inodes, {} items in {} runs, {} records in {} nodes, {} free \
             blocks\n",
            counts.inodes,
            counts.items,
            counts.runs,
            counts.records,
            counts.nodes,
            counts.blocks[Holder::Free as usize]
        ),
        errors => format!("{name} has {errors} errors, which were left as they are\n"),
    };
    output::put(text.as_bytes())
}

/// What was not checked because there is too much of it.
fn beyond(limit: Limit) -> String {
    let what = match limit {
        Limit::Runs => "items and lost blocks were not checked",
        Limit::Clients | Limit::Numbers => "what is lent to clients was not checked wholly",
        Limit::Directories => "whether the root directory leads to all was not checked",
    };
    format!("there are more {} than memory was taken for: {what}\n", findings::limit(limit))
}
