//! Journal scripts: whatever happens to a mount or to the leader that replays its journal, another
//! mount finds everything that was reported durable.
//!
//! Power cuts at every write are covered by the [crash tests](crate::crash).

pub mod dirsync;
pub(super) mod stage;
pub mod syncfs;

use super::calls::{File, begin, call, change, create_named, fsync, outcome, write};
use super::{Script, run};
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::world::World;
use outrider_core::block::Chaos;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountState;
use outrider_core::client::op::query::{Feed, Page, Position, Query};
use outrider_core::client::op::{FallocateMode, Op};
use outrider_core::format::extent::Extent;
use outrider_core::format::journal::ENTRY_BLOCKS;
use outrider_core::format::layout::{EVICTION_EPOCH_BLKNO, EVICTION_EPOCH_COPY_BLKNO};
use outrider_core::format::{BLOCK_BYTES, Block};
use outrider_core::server::Server;
use stage::{OTHER, WRITER, counted, writer};
use std::rc::Rc;
use std::time::Duration;

/// Many files are synced, with two flushes each and few transactions. Then the mount crashes.
pub const MANY_SYNCED: Script = Script { name: "many files are synced", run: many_synced };

fn many_synced() -> Result<(), Violation> {
    const FILES: u64 = 200;
    let mut stage = Cluster::new(&[])?;
    for number in 0..FILES {
        stage.sync(&format!("{number}"))?;
    }
    let counters = writer(&stage.world).counters();
    stage.require("transactions are few", counters.transactions < FILES / 10)?;
    stage.require(
        "an entry takes two flushes",
        counters.journal.flushes <= 2 * counters.journal.entries + 1,
    )?;
    stage.crash_and_audit()
}

/// A mount crashes after each device operation of an fsync.
pub const DIES_IN_FSYNC: Script = Script { name: "a mount dies in an fsync", run: dies_in_fsync };

fn dies_in_fsync() -> Result<(), Violation> {
    let done = |world: &World| {
        let journal = writer(world).counters().journal;
        journal.blocks + journal.flushes
    };
    let mut stage = Cluster::new(&[Fault::DiskTorn])?;
    // A run of three blocks, a flush, the entry, a flush.
    for steps in 0..=6 {
        stage.sync(&format!("before {steps}"))?;
        let name = format!("in {steps}");
        let (file, before) = (stage.put(&name)?, done(&stage.world));
        let asked = begin(&mut stage.world, WRITER, fsync(file));
        stage.until("the journal is written", |world| done(world) >= before + steps)?;
        stage.try_sync(&name, asked, Duration::ZERO)?;
        stage.crash_and_audit()?;
        stage.boot()?;
    }
    Ok(())
}

/// Files are synced while a transaction is in flight, which the server either never receives or
/// records without being able to reply. Then the mount crashes.
pub const SYNCED_WITHOUT_SERVER: Script =
    Script { name: "files are synced while no server answers", run: synced_without_server };

fn synced_without_server() -> Result<(), Violation> {
    for is_received in [false, true] {
        let mut stage = Cluster::new(&[])?;
        log_two_transactions(&mut stage, |stage| match is_received {
            true => stage.world.block(stage.leader(), WRITER, MINUTE),
            false => stage.partition(MINUTE),
        })?;
        stage.crash_and_audit()?;
        let replayed = counted(&stage.world, |counters| counters.replayed);
        stage
            .require("what the server lacks is replayed", replayed == 2 - u64::from(is_received))?;
    }
    Ok(())
}

/// Leaves entries in both halves of the writer's journal. `part` partitions it from its server.
fn log_two_transactions(
    stage: &mut Cluster,
    part: impl FnOnce(&mut Cluster),
) -> Result<(), Violation> {
    stage.sync("first")?;
    stage.put("closing")?;
    part(stage);
    stage.await_transaction()?;
    for name in ["second", "third", "fourth"] {
        stage.sync(name)?;
    }
    stage.expect_file("closing", b"closing");
    Ok(())
}

/// A flush fails, so a transaction is missing from the journal. No server receives it.
pub const FLUSH_FAILS: Script = Script { name: "a journal's flush fails", run: flush_fails };

fn flush_fails() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    stage.sync("first")?;
    // A transaction that is still in flight would keep the next from beginning.
    run(&mut stage.world, SECOND / 10)?;
    stage.partition(MINUTE);
    stage.world.with(WRITER, |at: &mut Platform, _| at.flushes_to_fail = 1);
    let sent = writer(&stage.world).counters().transactions;
    for name in ["second", "third"] {
        // The files stay empty, because the loss of an initializing write would end the mount.
        let file = create_named(&mut stage.world, WRITER, name)?;
        let asked = begin(&mut stage.world, WRITER, fsync(file));
        if let Some(Ok(_)) = outcome(&mut stage.world, WRITER, asked, SECOND / 2)? {
            stage.expect_file(name, b"");
        }
    }
    stage.require(
        "the transaction is sent",
        writer(&stage.world).counters().transactions == sent + 1,
    )?;
    stage.crash_and_audit()
}

/// A mount is paused in an fsync, with its clock frozen, and is evicted. Its writes land late, and
/// it continues to sync.
pub const EVICTED_UNAWARE: Script =
    Script { name: "a mount syncs after eviction with a frozen clock", run: evicted_unaware };

fn evicted_unaware() -> Result<(), Violation> {
    for flushes in 0..2 {
        let mut stage = Cluster::new(&[Fault::NodeClockFrozen, Fault::DiskHeldWrite])?;
        stage.sync("first")?;
        let file = stage.put("late")?;
        let before = writer(&stage.world).counters().journal.flushes;
        let asked = begin(&mut stage.world, WRITER, fsync(file));
        stage.until("it writes", |world| {
            writer(world).counters().journal.flushes >= before + flushes
                && world.disk().is_writing(WRITER)
        })?;
        stage.partition(MINUTE);
        stage.world.pause(WRITER, SECOND * 15);
        stage.try_sync("late", asked, SECOND * 20)?;
        stage.crash_and_audit()?;
    }
    Ok(())
}

/// As [`EVICTED_UNAWARE`], and an earlier leader's write of the eviction epoch block lands twice:
/// before the mount's last transaction, and again after its eviction.
pub const EPOCH_LANDS_TWICE: Script =
    Script { name: "a write of the eviction epoch lands twice", run: epoch_lands_twice };

fn epoch_lands_twice() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[Fault::NodeClockFrozen])?;
    let epoch = |world: &World| Rc::clone(world.disk().content(EVICTION_EPOCH_BLKNO));
    let synced = create_named(&mut stage.world, OTHER, "of the first to be evicted")?;
    call(&mut stage.world, OTHER, fsync(synced))?;
    stage.sync("first")?;
    stage.world.crash(OTHER);
    stage.until("the leader writes the epoch", |world| epoch(world).0 != Block::ZERO.0)?;
    // The leader never learns of the completion, and its host will repeat the write.
    let (repeated, leader) = (epoch(&stage.world), stage.leader());
    stage.world.crash(leader);
    stage.sync("second")?;
    let file = stage.put("late")?;
    stage.partition(MINUTE);
    stage.world.pause(WRITER, SECOND * 40);
    run(&mut stage.world, SECOND * 40 + MILLI)?;
    stage.require("both are evicted", counted(&stage.world, |counters| counters.evictions) == 2)?;
    stage.world.disk_mut().overwrite(EVICTION_EPOCH_BLKNO, repeated);
    let asked = begin(&mut stage.world, WRITER, fsync(file));
    stage.try_sync("late", asked, SECOND * 3)?;
    stage.world.boot(OTHER);
    stage.await_state(OTHER, MountState::Mounted)?;
    stage.crash_and_audit()
}

/// The copy of the eviction epoch is erased.
pub const EPOCH_COPY_LOST: Script =
    Script { name: "the copy of the eviction epoch is lost", run: epoch_copy_lost };

fn epoch_copy_lost() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    stage.sync("first")?;
    stage.crash_and_audit()?;
    stage.world.disk_mut().overwrite(EVICTION_EPOCH_COPY_BLKNO, Rc::new(Block::ZERO));
    stage.boot()?;
    let leader = stage.leader();
    stage.world.crash(leader);
    run(&mut stage.world, SECOND * 5)?;
    for name in ["gets the journal", "finds the new epoch"] {
        stage.sync(name)?;
    }
    let entries = writer(&stage.world).counters().journal.entries;
    stage.sync("logged")?;
    stage.require("the journal is used", writer(&stage.world).counters().journal.entries > entries)
}

/// An operator manually fences a mount on a new leader, but the mount still has its lease and
/// syncs.
pub const WRONG_MANUAL_FENCE: Script =
    Script { name: "a mount syncs after a wrong manual fence", run: wrong_manual_fence };

fn wrong_manual_fence() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    stage.sync("first")?;
    let (client, leader) = (stage.journal().client, stage.leader());
    stage.partition(MINUTE);
    stage.world.with(leader, |server: &mut Server<'_>, _| server.stop());
    let file = stage.put("late")?;
    stage.fence_manually(client)?;
    stage.require("it has its lease", writer(&stage.world).state() == MountState::Mounted)?;
    let asked = begin(&mut stage.world, WRITER, fsync(file));
    stage.try_sync("late", asked, SECOND)?;
    stage.crash_and_audit()
}

/// A leader starts to evict a mount and crashes before that is durable. The mount reconnects.
pub const DIES_BEFORE_MARK: Script =
    Script { name: "a leader dies before its eviction is marked", run: dies_before_mark };

fn dies_before_mark() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let leader = stage.leader();
    log_two_transactions(&mut stage, |stage| stage.world.block(WRITER, leader, MINUTE))?;
    stage.until("it replays", |world| counted(world, |counters| counters.replayed) > 0)?;
    stage.world.crash(leader);
    // The first fsync finds the eviction epoch changed, and falls back to the server.
    stage.sync("back")?;
    stage.sync("again")?;
    stage.crash_and_audit()
}

/// A leader is paused between the two entries of a replay, of which the first is durable.
pub const DIES_IN_REPLAY: Script =
    Script { name: "a leader dies in a replay", run: dies_in_replay };

fn dies_in_replay() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[Fault::DiskHeldWrite])?;
    let leader = stage.leader();
    log_two_transactions(&mut stage, |stage| stage.world.block(WRITER, leader, MINUTE))?;
    let last = stage.journal().runs.last().expect("it has some").extent();
    make_unreadable(&mut stage, last, true);
    stage.until("it replays", |world| counted(world, |counters| counters.replayed) > 0)?;
    run(&mut stage.world, SECOND * 2)?;
    make_unreadable(&mut stage, last, false);
    // Its last writes of the replay land after another leader has finished it.
    stage.until("the replay continues", |world| {
        counted(world, |counters| counters.replayed) > 1 && world.disk().is_writing(leader)
    })?;
    stage.world.pause(leader, SECOND * 10);
    stage.until("the mount is evicted", |world| writer(world).state() == MountState::Evicted)?;
    stage.require("it was never served again", writer(&stage.world).refusal().is_none())?;
    run(&mut stage.world, SECOND * 15)?;
    stage.audit()
}

fn make_unreadable(stage: &mut Cluster, blocks: Extent, is_so: bool) {
    (0..blocks.len())
        .for_each(|at| stage.world.disk_mut().make_unreadable(blocks.start().plus(at), is_so));
}

/// A journal is unreadable under two successive leaders, while another mount looks up its files and
/// reads the feed. Then it becomes readable.
pub const UNREADABLE: Script =
    Script { name: "a journal can't be read for a while", run: unreadable };

fn unreadable() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let own = create_named(&mut stage.world, OTHER, "other's")?;
    let ino = stage.sync("first")?.ino;
    let journal = Extent::new(stage.journal().start, ENTRY_BLOCKS);
    make_unreadable(&mut stage, journal, true);
    stage.world.crash(WRITER);
    for sec in 0..15 {
        change(&mut stage.world, own, sec)?;
        run(&mut stage.world, SECOND)?;
    }
    let walk = |first| {
        Op::Query(Query::Walk { feed: Feed::Meta, first, last: Position::LAST, is_stable: true })
    };
    let page = call(&mut stage.world, OTHER, walk(Position::FIRST))?.data;
    let stable = Page::parse(&page).expect("the mount has made it").stable;
    stage.world.crash(stage.leader());
    let lookup = begin(&mut stage.world, OTHER, Op::Lookup { dir: ROOT, name: name("first") });
    let found = outcome(&mut stage.world, OTHER, lookup, SECOND * 20)?;
    stage.require("locks wait for the replay", found.is_none())?;
    make_unreadable(&mut stage, journal, false);
    stage.audit()?;
    run(&mut stage.world, SECOND * 10)?;
    let past_stable = Position { seq: stable.next(), ..Position::FIRST };
    let page = call(&mut stage.world, OTHER, walk(past_stable))?.data;
    let mut changed = Page::parse(&page).expect("the mount has made it").entries();
    stage.require("the feed continues with the replayed changes", changed.any(|at| at.ino == ino))
}

/// The newest run of a journal is permanently unreadable, and an operator abandons the journal.
pub const ABANDONED: Script = Script { name: "an operator abandons a journal", run: abandoned };

fn abandoned() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    stage.sync("first")?;
    stage.sync("lost")?;
    stage.synced.insert("lost".to_owned(), None);
    let journal = stage.journal();
    let last = journal.runs.last().expect("it has some").extent();
    make_unreadable(&mut stage, last, true);
    stage.world.crash(WRITER);
    run(&mut stage.world, SECOND * 15)?;
    stage.fence_manually(journal.client)?;
    stage.require(
        "the corrupt journal is counted",
        counted(&stage.world, |counters| counters.journals_corrupt) == 1,
    )?;
    stage.audit()
}

/// One mount syncs a file and another changes it. Then the first crashes.
pub const HANDED_OVER: Script = Script { name: "a synced file is handed over", run: handed_over };

fn handed_over() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let theirs = create_named(&mut stage.world, OTHER, "both's")?;
    write(&mut stage.world, theirs, 0, b"one")?;
    let ours = stage.open(WRITER, "both's")?.expect("it was just made");
    write(&mut stage.world, ours, 3, b" two")?;
    call(&mut stage.world, WRITER, fsync(ours))?;
    let before = counted(&stage.world, |counters| counters.commits);
    write(&mut stage.world, theirs, 7, b" three")?;
    let commits = counted(&stage.world, |counters| counters.commits) - before;
    stage.require("a hand-over takes one commit", commits == 1)?;
    stage.expect_file("both's", b"one two three");
    stage.world.crash(WRITER);
    run(&mut stage.world, SECOND * 12)?;
    // Drops its caches.
    stage.world.crash(OTHER);
    stage.boot()?;
    stage.audit()
}

/// A file is synced, removed and synced again before the server receives any of it.
pub const LOGGED_AND_DELETED: Script =
    Script { name: "a file is synced and removed", run: logged_and_deleted };

fn logged_and_deleted() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    // Enough files that the next entry does not rewrite their run.
    for number in 0..10 {
        stage.put(&format!("{number}"))?;
    }
    let file = stage.sync("gone")?;
    call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name("gone") })?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.synced.insert("gone".to_owned(), None);
    stage.crash_and_audit()
}

/// A file with preallocated blocks is synced and closed. Then the server recalls spare blocks.
pub const LOGGED_AND_RECALLED: Script =
    Script { name: "blocks are recalled that an entry names", run: logged_and_recalled };

fn logged_and_recalled() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let theirs = create_named(&mut stage.world, OTHER, "large")?;
    let file @ File { ino, handle, .. } = create_named(&mut stage.world, WRITER, "grown")?;
    for block in 0..4 {
        write(&mut stage.world, file, block * BLOCK_BYTES as u64, &[7; BLOCK_BYTES])?;
    }
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.expect_file("grown", &[7; 4 * BLOCK_BYTES]);
    call(&mut stage.world, WRITER, Op::Release { ino, handle })?;
    stage.world.with(stage.leader(), |server: &mut Server<'_>, _| server.inject(Chaos::new(1, 2)));
    let before = writer(&stage.world).counters().loans;
    begin(&mut stage.world, OTHER, reserve(theirs, 0, 8 << 20));
    stage.until("blocks go back", |world| writer(world).counters().loans > before)?;
    run(&mut stage.world, MILLI * 100)?;
    stage.crash_and_audit()
}

fn reserve(File { ino, handle, .. }: File, at: u64, len: u64) -> Op {
    Op::Fallocate { ino, handle, at, len, mode: FallocateMode::Allocate }
}

/// Gives all free space to a file.
pub(super) fn fill(stage: &mut Cluster, file: File) -> Result<(), Violation> {
    let (mut at, mut len) = (0, 1 << 27);
    while len >= 1 << 16 {
        let asked = begin(&mut stage.world, file.host, reserve(file, at, len));
        match outcome(&mut stage.world, file.host, asked, MINUTE)? {
            Some(Ok(_)) => at += len,
            Some(Err(_)) | None => len /= 2,
        }
    }
    Ok(())
}

/// A journal is replayed on a volume that has no more space for files.
pub const FULL_VOLUME: Script =
    Script { name: "a journal is replayed on a full volume", run: full };

fn full() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let theirs = create_named(&mut stage.world, OTHER, "large")?;
    let file = stage.sync("first")?;
    fill(&mut stage, theirs)?;
    write(&mut stage.world, file, 5, b" and last")?;
    call(&mut stage.world, WRITER, fsync(file))?;
    stage.expect_file("first", b"first and last");
    stage.crash_and_audit()?;
    stage.require("it was replayed", counted(&stage.world, |counters| counters.replayed) > 0)
}

/// A database appends and overwrites, with fdatasync; all hosts lose power.
pub const POWER_LOST: Script =
    Script { name: "data are synced, and all power is lost", run: power_lost };

fn power_lost() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[Fault::DiskLost])?;
    let file @ File { ino, handle, .. } = stage.sync("log")?;
    let mut flushes = 0;
    // The first overwrite also removes the checksum.
    for (at, data) in [(0, &b"log"[..]), (3, b" grows"), (0, b"LOG")] {
        flushes = writer(&stage.world).counters().journal.flushes;
        write(&mut stage.world, file, at, data)?;
        call(&mut stage.world, WRITER, Op::Fsync { ino, handle, data_only: true })?;
    }
    let flushes = writer(&stage.world).counters().journal.flushes - flushes;
    stage.require("an overwrite takes one flush", flushes == 1)?;
    stage.expect_file("log", b"LOG grows");
    stage.world.lose_power();
    stage.boot()?;
    stage.audit()
}
