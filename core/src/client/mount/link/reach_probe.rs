//! Knocking at the voters: a mount that has lost the leader shows each voter that it reaches it,
//! and has a leader show that it writes to the mount's device.
//!
//! # Invariants
//!
//! * Nothing is knocked at while a server has welcomed the mount. Whoever has never been welcomed
//!   waits for a whole period first, because it most likely finds a leader within that; but a
//!   leader that it has not seen to write is knocked at at once.
//! * At each voter there is one attempt to connect or one connection, and a new one at most once
//!   in a period. One that hangs keeps no other voter from being knocked at, and is forgotten when
//!   a server has been found.
//!
//! What this module deliberately doesn't know: who leads, and what the voters make of it.

use crate::arena::{Arena, ArenaFull};
use crate::client::mount::MountConfig;
use crate::format::Term;
use crate::format::quorum::{SLOTS, Slot};
use crate::format::wire::greeting::RANDOM_BYTES;
use crate::net::{Cluster, ClusterKey, Knock, KnockConfig};
use core::time::Duration;
use outrider_hal::{Endpoint, Instant, StreamId};

/// A voter's address, and what is under way there.
struct Door<'m> {
    slot: Slot,
    at: Endpoint,
    knock: Knock<'m>,
    /// The attempt to connect that has not been answered.
    attempt: Option<u32>,
    /// No new one before this.
    due: Instant,
    /// When it was knocked at last.
    knocked_at: Instant,
    /// What was answered, if the voter leads.
    claim: Option<Claim>,
}

/// What a leader has said by its answer to a knock: it has written its quorum block.
#[derive(Debug, Clone, Copy)]
pub(in crate::client::mount) struct Claim {
    /// The leader's slot.
    pub(in crate::client::mount) slot: Slot,
    /// Where it listens.
    pub(in crate::client::mount) at: Endpoint,
    /// It has written since this.
    pub(in crate::client::mount) since: Instant,
    /// And before this.
    pub(in crate::client::mount) until: Instant,
}

/// The knocks at all voters.
pub(in crate::client::mount) struct Knocks<'m> {
    doors: [Option<Door<'m>>; SLOTS],
    period: Duration,
    /// Since when there is something to knock for; none while there isn't.
    from: Option<Instant>,
    /// The slot of a leader that is to show that it writes.
    unseen: Option<Slot>,
}

impl<'m> Knocks<'m> {
    /// Carves those of the volume's voters.
    pub(in crate::client::mount) fn carve(
        arena: &mut Arena<'m>,
        config: &MountConfig,
    ) -> Result<Knocks<'m>, ArenaFull> {
        let volume = &config.volume;
        let knock = KnockConfig {
            cluster: Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key)),
            timing: config.net,
            nonce: config.nonce,
            machine: config.machine,
        };
        let mut doors = [const { None }; SLOTS];
        for slot in Slot::ALL {
            let Some(at) = volume.voter(slot.number()) else { continue };
            let knock = Knock::carve(arena, knock)?;
            doors[slot.index()] = Some(Door {
                slot,
                at,
                knock,
                attempt: None,
                due: Instant(0),
                knocked_at: Instant(0),
                claim: None,
            });
        }
        Ok(Knocks { doors, period: config.quorum.knock(), from: None, unseen: None })
    }

    /// Takes note of whether a server is looked for, by a mount that was welcomed before or not;
    /// and of the slot of a leader that it has not seen to write.
    pub(in crate::client::mount) fn step(
        &mut self,
        now: Instant,
        is_lost: bool,
        was_welcomed: bool,
        unseen: Option<Slot>,
    ) {
        self.unseen = unseen.filter(|_| is_lost);
        self.from = match self.from {
            _ if !is_lost => None,
            Some(from) => Some(from),
            None if was_welcomed => Some(now),
            None => Some(now.plus(self.period)),
        };
        for door in self.doors.iter_mut().flatten() {
            if !is_lost {
                // One that hangs must not be in the way when the next server is lost.
                (door.attempt, door.claim) = (None, None);
            }
            door.knock.step(now);
        }
    }

    /// Ends all that are under way.
    pub(in crate::client::mount) fn end(&mut self) {
        (self.from, self.unseen) = (None, None);
        for door in self.doors.iter_mut().flatten() {
            door.attempt = None;
            door.knock.disconnect();
        }
    }

    /// Whether an attempt was one of these; then it knocks over the new connection, and says which
    /// term's leader the mount has lost.
    pub(in crate::client::mount) fn connected(
        &mut self,
        now: Instant,
        attempt: u32,
        stream: StreamId,
        lost: Term,
        random: [u8; RANDOM_BYTES],
    ) -> bool {
        let Some(door) = self.attempted(attempt) else { return false };
        door.attempt = None;
        door.knocked_at = now;
        door.knock.knock(now, stream, lost, random);
        true
    }

    /// An attempt has failed, if it was one of these.
    pub(in crate::client::mount) fn connect_failed(&mut self, attempt: u32) {
        if let Some(door) = self.attempted(attempt) {
            door.attempt = None;
        }
    }

    fn attempted(&mut self, attempt: u32) -> Option<&mut Door<'m>> {
        self.doors.iter_mut().flatten().find(|door| door.attempt == Some(attempt))
    }

    /// The knock that has this connection.
    pub(in crate::client::mount) fn find(&self, stream: StreamId) -> Option<&Knock<'m>> {
        self.doors.iter().flatten().map(|door| &door.knock).find(|knock| knock.has(stream))
    }

    /// The same, for what it receives.
    pub(in crate::client::mount) fn find_mut(
        &mut self,
        stream: StreamId,
    ) -> Option<&mut Knock<'m>> {
        self.doors.iter_mut().flatten().map(|door| &mut door.knock).find(|knock| knock.has(stream))
    }

    /// A connection to be closed.
    pub(in crate::client::mount) fn poll_close(&mut self, now: Instant) -> Option<StreamId> {
        self.doors.iter_mut().flatten().find_map(|door| {
            let (stream, _) = door.knock.poll_close()?;
            let slot = door.knock.leads().and_then(|term| Slot::new(term.slot()));
            let (at, since) = (door.at, door.knocked_at);
            door.claim = slot.map(|slot| Claim { slot, at, since, until: now });
            Some(stream)
        })
    }

    /// What leaders have said.
    pub(in crate::client::mount) fn claims(&self) -> impl Iterator<Item = Claim> + '_ {
        self.doors.iter().flatten().filter_map(|door| door.claim)
    }

    /// Where to connect next; the attempt has this number.
    pub(in crate::client::mount) fn poll_connect(
        &mut self,
        now: Instant,
        number: u32,
    ) -> Option<Endpoint> {
        let (from, unseen) = (self.from?, self.unseen);
        let due = |door: &&mut Door<'_>| door.is_free() && door.due_at(from, unseen) <= now;
        let door = self.doors.iter_mut().flatten().find(due)?;
        door.attempt = Some(number);
        door.due = now.plus(self.period);
        Some(door.at)
    }

    /// When something is due although nothing happens.
    pub(in crate::client::mount) fn poll_timeout(&self) -> Option<Instant> {
        let doors = self.doors.iter().flatten();
        let times = doors.filter_map(|door| match (self.from, door.is_free()) {
            (Some(from), true) => Some(door.due_at(from, self.unseen)),
            (None, true) => None,
            (_, false) => door.knock.poll_timeout(),
        });
        times.min()
    }
}

impl Door<'_> {
    /// When it is knocked at next, if all are from this time on, and this one is at once.
    fn due_at(&self, from: Instant, unseen: Option<Slot>) -> Instant {
        if unseen == Some(self.slot) { self.due } else { self.due.max(from) }
    }

    fn is_free(&self) -> bool {
        self.attempt.is_none() && self.knock.is_idle()
    }
}
