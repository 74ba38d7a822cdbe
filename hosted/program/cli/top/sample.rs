//! The running totals of all mounts at one time.

use crate::admin::activity::{self, MOUNT_TIMEOUT, Reports};
use crate::admin::connection::{self, VerifiedLeader};
use crate::admin::leader_status::LeaderStatus;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::super_block::Super;
use std::path::Path;
use std::time::{Duration, Instant};

/// Mounts go on measuring for this long after the next sample is due.
const WATCH_MARGIN_MS: u32 = 30_000;

pub(super) struct Sample {
    pub(super) status: LeaderStatus,
    pub(super) reports: Reports,
    /// The time that this host needs to read a block.
    pub(super) device_read: Duration,
}

pub(super) struct Sampler {
    reader: DeviceReader,
    /// The leader of the last sample, if that has succeeded. Verifying one takes a renewal.
    leader: Option<(Super, VerifiedLeader)>,
    interval_ms: u32,
}

impl Sampler {
    pub(super) fn open(device: &Path, interval_s: u32) -> Result<Sampler, Failure> {
        let interval_ms = interval_s * 1000;
        Ok(Sampler { reader: DeviceReader::open(device)?, leader: None, interval_ms })
    }

    pub(super) fn take(&mut self) -> Result<Sample, Failure> {
        let (volume, leader) = self.leader.take().map_or_else(|| self.find_leader(), Ok)?;
        let status = LeaderStatus::query(&volume, &leader).map_err(|why| self.failure(&why))?;
        let clients = status.clients.iter().filter(|it| !it.is_evicted()).map(|it| it.client.get());
        // Until a mount is asked again, each of the others may time out.
        let timeouts_ms = status.clients.len() as u32 * MOUNT_TIMEOUT.as_millis() as u32;
        let watch_ms = self.interval_ms + timeouts_ms + WATCH_MARGIN_MS;
        let reports = activity::query(&volume, &leader, clients, watch_ms)
            .map_err(|why| self.failure(&why))?;
        self.leader = Some((volume, leader));
        Ok(Sample { status, reports, device_read: self.time_read()? })
    }

    fn find_leader(&self) -> Result<(Super, VerifiedLeader), Failure> {
        let volume = self.reader.volume()?;
        let leader = connection::leader(&self.reader, &volume)?
            .ok_or_else(|| self.failure("no server is running"))?;
        let leader = connection::verify_leader(&self.reader, &volume, &leader);
        Ok((volume, leader.map_err(|why| self.failure(&why))?))
    }

    /// The median of three reads.
    fn time_read(&self) -> Result<Duration, Failure> {
        let mut times = [Duration::ZERO; 3];
        for time in &mut times {
            let began = Instant::now();
            self.reader.read(QUORUM_BLKNO)?;
            *time = began.elapsed();
        }
        times.sort();
        Ok(times[1])
    }

    fn failure(&self, why: &str) -> Failure {
        let name = self.reader.name();
        Failure::new(format!("cannot query the leader of {name} (see outrider status): {why}"))
    }
}
