//! The rules that bound a wait, or that a race shows too rarely. The simulator tests the others.

use crate::mount::coherence::{Coherence, Kernel, PageSize};
use host::{FILE, Host, PAGED, READER, WRITER, attr};
use outrider_core::client::op::{
    FallocateMode, Handle, KernelCheck, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr,
};
use std::rc::Rc;
use std::time::Duration;

mod host;

const OTHER: u32 = 8;
const LONG: Duration = Duration::from_secs(10);

fn touch() -> Op {
    Op::Setattr { ino: FILE, handle: None, set: SetAttr::default() }
}

fn closed_host() -> Rc<Host> {
    let host = Host::new();
    host.call(READER, Op::Release { ino: FILE, handle: PAGED }, Reply::Empty);
    host
}

fn closed_file_gets_attributes_that_have_waited() -> bool {
    let host = closed_host();
    host.file_size.set(110);
    host.is_prompt.set(false);
    let stat = host.stat(READER);
    host.run(LONG);
    stat.get() == Some(Ok(attr(110))) && host.kernel_size.get() == 110
}

fn sync_holds_the_reply_to_a_write() -> bool {
    let host = Host::new();
    host.is_refresh_stalled.set(true);
    host.change_elsewhere(50);
    let stat = host.stat(OTHER);
    host.run(LONG);

    let write = host.write(0, 10);
    host.run(LONG);
    let was_held = write.get().is_none();

    host.is_refresh_stalled.set(false);
    host.run(LONG);
    assert!(stat.get().is_some() && write.get().is_some());
    was_held
}

fn only_a_paged_read_waits_for_a_parked_truncation() -> bool {
    let host = Host::new();
    host.change_elsewhere(110);
    host.park_truncation();
    let stat = host.stat(OTHER);
    let read = host.begin_read(READER);
    host.run(LONG);

    assert_eq!(read.get(), None);
    stat.get() == Some(Ok(attr(110)))
}

fn sync_ends_while_its_refresh_waits_for_a_page() -> bool {
    let host = Host::new();
    host.is_page_locked.set(true);
    host.change_elsewhere(50);
    let page = host.read_page(READER, 50);
    host.run(LONG);
    page.get() == Some(Ok(Reply::Count(50)))
}

fn short_page_follows_the_smaller_size() -> bool {
    let host = Host::new();
    host.change_elsewhere(50);
    let page = host.read_page(READER, 50);
    host.run(LONG);
    page.get().is_some() && host.kernel_size.get() == 50
}

fn write_awaits_the_thread_that_may_clear_the_page() -> bool {
    let host = Host::new();
    host.is_page_locked.set(true);
    host.change_elsewhere(110);
    let stat = host.stat(OTHER);
    host.run(LONG);
    assert!(stat.get().is_some());

    let append = host.append(110, 10);
    host.run(LONG);
    let has_waited = append.get().is_none();
    host.is_page_locked.set(false);
    host.run(LONG);
    assert!(append.get().is_some());
    has_waited
}

fn sync_reads_again_after_a_local_change() -> bool {
    let host = Host::new();
    host.starve(READER);
    host.change_elsewhere(110);
    let stat = host.stat(OTHER);
    host.run(LONG);

    // It needs no grace period, because the file is now shorter than the padding.
    host.file_size.set(40);
    host.kernel_size.set(40);
    let set = SetAttr { size: Some(40), ..SetAttr::default() };
    host.call(WRITER, Op::Setattr { ino: FILE, handle: None, set }, attr(40));
    host.threads.borrow_mut().clear();
    host.run(LONG);
    assert!(stat.get().is_some());
    host.kernel_size.get() == 40
}

fn sync_awaits_a_thread_that_may_restore_the_old_size() -> bool {
    let host = Host::new();
    host.starve(WRITER);
    host.call(WRITER, touch(), attr(100));
    host.change_elsewhere(50);
    let stat = host.stat(OTHER);
    host.run(LONG);

    let has_waited = stat.get().is_none();
    host.compute(WRITER);
    host.run(LONG);
    has_waited && stat.get().is_some()
}

fn touch_sets_a_new_size_only_after_a_sync() -> bool {
    let host = Host::new();
    host.change_elsewhere(110);
    let touched = host.start(WRITER, touch(), attr(110));
    host.run(LONG);
    touched.get() == Some(Ok(attr(110))) && host.kernel_size.get() == 110
}

fn grace_ends_by_run_time_and_by_no_clock() -> bool {
    let host = Host::new();
    host.starve(READER);
    let append = host.append(100, 10);
    host.run(LONG);
    assert_eq!(append.get(), None);

    host.compute(READER);
    host.run(Duration::from_millis(50));
    append.get().is_some()
}

fn grace_ends_beside_a_starved_stranger() -> bool {
    let host = Host::new();
    host.starve(OTHER);
    let append = host.append(100, 10);
    host.run(LONG);
    append.get().is_some()
}

fn misplaced_append_awaits_the_reads_in_progress() -> bool {
    let host = Host::new();
    host.append(100, 10);
    host.run(LONG);
    host.change_elsewhere(50);

    // This read has passed its GETATTR, and waits for a page.
    let _waiting = host.begin(READER, host::PAGE_READ, Default::default());
    let append = host.append(110, 10);
    host.run(LONG);
    append.get().is_none()
}

fn size_is_set_again_while_an_open_may_empty_the_file() -> bool {
    let host = Host::new();
    let how = OpenHow { truncate: true, ..OpenHow::new(OpenAccess::Write) };
    host.file_size.set(0);
    host.call(OTHER, Op::Open { ino: FILE, how }, Reply::Opened(Handle(3)));
    host.append(0, 10);
    host.run(LONG);

    // The kernel has the right size at the first stat. Then the open sets it to 0 again.
    for size in [10, 0] {
        host.kernel_size.set(size);
        host.stat(WRITER);
        host.run(LONG);
    }
    host.kernel_size.get() == 10
}

fn read_awaits_a_writer_that_may_raise_the_size_beyond_the_end() -> bool {
    let host = Host::new();
    host.starve(WRITER);
    host.append(100, 10);
    host.run(LONG);
    host.change_elsewhere(50);
    let read = host.begin_read(READER);
    host.run(LONG);

    let has_waited = read.get().is_none();
    host.compute(WRITER);
    host.run(LONG);
    has_waited && read.get() == Some(Ok(attr(50)))
}

fn sync_ends_beside_a_loop_of_resizes() -> bool {
    let host = Host::new();
    host.is_resizing.set(true);
    host.change_elsewhere(110);
    let stat = host.stat(OTHER);
    host.run(LONG);
    stat.get().is_some() && host.kernel_size.get() == 110
}

fn sync_ends_beside_asynchronous_reads() -> bool {
    let host = Host::new();
    host.is_reading.set(true);
    host.change_elsewhere(110);
    let stat = host.stat(OTHER);
    host.run(LONG);
    assert_eq!(host.unsubmitted_reads.get(), 0);
    stat.get().is_some() && host.kernel_size.get() == 110
}

fn kernel_checks_opens_again_after_a_thaw() -> bool {
    let host = Host::new();
    host.change_elsewhere(100);
    host.file_mode.set(0o600);
    let truncation = host.park_truncation();
    host.stat(OTHER);
    host.run(LONG);

    host.thaw(truncation);
    let how = OpenHow::new(OpenAccess::Read);
    host.call(WRITER, Op::Open { ino: FILE, how }, Reply::Opened(Handle(3)));
    host.last_check.get() == KernelCheck::Current
}

fn reload_passes_on_no_uncovered_pages() -> bool {
    let host = closed_host();
    host.change_elsewhere(100);
    assert!(host.coherence.has_pages(FILE));

    while host.coherence.has_uncovered_pages() {
        host.perform(host.coherence.drop_uncovered_pages().unwrap());
        host.run(LONG);
    }
    let mut records = Vec::new();
    host.coherence.save(host.now(), &mut records);
    let next = Coherence::new(PageSize::new(4096));
    records.iter().for_each(|record| next.restore(record));
    !next.has_pages(FILE)
}

#[test]
fn rules_for_files_in_use_hold() {
    assert!(closed_file_gets_attributes_that_have_waited());
    assert!(sync_holds_the_reply_to_a_write());
    assert!(only_a_paged_read_waits_for_a_parked_truncation());
    assert!(sync_ends_while_its_refresh_waits_for_a_page());
    assert!(short_page_follows_the_smaller_size());
    assert!(write_awaits_the_thread_that_may_clear_the_page());
    assert!(sync_reads_again_after_a_local_change());
    assert!(sync_awaits_a_thread_that_may_restore_the_old_size());
    assert!(touch_sets_a_new_size_only_after_a_sync());
    assert!(grace_ends_by_run_time_and_by_no_clock());
    assert!(grace_ends_beside_a_starved_stranger());
    assert!(misplaced_append_awaits_the_reads_in_progress());
    assert!(size_is_set_again_while_an_open_may_empty_the_file());
    assert!(read_awaits_a_writer_that_may_raise_the_size_beyond_the_end());
    assert!(sync_ends_beside_a_loop_of_resizes());
    assert!(sync_ends_beside_asynchronous_reads());
    assert!(kernel_checks_opens_again_after_a_thaw());
    assert!(reload_passes_on_no_uncovered_pages());
}

#[test]
fn only_a_rise_past_a_page_that_was_read_lists_the_threads() {
    let host = Host::new();
    let mut listings = Vec::new();
    for size in [100, 110, 120] {
        host.append(size, 10);
        host.run(LONG);
        listings.push(host.listings.get());
    }
    host.read_page(READER, 130);
    host.run(LONG);

    let handle = Handle(2);
    let mode = FallocateMode::Allocate;
    host.call(WRITER, Op::Fallocate { ino: FILE, handle, at: 0, len: 200, mode }, Reply::Empty);
    listings.push(host.listings.get());
    assert_eq!(listings, [1, 1, 1, 2]);

    let closed = closed_host();
    closed.append(100, 10);
    closed.run(LONG);
    assert_eq!(closed.listings.get(), 0);
}

#[test]
fn writer_needs_no_sync_for_its_own_stat() {
    let host = Host::new();
    host.append(100, 10);
    host.run(LONG);
    let stat = host.stat(WRITER);
    host.run(LONG);
    assert_eq!((stat.get(), host.refreshes.get()), (Some(Ok(attr(110))), 0));
}

#[test]
fn stat_does_not_wait_for_the_parked_read_of_a_copy() {
    let host = Host::new();
    host.change_elsewhere(110);
    host.park_copy();
    let stat = host.stat(OTHER);
    host.run(LONG);
    assert_eq!(stat.get(), Some(Ok(attr(110))));
}

#[test]
fn grace_period_of_a_write_delays_only_the_reads_of_other_threads() {
    let host = Host::new();
    host.starve(OTHER);
    let append = host.append(100, 10);
    host.run(LONG);
    assert!(append.get().is_some());

    let own = host.begin_read(WRITER);
    let other = host.begin_read(READER);
    host.run(Duration::from_millis(10));
    assert_eq!((own.get(), other.get()), (Some(Ok(attr(110))), None));
    host.run(LONG);
    assert_eq!(other.get(), Some(Ok(attr(110))));
}

#[test]
fn killed_thread_stops_waiting_for_a_sync() {
    let host = Host::new();
    host.starve(READER);
    host.change_elsewhere(110);
    let stat = host.stat(OTHER);
    let request = host.last_request();
    host.run(LONG);
    assert_eq!(stat.get(), None);

    host.kill(request);
    host.run(LONG);
    assert_eq!(stat.get(), Some(Err(OpError::Interrupted)));
}

#[test]
fn core_checks_an_open_after_a_new_mode_that_no_sync_has_set() {
    let check_after = |prepare: fn(&Rc<Host>)| {
        let host = Host::new();
        host.change_elsewhere(100);
        host.file_mode.set(0o600);
        prepare(&host);
        let stat = host.stat(OTHER);
        host.run(LONG);
        assert!(stat.get().is_some());

        let how = OpenHow::new(OpenAccess::Read);
        host.call(OTHER, Op::Open { ino: FILE, how }, Reply::Opened(Handle(3)));
        host.last_check.get()
    };
    assert_eq!(check_after(|_| {}), KernelCheck::Current);
    assert_eq!(check_after(|host| host.is_reachable.set(false)), KernelCheck::Doubtful);
    assert_eq!(check_after(|host| _ = host.park_truncation()), KernelCheck::Outdated);
}

#[cfg(debug_assertions)]
#[test]
fn broken_rules_for_files_in_use_are_caught() {
    use outrider_core::mutant::{Mutant, activate};

    let checks: [(Mutant, fn() -> bool); 18] = [
        (Mutant::ReadsStarveSync, sync_ends_beside_asynchronous_reads),
        (Mutant::DoubtOutlastsThaw, kernel_checks_opens_again_after_a_thaw),
        (Mutant::EmptyingTrusted, size_is_set_again_while_an_open_may_empty_the_file),
        (Mutant::ReadBeginsBeyondEnd, read_awaits_a_writer_that_may_raise_the_size_beyond_the_end),
        (Mutant::SyncWithoutInodeLock, sync_ends_beside_a_loop_of_resizes),
        (Mutant::OvertakenReplyTrusted, closed_file_gets_attributes_that_have_waited),
        (Mutant::WriteOvertakesSync, sync_holds_the_reply_to_a_write),
        (Mutant::SyncAwaitsThaw, only_a_paged_read_waits_for_a_parked_truncation),
        (Mutant::SyncAwaitsRefresh, sync_ends_while_its_refresh_waits_for_a_page),
        (Mutant::ShortReadIgnored, short_page_follows_the_smaller_size),
        (Mutant::LateClearingNotAwaited, write_awaits_the_thread_that_may_clear_the_page),
        (Mutant::OldTargetPushed, sync_reads_again_after_a_local_change),
        (Mutant::LateChangeNotAwaited, sync_awaits_a_thread_that_may_restore_the_old_size),
        (Mutant::ChangeSetsOldSize, touch_sets_a_new_size_only_after_a_sync),
        (Mutant::RunTimeIgnored, grace_ends_by_run_time_and_by_no_clock),
        (Mutant::StrangerHoldsGrace, grace_ends_beside_a_starved_stranger),
        (Mutant::MisplacedAppendPasses, misplaced_append_awaits_the_reads_in_progress),
        (Mutant::ReloadKeepsUncoveredPages, reload_passes_on_no_uncovered_pages),
    ];
    for (mutant, holds) in checks {
        activate(Some(mutant));
        assert!(!holds(), "{mutant:?}");
    }
}
