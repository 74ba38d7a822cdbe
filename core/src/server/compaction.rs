//! Merging: who does it, and what clients are asked for.
//!
//! * [`planner`]: what is merged, and when.
//! * [`job`]: a compaction that a client was asked for.
//! * [`remote`]: what a client does for the server.
//! * [`local`]: the server's own merge.
//! * [`budget`]: how large a merge may be.
//! * [`reclaim`]: merging when a loan finds no space.
//! * [`space`]: the space of a merge.
//! * [`idle`]: when a volume is merged that is left alone.
//!
//! # Who merges
//!
//! A client that has said that it can, and how many at a time, which are two at the most; in turns.
//! If no client can, the server does it by itself, one at a time; so it does while level 0 is far
//! above its threshold, for then transactions wait for it. Moves, by which nothing is written, it
//! makes itself. On a nearly full or fragmented volume only the server merges.
//!
//! # Whose the space is
//!
//! Output space is lent: from before the client is asked it stands in the tree of loans under the
//! client's number, in a list of its own for each of the two places. What becomes of it is in the
//! hands of whoever knows that the client writes no more:
//!
//! * The client, by its result or its error.
//! * The client, welcomed by another server, by saying that nothing from before is under way. Until
//!   it has said so it is asked for nothing: so all lists that stand under its number then are from
//!   before.
//! * Its farewell or its eviction, like everything else that it was lent.
//!
//! Nobody else: when a client has not been heard for a while its runs are given to another, but its
//! space stays its own.
//!
//! # Invariants
//!
//! * A client is asked when the space, its number and all inputs are durable: the inputs were there
//!   when they were chosen, and the space was taken after that.
//!
//! What this module deliberately doesn't know: how runs are merged.

pub(super) mod budget;
mod idle;
pub(super) mod job;
pub(super) mod local;
pub(super) mod planner;
pub(super) mod reclaim;
pub(super) mod remote;
pub(super) mod space;

use super::Server;
use super::clients::members::{Member, Standing};
use super::events::ServerEvent;
use super::request::table::Work;
use super::timers::{HELPER_BUSY, MERGE_RETRY};
use crate::error::Error;
use crate::format::ClientId;
use crate::format::wire::message::{Compact, CompactRunRecord, CompactSpaceRecord, ServerRequest};
use crate::format::wire::{ErrorCode, Kind};
use crate::lsm::manifest::{CHANGE_MAX, Run};
use crate::lsm::picker::{LOWERS_MAX, UPPERS_MAX};
use crate::net::{RequestId, SessionId};
use budget::Placement;
use heapless::Vec;
use local::Outcome;
use outrider_hal::Instant;
use planner::{Executor, Next};
use remote::Space;

impl Server<'_> {
    /// Chooses what is to be merged when something is due, and looks after what clients do.
    pub(super) fn begin_compactions(&mut self, now: Instant) {
        self.drop_lost(now);
        self.begin_giving_back(now);
        self.begin_doubted();
        let executor = self.executor(now);
        self.office.planner.is_manned = executor.is_some();
        let Some(aim) = self.office.planner.due(now, &self.store, self.office.merger.inputs())
        else {
            return;
        };
        if self.office.planner.is_tight
            && !self.office.course.entering.is_over
            && !self.store.trees.freed.is_empty()
        {
            // The inputs of the last merge are the space for the next.
            return self.office.planner.defer(now);
        }
        if let Some(executor) = executor
            && let Ok(index) = self.office.table.begin(Work::Compact, ClientId(0))
        {
            if let Executor::Client(client, _) = executor {
                self.office.planner.last_asked = client;
            }
            self.office.planner.begin(index, aim, executor);
        } else {
            self.office.planner.put_off(now);
        }
    }

    /// Begins to merge what a client couldn't. Without room for that it will be chosen again.
    fn begin_doubted(&mut self) {
        if self.office.merger.is_resting()
            && let Some(choice) = self.office.planner.take_doubted()
            && let Ok(index) = self.office.table.begin(Work::Merge, ClientId(0))
        {
            self.office.merger.begin(index, &choice, Placement::default());
        }
    }

    /// Who merges what is chosen next: a client in turn, or the server if none can, or if level 0
    /// is crowded.
    fn executor(&self, now: Instant) -> Option<Executor> {
        let willing = |member: &&Member| {
            member.standing == Standing::Mounted
                && !self.office.planner.is_tight
                && member.helper.is_willing(now)
                && self
                    .sessions
                    .find(member.client)
                    .is_some_and(|session| self.sessions.is_up(session))
        };
        let can = |member: &Member| {
            let session = self.sessions.find(member.client)?;
            let asks = self.sessions.can_request(session, Kind::Compact).is_ok();
            let place = member.helper.vacant().filter(|_| asks)?;
            Some((member.client, place))
        };
        let is_free = self.office.planner.jobs.iter().any(|job| job.choice.is_none());
        let members = || self.office.members.all().iter().filter(willing);
        let last = self.office.planner.last_asked;
        let candidates = members().filter_map(can).filter(|_| is_free);
        let next = candidates.min_by_key(|(client, _)| (*client <= last, *client));
        let by_itself = members().next().is_none()
            || self.office.planner.is_crowded(&self.store.trees.level_runs);
        let own = (by_itself && self.office.merger.is_resting()).then_some(Executor::Server);
        next.map(|(client, place)| Executor::Client(client, place)).or(own)
    }

    /// Counts no more on those who have not been heard of.
    fn drop_lost(&mut self, now: Instant) {
        for at in 0..self.office.planner.jobs.len() {
            let client = self.office.planner.jobs[at].client;
            let session = self.sessions.find(client);
            let is_up = session.is_some_and(|session| self.sessions.is_up(session));
            let job = &mut self.office.planner.jobs[at];
            job.down_since = if is_up { None } else { Some(job.down_since.unwrap_or(now)) };
            job.is_slow |= job.slow_at().is_some_and(|at| at <= now);
            if job.lost_at().is_some_and(|at| at <= now) {
                job.choice = None;
                self.office.planner.counters.lost += 1;
                self.office.planner.look_again();
                let event = ServerEvent::CompactionFailed(client, ErrorCode::NotConnected);
                self.events.push(event);
            }
        }
    }

    /// Begins to give back what clients have not begun to use.
    fn begin_giving_back(&mut self, now: Instant) {
        for at in 0..self.office.members.all().len() {
            let Member { client, standing, helper, .. } = self.office.members.all()[at];
            let due = |space: &Space| matches!(space, Space::Back(from) if *from <= now);
            if standing == Standing::Mounted
                && let Some(place) = helper.spaces.iter().position(due)
                && self.office.table.begin(Work::GiveBack { place: place as u8 }, client).is_ok()
            {
                // Tried again if it fails.
                self.office.members.all_mut()[at].helper.spaces[place] =
                    Space::Back(now.plus(MERGE_RETRY));
            }
        }
    }

    /// When something is due that nothing comes in for.
    pub(super) fn merging_timeout(&self) -> Option<Instant> {
        let spaces = self.office.members.all().iter().flat_map(|member| member.helper.spaces);
        let back = spaces.filter_map(|space| match space {
            Space::Back(from) => Some(from),
            Space::Free | Space::Asked(..) | Space::Out(_) => None,
        });
        back.chain(self.office.planner.poll_timeout()).min()
    }

    /// What the server's own merge has done is durable.
    pub(super) fn on_merged(&mut self, now: Instant, index: usize) {
        let error = match self.office.merger.on_durable() {
            Outcome::GoesOn => return self.office.table.ready(index),
            Outcome::Made => return self.office.planner.on_own(now, None),
            Outcome::GivenUp(error) => error,
        };
        if let Some(run) = self.office.merger.unread(error) {
            self.office.planner.on_unread(run);
            self.events.push(ServerEvent::Unread(run, error));
        }
        self.office.planner.on_own(now, Some(error));
        if error == Error::NoSpace {
            self.give_up_readers(now);
        }
    }

    /// What was chosen can be merged.
    pub(super) fn on_planned(&mut self, now: Instant) {
        match self.office.planner.on_durable(now) {
            Next::Nothing => {}
            Next::Begin => {
                if let Ok(index) = self.office.table.begin(Work::Merge, ClientId(0)) {
                    let planner = &self.office.planner;
                    self.office.merger.begin(index, planner.choice(), planner.placement);
                }
            }
            Next::Ask(client, place) => self.ask(now, client, place),
        }
    }

    fn ask(&mut self, now: Instant, client: ClientId, place: u8) {
        let session = self.sessions.find(client);
        let name = session.and_then(|session| self.send_choice(session));
        let id = self.office.planner.id;
        let Some(member) = self.office.members.find(client) else { return };
        let space = &mut member.helper.spaces[usize::from(place)];
        let free = self.office.planner.jobs.iter().position(|job| job.choice.is_none());
        let (Some(name), Some(free)) = (name, free) else {
            // It has not been asked.
            *space = Space::Back(now);
            return;
        };
        *space = Space::Asked(id, Some(name));
        self.office.planner.counters.asked += 1;
        let choice = self.office.planner.choice().clone();
        let grants = core::mem::take(&mut self.office.planner.taken.grants);
        let job = &mut self.office.planner.jobs[free];
        (job.client, job.id, job.choice, job.grants) = (client, id, Some(choice), grants);
        (job.asked_at, job.down_since) = (now, None);
        (job.is_slow, job.is_doubted) = (false, false);
    }

    fn send_choice(&mut self, session: SessionId) -> Option<RequestId> {
        let (choice, id) = (self.office.planner.choice(), self.office.planner.id);
        let record = |run: &Run| CompactRunRecord::new(run.order, &run.entry);
        let uppers: Vec<_, UPPERS_MAX> = choice.uppers.iter().map(record).collect();
        let lowers: Vec<_, LOWERS_MAX> = choice.lowers.iter().map(record).collect();
        let grants = self.office.planner.taken.grants.iter();
        let spaces: Vec<_, CHANGE_MAX> =
            grants.map(|(run, extent)| CompactSpaceRecord::new(*run, *extent)).collect();
        let fixed = Compact::fixed(id, choice.target, choice.drop_tombstones, choice.tail_after);
        let compact = Compact::new(fixed, &uppers, &lowers, &spaces).ok()?;
        self.sessions.request(session, &ServerRequest::Compact(compact)).ok()
    }

    /// A client has begun, or has not.
    pub(super) fn on_compact_answer(
        &mut self,
        now: Instant,
        client: ClientId,
        name: RequestId,
        error: Option<ErrorCode>,
    ) {
        let Some(member) = self.office.members.find(client) else { return };
        let helper = &mut member.helper;
        for space in &mut helper.spaces {
            let Space::Asked(id, Some(of)) = *space else { continue };
            if of != name {
                continue;
            }
            let Some(_) = error else {
                *space = Space::Out(id);
                continue;
            };
            *space = Space::Back(now);
            helper.ask_after = now.plus(HELPER_BUSY);
            self.office.planner.counters.refused += 1;
            if let Some(job) = self.office.planner.find(id) {
                self.office.planner.jobs[job].choice = None;
                self.office.planner.look_again();
            }
        }
    }

    /// A client is gone, or says that it compacts nothing: it is asked for nothing more, and what
    /// it was asked for is given to others. What it was lent is another's business. How many
    /// compactions it may have been at work on.
    pub(super) fn forget_compactions(&mut self, client: ClientId) -> u64 {
        self.office.planner.forget(client);
        let Some(member) = self.office.members.find(client) else { return 0 };
        let helper = core::mem::take(&mut member.helper);
        helper.spaces.iter().filter(|space| space.out().is_some()).count() as u64
    }
}
