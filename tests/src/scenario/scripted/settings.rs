//! Scripts in which a volume grows or gets a feature while it is in use.

use super::calls::{File, begin, begin_with, call, change, create_named, outcome};
use super::journals::stage::{OTHER, WRITER};
use super::{Script, run};
use crate::check::Violation;
use crate::check::image::{amended, check};
use crate::check::settings::SettingsChecker;
use crate::fixtures::journals::newest_root;
use crate::scenario::configurer::Wanted;
use crate::scenario::scripted::journals::stage::pair;
use crate::sim::cluster::programs::MountProgram;
use crate::sim::cluster::volume::{BLOCKS, formatted_without, volume};
use crate::sim::cluster::{Cluster, leader};
use crate::sim::disk::recording::{Recording, Step};
use crate::sim::disk_image::DiskImage;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::check::Id;
use outrider_core::client::node::{Mount, MountLimits, MountState, Refusal};
use outrider_core::client::op::quota::QuotaOp;
use outrider_core::client::op::{FallocateMode, Op, OpError, WriteAt};
use outrider_core::format::features::{
    INCOMPAT_CLONES, INCOMPAT_QUOTAS, INCOMPAT_REDUNDANCY, INCOMPAT_WIRE_ENCRYPTION,
};
use outrider_core::format::layout::{QUORUM_BLKNO, spare_blkno};
use outrider_core::format::quorum::Slot;
use outrider_core::format::root::Root;
use outrider_core::format::settings::{Settings, SettingsRecord};
use outrider_core::format::wire::message::{NodeId, Obstacle, Reason};
use outrider_core::format::{BLOCK_BYTES, Block};
use outrider_core::quorum::{self, Role};
use outrider_core::server::Server;
use std::collections::BTreeMap;
use std::rc::Rc;

const SERVERS: [HostId; 2] = [HostId(0), HostId(1)];
/// The size of the device. The hosts see only [`BLOCKS`] at first.
const LARGE: u64 = 2 * BLOCKS;
const GROW: Wanted = Wanted { blocks: LARGE, features: 0 };
const ENABLE: Wanted = Wanted { blocks: 0, features: INCOMPAT_CLONES };

/// A new volume on a larger device.
fn image(is_redundant: bool) -> DiskImage {
    let (mut image, _) =
        formatted_without(WRITER.0, if is_redundant { 0 } else { INCOMPAT_REDUNDANCY });
    image.grow(LARGE - BLOCKS);
    image
}

impl Cluster {
    /// Starts two servers, two mounts if `has_mounts`, and an operator.
    fn with_configurer(image: DiskImage, has_mounts: bool) -> Result<Cluster, Violation> {
        let volume = volume(&image).expect("the super block is never torn");
        let checker = SettingsChecker::new(amended(&image, &volume), [LARGE]);
        let cluster = pair(45).on((image, volume)).mounts(2 * u16::from(has_mounts)).clients_max(8);
        let mut cluster = cluster.each_server(|it| it.timing.group_commit = MILLI * 50).build();
        cluster.add_configurer();
        cluster.world.add_checker(checker);
        cluster.boot()?;
        Ok(cluster)
    }

    /// Starts with all hosts seeing the old size.
    fn before_rescan(image: DiskImage) -> Result<Cluster, Violation> {
        let mut cluster = Cluster::with_configurer(image, true)?;
        cluster.rescan(BLOCKS, None);
        run(&mut cluster.world, SECOND)?;
        Ok(cluster)
    }

    fn rescan(&mut self, blocks: u64, except: Option<HostId>) {
        let world = &mut self.world;
        world
            .hosts()
            .filter(|host| Some(*host) != except)
            .for_each(|it| world.show_blocks(it, blocks));
    }

    /// Requires that the change is made.
    fn change(&mut self, wanted: Wanted) -> Result<(), Violation> {
        self.ask(wanted);
        let obstacles = self.obstacles()?;
        self.require(&format!("nothing prevents it: {obstacles:?}"), obstacles.is_empty())
    }

    /// Requires that only this node prevents the change, and that nothing has changed.
    fn refused(&mut self, node: NodeId, reason: Reason, detail: u64) -> Result<(), Violation> {
        self.ask(GROW);
        let (found, wanted) = (self.obstacles()?, [Obstacle { node, reason, detail }]);
        self.require(&format!("{found:?} is {wanted:?}"), found == wanted)?;
        self.require("the size is unchanged", self.stored().blocks == BLOCKS)
    }

    /// The settings on the device.
    fn stored(&self) -> Settings {
        let image = self.world.disk().image();
        *amended(&image, &volume(&image).expect("it is valid")).settings()
    }

    fn follower(&self) -> HostId {
        HostId(1 - self.leader().0)
    }

    /// Checks the files and the volume.
    fn audit_and_settle(&mut self) -> Result<(), Violation> {
        let image = self.world.disk().image();
        self.volume = volume(&image).expect("it is valid");
        self.audit()?;
        self.world.settle(MINUTE)
    }
}

fn server(world: &World, host: HostId) -> Option<&Server<'static>> {
    world.guest(host)
}

fn slot(host: HostId) -> NodeId {
    NodeId::Voter(Slot::ALL[usize::from(host.0)])
}

/// A volume grows only when the last host has seen the new size.
pub const RESCANS: Script = Script { name: "a volume grows after the last rescan", run: rescans };

fn rescans() -> Result<(), Violation> {
    let mut cluster = Cluster::before_rescan(image(true))?;
    cluster.sync("before")?;
    let other = NodeId::Client(cluster.mount(OTHER).client().expect("it is mounted"));
    let (leader, follower) = (cluster.leader(), cluster.follower());
    for (host, node) in [(OTHER, other), (follower, slot(follower)), (leader, slot(leader))] {
        cluster.rescan(LARGE, None);
        cluster.world.show_blocks(host, BLOCKS);
        run(&mut cluster.world, SECOND * 2)?;
        cluster.refused(node, Reason::SMALL_DEVICE, BLOCKS)?;
    }

    // The leader still has the old size, and cannot read what it has published.
    let own_block = Slot::ALL[usize::from(leader.0)].blkno(QUORUM_BLKNO);
    cluster.ask(GROW);
    for _ in 0..2000 {
        cluster.world.disk_mut().make_unreadable(own_block, true);
        run(&mut cluster.world, MILLI / 10)?;
    }
    cluster.world.disk_mut().make_unreadable(own_block, false);
    let found = cluster.obstacles()?;
    let objects =
        found == [Obstacle { node: slot(leader), reason: Reason::SMALL_DEVICE, detail: BLOCKS }];
    cluster.require(&format!("the leader objects: {found:?}"), objects)?;

    cluster.rescan(LARGE, None);
    cluster.world.disk_mut().make_unreadable(spare_blkno(LARGE), true);
    cluster.refused(slot(leader), Reason::IO, LARGE - 1)?;
    cluster.world.disk_mut().make_unreadable(spare_blkno(LARGE), false);
    cluster.rescan(BLOCKS, None);
    run(&mut cluster.world, SECOND * 2)?;
    cluster.rescan(LARGE, None);
    let began = cluster.world.now();
    cluster.change(GROW)?;
    let took = cluster.world.now().since(began);
    cluster.require(&format!("a grow takes less than 1 s, not {took:?}"), took < SECOND)?;
    let grown = cluster.stored();
    cluster.change(GROW)?;
    cluster.require("a repetition changes nothing", cluster.stored() == grown)?;
    cluster.require("the mounts follow", *cluster.mount(OTHER).settings() == grown)?;
    cluster.sync("after")?;
    cluster.audit_and_settle()
}

/// Encryption cannot be required while a mount does without it. Afterwards, no leader admits that
/// mount until it encrypts.
pub const ENCRYPTION: Script = Script { name: "encryption becomes required", run: encryption };

fn encryption() -> Result<(), Violation> {
    let wanted = Wanted { blocks: 0, features: INCOMPAT_WIRE_ENCRYPTION };
    let mut cluster = Cluster::with_configurer(image(true), true)?;
    // At each boot, it knows only the original super block.
    let plain = cluster.add_mount_with(|it| it.encrypts = false);
    cluster.await_mounts()?;
    cluster.sync("before")?;
    let node = NodeId::Client(cluster.mount(plain).client().expect("it is mounted"));
    cluster.ask(wanted);
    let found = cluster.obstacles()?;
    let objects = found == [Obstacle { node, reason: Reason::UNENCRYPTED, detail: 0 }];
    cluster.require(&format!("the unencrypted mount objects: {found:?}"), objects)?;
    for fails_over in [false, true] {
        cluster.world.with(plain, |it: &mut Platform, now| it.mount.leave(now));
        cluster.await_state(plain, MountState::Left)?;
        cluster.world.crash(plain);
        cluster.change(wanted)?;
        if fails_over {
            cluster.world.crash(cluster.leader());
        }
        cluster.boot()?;
        cluster.require("the mount encrypts", cluster.mount(plain).is_encrypted())?;
    }
    cluster.sync("after")?;
    cluster.audit_and_settle()
}

/// A full volume grows while a mount asks for space.
pub const FULL: Script = Script { name: "a full volume grows", run: full };

/// Begins to preallocate `blocks` blocks of the file, from block `at` on.
fn allocate(world: &mut World, File { host, ino, handle }: File, at: u64, blocks: u64) -> u64 {
    let (at, len) = (at * BLOCK_BYTES as u64, blocks * BLOCK_BYTES as u64);
    begin(world, host, Op::Fallocate { ino, handle, at, len, mode: FallocateMode::Allocate })
}

fn full() -> Result<(), Violation> {
    let mut cluster = Cluster::before_rescan(image(true))?;
    let other = create_named(&mut cluster.world, OTHER, "other")?;
    let file = create_named(&mut cluster.world, WRITER, "large")?;
    cluster.rescan(LARGE, None);
    let (mut end, mut blocks) = (0, BLOCKS);
    while blocks > 0 {
        let id = allocate(&mut cluster.world, file, end, blocks);
        match outcome(&mut cluster.world, WRITER, id, MINUTE)? {
            Some(Ok(_)) => end += blocks,
            Some(Err(OpError::NoSpace)) => blocks /= 4,
            _ => cluster.require("an allocation succeeds or finds no space", false)?,
        }
    }
    // Writes take the rest, and the leader recalls the other mount's loans for them.
    let (File { ino, handle, .. }, data) = (file, [1; 16 * BLOCK_BYTES]);
    let mut is_full = false;
    while !is_full {
        let (at, len) = (WriteAt::Offset(end * BLOCK_BYTES as u64), data.len() as u32);
        let op = Op::Write { ino, handle, at, len, clear_setid: false, sync: None };
        let id = begin_with(&mut cluster.world, WRITER, op, &data);
        is_full = !matches!(outcome(&mut cluster.world, WRITER, id, MINUTE)?, Some(Ok(_)));
        end += 16;
    }
    cluster.require("the file fills the volume", end > BLOCKS / 2)?;
    cluster.ask(GROW);
    let leader = cluster.leader();
    let has_grown = |it: &Server<'_>| it.store().volume().blocks() == LARGE;
    cluster.until("it grows", |world| server(world, leader).is_some_and(has_grown))?;
    // These loans join the commit of the grow, so their answers precede its notice.
    let id = allocate(&mut cluster.world, file, LARGE, BLOCKS / 2);
    change(&mut cluster.world, other, 5)?;
    let allocated = outcome(&mut cluster.world, WRITER, id, MINUTE)?;
    cluster.require("the new space is lent", matches!(allocated, Some(Ok(_))))?;
    let obstacles = cluster.obstacles()?;
    cluster.require("the grow is answered", obstacles.is_empty())?;
    cluster.sync("after")?;
    call(&mut cluster.world, WRITER, Op::Release { ino, handle })?;
    let rejected = |mount: &Mount<'_>| mount.counters().violations + mount.loan_counters().unusable;
    let rejected = [WRITER, OTHER].map(|host| rejected(cluster.mount(host)));
    cluster.require("no mount rejects a root or a loan", rejected == [0; 2])?;
    cluster.audit_and_settle()
}

/// A server and a mount were away during a grow, and come back with the old size.
pub const OLD_SIZE: Script = Script { name: "hosts return with the old size", run: old_size };

fn old_size() -> Result<(), Violation> {
    // The server learns the size from a quorum block, or only from the root.
    for is_published in [true, false] {
        let mut cluster = Cluster::before_rescan(image(is_published))?;
        cluster.sync("before")?;
        let (first, small) = (cluster.leader(), cluster.follower());
        cluster.world.crash(small);
        cluster.world.with(OTHER, |at: &mut Platform, now| at.mount.leave(now));
        cluster.await_state(OTHER, MountState::Left)?;
        cluster.world.crash(OTHER);
        cluster.rescan(LARGE, Some(small));
        cluster.world.show_blocks(OTHER, BLOCKS);
        if is_published {
            cluster.change(GROW)?;
        } else {
            cluster.ask(GROW);
            let is_durable = |it: &Server<'_>| it.store().root().and_then(Root::settings).is_some();
            cluster.until("it commits", |world| server(world, first).is_some_and(is_durable))?;
        }
        cluster.world.crash(first);
        cluster.world.boot(small);
        run(&mut cluster.world, SECOND * 8)?;
        let role = server(&cluster.world, small).map(|it| it.voter().role());
        cluster.require("the server stands by", role == Some(Role::Following))?;
        cluster.world.show_blocks(small, LARGE);
        cluster.until("it leads after a rescan", |world| leader(world) == Some(small))?;
        cluster.world.boot(OTHER);
        cluster.await_state(OTHER, MountState::Refused)?;
        let refusal = Refusal::SmallDevice { volume: LARGE, device: BLOCKS };
        cluster.require("the mount says why", cluster.mount(OTHER).refusal() == Some(refusal))?;
        run(&mut cluster.world, SECOND)?;
        cluster.world.crash(OTHER);
        cluster.rescan(LARGE, None);
        cluster.boot()?;
        cluster.audit_and_settle()?;
    }
    Ok(())
}

/// A volume gets a feature and a new size while it is in use.
pub const ENABLED: Script = Script { name: "features are enabled in use", run: enabled };

fn enabled() -> Result<(), Violation> {
    let mut cluster = Cluster::before_rescan(image(false))?;
    cluster.sync("before")?;
    let first = cluster.leader();
    cluster.change(ENABLE)?;
    cluster.rescan(LARGE, None);
    cluster.change(GROW)?;
    let stored = cluster.stored();
    let wanted = (cluster.volume.settings().features | INCOMPAT_CLONES, LARGE);
    cluster.require("all is stored", (stored.features, stored.blocks) == wanted)?;
    cluster.require("the leader has stayed", cluster.leader() == first)?;
    cluster.world.crash(first);
    cluster.sync("after")?;
    cluster.audit_and_settle()
}

/// The notice of a confirmed change reaches one mount late, or never.
pub const LATE_NOTICE: Script =
    Script { name: "a mount is told of a change late", run: late_notice };

fn late_notice() -> Result<(), Violation> {
    let committed = |wanted: Wanted| {
        let mut cluster = Cluster::before_rescan(image(true))?;
        let ino = create_named(&mut cluster.world, WRITER, "file")?.ino;
        cluster.rescan(LARGE, None);
        let (before, volume) = (cluster.stored(), cluster.volume);
        cluster.ask(wanted);
        let stored = |world: &World| *amended(&world.disk().image(), &volume).settings();
        cluster.until("the change is stored", |world| stored(world) != before)?;
        let is_told = *cluster.mount(WRITER).settings() != before;
        cluster.require("the mount has not been told", !is_told).map(|()| (cluster, ino))
    };
    let quotas = Wanted { blocks: 0, features: INCOMPAT_QUOTAS };
    for wanted in [quotas, GROW] {
        let (mut cluster, ino) = committed(wanted)?;
        cluster.world.block(cluster.leader(), WRITER, MILLI * 300);
        let is_made = cluster.obstacles()?.is_empty();
        let is_told = *cluster.mount(WRITER).settings() == cluster.stored();
        cluster.require("the mount knows what the operator was told", is_made && is_told)?;
        if wanted.features == INCOMPAT_QUOTAS {
            call(&mut cluster.world, WRITER, Op::Quota(QuotaOp::Project { ino }))?;
        }
        cluster.audit_and_settle()?;
    }
    let (mut cluster, _) = committed(quotas)?;
    cluster.world.pause(WRITER, MINUTE * 10);
    let is_made = cluster.obstacles()?.is_empty();
    cluster.require("a silent mount only delays the answer", is_made)
}

/// The newest root is of a later version, and no quorum block shows its commit.
pub const UNKNOWN_ROOT: Script =
    Script { name: "the newest root has an unknown feature", run: unknown_root };

fn unknown_root() -> Result<(), Violation> {
    let (mut image, unknown) = (image(false), 1 << 60);
    let volume = volume(&image).expect("it was just made");
    let root = newest_root(&image, &volume).expect("mkfs writes one");
    let (mut fields, mut block) = (*root.fields(), Block::ZERO);
    let features = volume.settings().features | unknown;
    let settings = Settings { sequence: 1, features, ..*volume.settings() };
    (fields.settings, fields.reserved_end[100]) = (SettingsRecord::new(Some(&settings)), 1);
    let blkno = Root::seal(&fields, &volume.volume(), root.commit().next(), &mut block);
    image.write(blkno.0, Rc::new(block));
    let mut stage = Cluster::with_configurer(image, false)?;
    let refused = Role::Refused(quorum::Refusal::UnknownFeatures(unknown));
    stage.until("both servers are refused", |world| {
        SERVERS
            .iter()
            .all(|host| server(world, *host).is_some_and(|it| it.voter().role() == refused))
    })?;
    let newest = newest_root(&stage.world.disk().image(), &volume).map(|root| root.blkno());
    stage.require("no root is written", newest == Some(blkno))
}

/// The power fails at each write of each change, and the change is repeated.
pub const POWER_CUTS: Script =
    Script { name: "the power fails in a change of the settings", run: power_cuts };

fn power_cuts() -> Result<(), Violation> {
    cut_each_write(cut_each_write(image(false), ENABLE)?, GROW)?;
    cut_each_write(image(true), GROW).map(drop)
}

/// Returns the device after the uninterrupted change.
fn cut_each_write(image: DiskImage, wanted: Wanted) -> Result<DiskImage, Violation> {
    let mut cluster = Cluster::with_configurer(image, false)?;
    let operator = cluster.configurer();
    cluster.until("a server leads", |world| leader(world).is_some())?;
    run(&mut cluster.world, SECOND * 2)?;
    let before = cluster.stored();
    cluster.world.disk_mut().record();
    cluster.change(wanted)?;
    let after = cluster.stored();
    let recording = cluster.world.disk_mut().take_recording().expect("it was recording");
    each_cut(&recording, |image| recover(image, wanted, [before, after]))?;
    cluster.world.crash(operator);
    let durable = cluster.world.disk().durable().clone();
    let stored = *amended(&durable, &volume(&durable).expect("it is valid")).settings();
    cluster.require("an answered change is durable", stored == after && after != before)?;
    Ok(durable)
}

/// Calls `recover` with the device as a power cut at each write leaves it.
pub(super) fn each_cut(
    recording: &Recording,
    recover: impl Fn(DiskImage) -> Result<(), Violation>,
) -> Result<(), Violation> {
    let (mut all, mut flushed) = (recording.start().clone(), recording.start().clone());
    let mut unflushed = BTreeMap::new();
    for step in recording.steps() {
        match step {
            Step::Write { id, blkno, data, .. } => {
                // This write lands with all that precede it, or only with those that are flushed.
                let mut alone = flushed.clone();
                [&mut all, &mut alone].into_iter().for_each(|it| it.write(*blkno, Rc::clone(data)));
                recover(all.clone())?;
                if !unflushed.is_empty() {
                    recover(alone)?;
                }
                unflushed.insert(*id, (*blkno, data));
            }
            Step::Flushed { covers } => {
                let covered = covers.iter().filter_map(|id| unflushed.remove(id));
                covered.for_each(|(blkno, data)| flushed.write(blkno, Rc::clone(data)));
            }
            Step::Mark(_) => {}
        }
    }
    Ok(())
}

/// Requires that the device has the old or the new settings, and that a repetition completes them.
fn recover(image: DiskImage, wanted: Wanted, either: [Settings; 2]) -> Result<(), Violation> {
    let stored = volume(&image).expect("the super block is never torn");
    let found = *amended(&image, &stored).settings();
    // The spare is written after a grow.
    let wrong =
        check(&image, &stored).into_iter().find(|it| !matches!(it.id, Id::Spare | Id::RootCopy));
    let mut cluster = Cluster::with_configurer(image, false)?;
    cluster.require(&format!("the volume is consistent: {wrong:?}"), wrong.is_none())?;
    let is_whole = either.iter().any(|settings| settings.has_same_values(&found));
    cluster.require(&format!("{found:?} is old or new"), is_whole)?;
    cluster.change(wanted)?;
    cluster.require("it is complete", cluster.stored().has_same_values(&either[1]))?;
    cluster.audit_and_settle()
}

/// A mount starts from the root of a first change that is never confirmed.
pub const NEVER_CONFIRMED: Script =
    Script { name: "a mount starts with settings that were not confirmed", run: never_confirmed };

fn never_confirmed() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let confirmed = *stage.volume.settings();
    let features = confirmed.features | INCOMPAT_QUOTAS;
    let read = stage.volume.with_settings(Some(&Settings { sequence: 1, features, ..confirmed }));
    let host = stage.world.add_host("mount", MountProgram::new(read, MountLimits::small()));
    stage.await_state(host, MountState::Mounted)?;
    run(&mut stage.world, SECOND)?;
    let mount = &stage.world.guest::<Platform>(host).expect("it runs").mount;
    stage.require("it has the leader's settings", *mount.settings() == confirmed)?;
    let ino = create_named(&mut stage.world, host, "file")?.ino;
    let asked = begin(&mut stage.world, host, Op::Quota(QuotaOp::Project { ino }));
    let error = outcome(&mut stage.world, host, asked, MINUTE)?.and_then(Result::err);
    stage.require("it has no quotas", error == Some(OpError::NotSupported))?;
    run(&mut stage.world, SECOND * 5)?;
    stage.audit()
}
