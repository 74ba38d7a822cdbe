//! Reachability probes: a client that has lost the leader shows each voter that it can reach it,
//! and makes a leader prove that it writes to the client's device.
//!
//! # Invariants
//!
//! * No probe is sent while the session is up. A client that was never admitted first waits one
//!   `period`, in which it will most likely find a leader. A leader that it has not seen to write
//!   is probed at once.
//! * Each voter has at most one connection attempt or connection, and at most one new one per
//!   `period`. A hung attempt delays no other voter's probe, and is dropped once a server is found.

use crate::arena::{Arena, ArenaFull};
use crate::client::node::MountConfig;
use crate::format::Term;
use crate::format::quorum::{SLOTS, Slot};
use crate::format::wire::greeting::RANDOM_BYTES;
use crate::net::{Cluster, ClusterKey, ReachProbe, ReachProbeConfig};
use crate::quorum::{Watcher, choose_address, published_voters};
use core::time::Duration;
use heapless::Vec;
use outrider_hal::{Endpoint, Instant, StreamId};

/// A voter's address, and the state of its probe.
struct Target<'m> {
    slot: Slot,
    /// The slot's address in the super block.
    configured: Option<Endpoint>,
    /// The address to probe; `None` if the slot has no voter.
    at: Option<Endpoint>,
    probe: ReachProbe<'m>,
    /// The outstanding connection attempt.
    attempt: Option<u32>,
    /// No new attempt starts before this time.
    due: Instant,
    /// The send time of the last probe.
    probed_at: Instant,
    /// The voter's answer, if it is the leader.
    claim: Option<Claim>,
}

/// A leader's claim, in its answer to a probe, that it has written its quorum block.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    /// The leader's slot.
    pub(super) slot: Slot,
    /// Its listening address.
    pub(super) at: Endpoint,
    /// The write was after this time.
    pub(super) since: Instant,
    /// The write was before this time.
    pub(super) until: Instant,
}

/// The probes of all voters.
pub(super) struct ReachProbes<'m> {
    targets: Vec<Target<'m>, SLOTS>,
    /// The generation of the super block.
    generation: u64,
    period: Duration,
    /// The start time of probing; `None` while no probe is needed.
    from: Option<Instant>,
    /// The slot of a leader that has not been seen to write.
    unseen: Option<Slot>,
}

impl<'m> ReachProbes<'m> {
    /// Allocates a probe for each slot, since any may get a voter.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        config: &MountConfig,
    ) -> Result<ReachProbes<'m>, ArenaFull> {
        let volume = &config.volume;
        let probe_config = ReachProbeConfig {
            cluster: Cluster::new(volume.fsid(), ClusterKey(volume.fields().cluster_key)),
            timing: config.net,
            nonce: config.nonce,
            machine: config.machine,
        };
        let mut targets = Vec::new();
        for slot in Slot::ALL {
            let at = volume.voter(slot.number());
            let probe = ReachProbe::carve(arena, probe_config)?;
            let target = Target {
                slot,
                configured: at,
                at,
                probe,
                attempt: None,
                due: Instant(0),
                probed_at: Instant(0),
                claim: None,
            };
            assert!(targets.push(target).is_ok(), "there is one for each slot");
        }
        Ok(ReachProbes {
            targets,
            generation: volume.generation(),
            period: config.quorum.probe_interval(),
            from: None,
            unseen: None,
        })
    }

    /// Updates whether the client lacks a server, whether it was ever admitted, and the slot of a
    /// leader that it has not seen to write.
    pub(super) fn step(
        &mut self,
        now: Instant,
        is_lost: bool,
        was_admitted: bool,
        unseen: Option<Slot>,
    ) {
        self.unseen = unseen.filter(|_| is_lost);
        self.from = match self.from {
            _ if !is_lost => None,
            Some(from) => Some(from),
            None if was_admitted => Some(now),
            None => Some(now.plus(self.period)),
        };
        for target in &mut self.targets {
            if !is_lost {
                // A hung attempt must not block the probe after the next lost server.
                (target.attempt, target.claim) = (None, None);
            }
            target.probe.step(now);
        }
    }

    /// Takes the voters and their addresses from the quorum blocks, where these have them.
    pub(super) fn follow(&mut self, watcher: &Watcher<'_>) {
        let records = Slot::ALL.iter().filter_map(|slot| watcher.view(*slot).record());
        let Some(voters) = published_voters(self.generation, records) else { return };
        for target in &mut self.targets {
            let record = watcher.view(target.slot).record();
            let address = choose_address(self.generation, target.configured, record);
            let at = address.filter(|_| voters.contains(target.slot)).map(|it| it.endpoint);
            // An unreadable block says nothing about the address.
            if at != target.at && (record.is_some() || at.is_none() || target.at.is_none()) {
                (target.at, target.attempt, target.due) = (at, None, Instant(0));
            }
        }
    }

    /// Cancels all probes.
    pub(super) fn end(&mut self) {
        (self.from, self.unseen) = (None, None);
        for target in &mut self.targets {
            target.attempt = None;
            target.probe.disconnect();
        }
    }

    /// If the attempt was a probe's, sends the probe on the new connection and returns true. `lost`
    /// is the term of the leader that the client has lost.
    pub(super) fn connected(
        &mut self,
        now: Instant,
        attempt: u32,
        stream: StreamId,
        lost: Term,
        random: [u8; RANDOM_BYTES],
    ) -> bool {
        let Some(target) = self.attempted(attempt) else { return false };
        target.attempt = None;
        target.probed_at = now;
        target.probe.start(now, stream, lost, random);
        true
    }

    /// Handles a failed attempt, if it was a probe's.
    pub(super) fn connect_failed(&mut self, attempt: u32) {
        if let Some(target) = self.attempted(attempt) {
            target.attempt = None;
        }
    }

    fn attempted(&mut self, attempt: u32) -> Option<&mut Target<'m>> {
        self.targets.iter_mut().find(|target| target.attempt == Some(attempt))
    }

    /// The probe that owns this connection.
    pub(super) fn find(&self, stream: StreamId) -> Option<&ReachProbe<'m>> {
        self.targets.iter().map(|target| &target.probe).find(|probe| probe.has(stream))
    }

    /// Like `find`, mutably.
    pub(super) fn find_mut(&mut self, stream: StreamId) -> Option<&mut ReachProbe<'m>> {
        self.targets.iter_mut().map(|target| &mut target.probe).find(|probe| probe.has(stream))
    }

    /// A connection to be closed.
    pub(super) fn poll_close(&mut self, now: Instant) -> Option<StreamId> {
        self.targets.iter_mut().find_map(|target| {
            let (stream, _) = target.probe.poll_close()?;
            let slot = target.probe.leader_term().and_then(|term| Slot::new(term.slot()));
            let since = target.probed_at;
            target.claim =
                slot.zip(target.at).map(|(slot, at)| Claim { slot, at, since, until: now });
            Some(stream)
        })
    }

    /// The claims in the latest answers.
    pub(super) fn claims(&self) -> impl Iterator<Item = Claim> + '_ {
        self.targets.iter().filter_map(|target| target.claim)
    }

    /// The next address to connect to, as attempt `number`.
    pub(super) fn poll_connect(&mut self, now: Instant, number: u32) -> Option<Endpoint> {
        let (from, unseen) = (self.from?, self.unseen);
        let due = |target: &&mut Target<'_>| {
            target.at.is_some() && target.is_free() && target.due_at(from, unseen) <= now
        };
        let target = self.targets.iter_mut().find(due)?;
        target.attempt = Some(number);
        target.due = now.plus(self.period);
        target.at
    }

    /// The next timer.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let targets = self.targets.iter();
        let times = targets.filter_map(|target| match (self.from, target.is_free()) {
            (Some(from), true) => target.at.map(|_| target.due_at(from, self.unseen)),
            (None, true) => None,
            (_, false) => target.probe.poll_timeout(),
        });
        times.min()
    }
}

impl Target<'_> {
    /// The time of its next probe. Probing starts at `from`, except for the `unseen` leader.
    fn due_at(&self, from: Instant, unseen: Option<Slot>) -> Instant {
        if unseen == Some(self.slot) { self.due } else { self.due.max(from) }
    }

    fn is_free(&self) -> bool {
        self.attempt.is_none() && self.probe.is_idle()
    }
}
