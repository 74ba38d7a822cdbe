//! The mount's reports of bad file data, which the leader [lists](crate::format::bad_data).
//!
//! # Invariants
//!
//! * A range is reported until a leader has answered that it is done with it.
//! * Reports that are due precede the farewell. A leader that refuses them delays no unmount.

use super::Lifecycle;
use super::conditions::Conditions;
use crate::client::fs::Fs;
use crate::format::bad_data::BadRange;
use crate::format::wire::ErrorCode;
use crate::mutant;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// The delay after a report that the leader could not record.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The state of the reports.
#[derive(Default)]
pub(super) struct BadDataReports {
    /// The range of the last request. The session takes one at a time.
    sent: Option<BadRange>,
    not_before: Instant,
}

impl BadDataReports {
    /// Sends the next report, if one is due. `request` returns whether the session has taken it.
    pub(super) fn send(
        &mut self,
        now: Instant,
        mount: Conditions,
        fs: &Fs<'_>,
        request: impl FnOnce(BadRange) -> bool,
    ) -> Next {
        mutant!(BadDataNotReported => return Next::Idle);
        let may_report = matches!(mount.lifecycle, Lifecycle::Mounted | Lifecycle::Leaving);
        let Some(range) = fs.bad_data.first().filter(|_| may_report) else { return Next::Idle };
        if now < self.not_before {
            return Next::At(self.not_before);
        }
        if request(range) {
            self.sent = Some(range);
        }
        Next::Idle
    }

    /// Handles the leader's answer.
    pub(super) fn on_answer(
        &mut self,
        now: Instant,
        result: Result<(), ErrorCode>,
        fs: &mut Fs<'_>,
    ) {
        match (self.sent.take(), result) {
            // An extent that lies outside the volume is a fault of the metadata.
            (Some(range), Ok(()) | Err(ErrorCode::Invalid)) => {
                fs.bad_data.remove(&range);
                fs.known_bad_data.on_reported(range);
            }
            (None, _) | (_, Err(_)) => self.not_before = now.plus(RETRY_DELAY),
        }
    }
}
