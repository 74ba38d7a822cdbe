//! The commands that bring files back from the archive: `rebuild`, `restore` and `adopt`.

use super::{Place, code, progress, show};
use crate::backend::{self, Target};
use crate::context::{Context, Policy};
use crate::error::{Error, Result};
use crate::mounted::{Call, Mounted};
use crate::names::Text;
use crate::rebuild::choice::Choice;
use crate::rebuild::{self, Rebuilt};
use crate::report::Report;
use crate::restore::selection::{LOST, Selection};
use crate::state::{self, STATUS};
use crate::{adoption, restore};
use indicatif::HumanBytes;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

const BAR: &str = "{msg}: {wide_bar} {human_pos}/{human_len} inodes, {per_sec}, {eta}";

#[derive(Debug, clap::Args)]
#[group(id = "restore")]
pub(super) struct Restore {
    /// The file or directory, by its path in the mount at that time. It need not exist now.
    path: PathBuf,
    /// The archive [default: that of the volume's last agent]
    target: Option<OsString>,
    #[command(flatten)]
    server: backend::Server,
    #[command(flatten)]
    choice: Choice,
    /// Restore all files that the volume has lost, as in a repair, to DIR/lost.
    #[arg(long, conflicts_with_all = ["at", "catalog"])]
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
    let mut attempts = 0..20;
    while !volume.try_lock()? {
        let busy = || Error::Refused("an agent or a rebuild is running; stop it first".into());
        attempts.next().ok_or_else(busy)?;
        std::thread::sleep(Duration::from_millis(100));
    }
    let bar = progress(BAR);
    let done = rebuild::rebuild(&volume, &target, options, &bar).map_err(with_remedy)?;
    drop(bar);
    let first = format!(
        "rebuilt {} directories and {} files, with {} offline, {}",
        done.directories,
        done.files,
        HumanBytes(done.offline_bytes),
        origin(&done)
    );
    report(json, &done, first)
}

pub(super) fn restore(options: &Restore) -> Result<u8> {
    let (existing, rest) = split_existing(&options.path)?;
    let volume = Mounted::open(&existing, false)?;
    let last = state::read::<Report>(&volume, STATUS)?.map(|report| report.target.into());
    let target = options.target.clone().or(last);
    let target = target.ok_or_else(|| Error::Refused("no agent has run; specify TARGET".into()))?;
    let store = Target::open(&backend::Options { target, server: options.server.clone() })?;
    let cx = Context::new(&volume, &store, Policy::with_threads(options.threads.into()));
    // This fails for the archive of another volume.
    state::State::read(&volume)?.owns(&volume, &store)?;
    let (bar, whole) = (progress(BAR), existing.join(rest));
    bar.set_message("reading catalogs");
    let name =
        if options.lost { LOST.as_ref() } else { whole.file_name().unwrap_or("root".as_ref()) };
    let selection = match options.lost {
        true => Selection::of_lost(&cx, &bar)?,
        false => {
            let text = |name: &std::ffi::OsStr| Text(name.as_bytes().to_vec());
            let inside = whole.iter().skip(volume.api.path().iter().count());
            let path: Vec<Text> = inside.map(text).collect();
            let select = |head| Selection::of_path(&store, head, (&path, text(name)), &bar);
            Some(options.choice.head(&store).and_then(select).map_err(with_remedy)?)
        }
    };
    let Some(selection) = selection else {
        return report(options.json, &Rebuilt::default(), "no file is lost".into());
    };
    let done = restore::restore(&cx, &volume, selection, &options.to, &bar)?;
    drop(bar);
    let first = format!(
        "restored {} directories and {} files, with {}, to {}{}",
        done.directories,
        done.files,
        HumanBytes(done.offline_bytes),
        options.to.join(name).display(),
        if options.lost { String::new() } else { format!(", {}", origin(&done)) }
    );
    report(options.json, &done, first)
}

/// Divides a path into a directory that exists, without symlinks, and the names below it. No
/// symlink in a volume is followed, since a directory may have been in its place.
fn split_existing(path: &Path) -> Result<(PathBuf, PathBuf)> {
    let refused =
        |what: &dyn std::fmt::Display| Error::Refused(format!("{}: {what}", path.display()));
    let path = std::path::absolute(path).map_err(|error| refused(&error))?;
    let (mut existing, mut parts) = (PathBuf::new(), path.components().peekable());
    while let Some(next) = parts.peek().map(|part| existing.join(part))
        && next.is_dir()
        && !(next.is_symlink() && outrider_api::Volume::open(&existing).is_ok())
    {
        existing = next.canonicalize().map_err(|error| refused(&error))?;
        parts.next();
    }
    let rest: PathBuf = parts.collect();
    match rest.components().all(|part| matches!(part, Component::Normal(_))) {
        true => Ok((existing, rest)),
        false => Err(refused(&"`..` follows a symlink, or a directory that does not exist")),
    }
}

pub(super) fn adopt(place: &Place, is_new: bool) -> Result<()> {
    let (volume, target) = place.open(true)?;
    // Closing changes a volume's identity, so until it adopts the archive, it only stages.
    if volume.api.identity().call("identify the volume")?.is_closed {
        let text = "the volume is closed, and its files must not replace their copies; restore \
                    them, and run outrider tune --reopen first";
        return Err(Error::Refused(text.into()));
    }
    if is_new { adoption::begin_again(&volume, &target) } else { adoption::adopt(&volume, &target) }
}

fn with_remedy(error: Error) -> Error {
    match error {
        Error::Object { .. } => Error::Refused(format!("{error}; choose an older one: --catalog")),
        error => error,
    }
}

fn origin(done: &Rebuilt) -> String {
    let time = std::time::UNIX_EPOCH + Duration::from_millis(done.time_ms.min(1 << 47));
    format!("from catalog {} of {}", done.catalog, humantime::format_rfc3339_seconds(time))
}

fn report(json: bool, done: &Rebuilt, first: String) -> Result<u8> {
    let displaced = format!("lost their names, and are in displaced-{}", done.catalog);
    let notes = [
        (done.outdated, "have older content"),
        (done.uncopied, "are missing, because they were never copied"),
        (done.failed, "are incomplete"),
        (done.displaced, &displaced),
    ];
    let notes = notes.iter().filter(|(count, _)| *count > 0);
    let notes = notes.map(|(count, what)| format!("{count} files {what}"));
    let quotas = done.lacks_quotas.then(|| rebuild::LACKS_QUOTAS.into());
    let lines: Vec<String> = std::iter::once(first).chain(notes).chain(quotas).collect();
    show(json, done, &lines).map(|()| code(done.uncopied + done.failed == 0))
}
