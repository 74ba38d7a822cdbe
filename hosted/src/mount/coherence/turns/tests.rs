//! The rules that bound a wait, or that a race shows too rarely. The simulator tests the others.

use crate::fuse::{Caching, Details, Notified};
use crate::mount::coherence::{
    Action, Coherence, Kernel, Observed, Outcome, PagePolicy, PageSize, Tracked, block_on,
};
use outrider_core::client::op::{
    Attr, Caller, FallocateMode, FileState, Handle, Op, OpError, OpenAccess, OpenHow, Reply,
    ReplyTtl, Request, RequestId, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Protection, Time};
use outrider_core::format::wire::message::Exclusions;
use outrider_core::lock::client::kernel_cache::{Invalidation, REPLY_DELAY_MAX};
use outrider_core::lock::{LockName, Mode};
use outrider_hal::Instant;
use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::time::Duration;

const FILE: Ino = Ino(2000);
const PAGED: Handle = Handle(1);
const POLICY: PagePolicy = PagePolicy {
    most: Caching::ReadThrough,
    caches_mutable_files: false,
    caches_resting_files: true,
};
/// Each thread has a user of the same number.
const READER: u32 = 7;
const OTHER_READER: u32 = 8;
const WRITER: u32 = 9;
const PAGE_READ: Op = Op::ReadPages { ino: FILE, handle: PAGED, at: 0, len: 4096, stores: false };

/// A mount whose threads give no evidence by themselves, and whose time passes only in its waits.
struct Host {
    coherence: Coherence,
    now: Cell<Instant>,
    completed_reads: Cell<u64>,
    cached_size: Cell<Option<u64>>,
    /// How often the mount has made the kernel ask for attributes.
    asked: Cell<u32>,
    requests: Cell<u64>,
    sleeper: Cell<Option<u32>>,
}

impl Kernel for Host {
    fn now(&self) -> Instant {
        self.now.get()
    }

    async fn sleep(&self, duration: Duration) {
        self.now.set(self.now().plus(duration));
    }

    fn can_expire_entries(&self) -> bool {
        true
    }

    async fn expire_entry(&self, _: Ino, _: &[u8]) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    fn invalidate_attributes(&self, _: Ino) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn invalidate_pages(&self, _: Ino, _: Range<u64>) -> io::Result<Notified> {
        Ok(Notified::Invalidated)
    }

    async fn write_back(&self, _: Ino) {}

    fn may_stat_own_files(&self) -> bool {
        self.cached_size.get().is_some()
    }

    async fn cached_size(&self, _: Ino) -> Option<u64> {
        self.cached_size.get()
    }

    fn ask_for_attributes(&self, _: Ino) {
        self.asked.set(self.asked.get() + 1);
    }

    fn writes_back_copies(&self) -> bool {
        false
    }

    async fn drain_requests(&self) {}

    async fn observe(&self, thread: u32) -> Observed {
        if self.sleeper.get() == Some(thread) { Observed::Asleep } else { Observed::Unknown }
    }

    async fn completed_reads(&self, _: u32) -> Option<u64> {
        Some(self.completed_reads.get())
    }
}

fn attr(size: u64, permissions: u16) -> Reply {
    let time = Time::default();
    Reply::Attr(Attr {
        ino: FILE,
        kind: FileKind::Regular,
        permissions,
        protection: Protection::default(),
        nlink: 1,
        uid: 0,
        gid: 0,
        project: 0,
        rdev: 0,
        size,
        sectors: 0,
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
    })
}

impl Host {
    /// A host that has read a resting file of 100 bytes through a paged descriptor.
    fn new() -> Host {
        let coherence = Coherence::new(PageSize::new(4096));
        let (now, completed_reads, cached_size, asked, requests, sleeper) = Default::default();
        let host = Host { coherence, now, completed_reads, cached_size, asked, requests, sleeper };
        host.open().unwrap();
        host.call(READER, PAGE_READ, Details::default(), &[Reply::Count(100)]).unwrap();
        host
    }

    /// Performs an action and all that follow. Returns the error of a request that has failed.
    fn perform(&self, action: Action) -> Option<OpError> {
        match action {
            Action::Run(task) => {
                block_on(self.coherence.run(self, task, |next| _ = self.perform(next)));
            }
            Action::Fail(_, error) => return Some(error),
            _ => {}
        }
        None
    }

    fn begin(
        &self,
        thread: u32,
        op: Op,
        details: Details,
    ) -> (RequestId, Tracked, Option<OpError>) {
        let id = RequestId(self.requests.replace(self.requests.get() + 1));
        let (caller, now) = (Caller::new(thread, 0, thread), Time { sec: 1000, nsec: 0 });
        let request = Request { caller, now, op, buffer: None };
        let tracked = self.coherence.begin(id, &request, details);
        let actions = self.coherence.enqueue(self, id, request);
        (id, tracked, actions.into_iter().find_map(|action| self.perform(action)))
    }

    /// Ends a request. Each attempt gets the next of these results, or the last.
    fn end(
        &self,
        id: RequestId,
        mut tracked: Tracked,
        results: &[Result<Reply, OpError>],
    ) -> Result<Reply, OpError> {
        let (mtime, access) = (Time::default(), (0o644, 0, 0));
        let state = FileState {
            size: 100,
            immutable: false,
            offline: false,
            mtime,
            access,
            keeps_pages: false,
            lacks_own_lock: false,
        };
        let mut ttl = ReplyTtl { is_prompt: true, file_state: Some(state), ..ReplyTtl::default() };
        let mut results = results.iter().chain(results.last().into_iter().cycle());
        let result = loop {
            let (mut result, mut again) = (*results.next().unwrap(), None);
            if let Some(delay) =
                self.coherence.delay(self, (id, &mut tracked), &mut result, &mut ttl)
            {
                let perform = |action| _ = self.perform(action);
                block_on(async {
                    again = self.coherence.await_delay(self, &mut tracked, delay, perform).await;
                });
            }
            if again.is_none() {
                break result;
            }
        };

        let outcome = Outcome { result: &result, listing: &[], ttl };
        self.coherence.reply(self, POLICY, (id, &tracked), outcome, |_, _| {});
        result
    }

    fn call(
        &self,
        thread: u32,
        op: Op,
        details: Details,
        replies: &[Reply],
    ) -> Result<Reply, OpError> {
        let (id, tracked, error) = self.begin(thread, op, details);
        let results = replies.iter().map(|reply| error.map_or(Ok(*reply), Err));
        self.end(id, tracked, &Vec::from_iter(results))
    }

    fn open(&self) -> Result<Reply, OpError> {
        let op = Op::Open { ino: FILE, how: OpenHow::new(OpenAccess::Read) };
        self.call(READER, op, Details::default(), &[Reply::Opened(PAGED)])
    }

    /// Returns how long an append of 10 bytes takes.
    fn append(&self, size: u64) -> Duration {
        let (began, at) = (self.now(), WriteAt::End);
        let op =
            Op::Write { ino: FILE, handle: Handle(2), at, len: 10, clear_setid: false, sync: None };
        let details = Details { append_at: Some(size), ..Details::default() };
        self.call(WRITER, op, details, &[Reply::Count(10)]).unwrap();
        self.now().since(began)
    }

    /// Returns how long a read of a restless file takes to get its page.
    fn read(&self, thread: u32, size: u32) -> Duration {
        let (began, details) = (self.now(), Details { file: Some(PAGED), ..Details::default() });
        self.call(thread, Op::Getattr { ino: FILE }, details, &[attr(size.into(), 0o644)]).unwrap();
        self.call(thread, PAGE_READ, Details::default(), &[Reply::Count(size)]).unwrap();
        self.now().since(began)
    }

    /// Returns how long the file's lock takes to leave.
    fn revoke(&self) -> Duration {
        let (began, name, excluded) = (self.now(), LockName::inode(FILE), Exclusions::NONE);
        let pages = Some(Mode::Null);
        let revoke = Invalidation { name, number: 0, includes_entries: false, pages, excluded };
        for action in self.coherence.start_invalidation(revoke) {
            self.perform(action);
        }
        self.now().since(began)
    }
}

fn is_brief(wait: Duration) -> bool {
    wait < REPLY_DELAY_MAX / 100
}

fn only_the_first_change_waits_for_a_computing_reader() -> bool {
    let host = Host::new();
    assert!(host.append(100) >= REPLY_DELAY_MAX);
    host.read(READER, 110);
    host.completed_reads.set(1);
    is_brief(host.append(110))
}

fn slow_reader_costs_a_tenth_of_the_time() -> bool {
    let host = Host::new();
    host.append(100);
    host.read(READER, 110);
    let cost = host.append(110);
    assert!(cost >= REPLY_DELAY_MAX && is_brief(host.read(OTHER_READER, 120)));
    host.read(READER, 120) > cost * 17 / 2
}

fn delayed_attributes_are_read_again() -> bool {
    let host = Host::new();
    assert!(is_brief(host.revoke()), "the other host does not wait");
    let replies = [attr(110, 0o644), attr(120, 0o644)];
    let reply = host.call(READER, Op::Getattr { ino: FILE }, Details::default(), &replies);
    assert!(host.now().since(Instant(0)) >= REPLY_DELAY_MAX);
    reply == Ok(replies[1])
}

fn open_begins_again_after_a_delayed_new_mode() -> bool {
    let results = [0o644, 0o600].map(|permissions| {
        let host = Host::new();
        host.revoke();
        let op = Op::Getattr { ino: FILE };
        host.call(READER, op, Details::default(), &[attr(110, permissions)]).unwrap();
        [host.open().err(), host.open().err()]
    });
    results == [[None, None], [Some(OpError::Stale), None]]
}

fn append_awaits_the_repetition_of_a_refused_read() -> bool {
    let host = Host::new();
    let (id, tracked, _) = host.begin(READER, PAGE_READ, Details::default());
    host.revoke();
    assert_eq!(host.end(id, tracked, &[Ok(Reply::Count(50))]), Err(OpError::Interrupted));

    // It ends below the old padding, so no reader of that holds it up.
    host.append(0) >= REPLY_DELAY_MAX
}

fn smaller_size_awaits_the_writer() -> bool {
    let host = Host::new();
    host.append(100);
    !is_brief(host.read(READER, 50))
}

fn short_page_awaits_the_writer() -> bool {
    let host = Host::new();
    host.append(100);
    host.cached_size.set(Some(50));
    host.call(READER, PAGE_READ, Details::default(), &[Reply::Count(50)]).is_err()
}

fn revoke_awaits_a_short_reply() -> bool {
    let host = Host::new();
    host.call(READER, PAGE_READ, Details::default(), &[Reply::Count(50)]).unwrap();
    host.revoke() >= REPLY_DELAY_MAX
}

fn append_awaits_a_thread_that_may_clear_the_page() -> bool {
    let host = Host::new();
    host.append(100);
    host.call(READER, Op::Getattr { ino: FILE }, Details::default(), &[attr(110, 0o644)]).unwrap();
    host.append(110) >= REPLY_DELAY_MAX
}

fn allocation_drops_the_padded_page_and_awaits_its_readers() -> bool {
    let host = Host::new();
    let (handle, mode) = (Handle(2), FallocateMode::Allocate);
    let op = Op::Fallocate { ino: FILE, handle, at: 0, len: 200, mode };
    host.call(WRITER, op, Details::default(), &[Reply::Empty]).unwrap();
    host.now().since(Instant(0)) >= REPLY_DELAY_MAX
}

fn append_awaits_a_reader_that_sleeps_for_another_page() -> bool {
    let host = Host::new();
    host.append(100);
    host.read(READER, 110);

    host.begin(READER, PAGE_READ, Details::default());
    host.sleeper.set(Some(READER));
    !is_brief(host.append(110))
}

fn revoke_awaits_the_thread_that_has_the_new_size() -> bool {
    let host = Host::new();
    host.append(100);
    host.call(READER, Op::Getattr { ino: FILE }, Details::default(), &[attr(120, 0o644)]).unwrap();
    host.call(OTHER_READER, PAGE_READ, Details::default(), &[Reply::Count(120)]).unwrap();
    !is_brief(host.revoke())
}

fn discarded_reply_does_not_end_the_wait_for_the_new_size() -> bool {
    let host = Host::new();
    host.append(100);
    let (getattr, new_size) = (|| Op::Getattr { ino: FILE }, attr(120, 0o644));

    let (id, tracked, _) = host.begin(READER, getattr(), Details::default());
    host.call(OTHER_READER, PAGE_READ, Details::default(), &[Reply::Count(110)]).unwrap();
    host.revoke();
    host.end(id, tracked, &[Ok(new_size)]).unwrap();

    // This request shows that the thread has run, but only this reply gives the kernel the size.
    host.call(READER, getattr(), Details::default(), &[new_size]).unwrap();
    host.call(OTHER_READER, PAGE_READ, Details::default(), &[Reply::Count(120)]).unwrap();
    !is_brief(host.revoke())
}

fn reader_awaits_the_kernels_size_once() -> bool {
    let host = Host::new();
    host.append(100);
    host.cached_size.set(Some(110));
    host.read(READER, 110);

    // The file has grown on another host, and nothing has overtaken the reader's request.
    host.completed_reads.set(1);
    host.revoke();
    host.read(READER, 120);
    let has_asked = host.asked.take() > 0;

    host.cached_size.set(Some(120));
    host.read(READER, 120);
    host.cached_size.set(Some(0));
    host.read(READER, 120);
    assert_eq!(host.asked.get(), 0, "a size is checked only until the kernel has it");
    has_asked
}

fn wait_for_the_kernels_size_outlasts_that_for_other_readers() -> bool {
    let host = Host::new();
    host.append(100);
    host.cached_size.set(Some(100));
    host.read(READER, 110);

    // That reader may hold the dropped page, so no larger size could reach the kernel at first.
    host.revoke();
    host.read(OTHER_READER, 110) > REPLY_DELAY_MAX * 3 / 2
}

fn reload_passes_on_no_uncovered_pages() -> bool {
    let host = Host::new();
    let release = Op::Release { ino: FILE, handle: PAGED };
    host.call(READER, release, Details::default(), &[Reply::Empty]).unwrap();
    host.revoke();
    assert!(host.coherence.has_pages(FILE));

    while host.coherence.has_uncovered_pages() {
        host.perform(host.coherence.drop_uncovered_pages().unwrap());
    }
    let mut records = Vec::new();
    host.coherence.save(host.now(), &mut records);
    let next = Coherence::new(PageSize::new(4096));
    records.iter().for_each(|record| next.restore(record));
    !next.has_pages(FILE)
}

#[test]
fn turns_keep_their_bounds() {
    assert!(allocation_drops_the_padded_page_and_awaits_its_readers());
    assert!(append_awaits_a_reader_that_sleeps_for_another_page());
    assert!(revoke_awaits_the_thread_that_has_the_new_size());
    assert!(discarded_reply_does_not_end_the_wait_for_the_new_size());
    assert!(reader_awaits_the_kernels_size_once());
    assert!(wait_for_the_kernels_size_outlasts_that_for_other_readers());
    assert!(reload_passes_on_no_uncovered_pages());
    assert!(smaller_size_awaits_the_writer());
    assert!(short_page_awaits_the_writer());
    assert!(revoke_awaits_a_short_reply());
    assert!(append_awaits_a_thread_that_may_clear_the_page());
    assert!(only_the_first_change_waits_for_a_computing_reader());
    assert!(slow_reader_costs_a_tenth_of_the_time());
    assert!(delayed_attributes_are_read_again());
    assert!(open_begins_again_after_a_delayed_new_mode());
    assert!(append_awaits_the_repetition_of_a_refused_read());
}

#[test]
fn change_does_not_wait_after_the_last_close() {
    let host = Host::new();
    let release = Op::Release { ino: FILE, handle: PAGED };
    host.call(READER, release, Details::default(), &[Reply::Empty]).unwrap();
    assert!(is_brief(host.append(100)));
}

#[cfg(debug_assertions)]
#[test]
fn broken_turns_are_caught() {
    use outrider_core::mutant::{Mutant, activate};

    let checks: [(Mutant, fn() -> bool); 16] = [
        (Mutant::CatchUpEndsDuringTurn, wait_for_the_kernels_size_outlasts_that_for_other_readers),
        (Mutant::DiscardedReplyCounts, discarded_reply_does_not_end_the_wait_for_the_new_size),
        (Mutant::UncheckedSizeTrusted, reader_awaits_the_kernels_size_once),
        (Mutant::PaddedPageKept, allocation_drops_the_padded_page_and_awaits_its_readers),
        (Mutant::PageReadEndsCall, append_awaits_a_reader_that_sleeps_for_another_page),
        (Mutant::RevokeOvertakesNewSize, revoke_awaits_the_thread_that_has_the_new_size),
        (Mutant::ReloadKeepsUncoveredPages, reload_passes_on_no_uncovered_pages),
        (Mutant::RaiseNotAwaited, smaller_size_awaits_the_writer),
        (Mutant::LoweredBeforeRaise, short_page_awaits_the_writer),
        (Mutant::NotificationOvertakesShortRead, revoke_awaits_a_short_reply),
        (Mutant::LateClearingNotAwaited, append_awaits_a_thread_that_may_clear_the_page),
        (Mutant::CompletedReadIgnored, only_the_first_change_waits_for_a_computing_reader),
        (Mutant::SlowReaderNotHeldBack, slow_reader_costs_a_tenth_of_the_time),
        (Mutant::DelayedAttributesSent, delayed_attributes_are_read_again),
        (Mutant::DiscardedModeTrusted, open_begins_again_after_a_delayed_new_mode),
        (Mutant::ChangeOvertakesRepeatedRead, append_awaits_the_repetition_of_a_refused_read),
    ];
    for (mutant, holds) in checks {
        activate(Some(mutant));
        assert!(!holds(), "{mutant:?}");
    }
}
