//! Change feeds: the inodes that changed in a range of stable sequence numbers.
//!
//! The server reports the *stable* sequence number: no uncommitted change has that number or a
//! lower one. It comes with a root that contains all such changes. So a page is read from the
//! newest root, bypassing the item cache and taking no locks: a lock could only reveal unstable
//! changes, and would force all other clients to commit. A page is one window of one read, which
//! shares the reader with fills.
//!
//! For each page the client first requests a new root. So a page is never older than one that
//! completed earlier on another client, and an entry that has left a feed because its inode changed
//! again does not reappear. Before that, the client commits any synced changes that are only in its
//! journal.
//!
//! # Invariants
//!
//! * The range that is read ends at a number that was stable before the read began.

use crate::client::op::query::{Feed, PageWriter, Position, Query};
use crate::client::op::{Op, OpBuffer, OpError, Request};
use crate::format::key::{Key, KeyBytes};
use crate::format::{Ino, Seq};
use crate::node::More;

/// Checks the buffer of a walk.
pub(super) fn prepare(request: &mut Request<&mut [u8]>) -> Result<(), OpError> {
    let buffer = request.buffer.as_mut().ok_or(OpError::Invalid)?;
    PageWriter::new(buffer.buf).map(drop).ok_or(OpError::Range)
}

/// The last position that a page may have.
pub(super) fn page_end(last: Position, is_stable: bool, stable: Seq) -> Position {
    if is_stable { last.min(Position { seq: stable, ..Position::LAST }) } else { last }
}

/// The keys that a walk has yet to read. If there are none, its page is completed.
pub(super) fn next_range(request: &mut Request<&mut [u8]>, stable: Seq) -> Option<(Key, Key)> {
    let Op::Query(Query::Walk { feed, first, last, is_stable }) = request.op else { return None };
    let last = page_end(last, is_stable, stable);
    if first <= last {
        return Some((key(feed, first), key(feed, last)));
    }
    let buffer = request.buffer.as_mut()?;
    buffer.len = PageWriter::new(buffer.buf)?.finish(stable, last, true);
    None
}

/// Copies the entries of a window, which ends at `through`, into the page. If it has none, the walk
/// continues with the next window.
pub(super) fn take_keys<'k>(
    first: &mut Position,
    last: Position,
    stable: Seq,
    buffer: &mut OpBuffer<&mut [u8]>,
    keys: impl Iterator<Item = &'k KeyBytes>,
    through: &KeyBytes,
) -> More {
    let mut writer = PageWriter::new(buffer.buf).expect("the buffer was checked");
    let mut through = position(through);
    for at in keys.map(position) {
        if !writer.push(at) {
            break;
        }
        through = if writer.is_full() { at } else { through };
    }
    let is_end = through >= last;
    if let (true, false, Some(next)) = (writer.is_empty(), is_end, through.next()) {
        *first = next;
        return More::Yes;
    }
    buffer.len = writer.finish(stable, through, is_end);
    More::No
}

fn key(feed: Feed, at: Position) -> Key {
    match feed {
        Feed::Meta => Key::meta_seq(at.seq, at.ino),
        Feed::Data => Key::data_seq(at.seq, at.ino),
    }
}

/// The position of a key within a feed's range. The key need not be an entry's: a scan that is
/// complete up to the key is also complete up to its position.
fn position(key: &KeyBytes) -> Position {
    let Key { second, third, .. } = Key::from(*key);
    Position { seq: Seq(second), ino: Ino(third) }
}
