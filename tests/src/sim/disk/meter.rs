//! A fixed latency for the device, and counts of its requests as a host's block layer would send
//! them: adjacent reads or writes that a node submits in one step are one request.

use super::{Command, Disk};
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Numbers of device requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Requests {
    /// Reads of one or more adjacent blocks.
    pub reads: u64,
    /// Writes of one or more adjacent blocks.
    pub writes: u64,
    /// Flushes.
    pub flushes: u64,
}

#[derive(Debug)]
pub(super) struct Meter {
    pub(super) latency: Duration,
    requests: Requests,
    /// The step that submitted the last request.
    step: Option<(Time, HostId)>,
    /// The blocks of that step, each with whether it is written.
    blocks: BTreeSet<(bool, u64)>,
}

impl Meter {
    pub(super) fn count(&mut self, now: Time, host: HostId, command: &Command) {
        if self.step.replace((now, host)) != Some((now, host)) {
            self.blocks.clear();
        }
        let (is_write, blkno, count) = match command {
            Command::Read(blkno) => (false, blkno.0, &mut self.requests.reads),
            Command::Write(blkno, _) => (true, blkno.0, &mut self.requests.writes),
            Command::Flush => return self.requests.flushes += 1,
            Command::Discard(..) => return,
        };
        let neighbours = [blkno.wrapping_sub(1), blkno.wrapping_add(1)];
        let joined = neighbours.iter().filter(|at| self.blocks.contains(&(is_write, **at))).count();
        *count = *count + 1 - joined as u64;
        self.blocks.insert((is_write, blkno));
    }
}

impl Disk {
    /// From now on every request takes `latency`, none finds the queue full, and all are counted.
    pub fn fix_latency(&mut self, latency: Duration) {
        let (requests, blocks) = Default::default();
        self.meter = Some(Meter { latency, requests, step: None, blocks });
        self.queue_max = usize::MAX;
    }

    /// The requests since the latency was [fixed](Self::fix_latency).
    #[must_use]
    pub fn requests(&self) -> Requests {
        self.meter.as_ref().map(|meter| meter.requests).unwrap_or_default()
    }
}
