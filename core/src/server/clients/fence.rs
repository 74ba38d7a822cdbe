//! External fence confirmation: a fencing program, the client's watchdog or an operator confirms
//! that an evicted client no longer writes.
//!
//! ```text
//!                  poll_fence()              fenced(true)
//!   Evicted -----------------> being fenced --------------> fenced: Work::Farewell
//!      ^                            |
//!      +--- exponential backoff ----+  fenced(false)
//!
//!   Mounted but disconnected, or any of these -- Fence request --> fenced, evicted first
//! ```
//!
//! # Invariants
//!
//! * Only the reuse of what the client may still write waits for a fence. Metadata is safe and the
//!   volume is served with or without one.
//! * The platform is asked to fence a client only after its eviction is durable, one client at a
//!   time (`fencing`), and only by a leader that may act. At worst, a deposed leader fences a
//!   client that was already evicted.
//! * Only success confirms a fence. After a failure, or a timeout that the platform detects, the
//!   fence is retried with backoff.
//! * Client ids are never reused, so a result is still valid in a later term.
//! * A fence request for a connected client is refused. So is a watchdog's request whose nonce
//!   differs from the record's, even if the id matches. A watchdog repeats its request if the
//!   client was still connected or no answer came. The request is idempotent.

use super::members::{Member, MemberState};
use super::{Asked, Clients};
use crate::format::ClientId;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::Machine;
use crate::format::wire::message::FenceConfirmation;
use crate::mutant::{Mutant, is_active};
use crate::server::Server;
use crate::server::timers::Timer;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest backoff after failed fences.
const RETRY_MAX: Duration = Duration::from_secs(600);

/// A request to the platform to fence a client from the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fence {
    /// The client.
    pub client: ClientId,
    /// The machine that it ran on.
    pub machine: Machine,
    /// Failed attempts in this term.
    pub failures: u16,
}

impl Clients<'_> {
    /// The time of the next fence retry. `None` while a fence is in progress.
    pub(in crate::server) fn next_fence_at(&self) -> Option<Instant> {
        let waits = |member: &&Member| {
            member.state == MemberState::Evicted
                && !member.is_fenced
                && member.fence_at > Instant(0)
        };
        let is_idle = self.fencing.is_none();
        let waiting = self.members.all().iter().filter(|_| is_idle).filter(waits);
        waiting.map(|member| member.fence_at).min()
    }

    /// Stops the timers of retries that are due, however late the platform asks for them.
    pub(in crate::server) fn expire_fence_timers(&mut self, now: Instant) {
        let due = self.members.all_mut().iter_mut().filter(|member| member.fence_at <= now);
        due.for_each(|member| member.fence_at = Instant(0));
    }
}

impl Server<'_> {
    /// Returns the next client to fence. A platform that can fence calls this after each step, and
    /// reports the result with [`fenced`](Self::fenced); no other request is returned until then. A
    /// platform that cannot fence never calls it.
    pub fn poll_fence(&mut self, now: Instant) -> Option<Fence> {
        self.serving()?;
        let Clients { fencing, preempts, members, .. } = &mut self.clients;
        if fencing.is_some() || !self.voter.may_act(now) {
            return None;
        }
        let wants = |member: &&mut Member| {
            member.state == MemberState::Evicted
                && !member.is_fenced
                && member.fence_at <= now
                && !preempts.delays_program(now, member)
        };
        let member = members.all_mut().iter_mut().find(wants)?;
        member.fence_at = Instant(0);
        let (client, machine, failures) = (member.client, member.machine, member.fence_failures);
        self.clients.fencing = Some(client);
        Some(Fence { client, machine, failures })
    }

    /// Reports the result of a fence. `is_fenced` means that the client certainly no longer writes,
    /// and that none of its submitted I/O can still reach the device.
    pub fn fenced(&mut self, now: Instant, client: ClientId, is_fenced: bool) {
        if self.clients.fencing == Some(client) {
            self.clients.fencing = None;
        }
        let is_fenced = is_fenced || is_active(Mutant::FailedFenceAccepted);
        self.log.counters.fences += u64::from(is_fenced);
        let first_pause = self.timers.duration(Timer::Fence);
        let Some(member) = self.clients.members.find(client) else { return };
        if is_fenced {
            member.is_fenced = true;
        } else {
            let pause = first_pause * (1 << u32::from(member.fence_failures.min(6)));
            member.fence_failures = member.fence_failures.saturating_add(1);
            member.fence_at = now.plus(pause.min(RETRY_MAX));
        }
    }

    /// Handles a fence request from an operator or from the client's watchdog. Like a farewell, it
    /// is answered when the release of all the client's resources is durable.
    pub(in crate::server) fn on_fence_request(
        &mut self,
        asked: Asked,
        request: &FenceConfirmation,
    ) {
        let client = request.client;
        let up = self.clients.is_connected(client);
        let member = self.clients.members.find(client);
        if let Err(error) = validate(member.as_deref(), up, request) {
            return self.clients.answer(asked, Err(error));
        }
        let Some(member) = member else { return };
        member.is_fenced = true;
        member.fence_waiter = Some(asked);
        member.discards_journal |= member.is_journal_unreadable && request.nonce.is_none();
        if member.state == MemberState::Mounted {
            self.begin_eviction(client);
        }
    }
}

/// Validates a fence request against the record with that client id. `is_up` means connected.
fn validate(
    recorded: Option<&Member>,
    is_up: bool,
    request: &FenceConfirmation,
) -> Result<(), ErrorCode> {
    match recorded {
        None => Err(ErrorCode::NotFound),
        Some(member) if request.nonce.is_some_and(|nonce| nonce != member.nonce) => {
            Err(ErrorCode::NotFound)
        }
        Some(member) if is_up || member.state == MemberState::Greeting => Err(ErrorCode::Busy),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::validate;
    use crate::format::ClientId;
    use crate::format::wire::ErrorCode;
    use crate::format::wire::greeting::Machine;
    use crate::format::wire::message::FenceConfirmation;
    use crate::server::clients::members::{Member, MemberState};

    #[test]
    fn fence_request_needs_matching_nonce_and_disconnected_client() {
        let client = ClientId(7);
        let member = |member_state| Member::new(client, [3; 16], Machine::default(), member_state);
        let mounted = member(MemberState::Mounted);
        let by = |nonce| FenceConfirmation { client, nonce };
        let (operator, watchdog) = (by(None), by(Some([3; 16])));
        for request in [operator, watchdog] {
            assert_eq!(validate(Some(&mounted), false, &request), Ok(()));
            assert_eq!(validate(Some(&member(MemberState::Evicted)), false, &request), Ok(()));
            assert_eq!(validate(Some(&mounted), true, &request), Err(ErrorCode::Busy));
            let greeting = member(MemberState::Greeting);
            assert_eq!(validate(Some(&greeting), false, &request), Err(ErrorCode::Busy));
            // A repeated request, after the first one was completed.
            assert_eq!(validate(None, false, &request), Err(ErrorCode::NotFound));
        }
        // The id belongs to another client, from an older state of the volume.
        for up in [false, true] {
            let found = validate(Some(&mounted), up, &by(Some([4; 16])));
            assert_eq!(found, Err(ErrorCode::NotFound));
        }
    }
}
