//! Snapshot mounts: read-only access, without a server, to a volume that no node changes, such as a
//! device snapshot.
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

use super::shutdown::Refusal;
use super::{Lifecycle, Mount};
use crate::format::quorum::Slot;
use crate::format::records::ManifestEntry;
use crate::format::root::Root;
use crate::format::wire::message::{ManifestRoot, RootNow, Statfs};
use crate::format::{Seq, Term};
use crate::lock::{ToClient, ToServer};
use crate::mutant::{Mutant, is_active};
use crate::node::More;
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

/// The state of a volume that a snapshot mount needs in place of a server.
#[derive(Debug, Clone, Copy)]
pub struct SnapshotVolume<'m> {
    logged: &'m [ManifestEntry],
    root: RootNow,
    statfs: Statfs,
}

impl<'m> SnapshotVolume<'m> {
    /// Builds it from the newest root of a volume of `blocks` blocks. `open` is the lowest sequence
    /// number of the transactions that were open, and `lent` the number of data blocks that were
    /// lent but unused. `logged` holds the runs of the
    /// [unreplayed](crate::format::journal::unreplayed) journal entries, oldest first.
    #[must_use]
    pub fn new(
        root: &Root,
        blocks: u64,
        open: Option<Seq>,
        lent: u64,
        logged: &'m [ManifestEntry],
    ) -> SnapshotVolume<'m> {
        let fields = root.fields();
        let manifest = ManifestRoot {
            commit: root.commit(),
            blkno: fields.manifest.node.blkno(),
            seq: fields.manifest.node.seq(),
            height: fields.manifest.height,
        };
        let seq_next = Seq(fields.next_seq.get());
        let first_open = open.map_or(seq_next, |open| open.min(seq_next));
        let floor = Floors::new(blocks, root.is_mirrored()).data();
        let blocks_free = fields.free_blocks.get().saturating_sub(floor);
        SnapshotVolume {
            logged,
            root: RootNow {
                root: manifest,
                seq_stable: Seq(first_open.0.saturating_sub(1)),
                seq_open: seq_next.max(Seq(1)),
            },
            statfs: Statfs {
                blocks,
                blocks_free: blocks_free.saturating_add(lent).min(blocks),
                ino_next: fields.next_ino.into(),
            },
        }
    }
}

/// The local substitute for a server.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalServer {
    root: ManifestRoot,
    /// Locks granted so far.
    grants: u64,
}

impl<'m> Mount<'m> {
    /// Makes this a snapshot mount. Must be the first call on a read-only mount.
    ///
    /// Returns false if the volume's state is invalid.
    pub fn mount_snapshot(&mut self, now: Instant, volume: &SnapshotVolume<'m>) -> bool {
        assert!(self.engine.config.read_only, "a snapshot mount is read-only");
        let RootNow { root, seq_stable, seq_open } = volume.root;
        if self.note_root(&root).is_err() || self.engine.locks.handle_greeting(TERM, false).is_err()
        {
            return false;
        }
        if volume.logged.iter().any(|run| run.check(self.engine.config.volume.blocks()).is_err()) {
            return false;
        }
        if !is_active(Mutant::SnapshotWithoutJournals) {
            self.engine.reader.overlay(volume.logged);
        }
        self.scans.note_stable(seq_stable);
        self.engine.transactions.open(seq_open);
        self.statfs.update(now, &volume.statfs, &mut self.engine.space);
        self.link.watch_only(now, self.engine.config.volume.blocks());
        self.snapshot = Some(LocalServer { root, grants: 0 });
        true
    }

    /// Does the server's work locally.
    pub(super) fn step_snapshot(&mut self, now: Instant) -> More {
        let Some(mut server) = self.snapshot.filter(|_| !self.has_ended()) else { return More::No };
        let is_written = |slot: &Slot| self.link.leader.watcher.is_written(*slot);
        if let Some(slot) = Slot::ALL.into_iter().find(is_written)
            && !is_active(Mutant::SnapshotWithoutDeviceCheck)
        {
            self.refuse(now, Refusal::InUse(slot));
            return More::Yes;
        }
        if self.lifecycle == Lifecycle::Joining
            && self.link.leader.watcher.sees_no_running_voter(OBSERVE_MAX)
        {
            self.lifecycle = Lifecycle::Mounted;
            self.link.lease.grant_locally(LEASE_END);
            self.engine.locks.handle_lease(now, LEASE_END);
            return More::Yes;
        }
        let mut more = More::No;
        while let Some(message) = self.engine.locks.poll_message(now) {
            // Releases need no handling.
            let ToServer::Request { name, mode } = message else { continue };
            server.grants += 1;
            let grant = ToClient::Grant { name, generation: server.grants, mode };
            let taken = self.engine.locks.handle_message(now, TERM, &grant);
            assert!(taken.is_ok(), "the grant matches the request");
            more = More::Yes;
        }
        self.snapshot = Some(server);
        if self.link.lease.take_root_wanted() {
            let known = self.engine.reader.answer_root(&server.root);
            assert!(known.is_ok(), "the root was accepted at the start");
            more = More::Yes;
        }
        if self.link.lease.answer_locally(&self.engine.slots) {
            more = More::Yes;
        }
        more
    }
}
