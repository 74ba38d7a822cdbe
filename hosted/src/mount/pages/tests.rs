//! Orders of events that a real kernel shows only by chance.

use super::{ALL, DroppingId, Next, Pages};
use crate::fuse::Caching;
use outrider_core::client::op::{Caller, Handle, Op, OpenAccess, Request, RequestId, WriteAt};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_core::lock::client::beliefs::Recall;
use outrider_core::lock::{LockName, Mode};

const FILE: Ino = Ino(2000);
const READER: u32 = 77;
/// Whole pages on any machine.
const PIECE: u64 = 1 << 16;

fn open(pages: &mut Pages, handle: u64, access: OpenAccess) -> Caching {
    pages.open((FILE, Handle(handle)), access, Caching::Reads)
}

fn enter(pages: &mut Pages, id: u64, op: Op) -> Vec<Next> {
    let (caller, now) = (Caller::new(0, 0, READER), Time::default());
    pages.enter(FILE, RequestId(id), Request { caller, now, op, lent: None })
}

fn ask(pages: &mut Pages, id: u64, piece: u64) -> Vec<Next> {
    let (at, len) = (piece * PIECE, PIECE as u32);
    enter(pages, id, Op::ReadPages { ino: FILE, handle: Handle(1), at, len, stores: false })
}

fn answer(pages: &mut Pages, id: u64) -> Vec<Next> {
    pages.transfer(FILE, RequestId(id));
    pages.leave(FILE, RequestId(id), Some(100))
}

fn recall(pages: &mut Pages, kept: Mode) -> Next {
    let name = LockName::inode(FILE);
    pages.recall(Recall { name, number: 0, names: false, pages: Some(kept) }, kept)
}

fn attempted(next: &[Next]) -> DroppingId {
    match next.last() {
        Some(Next::Attempt(id) | Next::Retry(id)) => *id,
        _ => panic!("{next:?}"),
    }
}

#[test]
fn a_recall_goes_around_what_is_asked_for_and_ends_once() {
    let pages = &mut Pages::default();
    assert_eq!(open(pages, 1, OpenAccess::Read), Caching::Reads);
    ask(pages, 1, 0);
    answer(pages, 1);
    assert!(matches!(recall(pages, Mode::Read), Next::Forgotten(_)), "nothing was stored");
    let id = attempted(&[recall(pages, Mode::Null)]);
    assert_eq!(pages.attempt(id).unwrap().ranges, [ALL]);
    assert_eq!(attempted(&ask(pages, 2, 3)), id);
    assert_eq!(pages.attempt(id).unwrap().ranges, [0..3 * PIECE, 4 * PIECE..ALL.end]);
    assert!(matches!(pages.dropped(id, FILE), Some(Next::Forgotten(_))));
    answer(pages, 2);
    assert!(pages.dropped(id, FILE).is_none() && pages.noted.has(FILE), "the first, too late");
}

#[test]
fn no_page_is_there_while_it_is_written_past() {
    let pages = &mut Pages::default();
    open(pages, 1, OpenAccess::Read);
    open(pages, 2, OpenAccess::Write);
    assert_eq!(open(pages, 3, OpenAccess::Read), Caching::Keeps, "beside a writer");
    ask(pages, 1, 0);
    let (handle, at) = (Handle(2), WriteAt::Offset(100));
    let write = Op::Write { ino: FILE, handle, at, len: 1, clear_setid: false, sync: false };
    assert!(enter(pages, 2, write).is_empty() && ask(pages, 3, 0).is_empty());
    assert!(matches!(ask(pages, 4, 1)[..], [Next::Submit(RequestId(4), _)]), "other pages");
    let id = attempted(&answer(pages, 1));
    assert!(matches!(pages.dropped(id, FILE), Some(Next::Submit(RequestId(2), _))));
    assert!(matches!(answer(pages, 2)[..], [Next::Submit(RequestId(3), _)]));
}

#[test]
fn what_may_have_been_stored_goes_for_a_reader_and_stays_in_an_outage() {
    let pages = &mut Pages::default();
    assert_eq!(open(pages, 1, OpenAccess::ReadWrite), Caching::Drops);
    ask(pages, 1, 0);
    answer(pages, 1);
    pages.close(FILE, Handle(1));
    assert!(pages.files.is_empty());
    assert!(pages.lose_lease(false).is_none() && pages.lose_lease(true).is_some());
    attempted(&[recall(pages, Mode::Read)]);
}

#[test]
fn a_recall_passes_over_a_file_only_if_nothing_was_stored() {
    for (access, passes) in [(OpenAccess::Read, true), (OpenAccess::ReadWrite, false)] {
        let pages = &mut Pages::default();
        open(pages, 1, access);
        ask(pages, 1, 0);
        answer(pages, 1);
        recall(pages, Mode::Null);
        let next = pages.pass_over(FILE);
        assert_eq!(matches!(next[..], [Next::Forgotten(_), Next::Attempt(_)]), passes);
        assert!(pages.noted.has(FILE));
    }
}
