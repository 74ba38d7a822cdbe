//! The write-back of mapped pages finds no space.

use super::manual_host::Host;
use outrider_core::client::op::{
    Caller, FallocateMode, Handle, Op, OpError, OpenAccess, Reply, ReplyTtl, Request, RequestId,
    WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::Time;
use outrider_hosted::fuse::{Caching, Details};
use outrider_hosted::mount::coherence::{Kernel, Outcome, PagePolicy};
use outrider_hosted::mount::continuity::Record;

const FILE: Ino = Ino(5);
const READER: Handle = Handle(1);
const WRITERS: [Handle; 2] = [Handle(2), Handle(3)];
/// One page.
const CHUNK: u64 = 1 << 16;

/// A host on which the write-back of the chunks 1 to 4 has failed.
fn after_failure(error: OpError) -> Host {
    let host = Host::default();
    let writers = WRITERS.map(|it| (it, OpenAccess::ReadWrite));
    for (handle, access) in writers.into_iter().chain([(READER, OpenAccess::Read)]) {
        host.coherence.restore(&Record::PageUser { ino: FILE, handle, access });
    }
    call(&host, write(WriteAt::Mapped(CHUNK), 4 * CHUNK), Err(error));
    host
}

fn call(host: &Host, op: Op, result: Result<Reply, OpError>) {
    let request = Request { caller: Caller::new(0, 0, 7), now: Time::default(), op, buffer: None };
    let tracked = host.coherence.begin(host.now(), (RequestId(1), &request), Details::default());
    let policy = PagePolicy {
        most: Caching::Bypass,
        caches_mutable_files: false,
        caches_resting_files: true,
    };
    let outcome = Outcome { result: &result, listing: &[], ttl: ReplyTtl::default() };
    host.coherence.reply(host, policy, (RequestId(1), &tracked), outcome, |_, _| {});
}

fn write(at: WriteAt, len: u64) -> Op {
    Op::Write { ino: FILE, handle: WRITERS[0], at, len: len as u32, clear_setid: false, sync: None }
}

/// Those of the first chunks that a reader cannot bring into the page cache.
fn refused(host: &Host) -> Vec<u64> {
    let read =
        |at| Op::ReadPages { ino: FILE, handle: READER, at, len: CHUNK as u32, stores: false };
    (0..8).filter(|chunk| host.coherence.reads_lost_page(&read(chunk * CHUNK))).collect()
}

#[test]
fn pages_stay_lost_through_a_reload_until_the_last_close() {
    for error in [OpError::NoSpace, OpError::Quota] {
        let (old, new, mut records) = (after_failure(error), Host::default(), Vec::new());
        old.coherence.save(old.now(), &mut records);
        records.iter().for_each(|record| new.coherence.restore(record));
        for handle in WRITERS.into_iter().chain([READER]) {
            assert_eq!(refused(&new), [1, 2, 3, 4]);
            call(&new, Op::Release { ino: FILE, handle }, Ok(Reply::Empty));
        }
        let access = OpenAccess::ReadWrite;
        new.coherence.restore(&Record::PageUser { ino: FILE, handle: Handle(4), access });
        assert!(refused(&new).is_empty());
    }
}

#[test]
fn page_is_readable_once_all_of_it_is_replaced() {
    let host = after_failure(OpError::NoSpace);
    let count = |bytes| Ok(Reply::Count(bytes as u32));
    let fallocate =
        |mode| Op::Fallocate { ino: FILE, handle: WRITERS[0], at: 0, len: 4 * CHUNK, mode };
    for (op, result, left) in [
        (write(WriteAt::Offset(0), 8 * CHUNK), Err(OpError::NoSpace), &[1, 2, 3, 4][..]),
        (write(WriteAt::Offset(CHUNK), 0), count(0), &[1, 2, 3, 4]),
        (write(WriteAt::Offset(CHUNK), CHUNK), count(CHUNK - 1), &[1, 2, 3, 4]),
        (write(WriteAt::Offset(2 * CHUNK - 1), 1), count(1), &[2, 3, 4]),
        // The file ends within the page.
        (write(WriteAt::Mapped(4 * CHUNK), CHUNK - 1), count(CHUNK - 1), &[2, 3]),
        (write(WriteAt::Mapped(6 * CHUNK), 9), Err(OpError::NoSpace), &[2, 3, 6]),
        (write(WriteAt::Offset(6 * CHUNK), 9), count(9), &[2, 3]),
        (fallocate(FallocateMode::Allocate), Ok(Reply::Empty), &[2, 3]),
        (fallocate(FallocateMode::PunchHole), Ok(Reply::Empty), &[]),
    ] {
        call(&host, op, result);
        assert_eq!(refused(&host), left);
    }
}

#[test]
fn many_scattered_pages_take_bounded_memory_and_stay_lost() {
    let (host, mut records) = (after_failure(OpError::NoSpace), Vec::new());
    for chunk in (6..9000).step_by(2) {
        call(&host, write(WriteAt::Mapped(chunk * CHUNK), CHUNK), Err(OpError::NoSpace));
    }
    host.coherence.save(host.now(), &mut records);
    assert!(records.len() < 1100);
    assert_eq!(refused(&host), [1, 2, 3, 4, 5, 6, 7]);
}

#[cfg(debug_assertions)]
#[test]
fn lost_page_read_again_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let host = after_failure(OpError::NoSpace);
    activate(Some(Mutant::LostPageReadAgain));
    let with_mutant = refused(&host);
    activate(None);
    assert_ne!(with_mutant, refused(&host));
}
