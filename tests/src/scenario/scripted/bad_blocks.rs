//! Bad block scripts: a metadata block goes bad on a volume in use. It is reported, and healed if
//! its contents are recoverable.

use super::bad_data::durable;
use super::calls::{begin, call, create_named, outcome};
use super::journals::fill;
use super::journals::stage::{OTHER, WRITER, counted};
use super::{Script, run};
use crate::check::Violation;
use crate::fixtures::journals::{manifest, newest_root};
use crate::model::name;
use crate::scenario::mount;
use crate::scenario::operator::{AdminRequest, Operator};
use crate::sim::cluster::volume::volume;
use crate::sim::cluster::{Cluster, leader, require};
use crate::sim::platform::Platform;
use crate::sim::rng::Rng;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::{Op, OpError};
use outrider_core::error::Corruption;
use outrider_core::format::bad_block::{BadBlock, Cause};
use outrider_core::format::block::Magic;
use outrider_core::format::btree::TreeRoot;
use outrider_core::format::health_block::{HealthState, StoredHealth};
use outrider_core::format::quorum::Slot;
use outrider_core::format::records::ManifestEntry;
use outrider_core::format::root::Root;
use outrider_core::format::run_faults::nth_block;
use outrider_core::format::slot_copies::SlotCopies;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{ClientRequest, Verdict};
use outrider_core::format::{Block, BlockNo};
use outrider_core::server::{Server, ServerEvent};
use std::rc::Rc;

const NOISE: Cause = Cause::Corrupt(Corruption::Checksum);
/// Enough files for a run with an index block.
const FILES: u32 = 150;

/// Each kind of block of a run goes bad: in a run with files, and in a newer one with tombstones.
pub const RUNS_HEALED: Script = Script { name: "bad blocks of runs are healed", run: runs_healed };

fn runs_healed() -> Result<(), Violation> {
    use Magic::{RunFilter, RunIndex, RunItems, RunParity};
    let mut stage = populated(true)?;
    let cases = [
        (newest as Choice, RunItems, NOISE),
        (largest, RunItems, Cause::Unreadable),
        (largest, RunIndex, NOISE),
        (largest, RunFilter, Cause::Unreadable),
    ];
    for (choice, kind, cause) in cases {
        let bad = block_of_run(&choice(&stage), kind, cause);
        met_by_mount(&mut stage, bad)?;
    }
    // No mount reads a parity block.
    let bad = block_of_run(&largest(&stage), RunParity, NOISE);
    met_by_scrub(&mut stage, bad)
}

/// An item block goes bad on an idle volume that has no more space for files.
pub const FULL_VOLUME: Script = Script { name: "a run is healed on a full volume", run: full };

fn full() -> Result<(), Violation> {
    let mut stage = populated(true)?;
    let large = create_named(&mut stage.world, OTHER, "large")?;
    fill(&mut stage, large)?;
    run(&mut stage.world, SECOND * 70)?;
    let bad = block_of_run(&largest(&stage), Magic::RunItems, NOISE);
    met_by_scrub(&mut stage, bad)?;
    stage.audit_files()
}

/// Either copy of a node goes bad, and a copy of the newest root.
pub const TREES_HEALED: Script =
    Script { name: "bad nodes and roots are healed", run: trees_healed };

fn trees_healed() -> Result<(), Violation> {
    let mut stage = populated(true)?;
    // Idle compaction would replace the nodes too.
    run(&mut stage.world, SECOND * 70)?;
    for cause in [NOISE, Cause::Unreadable] {
        let bad = node(&root(&stage).fields().manifest, 0, cause);
        met_by_mount(&mut stage, bad)?;
        let bad = node(&root(&stage).fields().manifest, 1, cause);
        met_by_scrub(&mut stage, bad)?;
    }
    // A new leader reads these, and its first commit replaces them.
    let free_node = |root: &Root| node(&root.fields().free_by_block, 0, NOISE);
    let newest = |root: &Root| block(root.blkno(), Magic::Root, root.commit().0, Cause::Unreadable);
    for choice in [free_node, newest] {
        let leader = stage.leader();
        stage.world.crash(leader);
        let bad = choice(&root(&stage));
        spoil(&mut stage.world, &bad);
        await_healing(&mut stage, &bad)?;
        stage.boot()?;
    }
    stage.audit()
}

/// Without redundancy, index and filter blocks are healed all the same. An item block is lost, and
/// stays listed under each leader until it is restored.
pub const WITHOUT_REDUNDANCY: Script =
    Script { name: "blocks go bad on a volume without redundancy", run: without_redundancy };

fn without_redundancy() -> Result<(), Violation> {
    let mut stage = populated(false)?;
    for (kind, cause) in [(Magic::RunIndex, Cause::Unreadable), (Magic::RunFilter, NOISE)] {
        let bad = block_of_run(&largest(&stage), kind, cause);
        met_by_mount(&mut stage, bad)?;
    }
    let bad = block_of_run(&largest(&stage), Magic::RunItems, NOISE);
    let lost = BadBlock { is_recovered: false, ..bad };
    let contents = stage.world.disk().content(bad.blkno).clone();
    remount(&mut stage, &bad)?;
    let mut failures = 0;
    for file in stage.synced.keys().cloned().collect::<Vec<_>>() {
        let lookup = begin(&mut stage.world, OTHER, Op::Lookup { dir: ROOT, name: name(&file) });
        let found = outcome(&mut stage.world, OTHER, lookup, MINUTE)?;
        failures += u32::from(matches!(found, Some(Err(OpError::Io))));
    }
    stage.require("the block's files fail, and no others", (1..FILES / 2).contains(&failures))?;
    let logged = mount_log(&mut stage);
    stage.require("the mount logs the block once", logged == [lost])?;
    run(&mut stage.world, SECOND * 20)?;
    stage.require("the block stays listed", listed(&stage.world) == [lost])?;
    // Without the stored list, the next leader needs the mount's report.
    for blkno in Slot::ALL.into_iter().flat_map(HealthState::copies) {
        stage.world.disk_mut().overwrite(blkno, Rc::new(Block::ZERO));
    }
    let leader = stage.leader();
    stage.world.crash(leader);
    stage.until("the next leader lists the block", |world| listed(world) == [lost])?;
    stage.world.disk_mut().overwrite(bad.blkno, contents);
    await_events(&mut stage.world, &[ServerEvent::BlockCleared(lost)])?;
    stage.require("the list is empty", listed(&stage.world).is_empty())?;
    stage.audit()
}

/// Only a scrub has met a lost block, so no mount tells the next leader of it.
pub const LOSS_REMEMBERED: Script =
    Script { name: "a lost block outlasts its leader", run: loss_remembered };

fn loss_remembered() -> Result<(), Violation> {
    let mut stage = populated(false)?;
    let lost =
        BadBlock { is_recovered: false, ..block_of_run(&largest(&stage), Magic::RunItems, NOISE) };
    let contents = stage.world.disk().content(lost.blkno).clone();
    spoil(&mut stage.world, &lost);
    report(&mut stage.world, &stage.volume, lost)?;
    run(&mut stage.world, SECOND)?;

    let leader = stage.leader();
    stage.world.crash(leader);
    stage.until("the next leader lists the block", |world| listed(world) == [lost])?;

    stage.world.disk_mut().overwrite(lost.blkno, contents);
    await_events(&mut stage.world, &[ServerEvent::BlockCleared(lost)])?;
    run(&mut stage.world, SECOND)?;
    let stored = durable::<HealthState>(&stage).stored;
    stage.require("the volume forgets the loss", stored == StoredHealth::default())
}

/// Blocks are reported that are valid, or that only an older root refers to.
pub const FALSE_REPORTS: Script =
    Script { name: "blocks are reported under a stale root", run: false_reports };

fn false_reports() -> Result<(), Violation> {
    let mut stage = populated(true)?;
    let of_run = block_of_run(&largest(&stage), Magic::RunFilter, NOISE);
    let of_tree = node(&root(&stage).fields().manifest, 0, NOISE);
    for bad in [of_run, of_tree] {
        let verdict = report(&mut stage.world, &stage.volume, bad)?;
        stage.require("a valid block is not bad", verdict == Verdict::Valid)?;
    }
    // This replaces the run, and with it the manifest's root node.
    met_by_scrub(&mut stage, of_run)?;
    for bad in [of_run, of_tree] {
        let verdict = report(&mut stage.world, &stage.volume, bad)?;
        let is_dismissed = verdict == Verdict::Unused || verdict == Verdict::Valid;
        stage.require("a block that is out of use is not bad", is_dismissed)?;
    }
    let found = counted(&stage.world, |counters| counters.bad_blocks);
    stage.require("only the bad block was counted", found == 1)
}

/// The only copy of a node of the free trees goes bad. Each server stops, and names it.
pub const NODE_LOST: Script = Script { name: "no server can read a node", run: node_lost };

fn node_lost() -> Result<(), Violation> {
    for cause in [NOISE, Cause::Unreadable] {
        let mut stage = Cluster::on_volume(false)?;
        stage.world.hosts().for_each(|host| stage.world.crash(host));
        let bad = node(&root(&stage).fields().free_by_block, 0, cause);
        let lost = BadBlock { is_recovered: false, ..bad };
        spoil(&mut stage.world, &bad);
        for server in [HostId(0), HostId(1)] {
            stage.world.boot(server);
        }
        await_events(&mut stage.world, &[ServerEvent::GaveUp(lost); 2])?;
        stage.until("both servers have stopped", |world| servers(world).all(Server::is_over))?;
    }
    Ok(())
}

/// A journal's newest run has one bad item block, and then also a bad parity block.
pub const JOURNAL_CORRUPT: Script =
    Script { name: "a journal's run is corrupt", run: journal_corrupt };

fn journal_corrupt() -> Result<(), Violation> {
    for is_lost in [false, true] {
        let mut stage = Cluster::on_volume(true)?;
        stage.sync("first")?;
        stage.sync("last")?;
        let journal = stage.journal();
        stage.world.crash(WRITER);
        let last = journal.runs.last().expect("it has some");
        let bad = block_of_run(last, Magic::RunItems, NOISE);
        spoil(&mut stage.world, &bad);
        if is_lost {
            spoil(&mut stage.world, &block_of_run(last, Magic::RunParity, NOISE));
            let lost = BadBlock { is_recovered: false, ..bad };
            await_events(&mut stage.world, &[ServerEvent::JournalEntryLost(journal.client, lost)])?;
            stage.require("the block is listed", listed(&stage.world) == [lost])?;
            run(&mut stage.world, SECOND * 2)?;
            stage.require("it stays listed after the replay", listed(&stage.world) == [lost])?;
            stage.synced.insert("last".to_owned(), None);
        } else {
            await_healing(&mut stage, &bad)?;
        }
        stage.audit()?;
    }
    Ok(())
}

/// Random blocks go bad one after another, while three mounts are compared with the model.
pub const UNDER_LOAD: Script = Script { name: "blocks go bad under load", run: under_load };

fn under_load() -> Result<(), Violation> {
    for seed in crate::trials::seeds(1) {
        let (mut world, mut rng) = (mount::without_faults(seed), Rng::new(seed).fork("bad blocks"));
        let volume = volume(&world.disk().image()).expect("it was formatted");
        run(&mut world, SECOND * 4)?;
        for turn in 0..12 {
            let image = world.disk().image();
            let root = newest_root(&image, &volume).expect("it is in use");
            let runs = manifest(&image, &volume, &root);
            let entry = &runs[rng.below(runs.len() as u64) as usize];
            let cause = [NOISE, Cause::Unreadable][rng.below(2) as usize];
            let bad = match turn % 4 {
                0 => node(&root.fields().manifest, rng.below(2), cause),
                1 => block_of_run(entry, Magic::RunItems, cause),
                _ => {
                    let (at, kind) = nth_block(entry, rng.below(entry.blocks())).expect("in range");
                    block(at.blkno, kind, at.run.0, cause)
                }
            };
            spoil(&mut world, &bad);
            run(&mut world, MILLI * 300)?;
            // A second bad block may follow only when this one is out of use.
            let deadline = world.now().plus(MINUTE);
            while report(&mut world, &volume, bad)? != Verdict::Unused {
                require(&world, &format!("this is healed: {bad}"), world.now() < deadline)?;
                run(&mut world, MILLI * 100)?;
            }
        }
        let healed = counted(&world, |counters| counters.bad_blocks_healed);
        require(&world, "the leader has healed blocks", healed > 0)?;
        world.settle(MINUTE * 6)?;
        let is_empty = world.run_until(MINUTE, |world| listed(world).is_empty())?;
        require(&world, "the list is empty", is_empty)?;
    }
    Ok(())
}

/// A volume with a large run of files, and a newer run with the tombstones of one of them.
fn populated(is_redundant: bool) -> Result<Cluster, Violation> {
    let mut stage = Cluster::on_volume(is_redundant)?;
    for file in (0..FILES).map(|number| format!("{number}")) {
        let file_handle = stage.put(&file)?;
        let release = Op::Release { ino: file_handle.ino, handle: file_handle.handle };
        call(&mut stage.world, WRITER, release)?;
        stage.expect_file(&file, file.as_bytes());
    }
    stage.await_transaction()?;
    run(&mut stage.world, SECOND)?;
    call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name("7") })?;
    stage.synced.insert("7".to_owned(), None);
    unmount(&mut stage, WRITER)?;
    Ok(stage)
}

/// Selects a run of the manifest.
type Choice = fn(&Cluster) -> ManifestEntry;

fn root(stage: &Cluster) -> Root {
    newest_root(&stage.world.disk().image(), &stage.volume).expect("it is in use")
}

fn runs(stage: &Cluster) -> impl Iterator<Item = ManifestEntry> {
    manifest(&stage.world.disk().image(), &stage.volume, &root(stage)).into_iter()
}

fn largest(stage: &Cluster) -> ManifestEntry {
    runs(stage).max_by_key(ManifestEntry::blocks).expect("there are runs")
}

/// The run that has the tombstones.
fn newest(stage: &Cluster) -> ManifestEntry {
    let with_tombstones = runs(stage).filter(|run| run.tombstones.get() > 0);
    with_tombstones.min_by_key(ManifestEntry::blocks).expect("a file was removed")
}

fn block(blkno: BlockNo, kind: Magic, seq: u64, cause: Cause) -> BadBlock {
    BadBlock { blkno, kind, seq, cause, is_recovered: true }
}

/// The last block of this kind in a run.
fn block_of_run(run: &ManifestEntry, kind: Magic, cause: Cause) -> BadBlock {
    let blocks = (0..).map_while(|nth| nth_block(run, nth));
    let (at, _) = blocks.filter(|(_, other)| *other == kind).last().expect("the run has one");
    block(at.blkno, kind, at.run.0, cause)
}

/// Copy 0 or 1 of a tree's root node.
fn node(tree: &TreeRoot, copy: u64, cause: Cause) -> BadBlock {
    block(tree.node.blkno().plus(copy), Magic::Btree, tree.node.seq(), cause)
}

fn spoil(world: &mut World, bad: &BadBlock) {
    let mut noise = Block::ZERO;
    Rng::new(bad.blkno.0).fill(&mut noise.0);
    world.disk_mut().spoil(bad.blkno, Rc::new(noise));
    world.disk_mut().make_unreadable(bad.blkno, bad.cause == Cause::Unreadable);
}

fn unmount(stage: &mut Cluster, host: HostId) -> Result<(), Violation> {
    stage.world.with(host, |at: &mut Platform, now| at.mount.leave(now));
    stage.await_state(host, MountState::Left)?;
    stage.world.crash(host);
    Ok(())
}

/// Makes a block bad, and gives the reading mount empty caches.
fn remount(stage: &mut Cluster, bad: &BadBlock) -> Result<(), Violation> {
    unmount(stage, OTHER)?;
    spoil(&mut stage.world, bad);
    stage.world.boot(OTHER);
    stage.await_state(OTHER, MountState::Mounted)
}

fn mount_log(stage: &mut Cluster) -> Vec<BadBlock> {
    let drain = |at: &mut Platform, _| std::iter::from_fn(|| at.mount.poll_bad_block()).collect();
    stage.world.with(OTHER, drain).expect("it runs")
}

/// A mount reads all files although the block is bad, and its report has the block healed.
fn met_by_mount(stage: &mut Cluster, bad: BadBlock) -> Result<(), Violation> {
    remount(stage, &bad)?;
    stage.audit_files()?;
    await_healing(stage, &bad)?;
    let logged = mount_log(stage);
    stage.require(&format!("the mount logs {bad}, and not {logged:?}"), logged == [bad])
}

fn met_by_scrub(stage: &mut Cluster, bad: BadBlock) -> Result<(), Violation> {
    spoil(&mut stage.world, &bad);
    let verdict = report(&mut stage.world, &stage.volume, bad)?;
    stage.require(&format!("this is recoverable: {bad}"), verdict == Verdict::Recoverable)?;
    await_healing(stage, &bad)
}

fn await_healing(stage: &mut Cluster, bad: &BadBlock) -> Result<(), Violation> {
    await_events(&mut stage.world, &[ServerEvent::BadBlock(*bad), ServerEvent::BlockHealed(*bad)])?;
    stage.require("the list is empty", listed(&stage.world).is_empty())?;
    stage.audit_volume()
}

/// Reports a block on an admin connection, as a scrub does.
fn report(world: &mut World, volume: &Super, bad: BadBlock) -> Result<Verdict, Violation> {
    let request = ClientRequest::ReportBadBlock(bad);
    let host = world.hosts().find(|host| world.guest::<Operator>(*host).is_some());
    let host =
        host.unwrap_or_else(|| world.add_host("scrub", AdminRequest { volume: *volume, request }));
    world.with(host, |at: &mut Operator, _| at.ask(request));
    let verdict = |world: &World| world.guest::<Operator>(host).and_then(|at| at.verdict);
    let is_answered = world.run_until(MINUTE, |world| verdict(world).is_some())?;
    require(world, &format!("the leader judges this: {bad}"), is_answered)?;
    Ok(verdict(world).expect("it was answered"))
}

/// Runs until the servers have logged these events, in this order.
fn await_events(world: &mut World, events: &[ServerEvent]) -> Result<(), Violation> {
    let (mut seen, mut left) = (Vec::new(), events);
    let deadline = world.now().plus(MINUTE);
    while !left.is_empty() && world.now() < deadline {
        run(world, MILLI * 50)?;
        for host in world.hosts() {
            while let Some(Some(event)) = world.with(host, |at: &mut Server<'_>, _| at.poll_event())
            {
                left = left.trim_prefix(&[event]);
                seen.push(event);
            }
        }
    }
    require(world, &format!("the servers log {left:?}; they logged {seen:?}"), left.is_empty())
}

fn servers(world: &World) -> impl Iterator<Item = &Server<'static>> {
    world.hosts().filter_map(|host| world.guest(host))
}

/// The blocks that the leader lists.
fn listed(world: &World) -> Vec<BadBlock> {
    let leader = leader(world).and_then(|host| world.guest::<Server<'static>>(host));
    leader.into_iter().flat_map(Server::bad_blocks).collect()
}
