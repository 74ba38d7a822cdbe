//! A single read of the LSM tree, with retries after waits, I/O errors and outdated roots.
//!
//! ```text
//!            begin           waits for the block cache
//!   Idle -----------> Ready <--------------------------------> Asleep
//!    ^                | ^ |
//!    |                | | +---> Done(Ok), Done(Err) ----> Idle
//!    |                v | renew                  reset
//!    |              Parked: Due --> Asked --> Confirmed
//!    |                |          the root is  the job's root
//!    +----------------+          requested    is the newest
//!          reset
//! ```
//!
//! # Invariants
//!
//! * A job that is not `Ready` or `Asleep` holds nothing in the block cache.
//! * A failed read is tried up to `TRIES` times. An error that an outdated root could explain never
//!   ends a job: it restarts with a newer root, or with the same one once the leader has confirmed
//!   it *after the failure*. The block is corrupt only if it then fails the same check again.

use crate::arena::{Arena, ArenaFull};
use crate::block::{self, Cache, Pins, RequestId};
use crate::btree::Tree;
use crate::error::{Error, Stop, Wait};
use crate::format::CommitNo;
use crate::format::key::KeyBytes;
use crate::format::records::ManifestEntry;
use crate::format::snapshots::{Era, View};
use crate::lsm::KeyRange;
use crate::lsm::manifest::Manifest;
use crate::lsm::read::{Fill, Reach, is_stale};
use crate::lsm::window::{Window, WindowLimits};
use crate::mutant;
use crate::node::More;
use crate::store::trees::SNAPSHOT_MANIFEST;

/// Number of I/O errors after which a job fails.
const TRIES: u32 = 4;

/// A durable root.
#[derive(Debug, Clone, Copy)]
pub(super) struct Root {
    pub(super) commit: CommitNo,
    pub(super) manifest: Manifest,
    pub(super) horizon: Era,
}

/// The target of a job.
#[derive(Debug, Clone, Copy)]
pub(super) enum Target {
    /// The items around a key.
    Around(KeyBytes, KeyRange, Reach),
    /// The first item of a range.
    First(KeyRange),
}

/// The progress of the root request for a parked job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RootCheck {
    /// Not sent yet.
    Due,
    /// Sent.
    Requested,
    /// The leader has confirmed that the job's root is the newest.
    Confirmed,
}

/// The state of a job: see the module's diagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Idle,
    Ready,
    Asleep,
    Parked(Error, RootCheck),
    Done(Result<(), Error>),
}

/// A read of the LSM tree.
pub(super) struct Job<'m> {
    pub(super) id: RequestId,
    pub(super) state: State,
    pub(super) fill: Fill<'m>,
    /// The view whose manifest it reads in place of the root's.
    pub(super) view: Option<View>,
    /// Runs that are newer than any root. No snapshot has them.
    pub(super) overlay: &'m [ManifestEntry],
    pins: Pins<'m>,
    target: Target,
    /// The commit of the root that it reads.
    pub(super) root: CommitNo,
    /// A failure under a root that the leader has since confirmed.
    confirmed_failure: Option<(CommitNo, Error)>,
    tries: u32,
}

impl<'m> Job<'m> {
    /// Allocates a job with this request index in the block cache.
    pub(super) fn carve(
        arena: &mut Arena<'m>,
        index: u32,
        cache: &block::Limits,
        window: &WindowLimits,
        filter_key: &[u8; 16],
    ) -> Result<Job<'m>, ArenaFull> {
        Ok(Job {
            id: RequestId { index, generation: 0 },
            state: State::Idle,
            fill: Fill::carve(arena, window, filter_key)?,
            view: None,
            overlay: &[],
            pins: Pins::carve(arena, cache)?,
            target: Target::First(KeyRange::all()),
            root: CommitNo(0),
            confirmed_failure: None,
            tries: 0,
        })
    }

    /// Begins to read under this root.
    pub(super) fn begin(&mut self, what: Target, root: &Root) {
        assert!(self.state == State::Idle);
        self.id.generation = self.id.generation.wrapping_add(1);
        self.pins.begin(self.id);
        (self.target, self.confirmed_failure, self.tries) = (what, None, 0);
        self.renew(root);
    }

    /// Restarts under this root.
    pub(super) fn renew(&mut self, root: &Root) {
        let view = self.view;
        mutant!(SnapshotFillRenewed if self.state != State::Idle => let view = None);
        let tree = view.map(|it| Tree::open(SNAPSHOT_MANIFEST, &it.manifest).expect("verified"));
        let manifest = tree.map_or(root.manifest, |tree| root.manifest.with_tree(tree));
        self.fill.overlay(if view.is_some() { &[] } else { self.overlay });
        match &self.target {
            Target::Around(key, range, reach) => {
                self.fill.begin(&manifest, key, range, *reach);
            }
            Target::First(range) => self.fill.begin_search(&manifest, range),
        }
        (self.root, self.state) = (root.commit, State::Ready);
    }

    /// Aborts the job in any state.
    pub(super) fn reset(&mut self, cache: &mut Cache<'m>) {
        if self.state != State::Idle {
            cache.release(&mut self.pins);
            (self.state, self.view) = (State::Idle, None);
        }
    }

    /// The items found so far, and the key range that they cover.
    pub(super) fn window(&self) -> &Window<'m> {
        self.fill.window()
    }

    /// The first item of a search that is done.
    pub(super) fn first(&self) -> Option<&KeyBytes> {
        self.fill.first().map(|(key, _)| key)
    }

    /// Whether the job can run now.
    pub(super) fn is_runnable(&self, newest: Option<&Root>) -> bool {
        match self.state {
            State::Ready => true,
            State::Parked(_, RootCheck::Confirmed) => true,
            State::Parked(_, RootCheck::Due | RootCheck::Requested) => self.is_old(newest),
            State::Idle | State::Asleep | State::Done(_) => false,
        }
    }

    /// Whether there is a newer root than the one it reads.
    fn is_old(&self, newest: Option<&Root>) -> bool {
        newest.is_some_and(|newest| newest.commit > self.root)
    }

    /// Whether the job is blocked until the leader's root is requested.
    pub(super) fn needs_root_request(&self, newest: Option<&Root>) -> bool {
        matches!(self.state, State::Parked(_, RootCheck::Due)) && !self.is_old(newest)
    }

    /// Records that the leader's root was requested.
    pub(super) fn on_root_requested(&mut self) {
        if let State::Parked(_, question @ RootCheck::Due) = &mut self.state {
            *question = RootCheck::Requested;
        }
    }

    /// Handles the reply to a root request; `None` if the root in it is invalid.
    pub(super) fn on_answer(&mut self, commit: Option<CommitNo>) {
        if let State::Parked(error, question @ RootCheck::Requested) = &mut self.state {
            if commit == Some(self.root) {
                self.confirmed_failure = Some((self.root, *error));
                *question = RootCheck::Confirmed;
            } else {
                *question = RootCheck::Due;
            }
        }
    }

    /// Reads at most `budget` runs or manifest leaves. Returns the error, if one occurred.
    pub(super) fn step(
        &mut self,
        budget: u32,
        cache: &mut Cache<'m>,
        newest: &Root,
    ) -> Option<Error> {
        match self.fill.step(budget, cache, &mut self.pins) {
            Ok(More::Yes) | Err(Stop::Wait(Wait::Again)) => None,
            Ok(More::No) => {
                cache.release(&mut self.pins);
                self.state = State::Done(Ok(()));
                None
            }
            Err(Stop::Wait(Wait::Block(_) | Wait::Frame)) => {
                self.state = State::Asleep;
                None
            }
            Err(Stop::Wait(Wait::Commit)) => unreachable!("a job only reads"),
            Err(Stop::Fail(error)) => {
                cache.release(&mut self.pins);
                self.state = self.state_after_error(error, self.is_old(Some(newest)));
                Some(error)
            }
        }
    }

    /// The job's state after an error. `is_old` means that a newer root is known.
    fn state_after_error(&mut self, error: Error, is_old: bool) -> State {
        match error {
            Error::Io { .. } => {
                self.tries += 1;
                if self.tries < TRIES { State::Ready } else { State::Done(Err(error)) }
            }
            Error::Corrupt { .. } => {
                let open = is_stale(&error) && self.confirmed_failure != Some((self.root, error));
                if open || is_old {
                    State::Parked(error, RootCheck::Due)
                } else {
                    State::Done(Err(error))
                }
            }
            Error::NoSpace | Error::Exists | Error::NotFound => State::Done(Err(error)),
        }
    }

    /// Restricts the job to the range that its window still covers, and returns that range.
    pub(super) fn narrow(&mut self) -> KeyRange {
        let narrowed = *self.fill.window().range();
        if let Target::Around(_, range, _) = &mut self.target {
            *range = narrowed;
        }
        narrowed
    }
}
