//! A traversal of all items of a btree that continues past corrupt nodes.
//!
//! # Invariants
//!
//! * The walk terminates on any input: each descent goes one level down from a bounded height, and
//!   the caller refuses any node that it has already seen.
//! * A node that fails verification is reported once, and its subtree is skipped. If only one of
//!   its two copies fails, that copy is reported and the walk continues through the other.

use crate::block::{Cache, FrameId, Pins};
use crate::error::{Corruption, Error, Stop};
use crate::format::BlockNo;
use crate::format::block::{BlockHeader, Magic};
use crate::format::btree::{BlockRef, HEIGHT_MAX, KEY_BYTES_MAX, Node, TreeRoot};

type KeyBuf = heapless::Vec<u8, KEY_BYTES_MAX>;

/// A node on the path from the root.
struct Step {
    at: BlockRef,
    /// The walk's progress on this node.
    state: State,
    /// The index of the next item.
    slot: usize,
    low: KeyBuf,
    high: Option<KeyBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Reached,
    Admitted,
    /// The node is valid, and its copies are yet to be compared.
    Verified,
    Checked,
}

/// The position of a walk.
pub(super) struct Walk {
    kind: u8,
    height: u8,
    path: heapless::Vec<Step, HEIGHT_MAX>,
}

/// The result of one step of a walk.
pub(super) enum Advance<'c> {
    /// A reference to a node. Call [`Walk::refuse`] to skip it.
    Node(BlockNo),
    /// An item's block, key and value.
    Item(BlockNo, &'c [u8], &'c [u8]),
    /// The walk moved between nodes without producing anything.
    Passed,
    /// A node that is unreadable or does not match its reference.
    Corrupt(Error),
    /// The bad copy of a node whose other copy is valid.
    BadCopy(Error),
    /// The walk is complete.
    End,
}

fn key_buf(key: &[u8]) -> KeyBuf {
    KeyBuf::from_slice(key).expect("a parsed node has no longer keys")
}

impl Walk {
    /// An empty walk.
    pub(super) fn none() -> Walk {
        Walk { kind: 0, height: 0, path: heapless::Vec::new() }
    }

    /// A walk of the tree of this kind, whose `root` has been validated.
    pub(super) fn new(kind: u8, root: &TreeRoot) -> Walk {
        let mut walk = Walk { kind, height: root.height, path: heapless::Vec::new() };
        if root.height > 0 {
            walk.push(root.node, KeyBuf::new(), None);
        }
        walk
    }

    fn push(&mut self, at: BlockRef, low: KeyBuf, high: Option<KeyBuf>) {
        let step = Step { at, state: State::Reached, slot: 0, low, high };
        self.path.push(step).map_err(drop).expect("as deep as the tree is high");
    }

    /// Skips the node just returned as [`Advance::Node`].
    pub(super) fn refuse(&mut self) {
        self.path.pop();
    }

    /// Takes one step. Stops only to wait for a block.
    pub(super) fn advance<'c>(
        &mut self,
        is_mirrored: bool,
        cache: &'c mut Cache<'_>,
        pins: &mut Pins<'_>,
    ) -> Result<Advance<'c>, Stop> {
        let level = usize::from(self.height) - self.path.len();
        let Some(step) = self.path.last_mut() else { return Ok(Advance::End) };
        let blkno = step.at.blkno();
        if step.state == State::Reached {
            step.state = State::Admitted;
            return Ok(Advance::Node(blkno));
        }
        let frame = match cache.get(step.at, Magic::Btree, pins) {
            Ok(frame) => frame,
            Err(Stop::Wait(wait)) => return Err(wait.into()),
            Err(Stop::Fail(error)) => {
                self.path.pop();
                return Ok(Advance::Corrupt(error));
            }
        };
        if step.state == State::Admitted {
            if let Err(what) = check(&Node::new(cache.block(frame)), self.kind, level, step) {
                self.path.pop();
                return Ok(Advance::Corrupt(Error::Corrupt { blkno, what }));
            }
            step.state = if is_mirrored { State::Verified } else { State::Checked };
        }
        if step.state == State::Verified {
            let bad = bad_copy(step.at, frame, cache, pins)?;
            step.state = State::Checked;
            return Ok(bad.map_or(Advance::Passed, Advance::BadCopy));
        }
        let node = Node::new(cache.block(frame));
        let slot = step.slot;
        if slot >= node.count() {
            self.path.pop();
            return Ok(Advance::Passed);
        }
        step.slot += 1;
        if level == 0 {
            let (key, value) = node.item(slot);
            return Ok(Advance::Item(blkno, key, value));
        }
        let low = if slot > 0 { key_buf(node.key(slot)) } else { step.low.clone() };
        let high = match slot + 1 < node.count() {
            true => Some(key_buf(node.key(slot + 1))),
            false => step.high.clone(),
        };
        self.push(node.child(slot), low, high);
        Ok(Advance::Passed)
    }
}

/// The error of the bad copy of the node in `frame`, if it has one. Stops only to wait for a block.
fn bad_copy(
    at: BlockRef,
    frame: FrameId,
    cache: &mut Cache<'_>,
    pins: &mut Pins<'_>,
) -> Result<Option<Error>, Stop> {
    if let Some(error) = cache.recovered_from(frame) {
        return Ok(Some(error));
    }
    let mirror = match cache.get_mirror(at, pins) {
        Ok(mirror) => mirror,
        Err(Stop::Fail(error)) => return Ok(Some(error)),
        Err(wait @ Stop::Wait(_)) => return Err(wait),
    };
    let body = |frame| &cache.block(frame).0[size_of::<BlockHeader>()..];
    let differs = Error::Corrupt { blkno: at.blkno().plus(1), what: Corruption::Mismatch };
    Ok((body(frame) != body(mirror)).then_some(differs))
}

/// Checks a node against the kind, level and key range that its parent implies.
fn check(node: &Node<'_>, kind: u8, level: usize, step: &Step) -> Result<(), Corruption> {
    if node.kind() != kind {
        return Err(Corruption::Kind);
    }
    if usize::from(node.level()) != level {
        return Err(Corruption::Level);
    }
    // The first key of an inner node is empty and represents the lower bound.
    let first = usize::from(level > 0);
    if first < node.count() {
        let too_low = match level > 0 {
            true => !step.low.is_empty() && node.key(first) <= &step.low[..],
            false => node.key(first) < &step.low[..],
        };
        let last = node.key(node.count() - 1);
        if too_low || step.high.as_ref().is_some_and(|high| last >= &high[..]) {
            return Err(Corruption::Order);
        }
    }
    Ok(())
}
