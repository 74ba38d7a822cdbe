//! Copy-on-write btrees: sorted maps from short keys to small values. They store all of the
//! server's tables.
//!
//! Reads and plans walk down from the root and may stop to wait for a block; see [`crate::error`].
//! An update is planned, reserved and applied:
//!
//! ```text
//! let mut plan = cache.plan();
//! free.plan_delete(&old, &mut plan, cache, pins)?;        // any number of updates,
//! free.plan_insert(&new, value.len(), &mut plan, cache, pins)?; // of any trees
//! let mut update = cache.reserve(&plan, pins)?;           // the last call that may stop
//! free.delete(&old, &mut update, cache);                  // cannot fail
//! free.put(&new, value, &mut update, cache);
//! ```
//!
//! # Invariants
//!
//! * A block is referenced by address and version, and is verified against both. A node of the open
//!   commit is modified in place. Any other node first gets a new address, and so do all its
//!   ancestors. A durable root therefore always leads to the same tree.
//! * A walk checks each node against the reference that led to it: the tree kind, the level, and
//!   the key range given by the parent. A mismatch is
//!   [`Error::Corrupt`](crate::error::Error::Corrupt), never a panic.
//! * No node other than the root is underfull or an only child, unless a plan with several updates
//!   left no sibling in memory to merge it with. Even an empty leaf is valid in that case, and the
//!   next update nearby removes it.
//! * An inner node has room for all its separators at the maximum key length, so replacing a
//!   separator never splits it.
//! * The updates of one plan have distinct keys within each tree.
//!
//! # Why apply never misses a block
//!
//! Claim: from the plan to the last apply, every node on the path of every planned key is resident.
//! The plan pins the path, and a pinned or dirty block is never evicted. Apply changes the shape of
//! the tree only in these ways:
//!
//! * A node is split into itself and a new node.
//! * Two siblings, both covered by the plan, are merged into one of them or rebalanced.
//! * A new root is added above the old one.
//! * A root with one child is replaced by that child.
//! * An empty root is removed.
//!
//! Each of these replaces resident nodes with resident nodes that cover the same keys, and moves
//! each child as a whole. So a path through resident nodes remains one. Merging, rebalancing and
//! root replacement are optional, and are skipped if the node they need is not available. The plan
//! pins the siblings of every node that its deletions may leave underfull, so with a single
//! deletion they are always available.
//!
//! # Why the plan reserves enough
//!
//! The plan pins and counts, once, each clean block that apply may modify. A put adds at most one
//! node per level and a root. The height can change while a plan is applied. However, a new root
//! has two children, and filling it takes more updates than a plan may have ([`UPDATES_MAX`]). So
//! at most one root is added above the planned height (two for an empty tree, the first being a
//! leaf), and later updates of the plan add no other. Deletions add no blocks.
//!
//! Keys and values are opaque to this module, and the caller stores the roots.

mod node;
mod rewrite;
mod update;
mod walk;

pub use rewrite::Search;
pub use update::Edit;
pub use walk::{Above, Item, Key};

use crate::error::Corruption;
use crate::format::btree::{BlockRef, HEIGHT_MAX, INNER_ITEMS_MAX, TreeRoot};

/// Maximum number of updates in one plan.
pub const UPDATES_MAX: u32 = 32;
/// Maximum number of blocks that a lookup, or one step of an iteration, obtains.
pub const PINS_PER_READ: u32 = 2 * HEIGHT_MAX as u32;
/// Maximum number of blocks that planning an update obtains: the path, plus both siblings on every
/// level below the root.
pub const PINS_PER_UPDATE: u32 = 3 * HEIGHT_MAX as u32 - 2;
/// Maximum number of blocks that an update adds.
pub const CREATES_PER_UPDATE: u32 = HEIGHT_MAX as u32 + 1;

const _: () = assert!((UPDATES_MAX as usize) < INNER_ITEMS_MAX - 2);

/// The kind of tree that a node belongs to. Prevents mistaking a node of one tree for a node of
/// another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TreeKind(pub u8);

/// A tree: its kind and its current root.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tree {
    kind: TreeKind,
    node: BlockRef,
    height: u8,
}

impl Tree {
    /// Returns an empty tree.
    #[must_use]
    pub const fn empty(kind: TreeKind) -> Tree {
        Tree { kind, node: BlockRef::NONE, height: 0 }
    }

    /// Validates a root read from a block, and returns its tree.
    pub fn open(kind: TreeKind, root: &TreeRoot) -> Result<Tree, Corruption> {
        if root.reserved != [0; 7] {
            return Err(Corruption::Reserved);
        }
        if usize::from(root.height) > HEIGHT_MAX {
            return Err(Corruption::Bounds);
        }
        if (root.height == 0) != (root.node == BlockRef::NONE) {
            return Err(Corruption::Mismatch);
        }
        Ok(Tree { kind, node: root.node, height: root.height })
    }

    /// Returns the root in its on-disk form.
    #[must_use]
    pub fn root(&self) -> TreeRoot {
        TreeRoot { node: self.node, height: self.height, reserved: [0; 7] }
    }

    /// Returns the tree's kind.
    #[must_use]
    pub fn kind(&self) -> TreeKind {
        self.kind
    }

    /// Returns true if the tree is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.height == 0
    }
}

#[cfg(test)]
pub(crate) mod rig;
#[cfg(test)]
mod tests;
