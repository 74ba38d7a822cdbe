//! Metrics of a volume and of a mount, in Prometheus' text format.
//!
//! # Invariants
//!
//! * An unresponsive leader is reported as `outrider_up 0`; the mount's metrics are still included.
//! * Names that users choose appear only as label values, which the format quotes.

pub(crate) mod definitions;
mod mount_metrics;
mod page;
mod quota_metrics;

use crate::admin::bad_blocks::BadBlockList;
use crate::admin::connection::{self, Target};
use crate::admin::leader_status::LeaderStatus;
use crate::admin::reachability::unreachable;
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::exclusive::in_use::QuorumBlocks;
use definitions as m;
pub(crate) use mount_metrics::MountMetrics;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{State, parse};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{ClientStatusRecord, Health};
use page::Page;
use std::path::Path;
use std::time::Duration;

/// Renders the metrics of the volume at `path`, and of the mount if `path` is in one.
pub(crate) fn collect(path: &Path) -> Result<Vec<u8>, Failure> {
    let target = Target::find(path)?;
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
    servers(&mut page, &found, &QuorumBlocks::read(&reader)?);
    let accounts = mount.and_then(|mount| mount.accounts.as_ref());
    let accounts = accounts.filter(|_| found.has_quotas() && answer.is_some());
    if let Some(listing) = accounts.and_then(|list| list()) {
        quota_metrics::show(&mut page, &listing);
    }
    if let Some(answer) = answer {
        volume(&mut page, &found, &answer);
        answer.health.iter().for_each(|report| health(&mut page, &answer, report));
        answer.bad_blocks.iter().for_each(|list| bad_blocks(&mut page, list));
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
fn volume(page: &mut Page, found: &Super, answer: &LeaderStatus) {
    let LeaderStatus { status, space, clients, waits, .. } = answer;
    page.add(&m::VOLUME_BYTES, &[(&[], bytes(found.blocks()))]);
    page.add(&m::FREE_BYTES, &[(&[], bytes(space.blocks_free))]);
    page.add(&m::QUARANTINED_BYTES, &[(&[], bytes(status.blocks_quarantined))]);
    page.add(&m::COMMITS_TOTAL, &[(&[], float(status.commit.0))]);
    page.add(&m::LEADER_SECONDS, &[(&[], Duration::from_millis(status.leading_ms).as_secs_f64())]);
    let count = |is: fn(&ClientStatusRecord) -> bool| {
        float(clients.iter().filter(|client| is(client)).count() as u64)
    };
    page.add(
        &m::MOUNTS,
        &[
            (
                &[("state", "connected")],
                count(|client| client.is_connected() && !client.is_evicted()),
            ),
            (
                &[("state", "silent")],
                count(|client| !client.is_connected() && !client.is_evicted()),
            ),
            (&[("state", "cut_off")], count(ClientStatusRecord::is_evicted)),
        ],
    );
    page.add(&m::LOCKS, &[(&[], f64::from(status.locks))]);
    page.add(&m::LOCK_WAITS, &[(&[], f64::from(status.lock_waiters))]);
    page.add(&m::DATA_WAITERS, &[(&[], f64::from(status.data_waiters))]);
    page.add(
        &m::LONGEST_DATA_WAIT_SECONDS,
        &[(&[], Duration::from_millis(status.data_wait_ms.into()).as_secs_f64())],
    );
    let longest = waits.iter().map(|wait| wait.waits_ms.get()).max().unwrap_or(0);
    page.add(
        &m::LONGEST_LOCK_WAIT_SECONDS,
        &[(&[], Duration::from_millis(longest.into()).as_secs_f64())],
    );
}

/// Adds the number of servers that should be running and accept no connection.
fn servers(page: &mut Page, found: &Super, blocks: &QuorumBlocks) {
    let started = blocks.iter().filter_map(|(slot, block)| {
        let record = parse(block, &found.volume(), QUORUM_BLKNO, slot).ok()??;
        let at = found.voter(slot.number())?;
        (record.state != State::Stopped).then_some((slot, at))
    });
    page.add(&m::UNREACHABLE_SERVERS, &[(&[], float(unreachable(started).len() as u64))]);
}

/// Adds the metrics of the leader's health.
fn health(page: &mut Page, answer: &LeaderStatus, health: &Health) {
    let courtesy = answer.clients.iter().filter(|client| answer.is_courtesy(client));
    page.add(&m::COURTESY_MOUNTS, &[(&[], float(courtesy.count() as u64))]);
    page.add(&m::EVICTIONS_TOTAL, &[(&[], float(health.evictions))]);
    page.add(&m::LEADER_LINK_DOWN, &[(&[], u8::from(health.is_link_down).into())]);
    page.add(&m::FROZEN, &[(&[], u8::from(health.frozen_ms > 0).into())]);
}

/// Adds the metrics of the leader's list of bad blocks.
fn bad_blocks(page: &mut Page, list: &BadBlockList) {
    let summary = &list.summary;
    page.add(
        &m::BAD_BLOCKS,
        &[
            (&[("state", "lost")], summary.lost.get().into()),
            (&[("state", "recoverable")], summary.recoverable.get().into()),
        ],
    );
    page.add(&m::BAD_BLOCKS_FOUND_TOTAL, &[(&[], float(summary.found.get()))]);
    page.add(&m::BAD_BLOCKS_HEALED_TOTAL, &[(&[], float(summary.healed.get()))]);
    if let Some(ms) = list.scrubbed_ms() {
        page.add(&m::SCRUB_TIMESTAMP_SECONDS, &[(&[], Duration::from_millis(ms).as_secs_f64())]);
        page.add(&m::SCRUB_ERRORS, &[(&[], summary.scrub_findings.get().into())]);
    }
}
