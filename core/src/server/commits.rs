//! The commits of a term: when the open one is closed, and what the last confirmed one holds.

use super::config::ServerTiming;
use crate::format::snapshots::Era;
use crate::format::wire::message::ManifestRoot;
use crate::format::{CommitNo, Seq};
use crate::node::Next;
use crate::store::Store;
use core::time::Duration;
use outrider_hal::Instant;

/// The leader's state about its commits.
#[derive(Debug)]
pub(super) struct Commits {
    group_delay: Duration,
    background_delay: Duration,
    /// The time at which the open commit is closed, with all that has joined it by then.
    close_at: Option<Instant>,
    confirmed: CommitNo,
    root: ManifestRoot,
    stable: Seq,
    /// The value of `stable` once the commit being written is confirmed.
    stable_closed: Seq,
}

impl Commits {
    /// The state at the start of a term.
    pub(super) fn new(timing: &ServerTiming) -> Commits {
        Commits {
            group_delay: timing.group_commit,
            background_delay: timing.background_commit,
            close_at: None,
            confirmed: CommitNo(0),
            root: ManifestRoot::default(),
            stable: Seq(0),
            stable_closed: Seq(0),
        }
    }

    /// The last commit that was confirmed.
    pub(super) fn confirmed(&self) -> CommitNo {
        self.confirmed
    }

    /// The manifest root of that commit.
    pub(super) fn root(&self) -> ManifestRoot {
        self.root
    }

    /// The highest sequence number up to which all changes are durable, as of that commit.
    pub(super) fn stable(&self) -> Seq {
        self.stable
    }

    /// Has the open commit closed at this time at the latest.
    pub(super) fn close_by(&mut self, at: Instant) {
        self.close_at = Some(self.close_at.map_or(at, |set| set.min(at)));
    }

    /// Has it closed after the group commit delay, because something waits for it.
    pub(super) fn close_soon(&mut self, now: Instant) {
        self.close_by(now.plus(self.group_delay));
    }

    /// Has it closed after the delay for background changes.
    pub(super) fn close_eventually(&mut self, now: Instant) {
        self.close_by(now.plus(self.background_delay));
    }

    /// Closes the open commit if it is full or its time has come.
    pub(super) fn step(&mut self, now: Instant, store: &mut Store<'_>) -> Next {
        if store.open_commit().is_none() {
            return Next::Idle;
        }
        if self.close_at.is_some_and(|at| at <= now) || store.is_commit_wanted() {
            self.close_at = None;
            store.commit();
        }
        self.close_at.into()
    }

    /// Called when the client records are loaded, from which `stable` follows.
    pub(super) fn on_serving(&mut self, stable: Seq) {
        (self.stable_closed, self.stable) = (stable, stable);
    }

    /// Called when a commit is closed that makes all changes up to `stable` durable.
    pub(super) fn on_closed(&mut self, stable: Seq) {
        (self.stable_closed, self.close_at) = (stable, None);
    }

    /// Called when the store's newest root is confirmed.
    pub(super) fn on_confirmed(&mut self, commit: CommitNo, store: &Store<'_>) {
        (self.confirmed, self.root, self.stable) =
            (commit, manifest_root(store), self.stable_closed);
    }
}

/// The manifest of the newest durable root.
fn manifest_root(store: &Store<'_>) -> ManifestRoot {
    let Some(root) = store.root() else { return ManifestRoot::default() };
    let manifest = &root.fields().manifest;
    ManifestRoot {
        commit: root.commit(),
        blkno: manifest.node.blkno(),
        seq: manifest.node.seq(),
        height: manifest.height,
        horizon: Era(root.fields().horizon.get()),
    }
}
