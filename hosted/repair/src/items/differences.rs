//! The difference of two large sets, in memory proportional to the difference.
//!
//! This is an invertible Bloom lookup table (Goodrich and Mitzenmacher, 2011), as in `check`, but
//! of any size. An element that is added to both sides cancels out.
//!
//! # Invariants
//!
//! * An element is added to each side at most once.
//! * Decoding returns the whole difference, or fails.

/// The number of cells that hold each element.
const HASHES: usize = 4;

pub(super) type Element = [u64; 5];

/// The set that an element is added to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Left,
    Right,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Cell {
    /// The elements on the left, less those on the right.
    count: i64,
    /// The XOR of the elements, and that of their hashes.
    elements: Element,
    hashes: u64,
}

pub(super) struct Differences {
    seed: u64,
    cells: Vec<Cell>,
}

/// The finalizer of SplitMix64.
pub(super) fn mix(mut word: u64) -> u64 {
    word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

impl Differences {
    /// A table that decodes about `capacity` elements.
    pub(super) fn new(capacity: usize, seed: u64) -> Differences {
        let cells = (capacity * 3 / 2).next_multiple_of(HASHES);
        Differences { seed, cells: vec![Cell::default(); cells] }
    }

    fn hash(&self, element: &Element) -> u64 {
        let mut hash = self.seed;
        for word in element {
            hash = mix(hash ^ word);
        }
        hash
    }

    /// The element's cell in one of the table's [`HASHES`] parts.
    fn cell(&self, hash: u64, part: usize) -> usize {
        let cells = self.cells.len() / HASHES;
        let random = mix(hash.wrapping_add(part as u64 + 1)) >> 32;
        part * cells + ((random * cells as u64) >> 32) as usize
    }

    pub(super) fn add(&mut self, element: Element, side: Side) {
        let hash = self.hash(&element);
        for part in 0..HASHES {
            let at = self.cell(hash, part);
            let cell = &mut self.cells[at];
            cell.count += if side == Side::Left { 1 } else { -1 };
            cell.hashes ^= hash;
            let [a, b, c, d, e] = cell.elements;
            let [v, w, x, y, z] = element;
            cell.elements = [a ^ v, b ^ w, c ^ x, d ^ y, e ^ z];
        }
    }

    /// The elements that are on one side only, or `None` if they are too many.
    pub(super) fn decode(mut self) -> Option<Vec<(Element, Side)>> {
        let mut found = Vec::new();
        let is_single = |cell: &Cell| cell.count.abs() == 1;
        let mut pending: Vec<usize> =
            (0..self.cells.len()).filter(|at| is_single(&self.cells[*at])).collect();
        while let Some(at) = pending.pop()
            && found.len() <= self.cells.len()
        {
            let Cell { count, elements: element, hashes: hash } = self.cells[at];
            if is_single(&self.cells[at]) && self.hash(&element) == hash {
                let (side, other) =
                    if count == 1 { (Side::Left, Side::Right) } else { (Side::Right, Side::Left) };
                found.push((element, side));
                self.add(element, other);
                pending.extend((0..HASHES).map(|part| self.cell(hash, part)));
            }
        }
        self.cells.iter().all(|cell| *cell == Cell::default()).then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::{Differences, Side};

    fn table(common: u64, different: u64) -> Differences {
        let mut table = Differences::new(1000, 7);
        for number in 0..common + different {
            if number >= different || number % 2 == 0 {
                table.add([1, number, 0, 0, 0], Side::Left);
            }
            if number >= different || number % 2 == 1 {
                table.add([1, number, 0, 0, 0], Side::Right);
            }
        }
        table
    }

    #[test]
    fn decodes_the_whole_difference_or_nothing() {
        let mut found = table(10_000, 1000).decode().unwrap();
        found.sort();
        let side = |number| if number % 2 == 0 { Side::Left } else { Side::Right };
        assert!(found.into_iter().eq((0..1000).map(|number| ([1, number, 0, 0, 0], side(number)))));
        assert_eq!(table(0, 2000).decode(), None);
    }
}
