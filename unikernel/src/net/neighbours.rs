//! The hardware addresses of the hosts and routers on the link, for IPv4 and IPv6.
//!
//! # Invariants
//!
//! * There is room for the peer of every connection. A full table replaces the entry that has been
//!   unused for the longest time.
//! * Each entry has its own timer, so a neighbour that does not answer delays no other.
//! * A doubtful address stays in use until [`SOLICITATIONS`] have had no answer.

use crate::options::Mac;
use core::net::IpAddr;
use core::time::Duration;
use heapless::Vec;
use outrider_core::arena::{Arena, ArenaFull, LazyVec};
use outrider_hal::Instant;

/// These four have the values of RFC 4861, section 10.
const REACHABLE: Duration = Duration::from_secs(30);
const FIRST_PROBE_DELAY: Duration = Duration::from_secs(5);
const RETRANSMIT: Duration = Duration::from_secs(1);
const SOLICITATIONS: u8 = 3;

/// A packet that waits for its neighbour's address: a handshake, a ping or a DHCP request. A longer
/// one is dropped, and TCP sends it again.
pub(super) type Held = Vec<u8, 328>;

struct Neighbour {
    addr: IpAddr,
    mac: Option<Mac>,
    confirmed_at: Instant,
    used_at: Instant,
    /// The time of the next solicitation, and the number sent.
    soliciting: Option<(Instant, u8)>,
    /// Its last solicitations had no answer.
    has_failed: bool,
    held: Held,
}

/// The table.
pub(super) struct Neighbours<'m> {
    entries: LazyVec<'m, Neighbour>,
    capacity: usize,
    /// No solicitation is due before this time.
    due: Option<Instant>,
}

impl<'m> Neighbours<'m> {
    pub(super) fn carve(arena: &mut Arena<'m>, count: u32) -> Result<Neighbours<'m>, ArenaFull> {
        Ok(Neighbours { entries: arena.lazy(count)?, capacity: count as usize, due: None })
    }

    fn find(&self, addr: IpAddr) -> Option<usize> {
        self.entries.iter().position(|entry| entry.addr == addr)
    }

    /// Makes sure that a neighbour has an entry, and returns its index.
    pub(super) fn add(&mut self, now: Instant, addr: IpAddr) -> usize {
        if let Some(index) = self.find(addr) {
            return index;
        }
        let (mac, soliciting, len) = (None, None, self.entries.len());
        let new = || Neighbour {
            addr,
            mac,
            confirmed_at: now,
            used_at: now,
            soliciting,
            has_failed: false,
            held: Held::new(),
        };
        if len < self.capacity {
            self.entries.grow_to(len + 1, new);
            return len;
        }
        let oldest = (0..len).min_by_key(|at| self.entries[*at].used_at).expect("it is full");
        self.entries[oldest] = new();
        oldest
    }

    fn solicit(&mut self, now: Instant, index: usize) {
        if self.entries[index].soliciting.is_none() {
            (self.entries[index].soliciting, self.due) = (Some((now, 0)), Some(now));
        }
    }

    /// The address to which to send a packet. Without one, the packet is held.
    pub(super) fn resolve(&mut self, now: Instant, addr: IpAddr, packet: &[u8]) -> Option<Mac> {
        let index = self.add(now, addr);
        let entry = &mut self.entries[index];
        let mac = entry.mac;
        entry.used_at = now;
        if mac.is_none()
            && let Ok(held) = Held::from_slice(packet)
        {
            entry.held = held;
        }
        if mac.is_none() || now.since(entry.confirmed_at) > REACHABLE {
            self.solicit(now, index);
        }
        mac
    }

    /// Updates an entry that exists. Another address replaces a known one only with `overrides`.
    /// Returns the packet that has waited for it.
    pub(super) fn merge(
        &mut self,
        now: Instant,
        addr: IpAddr,
        mac: Mac,
        overrides: bool,
    ) -> Option<Held> {
        let index = self.find(addr)?;
        let entry = &mut self.entries[index];
        if !overrides && entry.mac.is_some_and(|known| known != mac) {
            return None;
        }
        (entry.mac, entry.confirmed_at, entry.soliciting) = (Some(mac), now, None);
        Some(core::mem::take(&mut entry.held)).filter(|held| !held.is_empty())
    }

    /// Notes the sender of a packet whose reply goes to this neighbour. Another sender may mean
    /// that the neighbour was replaced without an announcement.
    pub(super) fn on_packet(&mut self, now: Instant, addr: IpAddr, sender: Mac) {
        let Some(index) = self.find(addr) else { return };
        let entry = &mut self.entries[index];
        if entry.mac == Some(sender) {
            entry.confirmed_at = now;
        } else if now.since(entry.confirmed_at) > FIRST_PROBE_DELAY {
            self.solicit(now, index);
        }
    }

    /// The next neighbour to solicit.
    pub(super) fn poll_solicitation(&mut self, now: Instant) -> Option<IpAddr> {
        self.due.filter(|due| *due <= now)?;
        for entry in self.entries.iter_mut() {
            let Some((_, sent)) = entry.soliciting.take_if(|(at, _)| *at <= now) else { continue };
            if sent < SOLICITATIONS {
                entry.soliciting = Some((now.plus(RETRANSMIT), sent + 1));
                return Some(entry.addr);
            }
            (entry.mac, entry.held, entry.has_failed) = (None, Held::new(), true);
        }
        self.due = self.entries.iter().filter_map(|entry| Some(entry.soliciting?.0)).min();
        None
    }

    /// Whether a neighbour has stopped answering since the last call.
    pub(super) fn take_failure(&mut self, addr: IpAddr) -> bool {
        self.find(addr).is_some_and(|index| core::mem::take(&mut self.entries[index].has_failed))
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }
}
