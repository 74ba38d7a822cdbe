//! New volumes for simulated clusters.

use crate::fixtures::journals;
use crate::sim::disk_image::DiskImage;
use crate::sim::net::Net;
use crate::sim::trace::HostId;
use outrider_core::arena::{Arena, REGION_ALIGN};
use outrider_core::client::node::ServerlessVolume;
use outrider_core::format::features::{INCOMPAT_DEFAULT, INCOMPAT_QUOTAS, INCOMPAT_REDUNDANCY};
use outrider_core::format::item::Time as FileTime;
use outrider_core::format::layout::SUPER_BLKNO;
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::Snapshot;
use outrider_core::format::super_block::{ClusterLimits, Identity as Volume, Super, Unverified};
use outrider_core::mkfs::{Mkfs, MkfsParams};
use outrider_core::node::{Action, Event, More, Node};
use outrider_hal::{BlockOp, BlockRequest, Completion, Endpoint, Instant};
use std::mem::MaybeUninit;
use std::rc::Rc;

/// Blocks of the volume.
pub const BLOCKS: u64 = 1 << 16;

/// The port of every server.
pub const PORT: u16 = 7000;

/// The identity of a volume with this many voters and blocks.
#[must_use]
pub fn identity(servers: u16, blocks: u64) -> Volume {
    let mut voters = [None; 7];
    for host in 0..servers {
        voters[usize::from(host)] = Some(Endpoint { addr: Net::addr(HostId(host)), port: PORT });
    }
    Volume {
        fsid: 0x5ca1ab1e,
        uuid: [5; 16],
        label: [0; 64],
        blocks,
        crc_seed: 77,
        name_key: [7; 16],
        cluster_key: [9; 32],
        voters,
        limits: ClusterLimits::standard(),
    }
}

/// Formats a device. Returns its image and super block.
///
/// # Panics
///
/// If mkfs fails.
#[must_use]
pub fn formatted(servers: u16) -> (DiskImage, Super) {
    formatted_as(servers, BLOCKS, INCOMPAT_DEFAULT)
}

/// As [`formatted`], without redundancy.
#[must_use]
pub fn formatted_without_redundancy(servers: u16) -> (DiskImage, Super) {
    formatted_without(servers, INCOMPAT_REDUNDANCY)
}

/// As [`formatted`], with quotas.
#[must_use]
pub fn formatted_with_quotas(servers: u16) -> (DiskImage, Super) {
    formatted_as(servers, BLOCKS, INCOMPAT_DEFAULT | INCOMPAT_QUOTAS)
}

/// As [`formatted`], without these features.
#[must_use]
pub fn formatted_without(servers: u16, features: u64) -> (DiskImage, Super) {
    formatted_as(servers, BLOCKS, INCOMPAT_DEFAULT & !features)
}

/// As [`formatted`], with this many blocks and exactly these features.
#[must_use]
pub fn formatted_as(servers: u16, blocks: u64, features: u64) -> (DiskImage, Super) {
    formatted_for(identity(servers, blocks), features)
}

/// As [`formatted`], with this identity and exactly these features.
#[must_use]
pub fn formatted_for(identity: Volume, features: u64) -> (DiskImage, Super) {
    let recipe = &MkfsParams {
        identity,
        now: FileTime { sec: 1_000_000, nsec: 0 },
        is_redundant: features & INCOMPAT_REDUNDANCY != 0,
    };
    let mut image = DiskImage::new(recipe.identity.blocks);
    let mut measure = Arena::measuring();
    drop(Mkfs::carve_with_features(&mut measure, recipe, features));
    let mut region = vec![MaybeUninit::uninit(); measure.bytes_used() + REGION_ALIGN];
    let pad = region.as_ptr().align_offset(REGION_ALIGN);
    let mut arena = Arena::new(&mut region[pad..]).expect("aligned");
    let mkfs = Mkfs::carve_with_features(&mut arena, recipe, features);
    let mut mkfs = mkfs.expect("measured").expect("a sane volume");
    let now = Instant(1);
    loop {
        let more = mkfs.step(now);
        let mut acted = false;
        while let Some(action) = mkfs.poll_action() {
            acted = true;
            let Action::Block(BlockRequest { tag, mut op }) = action else { continue };
            match &mut op {
                BlockOp::Read(blkno, block) => block.0 = image.block(blkno.0).0,
                BlockOp::Write(blkno, block) => image.write(blkno.0, Rc::new((**block).clone())),
                BlockOp::Flush | BlockOp::Discard(..) => {}
            }
            mkfs.handle(now, Event::Completed(Completion { tag, op, result: Ok(()) }));
        }
        if let Some(outcome) = mkfs.poll_outcome() {
            outcome.expect("nothing fails");
            break;
        }
        assert!(acted || more == More::Yes, "mkfs hangs");
    }
    image.merge_overlay();
    let volume = volume(&image).expect("it was just made");
    (image, volume)
}

/// The super block of an image, if it is valid.
#[must_use]
pub fn volume(image: &DiskImage) -> Option<Super> {
    let block = image.block(SUPER_BLKNO.0);
    Unverified::new(block).verify(SUPER_BLKNO, image.blocks()).ok()
}

/// The state that a serverless mount needs of an image, if the image has a root.
#[must_use]
pub fn serverless_volume(image: &DiskImage, volume: &Super) -> Option<ServerlessVolume<'static>> {
    let root = journals::newest_root(image, volume)?;
    let logged = journals::read(image, volume, &root).into_iter().flat_map(|journal| journal.runs);
    let live = ServerlessVolume::new(&root, volume, None, 0, logged.collect::<Vec<_>>().leak());
    Some(live.with_snapshots(snapshots(image, volume, &root).leak()))
}

/// The readable records of a root's snapshots, oldest first.
#[must_use]
pub fn snapshots(image: &DiskImage, volume: &Super, root: &Root) -> Vec<Snapshot> {
    let items = journals::items(image, volume, &root.fields().snapshots).into_iter();
    items.filter_map(|(key, value)| Snapshot::parse_item(key, value).ok()).collect()
}
