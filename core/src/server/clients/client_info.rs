//! What people call the mounts, for reports: each tells it once it is welcomed, and every minute.
//!
//! # Invariants
//!
//! * Nothing is decided by it, and nothing waits for it.
//! * There is room for a card of each client with a record. One that has left gives its place up
//!   when that is needed.
//!
//! What this module deliberately doesn't know: what the texts mean.

use super::members::Members;
use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;
use crate::format::wire::message::{CARDS_MAX, Card, CardList, Outcome, ServerAnswer};
use crate::net::{SessionId, Ticket};
use crate::server::Server;
use heapless::Vec;
use outrider_hal::Instant;
use zerocopy::FromZeros;

/// A card, and when it came; of nobody if its client is 0.
#[derive(Clone, Copy)]
struct Kept {
    card: Card,
    heard_at: Instant,
}

/// The cards of this term.
pub(in crate::server) struct Cards<'m>(&'m mut [Kept]);

impl<'m> Cards<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        clients: u32,
    ) -> Result<Cards<'m>, ArenaFull> {
        let none = Kept { card: Card::new_zeroed(), heard_at: Instant(0) };
        Ok(Cards(arena.slice(clients, |_| none)?))
    }

    /// The term is over.
    pub(in crate::server) fn reset(&mut self) {
        self.0.iter_mut().for_each(|kept| kept.card.client = 0.into());
    }

    /// Keeps a client's card, in the place of its last one, or of somebody's who isn't there any
    /// more.
    pub(in crate::server) fn keep(
        &mut self,
        now: Instant,
        client: ClientId,
        card: &Card,
        members: &Members<'_>,
    ) {
        let is_there = |kept: &Kept| {
            members.all().iter().any(|member| member.client.0 == kept.card.client.get())
        };
        let own = self.0.iter().position(|kept| kept.card.client.get() == client.0);
        let place = own.or_else(|| self.0.iter().position(|kept| !is_there(kept)));
        if let Some(place) = place {
            self.0[place] = Kept { card: Card { client: client.into(), ..*card }, heard_at: now };
        }
    }

    /// A client's card, with what its clock says now.
    fn find(&self, now: Instant, client: ClientId) -> Option<Card> {
        let kept = self.0.iter().find(|kept| kept.card.client.get() == client.0)?;
        Some(kept.card.after(now.since(kept.heard_at)))
    }
}

impl Server<'_> {
    /// Answers what people call the mounts, from this client on.
    pub(in crate::server) fn report_cards(
        &mut self,
        now: Instant,
        session: SessionId,
        ticket: Ticket,
        from: ClientId,
    ) {
        let (mut list, mut from) = (Vec::<_, CARDS_MAX>::new(), from);
        if from.0 == 0 {
            // The leader's own entry, which carries its version.
            list.extend([Card::new(b"", b"", 0)]);
        }
        while let Some(member) = self.next_member(from) {
            if let Some(card) = self.office.cards.find(now, member.client)
                && list.push(card).is_err()
            {
                break;
            }
            from = member.client.next();
        }
        let list = CardList::new(&list).expect("of our own making");
        let _ = self.sessions.answer(session, ticket, &Outcome::Done(ServerAnswer::Cards(list)));
    }
}
