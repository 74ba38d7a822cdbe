//! The commands that bring files back from the archive: `rebuild`, `restore`, `versions` and
//! `adopt`.

use super::{Place, code, progress, recording, show};
use crate::backend::{self, Target};
use crate::context::{Context, Policy};
use crate::error::{Error, Result};
use crate::mounted::{Call, Mounted};
use crate::names::Text;
use crate::rebuild::choice::Choice;
use crate::rebuild::{self, Rebuilt};
use crate::report::Report;
use crate::restore::found;
use crate::restore::path::resolve;
use crate::restore::selection::{LOST, Selection};
use crate::restore::versions::{self, Version};
use crate::state::{self, STATUS};
use crate::{adoption, clock, restore};
use indicatif::HumanBytes;
use outrider_api::resolve::End;
use outrider_util::plural::{agreeing, plural};
use outrider_util::polling::Polling;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

const BAR: &str = "{msg}: {wide_bar} {human_pos}/{human_len} inodes, {per_sec}, {eta}";

/// A path of some time, and the archive that has it.
#[derive(Debug, clap::Args)]
#[group(id = "archived")]
pub(super) struct Archived {
    /// The file or directory, by its path in the mount at that time. It need not exist now.
    path: PathBuf,
    /// The archive [default: that of the volume's last agent]
    target: Option<OsString>,
    #[command(flatten)]
    server: backend::Server,
}

impl Archived {
    /// Also returns the whole path. No symlink in a volume is followed, since a directory may have
    /// been in its place.
    fn open(&self) -> Result<(Mounted, Target, PathBuf)> {
        let found = resolve(&self.path)?;
        if !found.rest.components().all(|part| matches!(part, Component::Normal(_))) {
            return Err(Error::Refused(format!(
                "{}: `..` follows a symlink, or a directory that does not exist",
                self.path.display()
            )));
        }
        if matches!(found.end, End::Symlink) && outrider_api::Volume::open(&found.existing).is_err()
        {
            return Err(Error::Refused(found.symlink_error().to_string()));
        }
        let volume = Mounted::open(&found.existing, false)?;
        let (target, endpoint) = match (&self.target, state::read::<Report>(&volume, STATUS)?) {
            (Some(target), _) => (target.clone(), None),
            (None, Some(last)) => (last.target.into(), last.endpoint),
            (None, None) => return Err(Error::Refused("no agent has run; specify TARGET".into())),
        };
        let server = self.server.or_endpoint(endpoint);
        let store = Target::open(&backend::Options { target, server })?;
        // This fails for the archive of another volume.
        state::State::read(&volume)?.owns(&volume, &store)?;
        Ok((volume, store, found.existing.join(found.rest)))
    }
}

/// The names of a path from the volume's root.
fn components(volume: &Mounted, whole: &Path) -> Vec<Text> {
    let inside = whole.iter().skip(volume.api.path().iter().count());
    inside.map(|name| Text(name.as_bytes().to_vec())).collect()
}

#[derive(Debug, clap::Args)]
#[group(id = "restore")]
pub(super) struct Restore {
    #[command(flatten)]
    archived: Archived,
    #[command(flatten)]
    choice: Choice,
    /// Restore all files that the volume has lost, as in a repair, to DIR/lost.
    #[arg(long, conflicts_with_all = ["at", "catalog", "skip_bad_catalogs"])]
    lost: bool,
    /// The directory in which the file or tree is created, under its last name.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
    /// Create this many files at a time.
    #[arg(long, value_name = "NR", default_value = "8")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: u16,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
}

pub(super) fn rebuild(place: &Place, options: &rebuild::Options, json: bool) -> Result<u8> {
    let (volume, target) = place.open(true)?;
    // `status` holds the lock for a moment.
    let polling = Polling::start(Duration::from_secs(2), Duration::from_millis(100));
    while !volume.try_lock()? {
        if !polling.pause() {
            return Err(Error::Refused("an agent or a rebuild is running; stop it first".into()));
        }
    }
    let bar = progress(BAR);
    let done = rebuild::rebuild(&volume, &target, options, &bar).map_err(with_remedy)?;
    drop(bar);
    let first = format!(
        "rebuilt {} and {}, with {} offline, {}",
        agreeing(done.directories, "directory", "directories"),
        plural(done.files, "file"),
        HumanBytes(done.offline_bytes),
        origin(&done)
    );
    report(json, &done, first)
}

pub(super) fn restore(options: &Restore) -> Result<u8> {
    let (volume, store, whole) = options.archived.open()?;
    recording(&volume, &store, || restore_path(options, &volume, &store, &whole))
}

fn restore_path(options: &Restore, volume: &Mounted, store: &Target, whole: &Path) -> Result<u8> {
    let cx = Context::new(volume, store, Policy::with_threads(options.threads.into()));
    options.choice.prepare(store);
    let bar = progress(BAR);
    bar.set_message("reading catalogs");
    let name =
        if options.lost { LOST.as_ref() } else { whole.file_name().unwrap_or("root".as_ref()) };
    let selection = match options.lost {
        true => Selection::of_lost(&cx, &bar)?,
        false => {
            let (path, name) = (components(volume, whole), Text(name.as_bytes().to_vec()));
            let select = |head| Selection::of_path(store, head, (&path, name), &bar);
            Some(options.choice.head(store).and_then(select).map_err(with_remedy)?)
        }
    };
    let remarks = if options.lost { found::list(&cx)? } else { Vec::new() };
    let Some(selection) = selection else {
        drop(bar);
        let first = if remarks.is_empty() { "no file is lost" } else { "no file's data is lost" };
        return report(options.json, &Rebuilt { remarks, ..Rebuilt::default() }, first.into());
    };
    let mut done = restore::restore(&cx, volume, selection, &options.to, &bar)?;
    done.remarks.extend(remarks);
    done.skipped_catalogs = options.choice.skipped(store);
    drop(bar);
    let first = format!(
        "restored {} and {}, with {}, to {}{}",
        agreeing(done.directories, "directory", "directories"),
        plural(done.files, "file"),
        HumanBytes(done.offline_bytes),
        options.to.join(name).display(),
        if options.lost { String::new() } else { format!(", {}", origin(&done)) }
    );
    report(options.json, &done, first)
}

pub(super) fn versions(archived: &Archived, json: bool) -> Result<u8> {
    #[derive(serde::Serialize)]
    struct Listing {
        versions: Vec<Version>,
    }
    let (volume, store, whole) = archived.open()?;
    let bar = progress("{spinner} reading catalogs: {human_pos}, {elapsed}");
    let path = components(&volume, &whole);
    let versions = recording(&volume, &store, || versions::list(&store, &path, &bar))?;
    drop(bar);
    if versions.is_empty() {
        let text = format!("no kept state has {}; check the path", archived.path.display());
        return Err(Error::Refused(text));
    }
    let row = |[from, to, catalog, size, kind]: [&str; 5]| {
        format!("{from:24}  {to:24}  {catalog:15}  {size:>11}  {kind}")
    };
    let line = |it: &Version| {
        let [from, to] = [it.first_time_ms, it.time_ms].map(clock::shown);
        let size = if it.kind == "file" { HumanBytes(it.size).to_string() } else { "-".into() };
        let kind = format!("{}{}", it.kind, if it.current { ", current" } else { "" });
        row([&from, &to, &it.catalog.to_string(), &size, &kind])
    };
    let head = row(["FROM", "TO", "CATALOG", "SIZE", "TYPE"]);
    let lines: Vec<String> = std::iter::once(head).chain(versions.iter().map(line)).collect();
    show(json, &Listing { versions }, &lines).map(|()| 0)
}

pub(super) fn adopt(place: &Place, is_new: bool) -> Result<()> {
    let (volume, target) = place.open(true)?;
    // Closing changes a volume's identity, so until it adopts the archive, it only stages.
    if volume.api.identity().call("identify the volume")?.is_closed {
        let text = "the volume is closed, and its files must not replace their copies; do not \
                    reopen it, but run outrider archive rebuild on a new volume, with --at and a \
                    time before the damage";
        return Err(Error::Refused(text.into()));
    }
    if is_new { adoption::begin_again(&volume, &target) } else { adoption::adopt(&volume, &target) }
}

fn with_remedy(error: Error) -> Error {
    match error {
        Error::Object { .. } => Error::Refused(format!(
            "{error}; choose an older one: --catalog, or a later one with --skip-bad-catalogs"
        )),
        error => error,
    }
}

fn origin(done: &Rebuilt) -> String {
    format!("from catalog {} of {}", done.catalog, clock::shown(done.time_ms))
}

fn report(json: bool, done: &Rebuilt, first: String) -> Result<u8> {
    let displaced = |what| format!("{what} in displaced-{}", done.catalog);
    let displaced = ["lost its name, and is", "lost their names, and are"].map(displaced);
    let notes = [
        (done.outdated, "has older content", "have older content"),
        (
            done.uncopied,
            "is missing, because it was never copied",
            "are missing, because they were never copied",
        ),
        (done.failed, "is incomplete", "are incomplete"),
        (done.displaced, &displaced[0], &displaced[1]),
    ];
    let notes = notes.iter().filter(|(count, ..)| *count > 0);
    let notes = notes.map(|(count, one, other)| {
        agreeing(count, &format!("file {one}"), &format!("files {other}"))
    });
    let quotas = done.lacks_quotas.then(|| rebuild::LACKS_QUOTAS.into());
    let skipped = done.skipped_catalogs.iter().map(|name| {
        format!("catalog {name} was skipped; its files are missing, or have an older state")
    });
    let remarks = skipped.chain(done.remarks.iter().cloned());
    let lines: Vec<String> =
        [first].into_iter().chain(notes).chain(quotas).chain(remarks).collect();
    show(json, done, &lines)
        .map(|()| code(done.uncopied + done.failed == 0 && done.skipped_catalogs.is_empty()))
}
