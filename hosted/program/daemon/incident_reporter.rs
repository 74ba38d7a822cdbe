//! The thread that takes the incidents of a mount or a server to the leader.
//!
//! It uses an admin connection, because a mount that has withdrawn or was evicted has no session,
//! and a standby never has one. A host that has lost its device cannot read the quorum blocks, so a
//! mount's reporter asks the leader that the mount is connected to, and a server's tries the other
//! servers.
//!
//! # Invariants
//!
//! * An incident is repeated until a leader has it.
//! * A fault that goes on costs the leader one write of the health block in each [`PAUSE`].

use crate::admin::connection::{self, VerifiedLeader};
use crate::admin::incidents;
use crate::volume::device::DeviceReader;
use outrider_core::format::super_block::Super;
use outrider_core::quorum::Leader;
use outrider_hosted::sys::fault::OUTBOX;
use outrider_hosted::sys::log;
use std::io;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

/// The time between two reports, unless the second is a loss.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause after a failure doubles between these bounds.
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The longest delay of an exit or a reload.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the thread. `connected` returns a leader to try without reading the device, if any.
pub(crate) fn start(
    device: &Path,
    volume: &Super,
    connected: impl Fn() -> Option<Leader> + Send + 'static,
) -> io::Result<()> {
    let reporter = Reporter { device: std::path::absolute(device)?, volume: *volume };
    thread::Builder::new().name("incidents".to_owned()).spawn(move || reporter.run(&connected))?;
    Ok(())
}

/// Waits a while for the leader to get all incidents. Returns whether a loss is left.
pub(crate) fn has_unreported_loss() -> bool {
    OUTBOX.flush(FLUSH_TIMEOUT).iter().any(|incident| incident.is_loss())
}

/// Called before the process exits.
pub(crate) fn finish() {
    if has_unreported_loss() || OUTBOX.has_loss() {
        log::warn("no leader has recorded the loss above, so outrider status will not show it");
    }
}

struct Reporter {
    device: PathBuf,
    volume: Super,
}

impl Reporter {
    fn run(&self, connected: &dyn Fn() -> Option<Leader>) {
        let mut retry = RETRY_MIN;
        loop {
            let incident = OUTBOX.next();
            let leader =
                connected().map(VerifiedLeader::of_session).map_or_else(|| self.find(), Ok);
            let request = incidents::report_request(&incident);
            let sent = leader.and_then(|leader| incidents::send(&self.volume, &leader, &request));

            if sent == Ok(Ok(())) {
                OUTBOX.on_sent();
                retry = RETRY_MIN;
                OUTBOX.pause(if OUTBOX.has_loss() { RETRY_MIN } else { PAUSE });
            } else {
                tracing::debug!(target: "net", ?sent, "an incident is not reported yet");
                thread::sleep(RETRY_MIN);
                OUTBOX.pause(retry);
                retry = RETRY_MAX.min(2 * retry);
            }
        }
    }

    /// The leader that the quorum blocks name.
    fn find(&self) -> Result<VerifiedLeader, String> {
        let reader = DeviceReader::open(&self.device).map_err(|failure| failure.what)?;
        let leader = connection::leader(&reader, &self.volume).map_err(|failure| failure.what)?;
        connection::verify_leader(&reader, &self.volume, &leader.ok_or("there is no leader")?)
    }
}
