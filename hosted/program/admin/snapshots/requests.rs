//! The requests about snapshots, which are repeated while the leader is busy or changes.

use crate::admin::connection::{AdminConnection, Target};
use crate::admin::leader_status::client_infos;
use crate::admin::retries::{Retries, Setback};
use crate::admin::served::{ANSWER_MARGIN, Served};
use crate::admin::settings::enable;
use crate::admin::snapshots;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::metadata::reader::Volume;
use outrider_core::format::features::INCOMPAT_SNAPSHOT_HOLDS;
use outrider_core::format::snapshots::{Snapshot, SnapshotName};
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::{ClientRequest, SnapshotAction, SnapshotChange, Statfs};
use outrider_hosted::platform::memory::ScratchRegion;
use outrider_hosted::sys::waiting::Waiting;
use outrider_util::command;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Poll interval for the end of a deletion.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A served volume with the feature `snapshots`.
pub(crate) struct Snapshots {
    pub(crate) served: Served,
    /// The mount point, if the volume was given by a path in a mount.
    pub(crate) mounted: Option<PathBuf>,
}

impl Snapshots {
    pub(crate) fn open(path: &Path) -> Result<Snapshots, Failure> {
        let served = Served::open(path)?;
        if !served.volume.has_snapshots() {
            let name = served.reader.name();
            return Err(Failure::new(format!(
                "{name} lacks the feature snapshots; run {enable}",
                enable = command!("outrider enable snapshots {}", served.reader.path())
            )));
        }
        Ok(Snapshots { served, mounted: Target::find(path)?.mounted })
    }

    /// Repeats a request until a leader gives another answer than `Busy`.
    pub(crate) fn ask<T>(
        &mut self,
        request: impl Fn(&mut AdminConnection<'_>) -> Result<Result<T, ErrorCode>, String>,
    ) -> Result<Result<T, ErrorCode>, Failure> {
        let served = &mut self.served;
        let mut retries = None;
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
                    "it is frozen, or busy with another snapshot".to_owned()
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
    pub(crate) fn rejected(&self, error: ErrorCode) -> Failure {
        let name = self.served.reader.name();
        Failure::new(format!(
            "the leader of {name} has rejected the request ({error}); see outrider status"
        ))
    }

    /// All snapshots, oldest first.
    pub(crate) fn list(&mut self) -> Result<Vec<Snapshot>, Failure> {
        self.ask(snapshots::list)?.map_err(|error| self.rejected(error))
    }

    /// The snapshot of this name that is ready.
    pub(crate) fn find(&mut self, name: SnapshotName) -> Result<Snapshot, Failure> {
        let ready = self.list()?.into_iter().filter(snapshots::is_ready);
        snapshots::find(&Vec::from_iter(ready), name)
    }

    /// Prepares for holds a volume that has got its snapshots without `snapshot-holds`.
    pub(crate) fn enable_holds(&mut self) -> Result<(), Failure> {
        if self.served.volume.has_snapshot_holds() {
            return Ok(());
        }
        let target = Target { device: self.served.device.clone(), mounted: self.mounted.clone() };
        enable(&target, INCOMPAT_SNAPSHOT_HOLDS).map(drop)
    }

    /// A reader of the volume's trees.
    pub(crate) fn volume(&self) -> Result<Volume, Failure> {
        let device = DeviceReader::open(&self.served.device)?;
        Ok(Volume { super_block: device.volume()?, device })
    }

    pub(crate) fn space(&mut self) -> Result<Statfs, Failure> {
        self.ask(|connection| connection.space().map(Ok))?.map_err(|error| self.rejected(error))
    }

    /// The lower median of the times of all hosts with a mount, or else this host's time.
    pub(crate) fn median_time_s(&mut self) -> Result<i64, Failure> {
        let infos = self.ask(|leader| client_infos(leader).map(Ok))?;
        let infos = infos.map_err(|error| self.rejected(error))?;

        // A host counts once, however many mounts it has.
        let clocks =
            infos.iter().map(|info| (info.host, info.clock_ms.get())).filter(|(_, ms)| *ms > 0);
        let mut clocks: Vec<_> = clocks.collect::<BTreeMap<_, _>>().into_values().collect();
        clocks.sort_unstable();
        let median = clocks.get(clocks.len().saturating_sub(1) / 2);
        Ok(median.map_or_else(snapshots::now_s, |ms| (ms / 1000).cast_signed()))
    }

    pub(crate) fn change(
        &mut self,
        change: SnapshotChange,
    ) -> Result<Result<(), ErrorCode>, Failure> {
        let _waiting = Waiting::on("the change of the snapshot; see outrider status");
        let request = ClientRequest::ChangeSnapshot(change);
        self.ask(|leader| leader.request_with_timeout(ANSWER_MARGIN, &request, |_| Some(())))
    }

    /// Deletes a snapshot, unless it is gone. Returns false if a hold or a mount prevents that.
    pub(crate) fn delete(
        &mut self,
        old: &Snapshot,
        now_s: u32,
        force: bool,
    ) -> Result<bool, Failure> {
        let action = if force { SnapshotAction::ForceDelete } else { SnapshotAction::Delete };
        match self.change(SnapshotChange { era: old.era, action, time_s: now_s })? {
            Ok(()) | Err(ErrorCode::NotFound) => Ok(true),
            Err(ErrorCode::InUse) => Ok(false),
            Err(error) => Err(self.rejected(error)),
        }
    }

    /// Waits until the space of these deleted snapshots is free.
    pub(crate) fn await_removal(&mut self, old: &[Snapshot]) -> Result<(), Failure> {
        let _waiting = Waiting::on("the deletion; see outrider status");
        let is_old = |left: &Snapshot| old.iter().any(|deleted| deleted.era == left.era);
        while !old.is_empty() && self.list()?.iter().any(is_old) {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
