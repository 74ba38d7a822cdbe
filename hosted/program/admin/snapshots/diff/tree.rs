//! The paths of a report, as a tree of their names.
//!
//! The paths of n nested directories together have n * n / 2 names. So a report stores each name
//! once, is sorted by the tree, and spells a path only while it prints that.
//!
//! # Invariants
//!
//! * The name of a directory ends with `/`. So the order of the tree is that of the paths' bytes.

use std::collections::BTreeMap;

/// A path in a [`PathTree`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathId(usize);

impl PathId {
    /// The path above the root directory.
    pub(crate) const EMPTY: PathId = PathId(0);
}

#[derive(Default)]
struct Node {
    parent: Option<PathId>,
    name: Vec<u8>,
    depth: usize,
    children: BTreeMap<Vec<u8>, PathId>,
}

pub(crate) struct PathTree {
    nodes: Vec<Node>,
}

impl PathTree {
    pub(crate) fn new() -> PathTree {
        PathTree { nodes: vec![Node::default()] }
    }

    /// The path of an entry of this directory.
    pub(crate) fn join(&mut self, parent: PathId, name: &[u8], is_directory: bool) -> PathId {
        let mut name = name.to_vec();
        name.extend(is_directory.then_some(b'/'));

        let next = PathId(self.nodes.len());
        let above = &mut self.nodes[parent.0];
        let depth = above.depth + 1;
        let id = *above.children.entry(name.clone()).or_insert(next);
        if id == next {
            self.nodes.push(Node { parent: Some(parent), name, depth, children: BTreeMap::new() });
        }
        id
    }

    /// Returns a function that gives the place of a path in the order of all.
    pub(crate) fn order(&self) -> impl Fn(PathId) -> usize + use<> {
        let mut places = vec![0; self.nodes.len()];
        let mut left = vec![PathId::EMPTY];
        let mut next = 0;

        while let Some(PathId(at)) = left.pop() {
            places[at] = next;
            next += 1;
            left.extend(self.nodes[at].children.values().rev());
        }
        move |PathId(at)| places[at]
    }
}

/// Spells paths. It keeps what each has in common with the one before.
#[derive(Default)]
pub(crate) struct Speller {
    bytes: Vec<u8>,
    /// The parts of the last path, each with its end in `bytes`.
    parts: Vec<(PathId, usize)>,
}

impl Speller {
    pub(crate) fn spell(&mut self, tree: &PathTree, mut path: PathId) -> &[u8] {
        let mut missing = Vec::new();
        while let Node { parent: Some(parent), depth, .. } = &tree.nodes[path.0]
            && self.parts.get(depth - 1).is_none_or(|(part, _)| *part != path)
        {
            missing.push(path);
            path = *parent;
        }

        self.parts.truncate(tree.nodes[path.0].depth);
        self.bytes.truncate(self.parts.last().map_or(0, |(_, end)| *end));
        for part in missing.into_iter().rev() {
            self.bytes.extend_from_slice(&tree.nodes[part.0].name);
            self.parts.push((part, self.bytes.len()));
        }
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::{PathId, PathTree, Speller};

    #[test]
    fn paths_are_in_the_order_of_their_bytes() {
        let mut tree = PathTree::new();
        let root = tree.join(PathId::EMPTY, b"", true);
        let dir = tree.join(root, b"a", true);
        let mut paths = vec![tree.join(dir, b"z", false), dir, root];
        paths.extend(["a0", "a.b", "a"].map(|name| tree.join(root, name.as_bytes(), false)));
        assert_eq!(tree.join(root, b"a", true), dir);

        let place = tree.order();
        paths.sort_by_key(|path| place(*path));
        let mut speller = Speller::default();
        let spelled = Vec::from_iter(paths.iter().map(|path| speller.spell(&tree, *path).to_vec()));
        assert_eq!(spelled.join(&b' '), b"/ /a /a.b /a/ /a/z /a0");
    }
}
