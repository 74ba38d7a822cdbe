//! Aged volumes: most of their free space is in fragments, and one file has many short extents.
//!
//! A real server and a real mount make them, without faults.

use super::handle::MountHandle;
use super::{Builder, Cluster};
use crate::fixtures::journals;
use crate::model::walk::Executor;
use crate::model::{ModelRequest, User, name};
use crate::sim::disk_image::DiskImage;
use crate::sim::rng::Rng;
use crate::sim::time::SECOND;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{
    FallocateMode, Handle, NewMode, Op, OpenAccess, OpenHow, Reply, SetAttr, WriteAt,
};
use outrider_core::format::item::Time;
use outrider_core::format::key::{FileBlock, Key};
use outrider_core::format::records::LengthKey;
use outrider_core::format::super_block::Super;
use outrider_core::format::{BLOCK_BYTES, Ino};
use outrider_core::server::Server;
use outrider_core::store::reserves::LONG_BLOCKS;
use std::cell::RefCell;
use std::rc::Rc;
use zerocopy::FromBytes;

const BLOCK: u64 = BLOCK_BYTES as u64;
/// The name of the fragmented file, in the root.
pub const FILE: &str = "aged";
/// Its size. Its extents fill several blocks of items.
pub const FILE_BLOCKS: u64 = 256;
/// The holes that are punched in the file that fills the volume.
const HOLES: usize = 1200;
/// The free blocks that this file leaves, besides the volume's reserves.
const SPARED_BLOCKS: u64 = 3072;

/// The contents of a block of the fragmented file.
#[must_use]
pub fn block(number: u64) -> Vec<u8> {
    (!number).to_le_bytes().repeat(BLOCK_BYTES / 8)
}

/// Ages a new volume of the usual size.
pub(super) fn age(device: (DiskImage, Super), mut rng: Rng) -> (DiskImage, Super) {
    let cluster = Builder::new(rng.number()).on(device).mounts(1).start();
    let Cluster { world, volume, servers, mounts, .. } = cluster.expect("nothing fails");
    let mount = MountHandle { world: Rc::new(RefCell::new(world)), host: mounts[0] };
    let ino = write_fragmented_file(&mount, &mut rng);
    fragment_free_space(&mount, &mut rng);
    mount.unmount();
    let mut world = mount.world.borrow_mut();
    // The leader defers the reuse of freed blocks.
    let image = (0..60).find_map(|_| {
        world.run(SECOND).expect("nothing fails");
        Some(world.disk().image()).filter(|image| is_free_space_fragmented(image, &volume))
    });
    let image = image.expect("the free space is fragmented");
    let items = journals::recovered_items(&image, &volume).expect("nothing is corrupt");
    let extents = items.range(Key::extent(ino, FileBlock(0))..=Key::extent(ino, FileBlock::MAX));
    assert!(extents.count() as u64 >= FILE_BLOCKS / 2, "the file is fragmented");
    world.with(servers[0], |server: &mut Server<'_>, _| server.stop());
    world.run(SECOND).expect("nothing fails");
    let mut image = world.disk().image();
    image.merge_overlay();
    (image, volume)
}

/// Whether fragments have most of the free blocks, and few extents are long.
fn is_free_space_fragmented(image: &DiskImage, volume: &Super) -> bool {
    let root = journals::newest_root(image, volume).expect("the volume has a root");
    let keys = journals::items(image, volume, &root.fields().free_by_length).into_keys();
    let lengths =
        keys.map(|key| LengthKey::read_from_bytes(key).expect("it is a key").blocks.get());
    let (short, long): (Vec<u64>, Vec<u64>) = lengths.partition(|it| *it < LONG_BLOCKS);
    short.len() >= HOLES * 3 / 4
        && long.len() <= HOLES / 20
        && short.iter().sum::<u64>() > long.iter().sum()
}

fn call(mount: &MountHandle, op: &Op, data: &[u8]) -> Reply {
    let (user, now) = (&User::ROOT, Time::default());
    let done = mount.clone().execute(&ModelRequest { user, now, op, data, reply_capacity: None });
    done.unwrap_or_else(|error| panic!("{op:?}: {error:?}")).reply
}

fn create(mount: &MountHandle, text: &str) -> (Ino, Handle) {
    let (mode, how) =
        (NewMode { permissions: 0o644, umask: 0 }, OpenHow::new(OpenAccess::ReadWrite));
    match call(mount, &Op::Create { dir: ROOT, name: name(text), mode, how, exclusive: true }, &[])
    {
        Reply::Created(attr, handle) => (attr.ino, handle),
        reply => panic!("{reply:?}"),
    }
}

fn write_fragmented_file(mount: &MountHandle, rng: &mut Rng) -> Ino {
    let (ino, handle) = create(mount, FILE);
    let set = SetAttr { size: Some(FILE_BLOCKS * BLOCK), ..SetAttr::default() };
    call(mount, &Op::Setattr { ino, handle: None, set }, &[]);
    let mut numbers = Vec::from_iter(0..FILE_BLOCKS);
    numbers.sort_by_cached_key(|_| rng.number());
    for number in numbers {
        let (at, len) = (WriteAt::Offset(number * BLOCK), BLOCK as u32);
        let write = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
        call(mount, &write, &block(number));
    }
    call(mount, &Op::Release { ino, handle }, &[]);
    ino
}

fn fragment_free_space(mount: &MountHandle, rng: &mut Rng) {
    let (ino, handle) = create(mount, "aged-filler");
    let change = |first: u64, blocks: u64, mode| {
        let (at, len) = (first * BLOCK, blocks * BLOCK);
        call(mount, &Op::Fallocate { ino, handle, at, len, mode }, &[]);
    };
    let Reply::Statfs(statfs) = call(mount, &Op::Statfs { ino: ROOT }, &[]) else {
        panic!("statfs has another reply");
    };
    let blocks = statfs.blocks_available - SPARED_BLOCKS;
    change(0, blocks, FallocateMode::Allocate);
    for nth in 0..HOLES as u64 {
        change(
            nth * blocks / HOLES as u64,
            1 + rng.below(LONG_BLOCKS - 1),
            FallocateMode::PunchHole,
        );
    }
    call(mount, &Op::Release { ino, handle }, &[]);
}
