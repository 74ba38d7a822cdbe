//! The consistency check, run on a disk image.

use crate::sim::disk_image::DiskImage;
use crate::sim::region::Region;
use outrider_core::arena::Arena;
use outrider_core::check::{Check, Finding, Id};
use outrider_core::format::find_settings::{Roots, find_settings};
use outrider_core::format::super_block::Super;
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{Block, BlockNo, BlockOp, BlockRequest, Completion, Instant};

/// Number of steps after which a check counts as hung.
const STEPS_MAX: u64 = 1 << 24;

/// The super block with the settings that the image has.
#[must_use]
pub fn amended(image: &DiskImage, volume: &Super) -> Super {
    let mut read = |blkno: BlockNo, block: &mut Block| {
        block.0 = image.block(blkno.0).0;
        true
    };
    let mut buffer = Block::ZERO;
    let settings = find_settings(volume, image.blocks(), Roots::All, &mut buffer, &mut read);
    volume.with_settings(settings.as_ref())
}

/// Checks an image, all of it.
///
/// # Panics
///
/// When the check hangs.
#[must_use]
pub fn check(image: &DiskImage, volume: &Super) -> Vec<Finding> {
    let volume = &amended(image, volume);
    let mut measure = Arena::measuring();
    drop(Check::carve(&mut measure, volume));
    let mut region = Region::new(measure.bytes_used());
    let (memory, lease) = region.lend();
    let mut arena = Arena::new(memory).expect("regions are aligned");
    let mut check = Check::carve(&mut arena, volume).expect("measured");
    check.include_snapshot_data();
    let mut findings = Vec::new();
    let now = Instant(1);
    for _ in 0..STEPS_MAX {
        let more = check.step(now);
        let mut acted = more == More::Yes;
        while let Some(finding) = check.poll_finding() {
            findings.push(finding);
            acted = true;
        }
        while let Some(action) = check.poll_action() {
            acted = true;
            let Action::Block(BlockRequest { tag, mut op }) = action else { continue };
            if let BlockOp::Read(blkno, block) = &mut op {
                block.0 = image.block(blkno.0).0;
            }
            check.handle(now, Event::Completed(Completion { tag, op, result: Ok(()) }));
        }
        if check.is_done() {
            drop(check);
            drop(lease);
            return findings;
        }
        assert!(acted, "the check hangs");
    }
    panic!("the check does not terminate");
}

/// The first finding on a volume that a cluster has left. Torn root and quorum blocks are ignored,
/// because a crash during their write is expected to leave them.
#[must_use]
pub fn first_corruption(image: &DiskImage, volume: &Super) -> Option<Finding> {
    let is_wrong = |finding: &Finding| !matches!(finding.id, Id::Ring | Id::RootCopy | Id::Quorum);
    check(image, volume).into_iter().find(is_wrong)
}
