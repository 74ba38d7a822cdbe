//! The mount's part of quotas: its shard, the reads of views, rechecks, and announcements.
//!
//! # Invariants
//!
//! * All of this state is a cache. A fresh mount asks for its shard, and gets the one that its
//!   client record has.
//! * Without quotas it asks only when it first changes a total, and again if they are enabled.
//! * A mount that may write reads no account before it has its shard and that shard's root.
//! * A mount acknowledges an announcement when it has finished its deletions and committed its
//!   counters, or after [`NOTICE_MAX`]. So a recheck that follows finds them in the root.
//! * A recheck waits for no announcement, because its task may hold locks. All rechecks together
//!   wait for a deletion for at most [`DELETIONS_MAX`], because it may need those locks.
//! * No announcement waits for another client for longer than [`ANNOUNCEMENT_MAX`].

use super::conditions::Conditions;
use super::engine::Engine;
use super::link::Link;
use super::orphans::Orphans;
use super::slots::Park;
use crate::client::fs::Fs;
use crate::client::items::Range;
use crate::client::items::key::key_bytes;
use crate::client::reader::Reader;
use crate::error::Error;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ClientAnswer, ClientRequest};
use crate::mutant;
use crate::net::Ticket;
use crate::node::Next;
use core::time::Duration;
use outrider_hal::Instant;

/// The longest that a recheck, or the reply to an announcement, waits for this mount's deletions.
const DELETIONS_MAX: Duration = Duration::from_secs(1);
/// The longest that the reply waits for them and for the commit.
const NOTICE_MAX: Duration = Duration::from_secs(2);
/// The longest that an announcement waits for the clients to acknowledge it.
const ANNOUNCEMENT_MAX: Duration = Duration::from_secs(3);
/// The interval at which the leader is asked whether they have.
const ANNOUNCEMENT_POLL: Duration = Duration::from_millis(5);

/// A recheck, with the last ticket that it serves.
#[derive(Debug, Clone, Copy)]
enum Recheck {
    /// It waits for this mount's deletions, at most until this time.
    Deleting(u64, Instant),
    /// It waits for the answer to this root request.
    Root(u64, u64),
}

/// The leader's notice of an announcement, until it is acknowledged.
#[derive(Debug, Clone, Copy)]
struct Notice {
    ticket: Ticket,
    since: Instant,
    /// The number of edits that must be committed; `None` while it waits for deletions.
    edits: Option<u64>,
}

impl Notice {
    /// The time at which its current wait ends.
    fn until(&self) -> Instant {
        self.since.plus(if self.edits.is_none() { DELETIONS_MAX } else { NOTICE_MAX })
    }
}

/// This mount's announcement.
#[derive(Debug, Clone, Copy)]
struct Announcement {
    /// The last ticket that it serves.
    ticket: u64,
    until: Instant,
    /// The time of the next request; `None` while one is outstanding.
    ask_at: Option<Instant>,
    is_sent: bool,
}

/// What a step of quotas borrows from the mount.
pub(super) struct Borrowed<'a, 'm> {
    pub(super) mount: Conditions,
    pub(super) engine: &'a mut Engine<'m>,
    pub(super) link: &'a mut Link<'m>,

    pub(super) orphans: &'a mut Orphans,
}

impl Borrowed<'_, '_> {
    /// Lets the mount's deletions begin at once. Returns whether there are any.
    fn hasten_deletions(&mut self, now: Instant) -> bool {
        self.orphans.hasten(now, self.mount, self.engine)
    }

    fn is_deleting(&self) -> bool {
        self.orphans.is_deleting(self.mount, self.engine)
    }
}

/// The part of a mount that reads and asks for what tasks need to know of their accounts.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    /// The shard is requested; and the volume was then known to have quotas.
    shard_request: Option<bool>,
    /// The shard is not requested before this time.
    shard_at: Instant,
    /// The reader's scan is for a view.
    is_reading: bool,
    recheck: Option<Recheck>,
    /// The time from which rechecks no longer wait for the deletions that are in progress.
    deletions_until: Option<Instant>,
    announcement: Option<Announcement>,
    notice: Option<Notice>,
}

impl Quotas {
    /// Advances what tasks wait for, and wakes them.
    pub(super) fn step(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        let mut next = Next::Idle;
        if cx.engine.fs.accounts.is_in_use() {
            cx.engine.fs.accounts.note_committed(cx.engine.journal.recorded());
            let done = |fs: &Fs<'_>| (fs.accounts.announcements.done, fs.accounts.rechecks.done);
            let before = done(&cx.engine.fs);
            next |= self.read_view(cx);
            next |= self.step_announcement(now, &mut cx.engine.fs);
            next |= self.step_recheck(now, cx);
            if cx.engine.fs.accounts.poll_wake() || done(&cx.engine.fs) != before {
                cx.engine.slots.wake(|park| *park == Park::Account);
            }
        }
        next | self.step_notice(now, cx)
    }

    /// Starts the next scan for a view, unless the reader is busy.
    fn read_view(&mut self, cx: &mut Borrowed<'_, '_>) -> Next {
        let may_read = cx.engine.fs.accounts.shard().is_some() || cx.mount.is_read_only;
        if may_read
            && !self.is_reading
            && let Some((first, last)) = cx.engine.fs.accounts.next_scan()
            && cx
                .engine
                .reader
                .scan(Range { first: key_bytes(&first), last: key_bytes(&last) })
                .is_ok()
        {
            self.is_reading = true;
            return Next::Again;
        }
        Next::Idle
    }

    /// Handles the result of a scan, if it was for a view.
    pub(super) fn on_scanned(
        &mut self,
        now: Instant,
        result: Result<(), Error>,
        fs: &mut Fs<'_>,
        reader: &Reader<'_>,
    ) {
        if !core::mem::take(&mut self.is_reading) {
            return;
        }
        match reader.scanned().filter(|_| result.is_ok()) {
            Some(found) => fs.accounts.on_scanned(now, found.items(), (*found.last()).into()),
            None => fs.accounts.on_scan_failed(now),
        }
    }

    /// Advances the rechecks.
    fn step_recheck(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        if self.deletions_until.is_some() && !cx.is_deleting() {
            self.deletions_until = None;
        }
        loop {
            let (tickets, is_up) = (cx.engine.fs.accounts.rechecks, cx.link.is_up());
            self.recheck = match self.recheck {
                None if tickets.done < tickets.asked => {
                    let waits = cx.engine.fs.accounts.recheck_after_deletions > tickets.done;
                    let until = match waits && cx.hasten_deletions(now) {
                        true => *self.deletions_until.get_or_insert(now.plus(DELETIONS_MAX)),
                        false => now,
                    };
                    Some(Recheck::Deleting(tickets.asked, until))
                }
                Some(Recheck::Deleting(ticket, until)) => {
                    if is_up && now < until && cx.hasten_deletions(now) {
                        return Next::At(until);
                    }
                    Some(Recheck::Root(ticket, cx.link.lease.ask_for_root()))
                }
                Some(Recheck::Root(ticket, asked)) => {
                    if is_up && !cx.link.lease.has_root(asked) {
                        return Next::Idle;
                    }
                    cx.engine.fs.accounts.rechecks.done = ticket;
                    None
                }
                None => return Next::Idle,
            };
        }
    }

    /// Acknowledges the leader's notice, once the counters show what was freed before it.
    fn step_notice(&mut self, now: Instant, cx: &mut Borrowed<'_, '_>) -> Next {
        let Some(mut notice) = self.notice else { return Next::Idle };
        if notice.edits.is_none() {
            let is_deleting = cx.hasten_deletions(now);
            if now < notice.until() && (is_deleting || cx.engine.fs.expects_orphan()) {
                return Next::At(notice.until());
            }
            cx.engine.fs.stop_expecting_orphan();
        }
        let edits = *notice.edits.get_or_insert(cx.engine.fs.accounts.changed());
        mutant!(NoticeBeforeCommit => let edits = 0);
        let waits = !cx.engine.fs.accounts.commit(edits);
        self.notice = (waits && now < notice.until()).then_some(notice);
        if self.notice.is_none() {
            cx.link.answer(notice.ticket, Ok(ClientAnswer::LimitsChanged));
        }
        self.notice.map(|it| it.until()).into()
    }

    /// Advances the announcements.
    fn step_announcement(&mut self, now: Instant, fs: &mut Fs<'_>) -> Next {
        let (tickets, current) = (&mut fs.accounts.announcements, &mut self.announcement);
        let ended = current.take_if(|announcement| announcement.until <= now);
        tickets.done = ended.map_or(tickets.done, |ended| ended.ticket);
        if current.is_none() && tickets.done < tickets.asked {
            let (ticket, until) = (tickets.asked, now.plus(ANNOUNCEMENT_MAX));
            *current = Some(Announcement { ticket, until, ask_at: Some(now), is_sent: false });
        }
        current.map(|it| it.until).into()
    }

    /// Requests the shard, if it is needed.
    pub(super) fn request_shard(
        &mut self,
        now: Instant,
        mount: Conditions,
        fs: &Fs<'_>,
        link: &mut Link<'_>,
    ) -> Next {
        let is_needed = fs.accounts.needs_shard() && !mount.is_read_only;
        if !is_needed || self.shard_request.is_some() || !mount.is_operating {
            return Next::Idle;
        }
        if now < self.shard_at {
            return Next::At(self.shard_at);
        }
        let has_quotas = fs.accounts.is_enabled();
        mutant!(ScanEndsEarly => let has_quotas = true);
        self.shard_request = link.send(&ClientRequest::Shard).then_some(has_quotas);
        Next::Idle
    }

    /// Sends the announcement, or asks whether the other clients have acknowledged it.
    pub(super) fn send_announcement(&mut self, now: Instant, link: &mut Link<'_>) -> Next {
        if let Some(announcement) = &mut self.announcement
            && announcement.ask_at.is_some_and(|at| at <= now)
        {
            let request = ClientRequest::AnnounceLimits(u64::from(!announcement.is_sent));
            let is_sent = link.send(&request);
            announcement.is_sent |= is_sent;
            announcement.ask_at = (!is_sent).then(|| now.plus(ANNOUNCEMENT_POLL));
        }
        self.announcement.and_then(|it| it.ask_at).into()
    }

    /// Handles the answer to the request for a shard. Returns whether the volume was known to have
    /// quotas when it was sent.
    pub(super) fn on_shard_granted(&mut self) -> bool {
        self.shard_request.take() == Some(true)
    }

    /// Handles the refusal of that request.
    pub(super) fn on_shard_refused(
        &mut self,
        now: Instant,
        error: ErrorCode,
        retry_at: Instant,
        fs: &mut Fs<'_>,
    ) {
        if matches!(error, ErrorCode::BadFeature | ErrorCode::Corrupt) {
            fs.accounts.on_shard_denied(now);
        }
        (self.shard_request, self.shard_at) = (None, retry_at);
    }

    /// Handles the answer to an announcement: this many clients have not acknowledged it.
    pub(super) fn on_announced(&mut self, now: Instant, waiting: u64) {
        // An answer may be for an announcement that has timed out.
        if let Some(announcement) = self.announcement.as_mut().filter(|it| it.is_sent) {
            match waiting {
                0 => announcement.until = now,
                _ => announcement.ask_at = Some(now.plus(ANNOUNCEMENT_POLL)),
            }
        }
    }

    /// Handles the leader's notice of an announcement.
    pub(super) fn on_notice(&mut self, now: Instant, ticket: Ticket) {
        self.notice = Some(Notice { ticket, since: now, edits: None });
    }
}
