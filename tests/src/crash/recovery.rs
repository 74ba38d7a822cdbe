//! Recovery of a disk after a power cut: check it, mount it and read every file.
//!
//! ```text
//!   image --> check --> boot a server and a mount --> read every file --> Recovered
//!        `-------------> a mount without a server --> the same files --^
//! ```
//!
//! # Invariants
//!
//! * A recovery is a function of the blocks that it reads, so it runs once for all images that
//!   agree in those blocks. Most writes that no root references are never read.
//! * A cached result is never returned for an image that differs in a block that the recovery read.
//!   Blocks are compared in the order of reading.

use super::Recording;
use super::volume::{MountedImage, Tree, read_tree, tails_are_zero};
use crate::check::checksums::scrub;
use crate::check::image::check;
use crate::sim::disk_image::{DiskImage, Reads};
use outrider_core::check::Finding;
use outrider_core::format::super_block::Super;
use outrider_hal::Block;
use std::rc::Rc;

/// The result of recovering a disk.
#[derive(Debug)]
pub struct Recovered {
    /// The check's findings.
    pub findings: Vec<Finding>,
    /// The files, or the error that prevented reading them.
    pub tree: Result<Tree, String>,
}

/// Boots a cluster on an image and reads all files.
///
/// # Errors
///
/// If mounting or reading fails, or a file has stale data past EOF.
pub fn tree(image: DiskImage, volume: &Super, power: u8) -> Result<Tree, String> {
    let mut cluster = MountedImage::new(image, *volume, power);
    cluster.mount()?;
    let (tree, inos) = read_tree(&mut cluster).map_err(|error| format!("{error:?}"))?;
    let zero = tails_are_zero(&mut cluster, &tree, &inos).map_err(|error| format!("{error:?}"))?;
    if zero { Ok(tree) } else { Err("stale data past EOF".to_owned()) }
}

/// Boots a cluster on an image, and records its disk writes until all files have been read.
///
/// # Errors
///
/// If mounting or reading fails.
pub fn record(image: DiskImage, volume: &Super, power: u8) -> Result<Recording, String> {
    let mut cluster = MountedImage::new(image, *volume, power);
    cluster.world().borrow_mut().disk_mut().record();
    cluster.mount()?;
    read_tree(&mut cluster).map_err(|error| format!("{error:?}"))?;
    cluster.idle()?;
    let recording = cluster.world().borrow_mut().disk_mut().take_recording();
    recording.ok_or_else(|| "nothing was recorded".to_owned())
}

/// Reads all files of an image through a serverless mount, without a server.
///
/// # Errors
///
/// If mounting or reading fails.
pub fn serverless_tree(image: DiskImage, volume: &Super) -> Result<Tree, String> {
    let mut cluster = MountedImage::serverless(image, *volume).ok_or("there is no root")?;
    cluster.mount()?;
    read_tree(&mut cluster).map(|(tree, _)| tree).map_err(|error| format!("{error:?}"))
}

/// Recovers an image. A serverless mount of the unrecovered image must show the same files.
#[must_use]
pub fn recover(image: &DiskImage, volume: &Super, power: u8) -> Recovered {
    let tree = tree(image.clone(), volume, power).and_then(|served| {
        scrub(image, volume)?;
        let snapshot = serverless_tree(image.clone(), volume);
        match snapshot.as_ref() == Ok(&served) {
            true => Ok(served),
            false => Err(format!("snapshot mount shows {snapshot:?}, expected {served:?}")),
        }
    });
    Recovered { findings: check(image, volume), tree }
}

/// A trie of recovery results, keyed by the contents of the blocks read.
enum TrieNode {
    Read { blkno: u64, then: Vec<(Rc<Block>, TrieNode)> },
    End(Rc<Recovered>),
}

/// A cache of recovery results.
pub struct RecoveryCache {
    volume: Super,
    power: u8,
    known: Option<TrieNode>,
    runs: u64,
}

impl RecoveryCache {
    /// An empty cache. Recoveries boot as if after `power` power losses.
    #[must_use]
    pub fn new(volume: Super, power: u8) -> RecoveryCache {
        RecoveryCache { volume, power, known: None, runs: 0 }
    }

    /// Number of recoveries actually run.
    #[must_use]
    pub fn runs(&self) -> u64 {
        self.runs
    }

    /// The result of recovering this image.
    pub fn of(&mut self, image: &DiskImage) -> Rc<Recovered> {
        if let Some(found) = find(self.known.as_ref(), image) {
            return found;
        }
        let (watched, reads) = image.with_read_log();
        let recovered = Rc::new(recover(&watched, &self.volume, self.power));
        self.runs += 1;
        drop(watched);
        insert(&mut self.known, image, &reads, &recovered);
        recovered
    }
}

fn find(mut known: Option<&TrieNode>, image: &DiskImage) -> Option<Rc<Recovered>> {
    loop {
        match known? {
            TrieNode::End(recovered) => return Some(recovered.clone()),
            TrieNode::Read { blkno, then } => {
                let block = image.block(*blkno);
                let same = |(seen, _): &&(Rc<Block>, TrieNode)| is_same(seen, block);
                known = then.iter().find(same).map(|(_, next)| next);
            }
        }
    }
}

fn is_same(one: &Rc<Block>, other: &Rc<Block>) -> bool {
    Rc::ptr_eq(one, other) || one.0 == other.0
}

fn insert(
    known: &mut Option<TrieNode>,
    image: &DiskImage,
    reads: &Reads,
    recovered: &Rc<Recovered>,
) {
    let mut end = Some(TrieNode::End(recovered.clone()));
    let reads = reads.borrow();
    let mut rest = reads.order().iter();
    let Some(first) = rest.next() else {
        *known = end;
        return;
    };
    let mut at = known.get_or_insert_with(|| TrieNode::Read { blkno: *first, then: Vec::new() });
    let mut blkno = *first;
    loop {
        let TrieNode::Read { blkno: expected, then } = at else {
            panic!("a recovery read more blocks than an identical one");
        };
        assert_eq!(*expected, blkno, "a recovery depends on more than what it reads");
        let block = image.block(blkno);
        let index = match then.iter().position(|(seen, _)| is_same(seen, block)) {
            Some(index) => index,
            None => {
                let next = match rest.clone().next() {
                    Some(next) => TrieNode::Read { blkno: *next, then: Vec::new() },
                    None => end.take().expect("the leaf is inserted once"),
                };
                then.push((block.clone(), next));
                then.len() - 1
            }
        };
        let Some(next) = rest.next() else { return };
        blkno = *next;
        at = &mut then[index].1;
    }
}
