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
//!   time ([`Fencing`]), and only by a leader that may act. At worst, a deposed leader fences a
//!   client that was already evicted.
//! * Only success confirms a fence. After a failure, or a timeout that the platform detects, the
//!   fence is retried with backoff.
//! * Client ids are never reused, so a result is still valid in a later term.
//! * A fence request for a connected client is refused. So is a watchdog's request whose nonce
//!   differs from the record's, even if the id matches. A watchdog repeats its request if the
//!   client was still connected or no answer came. The request is idempotent.

use super::Clients;
use super::members::{Eviction, Member, MemberState, Members};
use super::preempts::Preempts;
use crate::format::ClientId;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::Machine;
use crate::format::wire::message::FenceConfirmation;
use crate::mutant;
use crate::node::Next;
use crate::server::asked::Asked;
use crate::server::log::Log;
use core::time::Duration;
use outrider_hal::Instant;

/// The backoff after the first failed fence.
const RETRY_MIN: Duration = Duration::from_secs(10);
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
    /// Handles a fence request from an operator or from the client's watchdog. Like a farewell, it
    /// is answered when the release of all the client's resources is durable. Returns whether
    /// the client must be evicted first.
    pub(in crate::server) fn on_fence_request(
        &mut self,
        asked: Asked,
        request: &FenceConfirmation,
    ) -> bool {
        let client = request.client;
        let up = self.is_connected(client);
        let member = self.members.find(client);
        if let Err(error) = validate(member.as_deref(), up, request) {
            self.answer(asked, Err(error));
            return false;
        }
        let Some(member) = member else { return false };
        member.is_fenced = true;
        member.fence_waiter = Some(asked);
        member.discards_journal |= member.is_journal_unreadable && request.nonce.is_none();
        member.is_mounted()
    }
}

/// The platform's fences. One may outlast its term.
#[derive(Debug, Default)]
pub(in crate::server) struct Fencing {
    /// The client that the platform is fencing, until the platform reports the result.
    client: Option<ClientId>,
}

impl Fencing {
    /// Returns the next client to fence, unless a fence is in progress.
    pub(in crate::server) fn poll(
        &mut self,
        now: Instant,
        preempts: &Preempts,
        members: &Members<'_>,
    ) -> Option<Fence> {
        if self.client.is_some() {
            return None;
        }
        let fence = unfenced(members).find_map(|(member, eviction)| {
            let is_due = eviction.fence_at <= now && !preempts.delays_program(now, eviction);
            let Member { client, machine, .. } = *member;
            is_due.then_some(Fence { client, machine, failures: eviction.fence_failures })
        })?;
        self.client = Some(fence.client);
        Some(fence)
    }

    /// Handles the platform's result.
    pub(in crate::server) fn on_result(
        &mut self,
        now: Instant,
        client: ClientId,
        is_fenced: bool,
        members: &mut Members<'_>,
        log: &mut Log<'_>,
    ) {
        if self.client == Some(client) {
            self.client = None;
        }
        mutant!(FailedFenceAccepted => let is_fenced = true);
        log.counters.fences += u64::from(is_fenced);
        let Some(member) = members.find(client) else { return };
        if is_fenced {
            member.is_fenced = true;
        } else if let Some(eviction) = member.eviction_mut() {
            let pause = RETRY_MIN * (1 << u32::from(eviction.fence_failures.min(6)));
            eviction.fence_failures = eviction.fence_failures.saturating_add(1);
            eviction.fence_at = now.plus(pause.min(RETRY_MAX));
        }
    }
}

/// The end of the next backoff. The platform asks for a fence after each step.
pub(in crate::server) fn next_retry(now: Instant, members: &Members<'_>) -> Next {
    unfenced(members).map(|(_, eviction)| eviction.fence_at).filter(|at| *at > now).min().into()
}

/// The evicted clients that may still write.
fn unfenced<'a>(members: &'a Members<'_>) -> impl Iterator<Item = (&'a Member, &'a Eviction)> {
    let waiting = members.all().iter().filter(|member| member.awaits_fence());
    waiting.filter_map(|member| Some((member, member.eviction()?)))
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
        let mounted = member(MemberState::MOUNTED);
        let by = |nonce| FenceConfirmation { client, nonce };
        let (operator, watchdog) = (by(None), by(Some([3; 16])));
        for request in [operator, watchdog] {
            assert_eq!(validate(Some(&mounted), false, &request), Ok(()));
            assert_eq!(
                validate(Some(&member(MemberState::Evicted(Default::default()))), false, &request),
                Ok(())
            );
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
