//! Orders of events that a real kernel shows only by chance.

use super::{ALL, Action, InvalidationId, PageSize, Pages};
use crate::fuse::Caching;
use crate::mount::coherence::{Task, Work};
use outrider_core::client::op::{Caller, Handle, Op, OpenAccess, Request, RequestId, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::lock::client::kernel_cache::Invalidation;
use outrider_core::lock::{LockName, Mode};
use std::assert_matches;

const FILE: Ino = Ino(2000);
const READER: u32 = 77;
/// One page.
const CHUNK: u64 = 1 << 16;
const PAGE_SIZE: PageSize = PageSize::new(CHUNK);

fn open(pages: &mut Pages, handle: u64, access: OpenAccess) -> Caching {
    pages.open((FILE, Handle(handle)), access, Caching::ReadThrough)
}

fn enqueue(pages: &mut Pages, id: u64, op: Op) -> Vec<Action> {
    let (caller, now) = (Caller::new(0, 0, READER), Time::default());
    pages.enqueue(FILE, RequestId(id), Request { caller, now, op, buffer: None })
}

fn read(pages: &mut Pages, id: u64, chunk: u64) -> Vec<Action> {
    let (at, len) = (chunk * CHUNK, CHUNK as u32);
    enqueue(pages, id, Op::ReadPages { ino: FILE, handle: Handle(1), at, len, stores: false })
}

fn complete(pages: &mut Pages, id: u64) -> Vec<Action> {
    pages.begin_transfer(FILE, RequestId(id));
    pages.dequeue(FILE, RequestId(id), Some(100))
}

fn start_invalidation(pages: &mut Pages, kept: Mode) -> Action {
    let (name, excluded) = (LockName::inode(FILE), Default::default());
    pages.start_invalidation(
        Invalidation { name, number: 0, includes_entries: false, pages: Some(kept), excluded },
        kept,
    )
}

fn attempted(next: &[Action]) -> InvalidationId {
    match next.last() {
        Some(Action::Run(Task(Work::InvalidatePages(id) | Work::RetryPages(id)))) => *id,
        _ => panic!("{next:?}"),
    }
}

#[test]
fn invalidation_skips_blocked_reads_and_completes_once() {
    let pages = &mut Pages::new(PAGE_SIZE);
    assert_eq!(open(pages, 1, OpenAccess::Read), Caching::ReadThrough);
    read(pages, 1, 0);
    complete(pages, 1);
    assert_matches!(
        start_invalidation(pages, Mode::Read),
        Action::Invalidated(_),
        "nothing was stored"
    );
    let id = attempted(&[start_invalidation(pages, Mode::Null)]);
    assert_eq!(pages.attempt(id).unwrap().ranges, [ALL]);
    assert_eq!(attempted(&read(pages, 2, 3)), id);
    assert_eq!(pages.attempt(id).unwrap().ranges, [0..3 * CHUNK, 4 * CHUNK..ALL.end]);
    assert_matches!(pages.finish_attempt(id, FILE), Some(Action::Invalidated(_)));
    complete(pages, 2);
    assert!(
        pages.finish_attempt(id, FILE).is_none() && pages.cached.has(FILE),
        "a late attempt changes nothing"
    );
}

#[test]
fn blocked_invalidation_skips_a_read_that_abandons_its_transfer() {
    let pages = &mut Pages::new(PAGE_SIZE);
    open(pages, 1, OpenAccess::Read);
    read(pages, 1, 0);
    pages.begin_transfer(FILE, RequestId(1));

    pages.forget_client(&[]);
    let id = attempted(&[pages.invalidate_all()]);
    assert_eq!(pages.attempt(id).unwrap().ranges, [ALL], "the read may still get its reply");

    assert_eq!(attempted(&pages.abandon_transfer(FILE, RequestId(1))), id);
    let other_pages = CHUNK..ALL.end;
    assert_eq!(pages.attempt(id).unwrap().ranges, [other_pages]);
    assert_matches!(pages.finish_attempt(id, FILE), Some(Action::AllInvalidated));

    pages.begin_transfer(FILE, RequestId(1));
    assert!(pages.has(FILE), "the next client's read is recorded");
}

#[test]
fn no_page_that_can_be_dirty_is_cached_while_a_write_bypasses_it() {
    let pages = &mut Pages::new(PAGE_SIZE);
    open(pages, 1, OpenAccess::Read);
    open(pages, 2, OpenAccess::ReadWrite);
    assert_eq!(open(pages, 3, OpenAccess::Read), Caching::Bypass, "beside a writer");
    read(pages, 1, 0);
    let (handle, at) = (Handle(2), WriteAt::Offset(100));
    let write = Op::Write { ino: FILE, handle, at, len: 1, clear_setid: false, sync: None };
    assert!(enqueue(pages, 2, write).is_empty() && read(pages, 3, 0).is_empty());
    assert_matches!(read(pages, 4, 1)[..], [Action::Submit(RequestId(4), _)], "other pages");
    let id = attempted(&complete(pages, 1));
    assert_matches!(pages.finish_attempt(id, FILE), Some(Action::Submit(RequestId(2), _)));
    assert_matches!(complete(pages, 2)[..], [Action::Submit(RequestId(3), _)]);
}

/// Returns whether a page read passes a write that waits in the client.
fn clean_page_is_read_beside_a_write() -> bool {
    let pages = &mut Pages::new(PAGE_SIZE);
    open(pages, 1, OpenAccess::Read);
    open(pages, 2, OpenAccess::Append);
    let (handle, at) = (Handle(2), WriteAt::End);
    let write = Op::Write { ino: FILE, handle, at, len: 1, clear_setid: false, sync: None };
    assert_matches!(enqueue(pages, 1, write)[..], [Action::Submit(..)]);
    assert_eq!(pages.stale_after_write(FILE, RequestId(1)), None);
    if read(pages, 2, 0).is_empty() {
        return false;
    }

    complete(pages, 2);
    assert_eq!(pages.stale_after_write(FILE, RequestId(1)), Some(ALL));
    true
}

#[test]
fn clean_pages_pass_a_write_and_are_dropped_after_it() {
    assert!(clean_page_is_read_beside_a_write());
}

#[cfg(debug_assertions)]
#[test]
fn read_behind_a_waiting_write_is_caught() {
    outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::WaitingWriteBlocksReads));
    assert!(!clean_page_is_read_beside_a_write());
}

#[test]
fn only_the_first_write_after_a_paged_read_drops_pages() {
    let pages = &mut Pages::new(PAGE_SIZE);
    assert_eq!(open(pages, 1, OpenAccess::Read), Caching::ReadThrough);
    read(pages, 1, 0);
    complete(pages, 1);
    open(pages, 2, OpenAccess::Write);

    let drops = [2, 3].map(|id| {
        let (handle, at) = (Handle(2), WriteAt::Offset(0));
        let write = Op::Write { ino: FILE, handle, at, len: 1, clear_setid: false, sync: None };
        enqueue(pages, id, write);
        let stale = pages.stale_after_write(FILE, RequestId(id));
        if let Some(range) = stale.clone() {
            let (invalidation, _) = pages.drop_range(FILE, range);
            pages.attempt(invalidation);
            pages.finish_attempt(invalidation, FILE);
        }
        complete(pages, id);
        stale
    });
    assert_eq!(drops, [Some(ALL), None]);
}

#[test]
fn file_is_forgotten_only_if_no_page_was_read_during_the_drop() {
    for is_read in [false, true] {
        let pages = &mut Pages::new(PAGE_SIZE);
        open(pages, 1, OpenAccess::Read);
        read(pages, 1, 0);
        complete(pages, 1);
        let (id, _) = pages.drop_range(FILE, ALL);
        pages.attempt(id);
        if is_read {
            read(pages, 2, 0);
            complete(pages, 2);
        }
        pages.finish_attempt(id, FILE);
        assert_eq!(pages.has(FILE), is_read);
    }
}

#[test]
fn uncovered_files_are_bounded() {
    let pages = &mut Pages::new(PAGE_SIZE);
    let uncover = |pages: &mut Pages, ino| {
        pages.cached.add(Ino(ino), false);
        pages.uncover_closed(&mut vec![Ino(ino)]);
        pages.limit_uncovered()
    };
    let id = attempted(&[(0..1 << 19).find_map(|ino| uncover(pages, ino)).unwrap()]);
    assert!(pages.limit_uncovered().is_none(), "one drop at a time");
    while let Some(attempt) = pages.attempt(id) {
        pages.finish_attempt(id, attempt.ino);
    }
    assert!(!pages.has_uncovered() && !pages.has(FILE));
}

#[test]
fn write_waits_for_a_read_of_its_page_whatever_its_block() {
    for (page_bytes, waits) in [(4 << 10, false), (16 << 10, true), (64 << 10, true)] {
        let pages = &mut Pages::new(PageSize::new(page_bytes));
        let (ino, handle, at) = (FILE, Handle(1), WriteAt::Offset(12 << 10));
        open(pages, 1, OpenAccess::ReadWrite);
        // The kernel locks the whole page, even if it asks for a part.
        enqueue(pages, 1, Op::ReadPages { ino, handle, at: 0, len: 100, stores: false });
        let write = Op::Write { ino, handle, at, len: 1, clear_setid: false, sync: None };
        assert_eq!(enqueue(pages, 2, write).is_empty(), waits, "{page_bytes}");
    }
}

#[test]
fn dirty_pages_are_invalidated_for_a_reader_and_kept_in_an_outage() {
    let pages = &mut Pages::new(PAGE_SIZE);
    assert_eq!(open(pages, 1, OpenAccess::ReadWrite), Caching::Bypass);
    read(pages, 1, 0);
    complete(pages, 1);
    pages.close(FILE, Handle(1));
    assert!(pages.files.is_empty());
    assert!(pages.lose_lease(false).is_none() && pages.lose_lease(true).is_some());
    attempted(&[start_invalidation(pages, Mode::Read)]);
}

#[test]
fn invalidation_skips_a_file_only_without_dirty_pages() {
    for (access, passes) in [(OpenAccess::Read, true), (OpenAccess::ReadWrite, false)] {
        let pages = &mut Pages::new(PAGE_SIZE);
        open(pages, 1, access);
        read(pages, 1, 0);
        complete(pages, 1);
        start_invalidation(pages, Mode::Null);
        let next = pages.skip_file(FILE);
        assert_eq!(matches!(next[..], [Action::Invalidated(_), Action::Run(_)]), passes);
        assert!(pages.cached.has(FILE));
    }
}

#[test]
fn pages_whose_write_back_failed_are_dropped_after_a_reload() {
    for (access, is_dropped) in [(OpenAccess::ReadWrite, true), (OpenAccess::Read, false)] {
        let (mut old, mut new) = (Pages::new(PAGE_SIZE), Pages::new(PAGE_SIZE));
        open(&mut old, 1, access);
        read(&mut old, 1, 0);
        complete(&mut old, 1);
        old.write_backs.extend(is_dropped.then_some((RequestId(2), FILE)));
        old.end_write_back(RequestId(2), false);
        let mut records = Vec::new();
        old.save(&mut records);
        records.iter().for_each(|record| new.restore(record));
        assert!(new.has(FILE));
        assert_eq!(new.drop_unwritten(FILE).is_some(), is_dropped);
    }
}
