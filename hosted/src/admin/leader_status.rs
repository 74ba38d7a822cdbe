//! All that the leader says of itself, of its mounts, and of who waits for whom.
//!
//! # Invariants
//!
//! * It ends within seconds, whatever the leader does.
//!
//! What this module deliberately doesn't know: what it means.

use crate::admin::connection::{Asking, Proven};
use outrider_core::format::ClientId;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::FEATURE_CARDS;
use outrider_core::format::wire::message::{
    Card, ClientRequest, ClientStatusRecord, LockWaitRecord, ServerAnswer, Statfs, Status,
};
use outrider_hosted::platform::memory::Passing;

/// Waiting requests that are asked for.
const WAITS_MAX: usize = 256;

/// All that the leader says.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    pub(crate) status: Status,
    pub(crate) space: Statfs,
    /// In the order of their numbers.
    pub(crate) clients: Vec<ClientStatusRecord>,
    pub(crate) waits: Vec<LockWaitRecord>,
    /// What people call the mounts, as far as these and the leader tell.
    pub(crate) cards: Vec<Card>,
}

impl Answer {
    pub(crate) fn ask(volume: &Super, leader: &Proven) -> Result<Answer, String> {
        let mut memory = Passing::default();
        let mut asking = Asking::connect(&mut memory, volume, leader)?;
        let status = asking.question(&ClientRequest::Status, |answer| match answer {
            ServerAnswer::Status(status) => Some(*status),
            _ => None,
        })?;
        let space = asking.space()?;
        let (mut clients, mut waits) = (Vec::<ClientStatusRecord>::new(), Vec::new());
        loop {
            let from = clients.last().map_or(0, |last| last.client.get().saturating_add(1));
            let request = ClientRequest::Clients(ClientId(from));
            let more = asking.question(&request, |answer| match answer {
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
            let more = asking.question(&request, |answer| match answer {
                ServerAnswer::Waits(list) => Some(list.records().to_vec()),
                _ => None,
            })?;
            if more.is_empty() {
                break;
            }
            waits.extend(more);
        }
        let cards = cards(&mut asking)?;
        Ok(Answer { status, space, clients, waits, cards })
    }
}

/// What people call the mounts. Something else was asked before.
pub(crate) fn cards(asking: &mut Asking<'_>) -> Result<Vec<Card>, String> {
    let mut cards = Vec::<Card>::new();
    while asking.has(FEATURE_CARDS) {
        let from = cards.last().map_or(0, |last| last.client.get().saturating_add(1));
        let request = ClientRequest::Cards(ClientId(from));
        let more = asking.question(&request, |answer| match answer {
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
