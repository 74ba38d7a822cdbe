//! The old state of the volume: a manifest, its runs, and the journals on top of them.
//!
//! The manifest is that of the newest root. If newer roots may be lost, a scan looks for the nodes
//! that their commits wrote: in the root's reserves if one root is missing, otherwise everywhere.
//!
//! # Invariants
//!
//! * A manifest found by the scan is used only if all its nodes verify. Transactions are recorded
//!   whole, so it then describes a consistent state.
//! * A manifest whose blocks later commits may have reused is used only if all its items verify.
//! * A subtree whose parent is lost looks like a manifest. It is recognized because an older and
//!   higher tree has newer items, or because its files are inconsistent. If bad blocks could
//!   explain that, it takes a sibling too, or a higher manifest in the commit before. If only some
//!   older manifest was higher, the doubt remains, and closes the volume.

use super::block_map::BlockMap;
use super::context::Context;
use super::error::Error;
use super::fixed::{Fixed, LostRoots};
use super::holdings::{Counters, Holdings, raise};
use super::journals::Journals;
use super::lost_runs::{self, Recovered};
use super::options::Phase;
use super::report::NoteKind;
use super::run::{self, Run, seq_max};
use super::scan::Found;
use super::shared::Counts;
use super::snapshots::Snapshots;
use super::tree::{self, Walked};
use super::{lost_roots, order};
use crate::read::walk::Tree;
use outrider_core::format::BlockNo;
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::btree::TreeRoot;
use outrider_core::format::extent::Extent;
use outrider_core::format::health_block::StoredHealth;
use outrider_core::format::records::{ManifestEntry, ManifestKey, Pool};
use outrider_core::format::replica::CountersRecord;
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::Super;
use std::cell::Cell;
use std::collections::BTreeSet;
use zerocopy::IntoBytes;

/// The distance that counters skip if the numbers that were last lent are unknown.
const UNKNOWN_NUMBERS: u64 = 1 << 32;

/// The end of a note about lost commits that may have reused blocks.
const REUSE_RISK: &str =
    ", and files that were changed or deleted since may show the data of others";

/// The places in which the newest manifest may be.
pub(crate) struct Search {
    root: Option<Root>,
    lost_roots: LostRoots,
    /// The nodes that are newer than the root.
    found: Found,
    /// The newest commit that is known to have completed.
    confirmed: u64,
    /// Whether a commit after the root's was written, at least in part.
    is_outdated: bool,
    /// The manifests to try, in this order. The root's is the last.
    pub(crate) manifests: Vec<TreeRoot>,
}

/// The state that the new root starts from.
pub(crate) struct State {
    /// Newest first.
    pub(crate) runs: Vec<Run>,
    pub(crate) snapshots: Snapshots,
    /// The runs that stay in place, and the mirror ring.
    pub(crate) metadata: BlockMap,
    /// The blocks that hold no file data, if the trees that tell it are current.
    pub(crate) not_data: Option<BlockMap>,
    /// Whether that has all of them.
    pub(crate) has_all_unused: bool,
    /// The references to each block beyond its first, if the trees that count them are current.
    pub(crate) further_references: Option<Counts>,
    /// The metadata that must stay as it is until the new root is durable.
    pub(crate) in_use: BlockMap,
    /// The blocks that failed to verify.
    pub(crate) bad: Vec<BlockNo>,
    pub(crate) next: Counters,
    /// The highest commit number that was seen.
    pub(crate) commit_max: u64,
    /// Whether lost commits or runs may have given blocks of this state's files to other files.
    pub(crate) has_reused_blocks: bool,
    /// Whether a scan found the manifest.
    pub(crate) is_scanned: bool,
    /// Whether another tree could be the rest of that manifest.
    pub(crate) has_sibling: bool,
    /// Whether it is lower than an older manifest.
    pub(crate) is_low: bool,
    /// The number of journal entries that were replayed.
    pub(crate) entries: u64,
}

impl State {
    /// The blocks of the live runs.
    pub(crate) fn run_blocks(&self) -> u64 {
        self.runs.iter().map(|run| run.entry.blocks()).sum()
    }
}

/// What a replica has in place of a root.
pub(crate) struct ReplicaState {
    /// The super block of the volume that it is to become.
    pub(crate) volume: Super,
    /// Oldest first.
    pub(crate) snapshots: Vec<Snapshot>,
    pub(crate) counters: CountersRecord,
    /// Whether the source has used no numbers beyond `counters`.
    pub(crate) is_final: bool,
    /// The admin block of the volume.
    pub(crate) admin: AdminState,
    /// The contents of its health block.
    pub(crate) health: StoredHealth,
    /// The snapshot that has the live files, once the state is loaded.
    pub(crate) live: Cell<Option<Snapshot>>,
}

impl ReplicaState {
    /// Reads the state whose live runs are those of the newest snapshot with a whole manifest.
    pub(crate) fn load(&self, cx: &mut Context<'_, '_>) -> Result<State, Error> {
        let (counters, mut in_use) = (&self.counters, BlockMap::new(cx.volume.blocks()));
        let mut snapshots = Snapshots::of_replica(cx, &self.snapshots, counters, &mut in_use);
        let live = snapshots.ready.last().ok_or(Error::NoManifest)?;
        self.live.set(Some(live.record));
        let mut runs = read_runs(cx, &live.manifest);
        runs.iter().for_each(|run| run.note(cx));
        let bad = runs.iter().flat_map(|run| run.bad.clone()).collect();
        order::settle(cx, &mut runs, None)?;
        snapshots.read_runs(cx, &mut runs, &mut in_use);
        cx.volume.mirror_ring().into_iter().for_each(|ring| in_use.insert(ring));
        let CountersRecord { next_client, next_ino, next_seq, next_run, next_job, .. } = *counters;
        let [client, ino, seq, run, job] =
            [next_client, next_ino, next_seq, next_run, next_job].map(|it| it.get());
        let mut next = Counters { client, ino, seq, run, job };
        snapshots.raise(&mut next, !self.is_final);
        let skipped = if self.is_final { 0 } else { UNKNOWN_NUMBERS };
        Ok(State {
            metadata: keep_in_place(cx, &mut runs),
            not_data: None,
            further_references: None,
            has_all_unused: false,
            snapshots,
            in_use,
            bad,
            next: above(next, &runs, !self.is_final),
            commit_max: counters.commit.get().saturating_add(skipped),
            has_reused_blocks: false,
            is_scanned: false,
            has_sibling: false,
            is_low: false,
            entries: 0,
            runs,
        })
    }
}

/// Raises counters above the numbers in these runs, and if later ones `are_unknown`, above those.
fn above(mut next: Counters, runs: &[Run], are_unknown: bool) -> Counters {
    for run in runs {
        raise(&mut next.run, run.entry.run().0);
        raise(&mut next.ino, run.ino_max);
        raise(&mut next.seq, run.seq_max);
    }
    if are_unknown {
        let Counters { client, ino, seq, run, job } = &mut next;
        for counter in [client, ino, seq, run, job] {
            *counter = counter.saturating_add(UNKNOWN_NUMBERS);
        }
    }
    next
}

fn read_manifest(
    cx: &mut Context<'_, '_>,
    manifest: &TreeRoot,
) -> (Vec<(ManifestKey, ManifestEntry)>, Walked) {
    let (mut records, blocks) = (Vec::new(), cx.volume.blocks());
    let walked = tree::walk(cx, Tree::Manifest, manifest, |key, value| {
        run::parse_record(key, value, blocks).map(|record| records.push(record))
    });
    (records, walked)
}

fn read_runs(cx: &mut Context<'_, '_>, records: &[(ManifestKey, ManifestEntry)]) -> Vec<Run> {
    cx.meter.begin(Phase::Runs, records.iter().map(|(_, entry)| entry.blocks()).sum());
    records.iter().map(|(key, entry)| Run::read(cx, key.level, key.order.get(), entry)).collect()
}

impl Search {
    pub(crate) fn new(cx: &mut Context<'_, '_>, fixed: &Fixed) -> Search {
        let (root, (lost_roots, found)) = (fixed.root, lost_roots::search(cx, fixed));
        let confirmed = fixed.confirmed();
        let is_outdated =
            root.is_none_or(|root| root.rank() < confirmed) || found.commit_max().is_some();
        let mut manifests = found.tops(Tree::Manifest);
        manifests.extend(root.map(|root| root.fields().manifest));
        Search { root, lost_roots, found, confirmed: confirmed.1.0, is_outdated, manifests }
    }

    /// The newest version of a tree that lists clients, journals or snapshots; the root's of any
    /// other.
    fn root_of(&self, tree: Tree) -> TreeRoot {
        let is_searched = matches!(tree, Tree::Clients | Tree::Loans | Tree::Snapshots);
        let newer = self.found.tops(tree).first().copied().filter(|_| is_searched);
        let own = self.root.filter(|_| is_searched || self.is_root_intact());
        newer.or(own.map(|root| tree.root(root.fields()))).unwrap_or(TreeRoot::EMPTY)
    }

    /// The newest commit that is known to have begun.
    fn commit_max(&self) -> u64 {
        let own = self.root.map_or(0, |root| root.commit().0);
        own.max(self.confirmed).max(self.found.commit_max().unwrap_or(0))
    }

    /// Whether no later commit can have reused the root's blocks.
    fn is_root_intact(&self) -> bool {
        self.root.is_some_and(|root| self.commit_max() - root.commit().0 <= 1)
    }

    /// The first commit that changed the manifest after this version of it.
    fn successor(&self, manifest: &TreeRoot) -> Option<u64> {
        let commits = self.found.nodes(Tree::Manifest).map(|node| node.at.seq());
        commits.filter(|commit| *commit > manifest.node.seq()).min()
    }

    /// Whether blocks that the successor of this manifest freed may have been reused. That happens
    /// only once a later commit has begun.
    fn may_be_reused(&self, manifest: &TreeRoot) -> bool {
        self.successor(manifest).is_some_and(|at| at < self.commit_max())
    }

    /// Whether an older and higher tree has newer items than `runs`, of the manifest `nth`.
    fn is_subtree(&self, cx: &mut Context<'_, '_>, nth: usize, runs: &[Run]) -> bool {
        let older = self.manifests[nth + 1..].iter();
        let higher = older.filter(|older| older.height > self.manifests[nth].height);
        let whole = higher.map(|older| read_manifest(cx, older)).find(|(_, it)| it.is_whole());
        whole.is_some_and(|(records, _)| seq_max(&read_runs(cx, &records)) > seq_max(runs))
    }

    /// Whether all keys of another tree of the same height lie before or after `records`. A scan of
    /// one commit does not find the siblings that it left alone, but the root's manifest has them.
    fn has_sibling(
        &self,
        cx: &mut Context<'_, '_>,
        nth: usize,
        records: &[(ManifestKey, ManifestEntry)],
    ) -> bool {
        let precedes = |a: &[(ManifestKey, _)], b: &[(ManifestKey, _)]| {
            a.last().zip(b.first()).is_some_and(|(a, b)| a.0.as_bytes() < b.0.as_bytes())
        };
        let peers =
            self.manifests.iter().filter(|other| other.height == self.manifests[nth].height);
        let mut others = peers.map(|other| read_manifest(cx, other).0);
        let is_higher = |root: Root| root.fields().manifest.height > self.manifests[nth].height;
        self.is_root_intact() && self.root.is_some_and(is_higher)
            || others.any(|other| precedes(&other, records) || precedes(records, &other))
    }

    /// Reads the state with the manifest `nth`, unless that is not the one to use.
    pub(crate) fn load(
        &self,
        cx: &mut Context<'_, '_>,
        nth: usize,
    ) -> Result<Option<State>, Error> {
        let manifest = &self.manifests[nth];
        let is_scanned = self.root.is_none() || nth + 1 < self.manifests.len();
        let (records, walked) = read_manifest(cx, manifest);
        if !walked.is_whole() && (is_scanned || !self.is_root_intact()) {
            return Ok(None);
        }
        let mut runs = read_runs(cx, &records);
        if self.may_be_reused(manifest) && runs.iter().any(Run::has_holes)
            || is_scanned && (runs.is_empty() || self.is_subtree(cx, nth, &runs))
        {
            return Ok(None);
        }
        walked.note(cx, Tree::Manifest);
        let holdings = Holdings::read(cx, self.root.as_ref(), |tree| self.root_of(tree));
        let mut in_use = BlockMap::new(cx.volume.blocks());
        let node_blocks = cx.volume.volume().node_blocks();
        for blkno in walked.nodes.iter().chain(&holdings.nodes) {
            in_use.insert(Extent::new(*blkno, node_blocks));
        }
        cx.volume.mirror_ring().into_iter().for_each(|ring| in_use.insert(ring));
        runs.iter().for_each(|run| in_use.insert(run.entry.extent()));
        let fields = self.root.as_ref().map(Root::fields);
        let mut snapshots =
            Snapshots::read(cx, fields, &self.root_of(Tree::Snapshots), &mut in_use);
        let mut claimed = holdings.unused.clone();
        claimed.union_with(&in_use);
        let mut recovered = Recovered::default();
        if let Some(root) = self.root.as_ref().filter(|_| !walked.is_whole()) {
            let known = (&claimed, holdings.has_all_unused);
            recovered = lost_runs::recover(cx, root, &walked.lost, known, &mut runs)?;
        }
        runs.iter().for_each(|run| run.note(cx));
        let mut bad: Vec<BlockNo> = walked.lost.iter().map(|(blkno, _)| *blkno).collect();
        for run in &runs {
            in_use.insert(run.entry.extent());
            bad.extend(&run.bad);
        }
        let counts = self.root.filter(|_| !is_scanned).map(|root| root.fields().level_runs);
        order::settle(cx, &mut runs, counts.map(|counts| counts.map(|count| count.get())))?;
        let journals = Journals {
            holdings: &holdings,
            is_current: !self.is_outdated,
            scanned: (self.lost_roots == LostRoots::Any).then_some(&self.found.entries[..]),
            claimed: &claimed,
        };
        let replayed = journals.replay(cx, &mut runs)?;
        recovered.leaves.iter().for_each(|leaf| in_use.insert(Extent::new(*leaf, node_blocks)));
        replayed.evidence.iter().chain(&replayed.freed).for_each(|extent| in_use.insert(*extent));
        replayed.used.iter().for_each(|extent| claimed.remove(*extent));
        replayed.freed.iter().for_each(|extent| claimed.insert(*extent));
        snapshots.read_runs(cx, &mut runs, &mut in_use);
        snapshots.old_runs().for_each(|extent| claimed.insert(extent));
        holdings.held.iter().for_each(|extent| in_use.insert(*extent));
        let mut references = holdings.further_references;
        for part in replayed.references {
            in_use.insert(part.extent());
            references.apply(part);
            if part.pool == Pool::Exposed {
                claimed.insert(part.extent());
            }
        }
        let are_counts_known = holdings.has_all_references && !self.is_outdated;
        let mut next = holdings.next;
        raise(&mut next.client, replayed.client_max);
        snapshots.raise(&mut next, self.is_outdated && cx.volume.has_snapshots());
        let next = above(next, &runs, self.is_outdated);
        let has_reused_blocks =
            self.note_root(cx, manifest, is_scanned, &runs, next.seq) | self.note_unreadable(cx);
        snapshots.may_be_reused = has_reused_blocks || !self.is_root_intact();
        if !self.is_root_intact() && cx.volume.has_snapshots() {
            cx.note_loss(NoteKind::Snapshot, None, "snapshots may be missing or undeleted");
        }
        Ok(Some(State {
            metadata: keep_in_place(cx, &mut runs),
            not_data: (!self.is_outdated).then_some(claimed),
            further_references: are_counts_known.then_some(references),
            has_all_unused: holdings.has_all_unused && !self.is_outdated,
            snapshots,
            in_use,
            bad,
            next,
            commit_max: self.commit_max(),
            has_reused_blocks: has_reused_blocks || recovered.is_incomplete,
            is_scanned,
            has_sibling: is_scanned && self.has_sibling(cx, nth, &records),
            is_low: self.manifests[nth..].iter().any(|older| older.height > manifest.height),
            entries: replayed.entries,
            runs,
        }))
    }

    /// Notes that the scan may have missed later commits. Returns whether those may have reused
    /// files' blocks, which takes two commits, and so two blocks to hide them.
    fn note_unreadable(&self, cx: &mut Context<'_, '_>) -> bool {
        let [blkno, ref more @ ..] = self.found.unreadable[..] else { return false };
        let has_reused_blocks = self.lost_roots == LostRoots::Any && !more.is_empty();
        let risk = if has_reused_blocks { REUSE_RISK } else { "" };
        let text = "the search for the newest manifest met an unreadable block";
        let text = format!("{text}: later changes may be lost{risk}");
        cx.note_loss(NoteKind::Root, Some(blkno), text);
        has_reused_blocks
    }

    /// Notes the loss of roots. Returns whether files' blocks may have been reused since.
    fn note_root(
        &self,
        cx: &mut Context<'_, '_>,
        manifest: &TreeRoot,
        is_scanned: bool,
        runs: &[Run],
        next_seq: u64,
    ) -> bool {
        // The nodes of later commits may be lost with their roots, but their runs lie elsewhere.
        // An interrupted repair has left runs with the number that this one skips to.
        let is_later = |seq: &u64| *seq > seq_max(runs) && !(self.is_outdated && *seq == next_seq);
        let has_later_runs =
            self.lost_roots == LostRoots::Any && self.found.highest_seqs.iter().any(is_later);
        if !self.is_outdated && !has_later_runs {
            return false;
        }
        let lost = if self.root.is_some() { "the newest root is lost" } else { "no root is left" };
        let commit = manifest.node.seq();
        let how = if is_scanned { "that a scan found" } else { "of an older root" };
        let text = format!("{lost}; the manifest {how}, from commit {commit}, is used");
        let is_confirmed_seen = self.found.commit_max().is_some_and(|seen| seen >= self.confirmed);
        if self.successor(manifest).is_none() && is_confirmed_seen && !has_later_runs {
            cx.note(NoteKind::Root, None, text);
            return false;
        }
        let has_reused_blocks = has_later_runs
            || !self.is_root_intact() && (self.may_be_reused(manifest) || !is_confirmed_seen);
        let risk = if has_reused_blocks { REUSE_RISK } else { "" };
        cx.note_loss(NoteKind::Root, None, format!("{text}: later changes may be lost{risk}"));
        has_reused_blocks
    }
}

/// Decides which runs stay in place: the intact ones that share neither ID nor blocks with a newer
/// one. Returns their blocks and those of the mirror ring.
fn keep_in_place(cx: &Context<'_, '_>, runs: &mut [Run]) -> BlockMap {
    let (mut blocks, mut ids) = (BlockMap::new(cx.volume.blocks()), BTreeSet::new());
    cx.volume.mirror_ring().into_iter().for_each(|ring| blocks.insert(ring));
    for run in runs.iter_mut().filter(|run| !run.needs_rewrite) {
        run.needs_rewrite = blocks.overlaps(run.entry.extent()) || !ids.insert(run.entry.run());
        if !run.needs_rewrite {
            blocks.insert(run.entry.extent());
        }
    }
    blocks
}
