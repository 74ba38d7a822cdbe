//! The conditions of `outrider status`, as a gauge.
//!
//! # Invariants
//!
//! * No mount is queried for it: the scrape may run in the process of a mount.

use super::mount_metrics::MountMetrics;
use super::page::Page;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::local_mounts::LocalMount;
use crate::failure::Failure;
use crate::health::bad_data::BadFiles;
use crate::health::conditions::{CONDITIONS, Condition};
use crate::health::evidence::Evidence;
use crate::health::names::Names;
use crate::health::observations::Observations;
use crate::health::policy::goal::Goal;
use crate::volume::metadata::reader::Volume;
use crate::volume::servers::{ServerSlot, SlotState, watch_for, watch_time};
use outrider_core::format::quorum::Slot;
use outrider_core::metrics::definitions as m;
use outrider_core::quorum::Slots;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest wait for the heartbeat of a standby.
const WATCH_MAX: Duration = Duration::from_secs(1);

/// What a scrape has found for its other metrics.
pub(super) struct Scrape<'a> {
    pub(super) device: &'a Path,
    pub(super) leader: Option<&'a LeaderStatus>,
    /// This host's time when the leader answered.
    pub(super) clock_ms: u64,
    /// The servers that should be running and accept no connection.
    pub(super) unreachable: &'a [Slot],
    pub(super) mount: Option<&'a MountMetrics>,
}

impl Scrape<'_> {
    /// Adds a sample for each condition that can be checked.
    pub(super) fn show_conditions(&self, page: &mut Page, volume: &Volume) -> Result<(), Failure> {
        let voters = self.voters(volume)?;
        let running = voters.iter().filter(|it| it.state == SlotState::Running).map(|it| it.slot);
        let unreachable: Vec<_> = running.filter(|it| self.unreachable.contains(it)).collect();
        let evidence = Evidence::read(self.device, volume, self.leader);
        let mount = self.mount.map(|it| LocalMount { at: PathBuf::new(), health: it.health() });
        let client_infos = self.leader.map_or(Vec::new(), |it| it.client_infos.clone());
        let stored = volume.admin_state();
        let observations = Observations {
            device: volume.device.name(),
            is_closed: volume.super_block.is_closed(),
            has_checksums: volume.super_block.has_checksums(),
            // Only the texts depend on it.
            listening: &[],
            has_snapshots: volume.super_block.has_snapshots(),
            leader: self.leader.ok_or("no leader responds"),
            unservable: None,
            voters: &voters,
            unreachable: &unreachable,
            retained: &evidence.retained,
            shortage: evidence.shortage,
            replica_space: self.leader.map(|it| it.replica_space(volume)).unwrap_or_default(),
            mounts_here: mount.as_slice(),
            exports: &[],
            bad_files: BadFiles::new(self.device, volume, stored.as_ref()),
            stored: stored.unwrap_or_default(),
            mounts_missing: &evidence.mounts_missing,
            health: evidence.health,
            missing: &evidence.missing,
            slowest_read: volume.device.slowest_read(),
            names: Names { client_infos, ..Names::default() },
            clock_ms: self.clock_ms,
        };
        let sample = |it: &Condition| {
            let holds = !it.cases(&observations)?.is_empty();
            Some(([("condition", it.name), ("severity", it.severity.name())], f64::from(holds)))
        };
        let samples: Vec<_> = CONDITIONS.iter().filter_map(sample).collect();
        let samples: Vec<_> = samples.iter().map(|(labels, it)| (&labels[..], *it)).collect();
        page.add(&m::CONDITION, &samples);

        if let Some(leader) = self.leader {
            let labels = Goal::ALL.map(|goal| [("goal", goal.name())]);
            let missed = Goal::ALL.map(|goal| goal.judge(&observations, leader).is_missed().into());
            let samples = labels.iter().map(|labels| &labels[..]).zip(missed);
            page.add(&m::GOAL_MISSED, &Vec::from_iter(samples));
        }
        Ok(())
    }

    /// The servers. If the lease is too long to wait for, one that accepts connections is running.
    fn voters(&self, Volume { device, super_block }: &Volume) -> Result<Vec<ServerSlot>, Failure> {
        let Some(leader) = self.leader else { return Ok(Vec::new()) };
        let (leads, time) = (Slot::new(leader.status.term.slot()), watch_time(super_block));
        let mut voters =
            watch_for(device, super_block, Slots::of(super_block), leads, time.min(WATCH_MAX))?;
        for voter in voters.iter_mut().filter(|it| it.state == SlotState::Down) {
            if time > WATCH_MAX && !self.unreachable.contains(&voter.slot) {
                voter.state = SlotState::Running;
            }
        }
        Ok(voters)
    }
}
