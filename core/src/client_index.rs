//! A sorted array that maps client ids to slot indices.
//!
//! # Invariants
//!
//! * A client has at most one slot.
//! * `entries[..len]` is sorted by client id, so a lookup is a binary search. Insertion and removal
//!   take linear time, but happen only when a client joins or leaves.

use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;

/// A map from client ids to slot indices.
pub(crate) struct ClientIndex<'m> {
    entries: &'m mut [(ClientId, u32)],
    len: usize,
}

impl<'m> ClientIndex<'m> {
    /// Carves an empty map with room for `clients` clients.
    pub(crate) fn carve(arena: &mut Arena<'m>, clients: u32) -> Result<ClientIndex<'m>, ArenaFull> {
        Ok(ClientIndex { entries: arena.slice(clients, |_| (ClientId(0), 0))?, len: 0 })
    }

    fn search(&self, client: ClientId) -> Result<usize, usize> {
        self.entries[..self.len].binary_search_by_key(&client, |(client, _)| *client)
    }

    /// Returns the slot of a client.
    pub(crate) fn find(&self, client: ClientId) -> Option<u32> {
        self.search(client).ok().map(|at| self.entries[at].1)
    }

    /// Returns true if the map is full.
    pub(crate) fn is_full(&self) -> bool {
        self.len == self.entries.len()
    }

    /// Assigns a slot to a client that has none.
    ///
    /// # Panics
    ///
    /// If the client already has a slot, or the map is full.
    pub(crate) fn insert(&mut self, client: ClientId, slot: u32) {
        let at = self.search(client).expect_err("a client has one slot");
        assert!(!self.is_full(), "the map has room for every slot");
        self.entries.copy_within(at..self.len, at + 1);
        self.entries[at] = (client, slot);
        self.len += 1;
    }

    /// Removes the client, if it is present.
    pub(crate) fn remove(&mut self, client: ClientId) {
        if let Ok(at) = self.search(client) {
            self.entries.copy_within(at + 1..self.len, at);
            self.len -= 1;
        }
    }

    /// Removes all clients.
    pub(crate) fn clear(&mut self) {
        self.len = 0;
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::ClientIndex;
    use crate::arena::Arena;
    use crate::arena::tests::region;
    use crate::format::ClientId;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn matches_btree_map(steps in proptest::collection::vec((0u8..3, 0u64..12), 0..200)) {
            let mut arena = Arena::new(region(1 << 8)).unwrap();
            let mut index = ClientIndex::carve(&mut arena, 12).unwrap();
            let mut model = BTreeMap::new();
            for (slot, (step, client)) in (0..).zip(steps) {
                let client = ClientId(client);
                match step {
                    0 if !model.contains_key(&client) => {
                        index.insert(client, slot);
                        model.insert(client, slot);
                    }
                    1 => {
                        index.remove(client);
                        model.remove(&client);
                    }
                    _ => {}
                }
                for id in (0..12).map(ClientId) {
                    prop_assert_eq!(index.find(id), model.get(&id).copied());
                }
            }
            index.clear();
            prop_assert!((0..12).all(|id| index.find(ClientId(id)).is_none()));
        }
    }
}
