//! The requests about snapshots, which are repeated while the leader is busy or changes.

use crate::admin::connection::{AdminConnection, Target};
use crate::admin::leader_status::client_infos;
use crate::admin::retries::{Retries, Setback};
use crate::admin::snapshots;
use crate::cli::freeze::{ANSWER_MARGIN, Served};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::reader::Volume;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, ServerAnswer, Statfs};
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::sys::waiting::Waiting;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Poll interval for the end of a deletion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A served volume with the feature `snapshots`.
pub(super) struct Snapshots {
    pub(super) served: Served,
    /// The mount point, if the volume was given by a path in a mount.
    pub(super) mounted: Option<PathBuf>,
}

impl Snapshots {
    pub(super) fn open(path: &Path) -> Result<Snapshots, Failure> {
        let served = Served::open(path)?;
        if !served.volume.has_snapshots() {
            let name = served.reader.name();
            return Err(Failure::new(format!(
                "{name} lacks the feature snapshots; run outrider enable snapshots {name}"
            )));
        }
        Ok(Snapshots { served, mounted: Target::find(path)?.mounted })
    }

    /// Repeats a request until a leader gives another answer than `Busy`.
    pub(super) fn ask<T>(
        &mut self,
        request: impl Fn(&mut AdminConnection<'_>) -> Result<Result<T, ErrorCode>, String>,
    ) -> Result<Result<T, ErrorCode>, Failure> {
        let (served, mut retries) = (&mut self.served, None);
        let mut known = served.leader;
        loop {
            let mut memory = ScratchRegion::default();
            let find = || served.find_leader("start one with outrider server");
            let answer = known.take().map_or_else(find, Ok).and_then(|leader| {
                request(&mut served.connect(&mut memory, &leader)?).map_err(Setback::Retry)
            });
            let why = match answer {
                Ok(Err(ErrorCode::Busy)) => {
                    known = served.leader;
                    "it is busy with another snapshot".to_owned()
                }
                Ok(answer) => return Ok(answer),
                Err(Setback::Final(failure)) => return Err(failure),
                Err(Setback::Retry(why)) => why,
            };
            let retries = retries.get_or_insert_with(|| Retries::begin(&served.volume));
            if !retries.pause(served.leader.is_some()) {
                return Err(Failure::new(format!(
                    "no answer from the leader of {}: {why}; see outrider status, and then \
                     outrider snapshot list",
                    served.reader.name()
                )));
            }
        }
    }

    /// The failure for an error that has no meaning of its own.
    pub(super) fn rejected(&self, error: ErrorCode) -> Failure {
        let name = self.served.reader.name();
        Failure::new(format!(
            "the leader of {name} has rejected the request ({error}); see outrider status"
        ))
    }

    /// All snapshots, oldest first.
    pub(super) fn list(&mut self) -> Result<Vec<Snapshot>, Failure> {
        self.ask(snapshots::list)?.map_err(|error| self.rejected(error))
    }

    /// A reader of the volume's trees.
    pub(super) fn volume(&self) -> Result<Volume, Failure> {
        let device = DeviceReader::open(&self.served.device)?;
        Ok(Volume { super_block: device.volume()?, device })
    }

    pub(super) fn space(&mut self) -> Result<Statfs, Failure> {
        self.ask(|connection| connection.space().map(Ok))?.map_err(|error| self.rejected(error))
    }

    /// The lower median of the times of all hosts with a mount, or else this host's time.
    pub(super) fn median_time_s(&mut self) -> Result<i64, Failure> {
        // The first answer tells what the leader supports.
        let infos = self.ask(|it| it.space().and_then(|_| client_infos(it)).map(Ok))?;
        let infos = infos.map_err(|error| self.rejected(error))?;
        let clocks = infos.iter().map(|it| (it.host, it.clock_ms.get())).filter(|(_, ms)| *ms > 0);
        let mut clocks: Vec<_> = clocks.collect::<BTreeMap<_, _>>().into_values().collect();
        clocks.sort_unstable();
        let median = clocks.get(clocks.len().saturating_sub(1) / 2);
        Ok(median.map_or_else(snapshots::now_s, |ms| (ms / 1000).cast_signed()))
    }

    /// Deletes these snapshots, unless they are gone. With `wait`, also awaits their space.
    pub(super) fn delete(&mut self, old: &[Snapshot], wait: bool) -> Result<(), Failure> {
        let _waiting = Waiting::on("the deletion; see outrider status");
        let take = |it: &ServerAnswer<'_>| matches!(it, ServerAnswer::DeleteSnapshot).then_some(());
        for snapshot in old {
            let request = ClientRequest::DeleteSnapshot(snapshot.era.0.into());
            match self.ask(|it| it.request_with_timeout(ANSWER_MARGIN, &request, take))? {
                Ok(()) | Err(ErrorCode::NotFound) => {}
                Err(error) => return Err(self.rejected(error)),
            }
        }
        while wait && self.list()?.iter().any(|left| old.iter().any(|it| it.era == left.era)) {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
