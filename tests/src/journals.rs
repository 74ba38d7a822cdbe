//! The journals that stand on an image.
//!
//! What this module deliberately doesn't know: damage. A node that is damaged has no items.

use crate::image::Image;
use outrider_core::format::block::{Magic, Promise, open};
use outrider_core::format::btree::{self, BlockRef, Node, TreeRoot};
use outrider_core::format::journal::unreplayed;
use outrider_core::format::layout::{ROOT_BLKNO, ROOT_PAIRS};
use outrider_core::format::records::{
    ClientKey, ClientPart, ClientRecord, LoanKey, ManifestEntry, Pool, list,
};
use outrider_core::format::root::Root;
use outrider_core::format::super_block::Super;
use outrider_core::format::{BlockNo, ClientId};
use std::collections::BTreeMap;
use zerocopy::{FromBytes, IntoBytes};

/// The journal of a client.
#[derive(Debug)]
pub struct Journal {
    /// Whose it is.
    pub client: ClientId,
    /// Its first block.
    pub start: BlockNo,
    /// What a replay would add to the manifest, oldest first.
    pub runs: Vec<ManifestEntry>,
}

/// The newest root of an image.
#[must_use]
pub fn newest_root(image: &Image, volume: &Super) -> Option<Root> {
    let roots = (0..2 * ROOT_PAIRS).map(|at| ROOT_BLKNO.plus(at));
    let root = |at: BlockNo| Root::open(image.block(at.0), &volume.volume(), at, volume.blocks());
    roots.filter_map(|at| root(at).ok()).max_by_key(Root::rank)
}

/// The journals that a root names.
#[must_use]
pub fn read(image: &Image, volume: &Super, root: &Root) -> Vec<Journal> {
    let clients = items(image, volume, &root.fields().clients);
    let journal = |(key, value)| {
        let key =
            LoanKey::read_from_bytes(key).ok().filter(|key| key.pool == Pool::Journal as u8)?;
        let (client, start) = (ClientId(key.client.get()), list(value).ok()?[0].start());
        let record = clients.get(ClientKey::new(client, ClientPart::Client).as_bytes())?;
        let record =
            ClientRecord::read_from_bytes(record).ok().filter(ClientRecord::has_journal)?;
        let head = std::array::from_fn(|at| &**image.block(start.0 + at as u64));
        let entries = unreplayed(head, &volume.volume(), start, (client, &record));
        let runs = entries.flat_map(|entry| entry.runs).map(|run| run.entry).collect();
        Some(Journal { client, start, runs })
    };
    items(image, volume, &root.fields().loans).into_iter().filter_map(journal).collect()
}

fn items<'i>(image: &'i Image, volume: &Super, tree: &TreeRoot) -> BTreeMap<&'i [u8], &'i [u8]> {
    let mut items = BTreeMap::new();
    let mut nodes: Vec<BlockRef> = (tree.height > 0).then_some(tree.node).into_iter().collect();
    while let Some(at) = nodes.pop() {
        let block = image.block(at.blkno().0);
        let promise = Promise { magic: Magic::Btree, blkno: at.blkno(), seq: Some(at.seq()) };
        if open(block, &volume.volume(), &promise).and_then(|()| btree::parse(block)).is_ok() {
            let node = Node::new(block);
            match node.level() {
                0 => items.extend((0..node.count()).map(|index| node.item(index))),
                _ => nodes.extend((0..node.count()).map(|index| node.child(index))),
            }
        }
    }
    items
}
