//! The other servers, as this one has last seen them in the quorum blocks.
//!
//! A server that has lost its device must report that, but cannot read which server leads. It may
//! have been the leader itself. So its [reporter](crate::daemon::incident_reporter) tries each
//! server in turn, and only the leader accepts.
//!
//! # Invariants
//!
//! * Only a server that was seen to write to this device is tried. The quorum blocks of a copy name
//!   the servers of the original.

use outrider_core::format::quorum::{SLOTS, Slot, SlotRecord};
use outrider_core::format::super_block::Super;
use outrider_core::quorum::{Leader, Role, SlotView, Voter};

#[derive(Clone, Copy)]
struct Peer {
    /// What a connection needs, if this server has become the leader.
    contact: Leader,
    has_written: bool,
}

/// The servers of the other slots.
pub(super) struct Peers {
    volume: Super,
    own: Slot,
    known: [Option<Peer>; SLOTS],
    /// This server's own quorum block was unreadable at the last scan, or its scans have stopped.
    is_device_in_doubt: bool,
    attempts: usize,
}

impl Peers {
    pub(super) fn new(volume: &Super, own: Slot) -> Peers {
        let known = [None; SLOTS];
        Peers { volume: *volume, own, known, is_device_in_doubt: false, attempts: 0 }
    }

    /// Takes the results of the voter's last scan.
    pub(super) fn update(&mut self, voter: &Voter<'_>) {
        self.is_device_in_doubt = matches!(voter.view(self.own), SlotView::Unreadable(_))
            || matches!(voter.role(), Role::Draining(_));

        for slot in Slot::ALL.into_iter().filter(|slot| *slot != self.own) {
            let Some(record) = voter.view(slot).record() else { continue };
            let before = self.known[slot.index()];
            if before.is_none_or(|peer| peer.contact.seq != record.seq) {
                let peer = |contact| Peer { contact, has_written: before.is_some() };
                self.known[slot.index()] = self.contact(record).map(peer);
            }
        }
    }

    fn contact(&self, record: &SlotRecord) -> Option<Leader> {
        let SlotRecord { slot, term, seq, incarnation, .. } = *record;
        let published = record.published.and_then(|published| published.address);
        let configured = published.map(|address| address.endpoint);
        let endpoint = record.endpoint.or(configured).or(self.volume.voter(slot.number()))?;
        Some(Leader { term, endpoint, seq, incarnation })
    }

    /// The next server to try. `None` while the quorum blocks can tell which one leads.
    pub(super) fn next_candidate(&mut self) -> Option<Leader> {
        if !self.is_device_in_doubt {
            return None;
        }
        let running = Vec::from_iter(self.known.iter().flatten().filter(|peer| peer.has_written));
        self.attempts += 1;
        Some(running[self.attempts.checked_rem(running.len())?].contact)
    }
}
