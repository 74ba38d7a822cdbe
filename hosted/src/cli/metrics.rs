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

use super::output;
use crate::admin::connection::{self, Target};
use crate::admin::leader_status::Answer;
use crate::failure::Failure;
use crate::volume::device::Image;
use clap::Args;
pub(crate) use mount_metrics::Told;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::ClientStatusRecord;
use outrider_hosted::mount::metrics_address;
use page::Page;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

/// Show what a volume and a mount do, as Prometheus reads it.
///
/// For a path in a mount: what that mount has done, and how long it took; for a device, and for a
/// path too: what the leader says of the volume. Without --listen it is printed once, as the node
/// exporter's textfile collector takes it.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Serve it at http://ADDRESS:PORT/metrics, until interrupted. A port alone is one of this host
    /// that no other reaches.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// A path in a mount, or the block device or file of a volume.
    pub(super) path: PathBuf,
}

pub(crate) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    metrics_address(text).ok_or_else(|| "give an address and a port, or a port".to_owned())
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let Some(at) = options.listen else { return output::put(&look(&options.path)?) };
    // What can't be told of now is no page to serve.
    look(&options.path)?;
    crate::daemon::metrics_http::run(&crate::daemon::metrics_http::listen(at)?, || {
        look(&options.path)
    });
    Ok(())
}

/// What is served by a mount or a server of itself. It has the address from the start, so that one
/// that is taken is told of before anything is done.
pub(crate) struct Beside(TcpListener);

impl Beside {
    pub(crate) fn listen(at: SocketAddr) -> Result<Beside, Failure> {
        crate::daemon::metrics_http::listen(at).map(Beside)
    }

    /// Serves as long as the process lives: what the leader says, and what the mount does.
    pub(crate) fn serve(
        self,
        device: PathBuf,
        mount: impl Fn() -> Option<Told> + Send + 'static,
    ) -> io::Result<()> {
        let serve = move || {
            crate::daemon::metrics_http::run(&self.0, || metrics(&device, mount().as_ref()))
        };
        thread::Builder::new().name("metrics".to_owned()).spawn(serve).map(drop)
    }
}

fn look(path: &Path) -> Result<Vec<u8>, Failure> {
    let target = Target::find(path)?;
    let mount = target.mounted.as_deref().map(Told::ask).transpose()?;
    metrics(&target.device, mount.as_ref())
}

fn metrics(device: &Path, mount: Option<&Told>) -> Result<Vec<u8>, Failure> {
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
