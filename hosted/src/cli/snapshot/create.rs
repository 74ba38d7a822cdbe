//! The creation of a snapshot, and the choice of the directories that show it.
//!
//! # Invariants
//!
//! * All attempts have one token, so a request whose answer was lost creates no second snapshot.

use super::names::Named;
use super::requests::Snapshots;
use crate::admin::connection::Target;
use crate::admin::snapshots::{kind_of, now_s};
use crate::cli::freeze::{ANSWER_MARGIN, parse_timeout};
use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::random::random;
use clap::Args;
use outrider_api::resolve;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::{
    DIRECTORY_NAME, InoKind, SNAPSHOTS_MAX, SnapshotName, SnapshotSpec, VIEWS_MAX,
};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ClientRequest, CreateSnapshotRecord, FreezeResult, ServerAnswer,
};
use outrider_hosted::sys::log;
use outrider_hosted::sys::timed_call::with_timeout;
use outrider_hosted::sys::waiting::Waiting;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The most attempts.
const TRIES: u32 = 3;
/// The time in which writers catch up between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout for a lookup, which may wait for a failed host. The leader then names that host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the lookup of a directory of `--at`, so that a hung mount stops no schedule.
const VIEW_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Also show this directory, as it was, in DIR/.snapshots/NAME: for a mount with -o subdir, or
    /// a share. Up to 31 times.
    #[arg(long, value_name = "DIR")]
    at: Vec<PathBuf>,
    /// Only the hosts' administrators may read it: no other user or container. A service that
    /// reads as root for others needs a mount with -o snapdir=public.
    #[arg(long)]
    pub(super) private: bool,
    /// The longest pause of the writers in each attempt: seconds, or a number with a unit.
    #[arg(long, value_name = "TIME", default_value = "2", value_parser = parse_timeout)]
    timeout: u32,
}

impl Options {
    /// The defaults, with another timeout in seconds.
    pub(super) fn with_timeout(timeout: u32) -> Options {
        Options { at: Vec::new(), private: false, timeout }
    }

    /// `outrider snapshot create`.
    pub(super) fn run(&self, mut named: Named) -> Result<(), Failure> {
        let (mut snapshots, name) = named.open()?;
        let (views, token) = (self.views(&snapshots, Err)?, u64::from_le_bytes(random()?));
        if !self.create(&mut snapshots, (name, token), &views, self.private)? {
            return Err(Failure::new(format!(
                "the snapshot {name:?} exists already; choose another name, or delete it"
            )));
        }
        let (dir, views) = (named.path().clone(), named.path().join(DIRECTORY_NAME));
        let is_elsewhere = move || dir.is_dir() && !views.join(name.as_str()).exists();
        if self.at.is_empty() && with_timeout(LOOKUP_TIMEOUT, is_elsewhere).unwrap_or(false) {
            let dir = named.path().display();
            log::notice(&format!(
                "the snapshot has the whole volume, and is in .snapshots of the volume's root; \
                 --at {dir} shows one in that directory too"
            ));
        }
        Ok(())
    }

    /// Creates a snapshot. Returns false if its name is taken.
    pub(super) fn create(
        &self,
        snapshots: &mut Snapshots,
        (name, token): (SnapshotName, u64),
        views: &[Ino],
        is_private: bool,
    ) -> Result<bool, Failure> {
        let _waiting = Waiting::on("all clients to commit their changes");
        let mut spec = SnapshotSpec::new(name, token, now_s());
        // The files of a closed volume may have the data of other users.
        spec.is_private = is_private || snapshots.served.volume.is_closed();
        let spec =
            views.iter().copied().try_fold(spec, SnapshotSpec::with_view).ok_or_else(|| {
                Failure::new(format!("too many directories; give up to {}", VIEWS_MAX - 1))
            })?;
        let record = CreateSnapshotRecord::new(&spec, self.timeout * 1000);
        let request = ClientRequest::CreateSnapshot(&record);
        let timeout = Duration::from_secs(self.timeout.into()) + ANSWER_MARGIN;
        let take = |answer: &ServerAnswer<'_>| match answer {
            ServerAnswer::CreateSnapshot(report) => Some(*report),
            _ => None,
        };
        let mut retries = 1..TRIES;
        let why = loop {
            match snapshots.ask(|it| it.request_with_timeout(timeout, &request, take))? {
                Ok(report) if report.result == FreezeResult::Done => return Ok(true),
                Ok(_) if retries.next().is_some() => std::thread::sleep(PAUSE),
                Ok(report) => break snapshots.served.obstacle(&report, self.timeout),
                Err(ErrorCode::Exists) => return Ok(false),
                Err(ErrorCode::TooMany) => {
                    break format!("a volume can have {SNAPSHOTS_MAX}; delete some");
                }
                Err(ErrorCode::NoSpace) if spec.replica().is_some() => {
                    break "the volume is too full; enlarge the device and run outrider resize, or \
                           delete snapshots other than the replica's"
                        .to_owned();
                }
                Err(ErrorCode::NoSpace) => {
                    break "the volume is too full; delete snapshots or files".to_owned();
                }
                Err(error) => return Err(snapshots.rejected(error)),
            }
        };
        let volume = snapshots.served.reader.name();
        Err(Failure::new(format!("cannot create a snapshot of {volume}: {why}")))
    }

    /// The directories of `--at`. `on_bad` gets the failure of each that cannot show a snapshot.
    pub(super) fn views(
        &self,
        snapshots: &Snapshots,
        on_bad: fn(Failure) -> Result<(), Failure>,
    ) -> Result<Vec<Ino>, Failure> {
        let mut views = Vec::new();
        for dir in &self.at {
            live_directory(snapshots, dir).map(|it| views.push(it)).or_else(on_bad)?;
        }
        for dir in self.at.iter().chain(&snapshots.mounted) {
            let entry = dir.join(DIRECTORY_NAME);
            let what =
                format!("{} exists, and would hide the snapshot; rename it", entry.display());
            let is_taken = move || entry.symlink_metadata().is_ok_and(|it| is_live(&it));
            if with_timeout(LOOKUP_TIMEOUT, is_taken).unwrap_or(false) {
                on_bad(Failure::new(what))?;
            }
        }
        Ok(views)
    }
}

fn is_live(file: &Metadata) -> bool {
    kind_of(file) == InoKind::Live
}

/// The inode of a directory of this volume.
pub(super) fn live_directory(snapshots: &Snapshots, dir: &Path) -> Result<Ino, Failure> {
    let path = dir.to_owned();
    let look_up = move || {
        let file = resolve::open(&path)?;
        Ok((file.metadata()?, resolve::canonical(&file)?))
    };
    let found = with_timeout(VIEW_TIMEOUT, look_up).flatten();
    let (found, path) = found.map_err(|error| system_error(dir, "access", &error))?;
    let target = Target::find(&path).ok().filter(|_| found.is_dir() && is_live(&found));
    let volume = target.map(|it| DeviceReader::open(&it.device)?.volume()).transpose()?;
    if volume.is_some_and(|it| it.fsid() == snapshots.served.volume.fsid()) {
        return Ok(Ino(found.ino()));
    }
    let (dir, name) = (dir.display(), snapshots.served.reader.name());
    Err(Failure::new(format!(
        "{dir} cannot show snapshots; give a directory in a mount of {name}, outside its snapshots"
    )))
}
