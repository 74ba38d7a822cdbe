//! The commands on files and trees. They need neither root nor the target.

mod room;
mod tree;
mod waits;

use super::run::parse_interval;
use super::{DOWN, code, progress, show};
use crate::error::Result;
use crate::report::log;
use crate::volume::BLOCK;
use indicatif::HumanBytes;
use outrider_api::owner::{self, PIN};
use outrider_api::{self as api, Errno};
use outrider_util::plural::plural;
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tree::{Node, Pins};

const BYTES_BAR: &str = "recalling {wide_bar} {bytes} of {total_bytes}, {bytes_per_sec}, {eta}";
const FILES_BAR: &str = "{msg} {wide_bar} {human_pos} of {human_len}, {eta}";

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Files, and directories with all below them. No symlink is followed, and no mount entered.
    #[arg(required = true)]
    paths: Vec<PathBuf>,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
#[group(id = "files")]
pub(super) struct Options {
    #[command(flatten)]
    selection: Selection,
    /// Give up after this time without progress.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_interval)]
    timeout: Duration,
}

#[derive(Debug, Serialize)]
struct Failure {
    path: String,
    reason: String,
}

impl Failure {
    fn new(path: &Path, reason: &str) -> Failure {
        Failure { path: path.to_string_lossy().into_owned(), reason: reason.into() }
    }

    fn of(path: &Path, error: api::Error) -> Failure {
        let reason = match error {
            api::Error::NotPermitted => "not permitted; run it as the file's owner or as root",
            api::Error::NotSupported => "it is in a snapshot or on another file system",
            api::Error::Stale => "it was replaced meanwhile; try again",
            api::Error::Offline => "the mount does not wait for offline data; use another",
            api::Error::Os(Errno::IO) => {
                "input/output error; ask root to run outrider archive status"
            }
            error => &error.to_string(),
        };
        Failure::new(path, reason)
    }
}

#[derive(Debug, Default, Serialize)]
struct Outcome {
    /// The regular files that were found.
    files: u64,
    /// Those that were recalled or released.
    moved_files: u64,
    moved_bytes: u64,
    failed: Vec<Failure>,
    /// Why the command has stopped waiting.
    stopped: Option<&'static str>,
}

impl Outcome {
    fn add_moved(&mut self, bytes: u64) {
        self.moved_files += u64::from(bytes > 0);
        self.moved_bytes += bytes;
    }

    /// The nodes of a selection. A file with several names is there once.
    fn find(&mut self, selection: &Selection) -> Vec<Node> {
        let (mut nodes, mut seen) = (selection.find(&mut self.failed), BTreeSet::new());
        nodes.retain(|node| seen.insert(node.id) || node.is_argument);
        self.files = nodes.iter().filter(|node| !node.is_dir).count() as u64;
        nodes
    }

    /// Reports, and returns the exit code.
    fn show(&self, json: bool, verb: Option<&str>) -> Result<u8> {
        let (files, bytes) = (self.moved_files, HumanBytes(self.moved_bytes));
        let moved = verb.map(|verb| format!(", {verb} {files} with {bytes}")).unwrap_or_default();
        log_failures(&self.failed);
        self.stopped.into_iter().for_each(log);
        let files = plural(self.files, "file");
        show(json, self, &[format!("{files}{moved}, {} failed", self.failed.len())])?;
        Ok(if self.stopped.is_some() { DOWN } else { code(self.failed.is_empty()) })
    }
}

fn log_failures(failed: &[Failure]) {
    failed.iter().for_each(|Failure { path, reason }| log(&format!("{path}: {reason}")));
}

impl Selection {
    fn find(&self, failed: &mut Vec<Failure>) -> Vec<Node> {
        tree::find(&self.paths, &progress("{spinner} finding files: {human_pos}"), failed)
    }
}

/// The regular files, each once.
fn files(mut nodes: Vec<Node>) -> Vec<Node> {
    let mut seen = BTreeSet::new();
    nodes.retain(|node| !node.is_dir && seen.insert(node.id));
    nodes
}

pub(super) fn recall(Options { selection, timeout }: &Options) -> Result<u8> {
    let mut outcome = Outcome::default();
    let files = files(outcome.find(selection));
    outcome.failed.extend(room::check_recall(&files));
    waits::recall(files, *timeout, &progress(BYTES_BAR), &mut outcome);
    outcome.show(selection.json, Some("recalled"))
}

pub(super) fn release(Options { selection, timeout }: &Options) -> Result<u8> {
    let mut outcome = Outcome::default();
    let found = files(outcome.find(selection));
    waits::release(found, *timeout, &progress(FILES_BAR).with_message("releasing"), &mut outcome);
    outcome.show(selection.json, Some("released"))
}

pub(super) fn pin(Options { selection, timeout }: &Options) -> Result<u8> {
    let (mut outcome, mut pins) = (Outcome::default(), Pins::default());
    let mut nodes = outcome.find(selection);
    nodes.retain(|node| {
        let mut attempt =
            || match node.is_argument || node.needs_own_pin || pins.covering(node)?.is_none() {
                true => owner::set(node.open()?, PIN).map(|()| pins.forget(node)),
                false => Ok(()),
            };
        attempt().map_err(|error| outcome.failed.push(Failure::of(&node.shown, error))).is_ok()
    });
    let files = files(nodes);
    let (failed, counts) = room::check_pins(&files);
    outcome.failed.extend(failed);
    waits::recall(files, *timeout, &progress(BYTES_BAR), &mut outcome);
    outcome.failed.extend(room::check_counts(counts, *timeout));
    outcome.show(selection.json, Some("recalled"))
}

pub(super) fn unpin(selection: &Selection) -> Result<u8> {
    let (mut outcome, mut pins) = (Outcome::default(), Pins::default());
    let nodes = outcome.find(selection);
    let bar = progress(FILES_BAR).with_message("unpinning");
    bar.set_length(nodes.len() as u64);
    for node in bar.wrap_iter(nodes.iter()) {
        if let Err(error) = node.open().and_then(|file| owner::remove(file, PIN)) {
            outcome.failed.push(Failure::of(&node.shown, error));
        }
    }
    drop(bar);
    for node in nodes.iter().filter(|node| node.is_argument) {
        outcome.failed.extend(match pins.covering(node) {
            Ok(dir) => dir.map(|dir| {
                let reason = format!("the pin of {} covers it; unpin that", dir.display());
                Failure::new(&node.shown, &reason)
            }),
            Err(error) => Some(Failure::of(&node.shown, error)),
        });
    }
    outcome.show(selection.json, None)
}

#[derive(Debug, Serialize)]
struct Listed {
    path: String,
    size: u64,
    /// `online`, `partial` or `offline`.
    state: &'static str,
    offline_bytes: u64,
    /// Both are `None` for another user's file, and where the mount does not support the calls.
    copied: Option<bool>,
    pinned: Option<bool>,
}

impl Listed {
    fn read(node: &Node, pins: &mut Pins) -> api::Result<Listed> {
        let file = node.open()?;
        let versions = owner::versions(&file)?;
        let pinned = match owner::get(&file, PIN) {
            Err(api::Error::NotPermitted | api::Error::NotSupported) => None,
            pin => Some(pin?.is_some() || pins.covering(node)?.is_some()),
        };
        let copied =
            pinned.is_some() && (node.size == 0 || owner::is_copied(&file, versions.data_version)?);
        Ok(Listed {
            path: node.shown.to_string_lossy().into_owned(),
            size: node.size,
            state: match (versions.online_blocks, versions.offline_blocks) {
                (_, 0) => "online",
                (0, _) => "offline",
                _ => "partial",
            },
            offline_bytes: versions.offline_blocks * BLOCK,
            copied: pinned.map(|_| copied),
            pinned,
        })
    }

    fn line(&self) -> String {
        let word = |flag: Option<bool>, word| flag.map_or("?", |it| if it { word } else { "-" });
        let (copied, pinned) = (word(self.copied, "copied"), word(self.pinned, "pinned"));
        let size = HumanBytes(self.size).to_string();
        format!("{:7} {copied:6} {pinned:6} {size:>11} {}", self.state, self.path)
    }
}

#[derive(Debug, Default, Serialize)]
struct Listing {
    files: Vec<Listed>,
    failed: Vec<Failure>,
}

pub(super) fn list(selection: &Selection) -> Result<u8> {
    let (mut listing, mut pins) = (Listing::default(), Pins::default());
    let nodes = selection.find(&mut listing.failed);
    let bar = progress(FILES_BAR).with_message("reading");
    bar.set_length(nodes.len() as u64);
    for node in bar.wrap_iter(nodes.iter()).filter(|node| !node.is_dir) {
        match Listed::read(node, &mut pins) {
            Ok(file) => listing.files.push(file),
            Err(error) => listing.failed.push(Failure::of(&node.shown, error)),
        }
    }
    drop(bar);
    log_failures(&listing.failed);
    let lines: Vec<String> = listing.files.iter().map(Listed::line).collect();
    show(selection.json, &listing, &lines).map(|()| code(listing.failed.is_empty()))
}
