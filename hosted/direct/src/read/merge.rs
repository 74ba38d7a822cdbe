//! The merge of runs, for repair and for the commands that show items.
//!
//! Each input is a *chain*: verified item blocks whose keys ascend, from one run or from several.
//! The caller supplies the blocks, so it decides what follows from a bad one.
//!
//! # Invariants
//!
//! * Each key is returned once, in ascending order, with its item in the newest chain. That may be
//!   a tombstone, or invalid.
//! * One block of each chain is held. The next is read only when another key is asked for, so a bad
//!   block does not withhold the item before it.

use outrider_core::format::Block;
use outrider_core::format::key::Key;
use outrider_core::format::run::{Items, Value};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::RangeInclusive;
use std::rc::Rc;

/// The supplier of a merge's blocks. `C` is its position in a chain.
pub trait Chains<C> {
    /// The reason why a block is unavailable. It ends the merge.
    type Error;

    /// The chain's next block, if it has one.
    fn next_block(&mut self, chain: &mut C) -> Result<Option<Rc<Block>>, Self::Error>;

    /// Whether this item of the chain's current block counts as absent.
    fn is_ignored(&self, _chain: &C, _key: &Key) -> bool {
        false
    }
}

/// An item of a chain.
pub struct Cursor<C> {
    pub(crate) chain: C,
    pub(crate) block: Rc<Block>,
    pub(crate) item: u16,
}

impl<C> Cursor<C> {
    /// The item's value.
    pub fn value(&self) -> Value<'_> {
        Items::opened(&self.block).get(self.item).1
    }

    /// Moves to the first item in the range from here on, and returns its key.
    fn settle<S: Chains<C>>(
        &mut self,
        range: &RangeInclusive<Key>,
        source: &mut S,
    ) -> Result<Option<Key>, S::Error> {
        loop {
            let items = Items::opened(&self.block);
            if self.item == items.count() {
                let Some(block) = source.next_block(&mut self.chain)? else { return Ok(None) };
                (self.item, self.block) = (first_item(&block, range), block);
                continue;
            }
            let key = Key::from(*items.get(self.item).0);
            if key > *range.end() {
                return Ok(None);
            }
            if !source.is_ignored(&self.chain, &key) {
                return Ok(Some(key));
            }
            self.item += 1;
        }
    }
}

fn first_item(block: &Block, range: &RangeInclusive<Key>) -> u16 {
    Items::opened(block).position(&(*range.start()).into())
}

/// A merge of the items in a range of keys.
pub struct Merge<C> {
    range: RangeInclusive<Key>,
    /// The newest first.
    cursors: Vec<Cursor<C>>,
    /// The key and the index of each cursor that has not reached its end.
    heads: BinaryHeap<Reverse<(Key, usize)>>,
    /// The key that was returned last.
    passed: Option<Key>,
}

impl<C> Merge<C> {
    /// A merge without chains.
    #[must_use]
    pub fn new(range: RangeInclusive<Key>) -> Merge<C> {
        Merge { range, cursors: Vec::new(), heads: BinaryHeap::new(), passed: None }
    }

    /// Adds a chain that is older than all so far, before any key is taken.
    pub fn add<S: Chains<C>>(&mut self, mut chain: C, source: &mut S) -> Result<(), S::Error> {
        let Some(block) = source.next_block(&mut chain)? else { return Ok(()) };
        let mut cursor = Cursor { chain, item: first_item(&block, &self.range), block };
        if let Some(key) = cursor.settle(&self.range, source)? {
            self.heads.push(Reverse((key, self.cursors.len())));
            self.cursors.push(cursor);
        }
        Ok(())
    }

    /// The next key.
    pub fn peek<S: Chains<C>>(&mut self, source: &mut S) -> Result<Option<Key>, S::Error> {
        while let Some(mut head) = self.heads.peek_mut() {
            let Reverse((key, index)) = *head;
            if Some(key) != self.passed {
                return Ok(Some(key));
            }
            self.cursors[index].item += 1;
            match self.cursors[index].settle(&self.range, source)? {
                Some(next) => *head = Reverse((next, index)),
                None => drop(PeekMut::pop(head)),
            }
        }
        Ok(None)
    }

    /// Takes the next key, and its newest item.
    pub fn pop<S: Chains<C>>(
        &mut self,
        source: &mut S,
    ) -> Result<Option<(Key, &Cursor<C>)>, S::Error> {
        self.passed = self.peek(source)?;
        Ok(self.heads.peek().map(|&Reverse((key, index))| (key, &self.cursors[index])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_core::format::block::Volume;
    use outrider_core::format::run::{ItemsWriter, RunBlock};
    use outrider_core::format::{BlockNo, Ino, RunId};

    /// The value of all its items, and the inodes in each block. An empty block is bad.
    type Chain = (Value<'static>, &'static [&'static [u64]]);

    struct Source;

    impl Chains<Chain> for Source {
        type Error = ();

        fn next_block(&mut self, (value, blocks): &mut Chain) -> Result<Option<Rc<Block>>, ()> {
            let Some(inos) = blocks.split_off_first() else { return Ok(None) };
            inos.first().ok_or(())?;
            let mut block = Block::ZERO;
            let mut writer = ItemsWriter::new(&mut block);
            inos.iter().for_each(|ino| writer.push(&Key::inode(Ino(*ino)).into(), value));
            let volume = Volume { fsid: 1, crc_seed: 1, is_redundant: false };
            writer.seal(&volume, &RunBlock { blkno: BlockNo(1), run: RunId(1), index: 0 });
            Ok(Some(Rc::new(block)))
        }
    }

    #[test]
    fn newest_items_are_returned_up_to_a_bad_block() {
        let (new, old) = (Value::Tombstone, Value::Bytes(b"old"));
        let chains: [Chain; 2] =
            [(new, &[&[1], &[2, 4], &[6], &[]]), (old, &[&[3, 4], &[5, 6, 7]])];
        let mut merge = Merge::new(Key::inode(Ino(3))..=Key::MAX);
        chains.into_iter().for_each(|chain| merge.add(chain, &mut Source).unwrap());
        for (ino, value) in [(3, old), (4, new), (5, old), (6, new)] {
            let (key, cursor) = merge.pop(&mut Source).unwrap().unwrap();
            assert_eq!((key, cursor.value()), (Key::inode(Ino(ino)), value));
        }
        assert_eq!(merge.peek(&mut Source), Err(()));
    }
}
