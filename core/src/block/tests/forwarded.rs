//! Blocks that the leader forwards serve references without a read, unless they are corrupt.

use super::{LIMITS, VOLUME};
use crate::block::{Cache, Pins, RequestId};
use crate::btree::rig::carve;
use crate::format::block::{Magic, seal};
use crate::format::btree::{BlockRef, NodeHeader};
use crate::format::wire::blocks::{HEADER, PackedBlocks, pack};
use crate::mutant::{Mutant, activate};
use outrider_hal::{Block, BlockNo};
use zerocopy::{FromBytes, IntoBytes};

const AT: BlockRef = BlockRef::new(BlockNo(500), 7);

/// An empty leaf of commit 7.
fn leaf(sealed_for: u64) -> Block {
    let mut block = Block::ZERO;
    NodeHeader::mut_from_prefix(&mut block.0).unwrap().0.heap = 4096.into();
    seal(&mut block, &VOLUME, Magic::Btree, BlockNo(sealed_for), 7);
    block
}

/// What a new cache returns for a reference, without a read, after `block` was forwarded for `AT`.
fn served(block: &Block, wanted: BlockRef) -> Option<Block> {
    let mut cache = carve(|arena| Cache::carve(arena, &LIMITS, VOLUME));
    let mut body = [0; 4200];
    body[..32].copy_from_slice(HEADER.as_bytes());
    let len = 32 + pack(AT.blkno(), block, &mut body[32..]).unwrap();
    PackedBlocks::parse(&body[..len]).unwrap().unwrap().for_each(|it| cache.adopt_packed(&it));
    cache.check();
    assert!(cache.poll_transfer().is_none() && cache.poll_bad_block().is_none());
    let mut pins = carve(|arena| Pins::carve(arena, &LIMITS));
    pins.begin(RequestId { index: 0, generation: 1 });
    let frame = cache.get(wanted, Magic::Btree, &mut pins).ok()?;
    Some(cache.block(frame).clone())
}

#[test]
fn forwarded_node_or_mirror_serves_only_its_own_version() {
    for sealed_for in [500, 501] {
        assert_eq!(served(&leaf(sealed_for), AT).unwrap().0, leaf(500).0);
        assert!(served(&leaf(sealed_for), BlockRef::new(AT.blkno(), 8)).is_none());
    }
    assert!(served(&leaf(502), AT).is_none());
}

#[test]
fn corrupt_forwarded_block_is_dropped() {
    for sealed_for in [500, 501] {
        for byte in (0..48).chain([2000, 4095]) {
            let mut block = leaf(sealed_for);
            block.0[byte] ^= 4;
            assert!(served(&block, AT).is_none(), "byte {byte} of block {sealed_for}");
        }
    }
}

#[test]
fn unverified_forwarded_mirror_is_caught() {
    activate(Some(Mutant::ForwardedMirrorUnverified));
    let result = super::std::panic::catch_unwind(corrupt_forwarded_block_is_dropped);
    activate(None);
    assert!(result.is_err());
}
