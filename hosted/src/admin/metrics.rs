//! `outrider metrics`: what a volume and a mount do, in Prometheus' text format. Mounts and servers
//! serve the same of themselves.
//!
//! # Invariants
//!
//! * That no leader answers is a metric as well, and hides none of the mount's.
//! * What others call something is the value of a label, which the format quotes.
//!
//! What this module deliberately doesn't know: what is worth an alert.

mod mount_metrics;
mod page;

use crate::admin::connection::{self, Target};
use crate::admin::leader_status::Answer;
use crate::failure::Failure;
use crate::volume::device::Image;
pub(crate) use mount_metrics::Told;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::ClientStatusRecord;
use page::Page;
use std::path::Path;
use std::time::Duration;

/// Renders the metrics of the volume at `path`, and of the mount if `path` is in one.
pub(crate) fn collect(path: &Path) -> Result<Vec<u8>, Failure> {
    let target = Target::find(path)?;
    let mount = target.mounted.as_deref().map(Told::ask).transpose()?;
    render(&target.device, mount.as_ref())
}

/// Renders the metrics of the volume on `device`, and those of `mount`.
pub(crate) fn render(device: &Path, mount: Option<&Told>) -> Result<Vec<u8>, Failure> {
    let image = Image::open(device)?;
    let found = image.volume()?;
    let mut page = Page::new(&found);
    let leader = connection::leader(&image, &found)?;
    let proven = leader.and_then(|leader| connection::prove(&image, &found, &leader).ok());
    let answer = proven.and_then(|leader| Answer::ask(&found, &leader).ok());
    let up = f64::from(u8::from(answer.is_some()));
    page.gauge("outrider_up", "Whether a leader answers", &[(&[], up)]);
    page.gauge(
        "outrider_device_read_seconds",
        "The longest that the device took for one of the blocks read for this page",
        &[(&[], image.slowest_read().as_secs_f64())],
    );
    if let Some(answer) = answer {
        volume(&mut page, &found, &answer);
    }
    if let Some(told) = mount {
        told.show(&mut page);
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

/// What the leader says.
fn volume(page: &mut Page, found: &Super, answer: &Answer) {
    let Answer { status, space, clients, waits, .. } = answer;
    page.gauge("outrider_volume_bytes", "Size of the volume", &[(&[], bytes(found.blocks()))]);
    page.gauge(
        "outrider_free_bytes",
        "Space that files can have",
        &[(&[], bytes(space.blocks_free))],
    );
    page.gauge(
        "outrider_quarantined_bytes",
        "Space kept back until a mount that was cut off is known to be gone",
        &[(&[], bytes(status.blocks_quarantined))],
    );
    page.counter(
        "outrider_commits_total",
        "Commits since the volume was made",
        &[(&[], float(status.commit.0))],
    );
    page.gauge(
        "outrider_leader_seconds",
        "For how long the leader has led",
        &[(&[], Duration::from_millis(status.leading_ms).as_secs_f64())],
    );
    let count = |is: fn(&ClientStatusRecord) -> bool| {
        float(clients.iter().filter(|client| is(client)).count() as u64)
    };
    page.gauge(
        "outrider_mounts",
        "Mounts with a record, by how they stand",
        &[
            (&[("state", "connected")], count(|client| client.is_connected() && !client.is_out())),
            (&[("state", "silent")], count(|client| !client.is_connected() && !client.is_out())),
            (&[("state", "cut_off")], count(ClientStatusRecord::is_out)),
        ],
    );
    page.gauge("outrider_locks", "Locks held by mounts", &[(&[], f64::from(status.locks))]);
    page.gauge(
        "outrider_lock_waits",
        "Requests that wait for a lock",
        &[(&[], f64::from(status.lock_waiters))],
    );
    let longest = waits.iter().map(|wait| wait.waits_ms.get()).max().unwrap_or(0);
    page.gauge(
        "outrider_longest_lock_wait_seconds",
        "For how long the first of them has waited",
        &[(&[], Duration::from_millis(longest.into()).as_secs_f64())],
    );
}
