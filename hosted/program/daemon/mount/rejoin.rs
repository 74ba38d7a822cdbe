//! The main thread's part in a rejoin: it builds the next client, and reports what was lost.
//!
//! [`outrider_hosted::mount::rejoin`] decides when the evicted client can be replaced.
//!
//! The leader forgets a client that has said farewell, so other hosts cannot observe a mount that
//! is stuck between two clients. The mount therefore reports that itself, for as long as it lasts.

use super::losses::Losses;
use super::status::Status;
use super::{NodeHandle, setup};
use crate::failure::Failure;
use outrider_core::client::node::{MountConfig, MountState};
use outrider_hal::{Clock, Instant};
use outrider_hosted::mount::{MountNode, NewClient};
use outrider_hosted::platform::clock::BootClock;
use outrider_hosted::sys::fault::{self, IncidentKind};
use outrider_hosted::sys::log;
use outrider_util::command;
use std::path::Path;
use std::time::Duration;

/// Poll interval while the evicted client still has a read in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause after a client could not be built.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A rejoin that takes this long is reported, and again at this interval.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The state of the main thread's part.
#[derive(Default)]
pub(super) struct Rejoiner {
    next: Option<NewClient>,
    retry_at: Instant,
    /// No server has admitted the new client yet.
    is_joining: bool,
    /// When the rejoin in progress is next reported.
    report_at: Option<Instant>,
}

/// The result of a step.
pub(super) enum Progress {
    /// Nothing is due until the status changes, or until this time.
    Waiting(Option<Instant>),
    /// A new client is joining.
    Replaced,
}

impl Rejoiner {
    /// Does what the status calls for. `dir` is the mount point.
    pub(super) fn step(
        &mut self,
        dir: &Path,
        node: &NodeHandle,
        status: Status,
        losses: &mut Losses,
    ) -> Progress {
        if status.state == MountState::Mounted
            && std::mem::take(&mut self.is_joining)
            && let Some(client) = node.with(|client, _| client.client())
        {
            log::notice(&format!("{}: rejoined the volume as client {client}", dir.display()));
        }
        self.report_delay(dir, node, status);
        if !status.will_rejoin {
            return Progress::Waiting(None);
        }
        // The status may predate the last replacement.
        let is_pending = node.with(|client, _| client.rejoin().is_pending(client));
        losses.report_rejoin(dir, node);
        let now = BootClock.now();
        if !is_pending {
            return Progress::Waiting(None);
        }
        // It is built while the evicted client says farewell.
        if self.next.is_none() && self.retry_at <= now {
            match next_client(dir, node) {
                Ok(client) => self.next = Some(client),
                Err(failure) => {
                    fault::report(
                        IncidentKind::Error,
                        &[],
                        &format!("cannot rejoin yet: {}", failure.what),
                    );
                    self.retry_at = now.plus(RETRY_DELAY);
                }
            }
        }
        if self.next.is_none() {
            return Progress::Waiting(Some(self.retry_at));
        }
        MountNode::try_rejoin(node, &mut self.next);
        if self.next.is_some() {
            return Progress::Waiting(status.can_rejoin.then(|| now.plus(POLL_INTERVAL)));
        }
        self.is_joining = true;
        Progress::Replaced
    }

    /// Reports a rejoin that does not end. The main thread gets here every few seconds.
    fn report_delay(&mut self, dir: &Path, node: &NodeHandle, status: Status) {
        let awaits_admission = self.is_joining && status.state == MountState::Joining;
        if !status.will_rejoin && !awaits_admission {
            self.report_at = None;
            return;
        }

        let now = BootClock.now();
        let report_at = self.report_at.get_or_insert(now.plus(REPORT_INTERVAL));
        if now < *report_at {
            return;
        }
        *report_at = now.plus(REPORT_INTERVAL);

        // An incident keeps only the start of a message, and the mount point may be long.
        let awaited = node.with(|client, _| client.rejoin().awaited(client));
        let name = dir.display();
        let message = format!(
            "an evicted mount has not rejoined: {name} waits for {awaited}, and so do all its \
             calls. `{abort}` aborts it",
            abort = command!("umount -f {}", dir)
        );
        fault::report(IncidentKind::Error, &[], &message);
    }
}

/// A client like the node's, with another identity.
fn next_client(dir: &Path, node: &NodeHandle) -> Result<NewClient, Failure> {
    let (limits, config) = node.with(|client, _| (*client.limits(), *client.config()));
    let (nonce, secret) = setup::draw_identity()?;
    let client = NewClient::carve(&limits, &MountConfig { nonce, secret, ..config });
    client.map_err(|error| setup::start_failure(dir, error))
}
