//! Scripts in which a kernel has cached pages of a file that another mount needs. The script acts
//! as that kernel, and is slow.

use super::calls::{File, begin, begin_with, call, create, end, open};
use super::run;
use crate::check::Violation;
use crate::sim::cluster::volume::formatted;
use crate::sim::cluster::{Builder, fault_free};
use crate::sim::platform::{Platform, TIMING};
use crate::sim::time::{MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{MountLimits, MountState};
use outrider_core::client::op::{NewMode, NewNode, Op, SetAttr, WriteAt};
use outrider_core::lock::Mode;
use outrider_core::lock::client::kernel_cache::Invalidation;

const MAPPER: HostId = HostId(1);
const OTHER: HostId = HostId(2);

/// The write waits until the pages are invalidated, and a page read meanwhile returns the new data.
pub(super) fn mapped_and_written() -> Result<(), Violation> {
    let (mut world, mapped, other) = mapping(23)?;
    let world = &mut world;
    let written = write(world, other, WriteAt::Offset(0), b"new");
    run(world, 10 * SECOND)?;
    require(world, !has_ended(world, OTHER, written), "a page has outlived its lock")?;
    let asked = read_pages(world, mapped, false);
    run(world, SECOND)?;
    complete_invalidation(world, Mode::Null)?;
    end(world, OTHER, written)?;
    let page = end(world, MAPPER, asked)?.data;
    require(world, page == b"new", "a page read escaped its invalidation")
}

/// Page reads are served until the reply barrier is passed, and no longer. Each reply has the
/// file's size.
pub(super) fn invalidation_during_fault() -> Result<(), Violation> {
    let mut limits = MountLimits::small();
    limits.locks.ttl = TIMING.lease / 10;
    let (mut world, mapped, other) = mapping_in(fault_free(27, 2, limits), false)?;
    let (world, moment) = (&mut world, limits.locks.ttl / 4);
    run(world, SECOND)?;
    call(world, MAPPER, Op::Getattr { ino: mapped.ino })?;
    let written = write(world, other, WriteAt::End, b"new");
    run(world, moment)?;
    let before = read_pages(world, mapped, false);
    run(world, moment)?;
    require(world, has_ended(world, MAPPER, before), "a page and a recall wait for each other")?;
    world.with(MAPPER, |at: &mut Platform, now| {
        let invalidation = at.invalidations.pop_front().expect("the attributes are recalled");
        at.mount.replies_applied(now, &invalidation);
    });
    let after = read_pages(world, mapped, false);
    run(world, moment)?;
    complete_invalidation(world, Mode::Null)?;
    end(world, OTHER, written)?;
    world.run_until(MINUTE, |world| has_ended(world, MAPPER, after))?;
    let mapper: &Platform = world.guest(MAPPER).expect("it runs");
    let [before, after] = [before, after].map(|call| mapper.reply_ttl(call));
    let sizes = [before, after].map(|ttl| ttl.file_state.map(|seen| seen.size));
    let is_right = sizes == [Some(3), Some(6)];
    require(world, is_right, "pages came with the wrong size")
}

/// The read waits for the write-back, which overtakes the waiting page reads.
///
/// Those request the file's own lock. That revokes the rest of the group's grant, so they also wait
/// for a second invalidation, which skips their pages. Their pages may then be dirty, so the read
/// waits for a third, under the file's lock.
pub(super) fn stored_and_read() -> Result<(), Violation> {
    let world = Builder::new(24).on(formatted(1)).mounts(2).boot_ids().build().world;
    let (mut world, mapped, File { ino, handle, .. }) = mapping_in(world, true)?;
    let world = &mut world;
    let read = begin(world, OTHER, Op::Read { ino, handle, at: 0, len: 3 });
    run(world, SECOND)?;
    require(world, !has_ended(world, OTHER, read), "a read has missed what was stored")?;
    let slots = MountLimits::small().requests;
    let asked: Vec<u64> = (1..slots).map(|_| read_pages(world, mapped, true)).collect();
    run(world, SECOND)?;
    let stored = write(world, mapped, WriteAt::Mapped(0), b"new");
    run(world, SECOND)?;
    require(world, has_ended(world, MAPPER, stored), "a page and its lock wait for each other")?;
    complete_invalidation(world, Mode::Read)?;
    run(world, SECOND)?;
    let is_served = asked.iter().any(|call| has_ended(world, MAPPER, *call));
    require(world, !is_served, "a file's pages are cached under two locks")?;
    complete_invalidation(world, Mode::Null)?;
    run(world, SECOND)?;
    require(world, !has_ended(world, OTHER, read), "a read has missed what was stored")?;
    complete_invalidation(world, Mode::Read)?;
    for (host, call) in asked.into_iter().map(|call| (MAPPER, call)).chain([(OTHER, read)]) {
        let data = end(world, host, call)?.data;
        require(world, data == b"new", "what was stored is lost")?;
    }
    Ok(())
}

/// A write to a neighbour costs a large file none of its pages, and another open file only the
/// first.
pub(super) fn separated() -> Result<(), Violation> {
    for (size, expected) in [(3, [true, true]), (1 << 20, [true, false]), (1 << 30, [false, false])]
    {
        let mut world = Builder::new(29).mounts(2).boot_ids().build().world;
        let world = &mut world;
        run(world, 5 * SECOND)?;
        let file = create(world, OTHER)?;
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        call(world, OTHER, Op::Setattr { ino: file.ino, handle: None, set })?;
        let mapped = open(world, MAPPER, file)?;

        let mut recalls = Vec::new();
        for name in ["first", "second"] {
            let asked = read_pages(world, mapped, false);
            serve_recalls(world, MAPPER, asked)?;
            let (name, mode) = (crate::model::name(name), NewMode { permissions: 0o644, umask: 0 });
            let made =
                begin(world, OTHER, Op::Mknod { dir: ROOT, name, mode, node: NewNode::Regular });
            recalls.push(
                serve_recalls(world, OTHER, made)?.iter().any(|recall| recall.covers(file.ino)),
            );
        }
        require(
            world,
            recalls == expected,
            &format!("a file of {size} bytes loses its pages: {recalls:?}"),
        )?;
    }
    Ok(())
}

/// Completes the mapper's invalidations until a call has ended. Returns them.
fn serve_recalls(
    world: &mut World,
    host: HostId,
    call: u64,
) -> Result<Vec<Invalidation>, Violation> {
    let mut served = Vec::new();
    for _ in 0..20 {
        run(world, SECOND / 10)?;
        world.with(MAPPER, |at: &mut Platform, now| {
            while let Some(invalidation) = at.invalidations.pop_front() {
                at.mount.invalidated(now, &invalidation);
                served.push(invalidation);
            }
        });
    }
    end(world, host, call).map(|_| served)
}

/// A cached block is not returned after a local or remote change.
pub(super) fn readahead_invalidated() -> Result<(), Violation> {
    readahead_invalidated_in(mapping(25)?)?;
    readahead_invalidated_in(mapping_without_marks(25)?)
}

fn readahead_invalidated_in(files: (World, File, File)) -> Result<(), Violation> {
    let (mut world, mapped, File { ino, handle, .. }) = files;
    let world = &mut world;
    let reads = |world: &mut World, expected: &[u8]| {
        let data = call(world, OTHER, Op::Read { ino, handle, at: 0, len: 3 })?.data;
        require(world, data == expected, "a block was read as it was before")
    };
    reads(world, b"old")?;
    let written = write(world, mapped, WriteAt::Offset(0), b"new");
    end(world, MAPPER, written)?;
    reads(world, b"new")?;
    for size in [1, 3] {
        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        let resized = begin(world, OTHER, Op::Setattr { ino, handle: None, set });
        if size == 1 {
            run(world, SECOND)?;
            complete_invalidation(world, Mode::Null)?;
        }
        end(world, OTHER, resized)?;
        reads(world, &b"n\0\0"[..size as usize])?;
    }
    Ok(())
}

/// After a failed flush, the writer reads what the device has, as other hosts do.
pub(super) fn write_lost() -> Result<(), Violation> {
    let (mut world, file @ File { ino, handle, .. }, _) = mapping(28)?;
    let world = &mut world;
    let read = Op::Read { ino, handle, at: 0, len: 3 };
    world.with(MAPPER, |at: &mut Platform, _| at.loses_writes = true);
    super::calls::write(world, file, 0, b"new")?;
    let cached = call(world, MAPPER, read.clone())?.data;
    require(world, cached == b"new", "a write was not cached")?;
    world.with(MAPPER, |at: &mut Platform, _| at.flushes_to_fail = 1);
    run(world, 5 * SECOND)?;
    let data = call(world, MAPPER, read)?.data;
    require(world, data == b"old", "a lost write is read from the cache")
}

/// A write completes before an earlier read only if they touch different blocks.
pub(super) fn write_during_read() -> Result<(), Violation> {
    write_during_read_in(mapping(26)?)?;
    write_during_read_in(mapping_without_marks(26)?)
}

fn write_during_read_in(files: (World, File, File)) -> Result<(), Violation> {
    let (mut world, file @ File { ino, handle, .. }, _) = files;
    let world = &mut world;
    for (at, may_pass) in [(4096, true), (9, false)] {
        let mut has_passed = false;
        // Every other call is answered from memory.
        for _ in 0..2 {
            super::calls::write(world, file, at, b"one")?;
            let read = begin(world, MAPPER, Op::Read { ino, handle, at: 0, len: 3 });
            let written = write(world, file, WriteAt::Offset(at), b"two");
            end(world, MAPPER, written)?;
            has_passed |= !has_ended(world, MAPPER, read);
            end(world, MAPPER, read)?;
        }
        require(world, has_passed == may_pass, "a write waits for the wrong reads")?;
    }
    Ok(())
}

/// A world with a file that is open at two mounts, the first of which has its page.
fn mapping(seed: u64) -> Result<(World, File, File), Violation> {
    mapping_in(Builder::new(seed).mounts(2).boot_ids().in_place().build().world, false)
}

/// The same where overwritten data has no checksums, which would correct or delay a wrong transfer.
fn mapping_without_marks(seed: u64) -> Result<(World, File, File), Violation> {
    let plan = Builder::new(seed).mounts(2).boot_ids().in_place().without_marks();
    mapping_in(plan.build().world, false)
}

fn mapping_in(mut world: World, stores: bool) -> Result<(World, File, File), Violation> {
    let is_mounted = |world: &World, host| {
        world.guest(host).is_some_and(|at: &Platform| at.mount.state() == MountState::Mounted)
    };
    world.run_until(MINUTE, |world| is_mounted(world, MAPPER) && is_mounted(world, OTHER))?;
    let other = create(&mut world, OTHER)?;
    let written = write(&mut world, other, WriteAt::Offset(0), b"old");
    end(&mut world, OTHER, written)?;
    let mapped = open(&mut world, MAPPER, other)?;
    let asked = read_pages(&mut world, mapped, stores);
    assert_eq!(end(&mut world, MAPPER, asked)?.data, b"old");
    Ok((world, mapped, other))
}

fn read_pages(world: &mut World, File { host, ino, handle }: File, stores: bool) -> u64 {
    begin(world, host, Op::ReadPages { ino, handle, at: 0, len: 4096, stores })
}

fn write(world: &mut World, File { host, ino, handle }: File, at: WriteAt, data: &[u8]) -> u64 {
    let op = Op::Write { ino, handle, at, len: data.len() as u32, clear_setid: false, sync: None };
    begin_with(world, host, op, data)
}

/// Completes the invalidation, which must keep the pages that mode `kept` covers.
fn complete_invalidation(world: &mut World, kept: Mode) -> Result<(), Violation> {
    let invalidated = world.with(MAPPER, |at: &mut Platform, now| {
        let invalidation = at.invalidations.pop_front()?;
        at.mount.invalidated(now, &invalidation);
        invalidation.pages
    });
    require(world, invalidated.flatten() == Some(kept), "these pages were not recalled")
}

fn has_ended(world: &World, host: HostId, call: u64) -> bool {
    world.guest(host).is_some_and(|at: &Platform| at.has_ended(call))
}

fn require(world: &World, holds: bool, what: &str) -> Result<(), Violation> {
    let violation = || Violation { at: world.now(), checker: "script", what: what.to_owned() };
    holds.ok_or_else(violation)
}
