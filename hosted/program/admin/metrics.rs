//! Metrics of a volume and of a mount, in Prometheus' text format.
//!
//! # Invariants
//!
//! * An unresponsive leader is reported as `outrider_up 0`; the mount's metrics are still included.
//! * Names that users choose appear only as label values, which the format quotes.

mod condition_metrics;
pub(crate) mod export_metrics;
mod mount_metrics;
mod page;
mod quota_metrics;
mod replica_metrics;

use crate::admin::connection::{self, Target};
use crate::admin::leader_status::LeaderStatus;
use crate::admin::reachability::unreachable;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::replica::find_unless_volume;
use condition_metrics::Scrape;
pub(crate) use mount_metrics::MountMetrics;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{Slot, State, parse};
use outrider_core::format::super_block::Super;
use outrider_core::metrics::{
    ClientCounts, IncidentSummary, LeaderMetrics, SnapshotSummary, Value, definitions as m,
};
use outrider_hosted::sys::host::clock_ms;
use page::Page;
use std::path::Path;
use std::time::Duration;

/// Renders the metrics of the volume at `path`, and of the mount if `path` is in one; or those
/// of a replica.
pub(crate) fn collect(path: &Path) -> Result<Vec<u8>, Failure> {
    let target = Target::find(path)?;
    if target.mounted.is_none()
        && let Ok(Some(replica)) = find_unless_volume(path)
    {
        return Ok(replica_metrics::render(path, &replica));
    }

    let mount = target.mounted.as_deref().map(MountMetrics::query).transpose()?;
    render(&target.device, mount.as_ref())
}

/// Renders the metrics of the volume on `device`, and those of `mount`.
pub(crate) fn render(device: &Path, mount: Option<&MountMetrics>) -> Result<Vec<u8>, Failure> {
    let reader = DeviceReader::open(device)?;
    let found = reader.volume()?;
    let mut page = Page::new(&found);
    let leader = connection::leader(&reader, &found)?;
    let proven = leader.and_then(|leader| connection::verify_leader(&reader, &found, &leader).ok());
    let answer = proven.and_then(|leader| LeaderStatus::query(&found, &leader).ok());
    let up = f64::from(u8::from(answer.is_some()));
    page.add(&m::UP, &[(&[], up)]);
    page.add(&m::DEVICE_READ_SECONDS, &[(&[], reader.slowest_read().as_secs_f64())]);
    let clock_ms = clock_ms();
    let unreachable = unreachable_servers(&found, &QuorumBlocks::read(&reader)?);
    page.add(&m::UNREACHABLE_SERVERS, &[(&[], float(unreachable.len() as u64))]);
    let scrape =
        Scrape { device, leader: answer.as_ref(), clock_ms, unreachable: &unreachable, mount };
    let on_device = Volume { device: reader, super_block: found };
    scrape.show_conditions(&mut page, &on_device)?;
    let accounts = mount.and_then(|mount| mount.accounts.as_ref());
    let accounts = accounts.filter(|_| found.has_quotas() && answer.is_some());
    if let Some(listing) = accounts.and_then(|list| list()) {
        quota_metrics::show(&mut page, &listing);
    }
    if let Some(mut answer) = answer {
        // A leader knows only the scrubs of its own time.
        if answer.bad_blocks.scrubbed_ms().is_none()
            && let Ok(stored) = on_device.admin_state()
        {
            answer.bad_blocks.summary.scrub_finished_ms = stored.scrubbed_ms.into();
        }
        volume(&mut page, &answer);
    }
    if let Some(mount) = mount {
        mount.show(&mut page);
    }
    Ok(page.text())
}

#[expect(clippy::cast_precision_loss, reason = "the format's numbers are floats")]
fn float(number: u64) -> f64 {
    number as f64
}

fn bytes(blocks: u64) -> f64 {
    float(blocks) * BLOCK_BYTES as f64
}

/// Adds the metrics that the leader reports.
fn volume(page: &mut Page, answer: &LeaderStatus) {
    let stored = answer.stored_health.as_ref().ok();
    let metrics = LeaderMetrics {
        status: answer.status,
        space: answer.space,
        clients: ClientCounts::of(answer.clients.iter().copied(), &answer.health),
        lock_wait_ms: answer.waits.iter().map(|wait| wait.waits_ms.get()).max().unwrap_or(0),
        health: answer.health,
        bad_blocks: answer.bad_blocks.summary,
        snapshots: answer.snapshots.as_deref().ok().map(|all| SnapshotSummary::new(all, stored)),
        incidents: stored.map(|stored| IncidentSummary::from(&stored.incidents)),
    };
    let convert = |value: &Value| match *value {
        Value::Count(count) => float(count),
        Value::Millis(ms) => Duration::from_millis(ms).as_secs_f64(),
    };
    metrics.emit(&mut |family, samples| {
        let samples = samples.iter().map(|(label, it)| (label.as_slice(), convert(it)));
        page.add(family, &Vec::from_iter(samples));
    });
}

/// The servers that should be running and accept no connection.
fn unreachable_servers(found: &Super, blocks: &QuorumBlocks) -> Vec<Slot> {
    let started = blocks.iter().filter_map(|(slot, block)| {
        let record = parse(block, &found.volume(), QUORUM_BLKNO, slot).ok()??;
        let at = found.voter(slot.number())?;
        (record.state != State::Stopped).then_some((slot, at))
    });
    unreachable(started)
}
