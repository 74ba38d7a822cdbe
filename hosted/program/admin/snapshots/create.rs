//! The creation of a snapshot.
//!
//! Writers pause until all clients have committed their changes. An attempt that takes too long is
//! given up, and repeated after the writers have caught up. Before that, a mount relocates the
//! blocks that unfenced clients have exposed, which pauses no writer. See
//! `docs/internals/storage/snapshots.md`.
//!
//! # Invariants
//!
//! * All attempts have one token, so a request whose answer was lost creates no second snapshot.

use crate::admin::connection::Target;
use crate::admin::served::{ANSWER_MARGIN, Served};
use crate::admin::snapshots::requests::Snapshots;
use crate::admin::snapshots::{kind_of, now_s};
use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error};
use outrider_api::resolve;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::{
    InoKind, SNAPSHOTS_MAX, SnapshotName, SnapshotSpec, VIEWS_MAX,
};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{
    ClientRequest, CreateSnapshotRecord, FreezeReport, FreezeResult, ServerAnswer,
};
use outrider_hosted::sys::timed_call::with_timeout;
use outrider_hosted::sys::waiting::Waiting;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

/// The most attempts.
const TRIES: u32 = 3;
/// The time in which writers catch up between two attempts.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout for the lookup of a directory of `--at`, so that a hung mount stops no schedule.
const VIEW_TIMEOUT: Duration = Duration::from_secs(45);

/// How long a creation may wait.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timeouts {
    /// The longest pause of the writers in each attempt.
    pub(crate) pause_s: u32,
    /// The longest wait for the relocation of exposed blocks, which goes on after it.
    pub(crate) relocation: Duration,
}

/// Decides whether a creation that has failed is repeated.
struct Attempts {
    left: u32,
    relocation: Duration,
}

impl Attempts {
    fn repeats(&mut self, result: FreezeResult, elapsed: Duration) -> bool {
        if result == FreezeResult::Relocating {
            return elapsed < self.relocation;
        }
        self.left -= 1;
        self.left > 0 && result != FreezeResult::NoRoom
    }
}

/// Creates a snapshot. Returns false if its name is taken.
pub(crate) fn create(
    snapshots: &mut Snapshots,
    (name, token): (SnapshotName, u64),
    views: &[Ino],
    is_private: bool,
    Timeouts { pause_s, relocation }: Timeouts,
) -> Result<bool, Failure> {
    let mut committing = Some(Waiting::on("all clients to commit their changes"));
    let mut relocating = None;
    let mut spec = SnapshotSpec::new(name, token, now_s());
    // The files of a closed volume may have the data of other users.
    spec.is_private = is_private || snapshots.served.volume.is_closed();
    let mut spec =
        views.iter().copied().try_fold(spec, SnapshotSpec::with_view).ok_or_else(|| {
            Failure::new(format!("too many directories; give up to {}", VIEWS_MAX - 1))
        })?;

    let timeout = Duration::from_secs(pause_s.into()) + ANSWER_MARGIN;
    let take = |answer: &ServerAnswer<'_>| match answer {
        ServerAnswer::CreateSnapshot(report) => Some(*report),
        _ => None,
    };

    let (mut attempts, start) = (Attempts { left: TRIES, relocation }, Instant::now());
    let why = loop {
        // A relocation can take hours.
        spec.time_s = now_s();
        let record = CreateSnapshotRecord::new(&spec, pause_s * 1000);
        let request = ClientRequest::CreateSnapshot(&record);

        match snapshots.ask(|leader| leader.request_with_timeout(timeout, &request, take))? {
            Ok(report) if report.result == FreezeResult::Done => return Ok(true),
            Ok(report) if attempts.repeats(report.result, start.elapsed()) => {
                if report.result == FreezeResult::Relocating {
                    drop(committing.take());
                    relocating.get_or_insert_with(|| await_relocation(&snapshots.served, &report));
                }
                std::thread::sleep(PAUSE);
            }
            Ok(report) => break obstacle(&snapshots.served, &report, pause_s),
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

fn await_relocation(served: &Served, report: &FreezeReport) -> Waiting {
    Waiting::on(format!(
        "a copy of the data that {} may still write; a fence would end the wait",
        served.clients(report)
    ))
}

/// Why the last attempt has failed, and the remedy.
fn obstacle(served: &Served, report: &FreezeReport, pause_s: u32) -> String {
    let why = served.obstacle(report, pause_s);
    if report.result == FreezeResult::Evicted && served.volume.has_marks() {
        return format!(
            "{why}. Without a fence, a writable mount must be able to copy all data that it may \
             still write"
        );
    }
    why
}

pub(crate) fn is_live(file: &Metadata) -> bool {
    kind_of(file) == InoKind::Live
}

/// The inode of a directory of this volume.
pub(crate) fn live_directory(snapshots: &Snapshots, dir: &Path) -> Result<Ino, Failure> {
    let path = dir.to_owned();
    let look_up = move || {
        let file = resolve::open(&path)?;
        Ok((file.metadata()?, resolve::canonical(&file)?))
    };
    let found = with_timeout(VIEW_TIMEOUT, look_up).flatten();
    let (found, path) = found.map_err(|error| system_error(dir, "access", &error))?;

    if let Ok(target) = Target::find(&path)
        && found.is_dir()
        && is_live(&found)
        && DeviceReader::open(&target.device)?.volume()?.fsid() == snapshots.served.volume.fsid()
    {
        return Ok(Ino(found.ino()));
    }

    let dir = dir.display();
    let name = snapshots.served.reader.name();
    Err(Failure::new(format!(
        "{dir} cannot show snapshots; give a directory in a mount of {name}, outside its snapshots"
    )))
}

#[cfg(test)]
mod tests {
    use super::{Attempts, Duration, FreezeResult, TRIES};

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn relocation_is_awaited_and_uses_no_attempt() {
        let mut attempts = Attempts { left: TRIES, relocation: MINUTE };
        assert!((0..100).all(|_| attempts.repeats(FreezeResult::Relocating, MINUTE / 2)));
        assert!(!attempts.repeats(FreezeResult::Relocating, MINUTE));

        let repeated = [(); 3].map(|()| attempts.repeats(FreezeResult::Expired, MINUTE));
        assert_eq!(repeated, [true, true, false]);
    }

    #[test]
    fn lack_of_room_is_final() {
        let mut attempts = Attempts { left: TRIES, relocation: MINUTE };
        assert!(!attempts.repeats(FreezeResult::NoRoom, Duration::ZERO));
    }
}
