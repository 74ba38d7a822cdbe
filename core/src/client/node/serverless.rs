//! Serverless mounts: read-only access, without a server, to a volume that no node changes, such as
//! a device snapshot.
//!
//! ```text
//!            no server writes for a lease period          a server writes
//! Joining -------------------------------------------> Mounted ------> Refused
//!    |                                                                    ^
//!    +--------------------------- a server writes ------------------------+
//! ```
//!
//! # Invariants
//!
//! * The mount makes no connection, whatever servers the volume lists, and submits only reads.
//! * Every lock is granted on request and never revoked, since there is no other client.
//! * The quorum blocks are polled while it is mounted. A server writes its block before it changes
//!   anything else, so any use of the volume is detected about when it begins.
//! * The initial root is the newest. Anything that cannot be read under it is corrupt.
//!
//! Durable changes are in that root or in the clients' journals, whose runs are read as if they had
//! been replayed. Open transactions and loans do not matter to a reader.

use super::Lifecycle;
use super::engine::Engine;
use super::link::Link;
use super::membership::Membership;
use super::refusal::Refusal;
use super::space::statfs::StatfsCache;
use crate::format::quorum::Slot;
use crate::format::records::ManifestEntry;
use crate::format::root::Root;
use crate::format::snapshots::{Era, Snapshot};
use crate::format::super_block::Super;
use crate::format::wire::message::{ManifestRoot, RootNow, Statfs};
use crate::format::{Seq, Term};
use crate::lock::{ToClient, ToServer};
use crate::mutant;
use crate::node::Next;
use crate::store::reserves::Floors;
use core::time::Duration;
use outrider_hal::Instant;

/// Upper bound on the observation period before the mount starts. A leader whose lease is up to
/// four times as long writes within it; any other is detected later.
const OBSERVE_MAX: Duration = Duration::from_secs(2);
/// The term of the local grants; any would do.
const TERM: Term = Term::new(1, 0);
/// The lease never expires.
const LEASE_END: Instant = Instant(u64::MAX);

/// The state of a volume that a serverless mount needs in place of a server.
#[derive(Debug, Clone, Copy)]
pub struct ServerlessVolume<'m> {
    logged: &'m [ManifestEntry],
    snapshots: &'m [Snapshot],
    root: RootNow,
    statfs: Statfs,
    is_replica: bool,
    opens_offline_files: bool,
}

impl<'m> ServerlessVolume<'m> {
    /// Builds it from the newest root of a volume. `open` is the lowest sequence number
    /// of the transactions that were open, and `lent` the number of data blocks that were
    /// lent but unused. `logged` holds the runs of the
    /// [unreplayed](crate::format::journal::unreplayed) journal entries, oldest first.
    #[must_use]
    pub fn new(
        root: &Root,
        volume: &Super,
        open: Option<Seq>,
        lent: u64,
        logged: &'m [ManifestEntry],
    ) -> ServerlessVolume<'m> {
        let (fields, blocks) = (root.fields(), volume.blocks());
        let manifest = ManifestRoot {
            commit: root.commit(),
            blkno: fields.manifest.node.blkno(),
            seq: fields.manifest.node.seq(),
            height: fields.manifest.height,
            horizon: Era(fields.horizon.get()),
        };
        let seq_next = Seq(fields.next_seq.get());
        let first_open = open.map_or(seq_next, |open| open.min(seq_next));
        let floor = Floors::of(volume).with_snapshots(fields.snapshot_run_blocks.get()).data();
        let blocks_free = fields.free_blocks.get().saturating_sub(floor);
        ServerlessVolume {
            logged,
            snapshots: &[],
            is_replica: false,
            opens_offline_files: true,
            root: RootNow {
                root: manifest,
                seq_stable: Seq(first_open.0.saturating_sub(1)),
                seq_open: seq_next.max(Seq(1)),
            },
            statfs: Statfs {
                blocks,
                blocks_free: blocks_free.saturating_add(lent).min(blocks),
                ino_next: fields.next_ino.into(),
                blocks_saved: fields.saved_blocks.get(),
                blocks_held: fields.held_blocks.get(),
            },
        }
    }

    /// The same with the root's snapshots, oldest first.
    #[must_use]
    pub fn with_snapshots(self, snapshots: &'m [Snapshot]) -> ServerlessVolume<'m> {
        ServerlessVolume { snapshots, ..self }
    }

    /// The same for a replica, whose root names the manifest of a snapshot.
    #[must_use]
    pub fn of_replica(self) -> ServerlessVolume<'m> {
        ServerlessVolume { is_replica: true, ..self }
    }

    /// The same, but a file that has offline data cannot be opened, as in a snapshot. Otherwise
    /// only the reads of that data fail.
    #[must_use]
    pub fn refusing_offline_files(self) -> ServerlessVolume<'m> {
        ServerlessVolume { opens_offline_files: false, ..self }
    }

    pub(super) fn opens_offline_files(&self) -> bool {
        self.opens_offline_files
    }

    pub(super) fn is_replica(&self) -> bool {
        self.is_replica
    }

    /// What a server would answer to a root request.
    pub(super) fn root(&self) -> &RootNow {
        &self.root
    }
}

/// The local substitute for a server.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalServer {
    root: ManifestRoot,
    /// Locks granted so far.
    grants: u64,
}

impl LocalServer {
    /// Admits the mount, which has recorded the root. Returns `None` if the volume's state is
    /// invalid.
    pub(super) fn start<'m>(
        now: Instant,
        volume: &ServerlessVolume<'m>,
        statfs: &mut StatfsCache,
        engine: &mut Engine<'m>,
        link: &mut Link<'_>,
    ) -> Option<LocalServer> {
        let RootNow { root, seq_open, .. } = volume.root;
        if engine.locks.handle_greeting(TERM, false).is_err() {
            return None;
        }
        if volume.logged.iter().any(|run| run.check(engine.config.volume.blocks()).is_err()) {
            return None;
        }
        let logged = volume.logged;
        mutant!(ServerlessWithoutJournals => let logged = &logged[..0]);
        engine.reader.overlay(logged);
        engine.reader.snapshots.extend(volume.snapshots.iter().copied(), true).ok()?;
        engine.transactions.open(seq_open);
        statfs.update(now, &volume.statfs, &mut engine.space);
        link.watch_only(now, engine.config.volume.blocks());
        Some(LocalServer { root, grants: 0 })
    }

    /// Does the server's work locally. Fails if a server uses the volume.
    pub(super) fn step(
        &mut self,
        now: Instant,
        membership: &mut Membership,
        engine: &mut Engine<'_>,
        link: &mut Link<'_>,
    ) -> Result<Next, Refusal> {
        if membership.lifecycle().has_ended() {
            return Ok(Next::Idle);
        }
        let is_written = |slot: &Slot| link.leader.watcher.is_written(*slot);
        let written = Slot::ALL.into_iter().find(is_written);
        mutant!(ServerlessWithoutDeviceCheck => let written = None);
        if let Some(slot) = written {
            return Err(Refusal::InUse(slot));
        }
        if membership.lifecycle() == Lifecycle::Joining
            && link.leader.watcher.sees_no_running_voter(OBSERVE_MAX)
        {
            membership.on_joined();
            link.lease.grant_locally(LEASE_END);
            engine.locks.handle_lease(now, LEASE_END);
            return Ok(Next::Again);
        }
        let mut next = Next::Idle;
        while let Some(message) = engine.locks.poll_message(now) {
            // Releases need no handling.
            let ToServer::Request { name, mode } = message else { continue };
            self.grants += 1;
            let grant = ToClient::Grant { name, generation: self.grants, mode };
            let taken = engine.locks.handle_message(now, TERM, &grant);
            assert!(taken.is_ok(), "the grant matches the request");
            next = Next::Again;
        }
        if link.lease.take_root_wanted() {
            let known = engine.reader.answer_root(&self.root);
            assert!(known.is_ok(), "the root was accepted at the start");
            next = Next::Again;
        }
        if link.lease.answer_locally(&engine.slots) {
            next = Next::Again;
        }
        Ok(next)
    }
}
