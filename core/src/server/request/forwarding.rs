//! Block forwarding: the blocks that a client would read after a lock handover are sent ahead of
//! its grant, from the leader's cache.
//!
//! They are the manifest's new nodes, and the small runs that other clients have just written.
//!
//! # Invariants
//!
//! * Only blocks that are durable and immutable are sent: nodes of the confirmed manifest, and
//!   blocks that this server has read from a client's run. The client verifies each, and uses it
//!   only for a reference with its address and version.
//! * Forwarding never waits or reads. A block that is not cached, or does not fit one frame, is
//!   left out, and the client reads it from the device.

use crate::block::Cache;
use crate::format::block::Magic;
use crate::format::btree::{BlockRef, Node};
use crate::format::wire::blocks::pack;
use crate::format::wire::message::ManifestRoot;
use crate::format::{ClientId, CommitNo};
use crate::lsm::manifest::RunPlace;
use crate::net::SessionId;
use crate::server::clients::Clients;
use crate::server::clients::members::Forwarded;
use heapless::Deque;
use outrider_hal::Instant;

/// Maximum number of item blocks of a run that is forwarded. More rarely fit a frame.
const ITEM_BLOCKS_MAX: u16 = 2;
/// Runs that are remembered for forwarding.
const RUNS_MAX: usize = 4;

/// The small runs that clients have written during the last handovers.
#[derive(Debug, Default)]
pub(in crate::server) struct RecentRuns {
    /// Oldest first, each with its writer.
    runs: Deque<(RunPlace, ClientId), RUNS_MAX>,
    /// The number of runs added so far.
    count: u64,
}

impl RecentRuns {
    /// If a run is small, remembers it and starts to read it. The read is merged with that of its
    /// last block, which [verifies](super::verify_runs) it.
    pub(super) fn add(&mut self, run: RunPlace, writer: ClientId, cache: &mut Cache<'_>) {
        if run.item_blocks() > ITEM_BLOCKS_MAX || self.runs.iter().any(|(it, _)| *it == run) {
            return;
        }
        run.searched_blocks().for_each(|(at, magic)| cache.hint_run(&at, magic));
        if self.runs.is_full() {
            self.runs.pop_front();
        }
        self.runs.push_back((run, writer)).expect("a full queue was popped");
        self.count += 1;
    }

    /// The runs of other clients that were added after the first `count`, newest first.
    fn since(&self, count: u64, reader: ClientId) -> impl Iterator<Item = &RunPlace> {
        let new = self.runs.iter().rev().take((self.count - count) as usize);
        new.filter(move |(_, writer)| *writer != reader).map(|(run, _)| run)
    }
}

/// Fills the payload of a block frame.
struct Packer<'a, 'm> {
    cache: &'a Cache<'m>,
    space: &'a mut [u8],
    len: usize,
}

impl Packer<'_, '_> {
    /// Returns false if the block is not cached or does not fit.
    fn add(&mut self, at: BlockRef, magic: Magic) -> bool {
        let block = self.cache.clean_block(at, magic);
        let len = block.and_then(|block| pack(at.blkno(), block, &mut self.space[self.len..]));
        self.len += len.unwrap_or(0);
        len.is_some()
    }

    /// Adds all of a run or nothing: the client reads the rest of it in a request anyway.
    fn add_run(&mut self, run: &RunPlace) {
        let before = self.len;
        let mut blocks = run.searched_blocks();
        if !blocks.all(|(at, magic)| self.add(BlockRef::new(at.blkno, at.run.0), magic)) {
            self.len = before;
        }
    }

    /// Adds the nodes of a subtree that are newer than `since`, until one is left out. The depth of
    /// the recursion is the height of the tree, because levels descend.
    fn add_nodes(&mut self, at: BlockRef, above: u8, since: CommitNo) -> bool {
        let block = self.cache.clean_block(at, Magic::Btree).filter(|_| at.seq() > since.0);
        let Some(node) = block.map(Node::new).filter(|node| node.level() < above) else {
            return true;
        };
        let children = if node.level() == 0 { 0 } else { node.count() };
        self.add(at, Magic::Btree)
            && (0..children).all(|index| self.add_nodes(node.child(index), node.level(), since))
    }
}

/// What can be forwarded in one step.
pub(in crate::server) struct Forwarder<'a, 'm> {
    /// `None` unless locks are changing hands.
    pub(super) recent_runs: Option<&'a RecentRuns>,
    /// The confirmed manifest.
    pub(super) root: ManifestRoot,
    pub(super) cache: &'a Cache<'m>,
}

impl Forwarder<'_, '_> {
    /// Sends a client the blocks that are new to it. Call it before a grant is queued.
    pub(in crate::server) fn send(
        &self,
        now: Instant,
        session: SessionId,
        client: ClientId,
        clients: &mut Clients<'_>,
    ) {
        let Forwarder { recent_runs: Some(recent_runs), root, cache } = *self else { return };
        let Some(member) = clients.members.find(client) else { return };
        let all = Forwarded { commit: root.commit, runs: recent_runs.count };
        let before = core::mem::replace(&mut member.forwarded, all);
        clients.sessions.send_blocks(now, session, |space| {
            let mut packer = Packer { cache, space, len: 0 };
            let mut runs = recent_runs.since(before.runs, client);
            // In the order in which they are probably needed.
            runs.next().into_iter().for_each(|run| packer.add_run(run));
            packer.add_nodes(BlockRef::new(root.blkno, root.seq), root.height, before.commit);
            runs.for_each(|run| packer.add_run(run));
            packer.len
        });
    }
}
