//! Client information for status reports: host name, mount point and wall clock.
//!
//! It is only displayed; no decision depends on it.

use super::super::{Malformed, whole};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::record;
use core::time::Duration;
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

record! {
    /// Client information for status reports. Each string ends at its first NUL or at the end of
    /// its field.
    pub struct Card [256] {
        /// The client ID; zero when a client sends its own information.
        client: U64,
        /// The host's wall clock in milliseconds since the Unix epoch; zero if it has none.
        clock_ms: U64,
        /// The host name.
        host: [u8; 64],
        /// The mount point. If the path is too long, its tail is kept.
        at: [u8; 176],
    }
}

/// Maximum number of entries in a [`CardList`].
pub const CARDS_MAX: usize = 16;

impl Card {
    /// Builds the information that a client sends about itself.
    #[must_use]
    pub fn new(host: &[u8], at: &[u8], clock_ms: u64) -> Card {
        let mut card =
            Card { client: 0.into(), clock_ms: clock_ms.into(), host: [0; 64], at: [0; 176] };
        let host = &host[..host.len().min(card.host.len())];
        card.host[..host.len()].copy_from_slice(host);
        let at = &at[at.len().saturating_sub(card.at.len())..];
        card.at[..at.len()].copy_from_slice(at);
        card
    }

    /// Returns a copy with the clock advanced by `since`.
    #[must_use]
    pub fn after(&self, since: Duration) -> Card {
        let since = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        let clock_ms = match self.clock_ms.get() {
            0 => 0,
            then => then.saturating_add(since),
        };
        Card { clock_ms: clock_ms.into(), ..*self }
    }

    /// The host name as the client sent it.
    #[must_use]
    pub fn host(&self) -> &[u8] {
        text(&self.host)
    }

    /// The mount point.
    #[must_use]
    pub fn at(&self) -> &[u8] {
        text(&self.at)
    }
}

fn text(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

impl Content<'_> for Card {
    const BYTES: Bytes = Bytes::of::<Card>();
    const RECORDS: &'static [Structure] = &[Structure::of::<Card>()];

    fn parse(payload: &[u8]) -> Result<Card, Malformed> {
        let card: &Card = whole(payload)?;
        if card.client.get() != 0 {
            return Err(Malformed::Range);
        }
        Ok(*card)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// A list of client information, ordered by client ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CardList<'p>(&'p [Card]);

impl<'p> CardList<'p> {
    /// Returns [`None`] if the entries are too many or out of order.
    #[must_use]
    pub fn new(cards: &'p [Card]) -> Option<CardList<'p>> {
        let is_ordered = cards.is_sorted_by(|a, b| a.client.get() < b.client.get());
        (cards.len() <= CARDS_MAX && is_ordered).then_some(CardList(cards))
    }

    /// The entries.
    #[must_use]
    pub fn cards(&self) -> &'p [Card] {
        self.0
    }
}

impl<'p> Content<'p> for CardList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<Card>(0, CARDS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<Card>()];

    fn parse(payload: &'p [u8]) -> Result<CardList<'p>, Malformed> {
        let cards = <[Card]>::ref_from_bytes(payload).map_err(|_| Malformed::Length)?;
        CardList::new(cards).ok_or(Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl Card {
    pub(in crate::format::wire) const SAMPLE: Card = Card {
        client: U64::new(0x1235),
        clock_ms: U64::new(1_700_000_000_000),
        host: [b'h'; 64],
        at: [b'/'; 176],
    };
}

#[cfg(test)]
mod tests {
    use super::Card;

    #[test]
    fn long_host_name_keeps_head_and_long_path_keeps_tail() {
        let (host, at) = ([b'h'; 100], [&b"/first"[..], &[b'a'; 170], b"/last"].concat());
        let card = Card::new(&host, &at, 1);
        assert_eq!(card.host(), &host[..64]);
        assert!(card.at().len() == 176 && card.at().ends_with(b"/last"));
        let card = Card::new(b"web1", b"/data", 1);
        assert_eq!((card.host(), card.at()), (&b"web1"[..], &b"/data"[..]));
    }
}
