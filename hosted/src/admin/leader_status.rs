//! The leader's status report: its state, its clients and the waiting lock requests.
//!
//! # Invariants
//!
//! * Every request has a timeout, so a query ends within seconds whatever the leader does.

use crate::admin::connection::{Asking, Proven};
use outrider_core::format::ClientId;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::FEATURE_CARDS;
use outrider_core::format::wire::message::{
    Card, ClientRequest, ClientStatusRecord, LockWaitRecord, ServerAnswer, Statfs, Status,
};
use outrider_hosted::platform::memory::Passing;

/// Maximum number of waiting lock requests to fetch.
const WAITS_MAX: usize = 256;

/// The leader's full status.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    pub(crate) status: Status,
    pub(crate) space: Statfs,
    /// Ordered by client ID.
    pub(crate) clients: Vec<ClientStatusRecord>,
    pub(crate) waits: Vec<LockWaitRecord>,
    /// The client information that the leader has received. Client ID 0 is the leader itself.
    pub(crate) cards: Vec<Card>,
}

impl Answer {
    pub(crate) fn ask(volume: &Super, leader: &Proven) -> Result<Answer, String> {
        let mut memory = Passing::default();
        let mut connection = Asking::connect(&mut memory, volume, leader)?;
        let status = connection.question(&ClientRequest::Status, |answer| match answer {
            ServerAnswer::Status(status) => Some(*status),
            _ => None,
        })?;
        let space = connection.space()?;
        let (mut clients, mut waits) = (Vec::<ClientStatusRecord>::new(), Vec::new());
        loop {
            let from = clients.last().map_or(0, |last| last.client.get().saturating_add(1));
            let request = ClientRequest::Clients(ClientId(from));
            let more = connection.question(&request, |answer| match answer {
                ServerAnswer::Clients(list) => Some(list.records().to_vec()),
                _ => None,
            })?;
            if more.is_empty() || more[0].client.get() < from {
                break;
            }
            clients.extend(more);
        }
        while waits.len() < WAITS_MAX {
            let request = ClientRequest::Waits(waits.len() as u64);
            let more = connection.question(&request, |answer| match answer {
                ServerAnswer::Waits(list) => Some(list.records().to_vec()),
                _ => None,
            })?;
            if more.is_empty() {
                break;
            }
            waits.extend(more);
        }
        let cards = cards(&mut connection)?;
        Ok(Answer { status, space, clients, waits, cards })
    }
}

/// Fetches all client information. The connection must have completed a request before, so that the
/// leader's protocol features are known.
pub(crate) fn cards(connection: &mut Asking<'_>) -> Result<Vec<Card>, String> {
    let mut cards = Vec::<Card>::new();
    while connection.has(FEATURE_CARDS) {
        let from = cards.last().map_or(0, |last| last.client.get().saturating_add(1));
        let request = ClientRequest::Cards(ClientId(from));
        let more = connection.question(&request, |answer| match answer {
            ServerAnswer::Cards(list) => Some(list.cards().to_vec()),
            _ => None,
        })?;
        if more.is_empty() || more[0].client.get() < from {
            break;
        }
        cards.extend(more);
    }
    Ok(cards)
}
