//! Scripted scenarios: deterministic cluster runs, each built to expose certain mutants.
//!
//! Each passes on unmodified code, and a checker reports a violation when one of its mutants is
//! active.
//!
//! # Invariants
//!
//! * The only randomness is the ordinary jitter of devices and networks. The script injects every
//!   fault.

pub mod aborted_writes;
pub mod bad_blocks;
pub mod bad_copies;
pub mod bad_data;
pub mod busy_loops;
mod calls;
pub mod checksums;
pub mod clones;
mod copies;
pub mod costs;
pub mod courtesy;
pub mod disks;
pub mod failed_calls;
mod feeds;
pub mod freezes;
pub mod handovers;
pub mod incidents;
pub mod journals;
mod kernel_cache;
pub mod late_writes;
pub mod marks;
pub mod offline;
pub mod orphans;
pub mod owners;
mod pages;
pub mod quotas;
pub mod reloads;
pub mod reservations;
pub mod retained;
pub mod reverts;
pub mod servers;
pub mod settings;
pub mod sharing;
pub mod snapshots;
pub mod tags;
pub mod trims;
pub mod trouble;
pub mod unchanged;
pub mod upgrades;
pub mod waiters;
pub mod write_conditions;
pub mod write_errors;

use super::coherence::{exact_reads, reopened};
use crate::check::Violation;
use crate::scenario::{readers, register, server};
use crate::sim::cluster::{Cluster, leader};
use crate::sim::faults::Fault;
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::op::Op;
use outrider_core::format::layout::{FIRST_BLKNO, ROOT_BLKNO, default_mirror_ring};
use outrider_core::server::{CompactionCounters, Server};
use std::ops::Range;
use std::time::Duration;

/// A scripted scenario.
#[derive(Debug, Clone, Copy)]
pub struct Script {
    /// The name that `sim --script` takes and that documents quote.
    pub name: &'static str,
    /// Runs the script. Returns the violation found, if any.
    pub run: fn() -> Result<(), Violation>,
}

/// All scripted scenarios.
pub const ALL: &[Script] = &[
    NO_FAULTS,
    LOCAL_COMPACTION,
    MOUNT_PAUSED_COMPACTING,
    LEADER_PAUSED_AT_ROOT,
    LEADER_PAUSED_AT_BLOCK,
    LEADER_PAUSED_COMPACTING,
    LEADER_CRASHES,
    LEADER_CRASHES_AT_ROOT,
    ANSWERS_LOST,
    CONNECTION_LOST,
    MOUNT_PAUSED,
    MOUNT_NOT_FENCED,
    WELCOMES_LOST,
    NO_FAULTS_SHARED_READS,
    MOUNT_PARTITIONED,
    MOUNT_PARTITIONED_BRIEFLY,
    CACHING_MOUNT_EVICTED,
    CACHING_MOUNT_LEAVES,
    RENAME_ONTO_LINK,
    MAPPED_AND_WRITTEN,
    INVALIDATION_DURING_FAULT,
    EVICTION_DURING_FAULT,
    KERNEL_CACHES,
    STAT_BESIDE_RESIZE,
    FOLLOWED,
    RESIZED,
    ALLOCATED,
    STARVED,
    RESIZED_UNPRIVILEGED,
    REOPENED,
    PAGES_SEPARATED,
    CACHED_ENTRY_RENAMED,
    CACHED_LISTING_REWOUND,
    STORED_AND_READ,
    READAHEAD_INVALIDATED,
    WRITE_LOST,
    WRITE_DURING_READ,
    CHANGE_DURING_COMMIT,
    READ_WHILE_WRITTEN,
    COPY_MOUNTED,
    COPY_SERVED,
    COPY_READ,
    DEVICE_EXCHANGED,
    DEVICE_EXCHANGED_IN_COMMIT,
    handovers::IN_TURN,
    handovers::LARGER_RUN,
    handovers::WRITES_END,
    handovers::ONE_LOG,
    handovers::ONE_DIRECTORY,
    journals::MANY_SYNCED,
    journals::DIES_IN_FSYNC,
    journals::SYNCED_WITHOUT_SERVER,
    journals::FLUSH_FAILS,
    journals::EVICTED_UNAWARE,
    journals::EPOCH_LANDS_TWICE,
    journals::EPOCH_COPY_LOST,
    journals::WRONG_MANUAL_FENCE,
    journals::DIES_BEFORE_MARK,
    journals::DIES_IN_REPLAY,
    journals::UNREADABLE,
    journals::ABANDONED,
    journals::dirsync::THEN_POWER_LOSS,
    journals::HANDED_OVER,
    journals::LOGGED_AND_DELETED,
    journals::LOGGED_AND_RECALLED,
    journals::FULL_VOLUME,
    journals::POWER_LOST,
    journals::syncfs::THEN_POWER_LOSS,
    journals::syncfs::IN_OUTAGE,
    journals::syncfs::IDLE,
    journals::syncfs::UNMOUNT_IN_OUTAGE,
    retained::HOST_DIES,
    retained::LEADERS_DIE,
    retained::NEW_FILES,
    retained::SLOW_WRITE,
    retained::READ_BEFORE_LATE_WRITE,
    retained::TWO_HOSTS_DIE,
    retained::MANY_EVICTIONS,
    retained::NO_IO_TIMEOUT,
    retained::LATE_REPLY,
    retained::NO_LEADER,
    retained::FEW_DECLARATIONS,
    retained::random::HOSTS_DIE,
    late_writes::OVERWRITE,
    late_writes::APPEND,
    late_writes::AFTER_TRUNCATION,
    late_writes::RESERVATION,
    late_writes::WITHOUT_MARKS,
    late_writes::copies::AT_REST,
    late_writes::copies::TWO_EVICTIONS,
    late_writes::copies::CACHES,
    late_writes::copies::READ_ONLY,
    late_writes::copies::FULL,
    late_writes::copies::FULL_AT_REST,
    late_writes::copies::FLOOR,
    late_writes::copies::NO_ROOM,
    late_writes::settling::SETTLED,
    late_writes::settling::NO_ROOM,
    late_writes::settling::RELOCATED,
    late_writes::settling::UNDECIDED,
    late_writes::settling::THREE_DEATHS,
    late_writes::settling::UNREADABLE,
    late_writes::failures::READER_DIES,
    late_writes::failures::EXTENDER_DIES,
    late_writes::failures::MISREAD,
    late_writes::failures::UNREADABLE,
    late_writes::failures::LISTED,
    late_writes::failures::ENABLED_AFTER,
    late_writes::failures::ENABLED_BEFORE,
    late_writes::failures::RETAINED_DOUBT,
    unchanged::NEIGHBOUR,
    unchanged::FAILED,
    unchanged::HOST_DIES,
    unchanged::LEFT,
    unchanged::STAGED,
    unchanged::RANDOM,
    offline::WAITS,
    offline::CHANGES,
    offline::ARGUMENTS,
    offline::MANY_WAITERS,
    offline::REMOVED,
    offline::AGENTS,
    offline::MAPPED,
    offline::FLUSH_FAILS,
    offline::crashes::VERSION_GOES_BACK,
    offline::crashes::POWER_CUTS,
    offline::crashes::NO_SYNC,
    offline::crashes::TRUNCATED,
    offline::crashes::WRITER_DIES,
    offline::moves::APPENDED,
    offline::moves::CROSSED,
    checksums::POWER_CUTS,
    checksums::RANDOM,
    checksums::FRAGMENTED,
    checksums::ROT,
    checksums::NO_SYNC,
    checksums::MARGIN,
    checksums::ADDED,
    checksums::STAGED,
    checksums::GAPS,
    checksums::FULL,
    marks::POWER_CUTS,
    marks::NO_SYNC,
    marks::GROWTH,
    marks::SLOW_WRITE,
    marks::GUEST,
    marks::CLEARED,
    marks::ROT,
    marks::REFUSED,
    marks::OLD_EXTENT,
    marks::FAILED_WRITE,
    marks::LOST_WRITE,
    marks::SETTLING,
    marks::CRASH,
    marks::RANDOM,
    marks::SINGLES,
    marks::NEW_EXTENT,
    marks::REDIRECTED_IN_DOUBT,
    marks::HEALED,
    marks::HEALED_AND_SYNCED,
    marks::LISTED_NO_SYNC,
    marks::MANY_SINGLES,
    marks::LIST_UNREAD,
    marks::HEALED_IN_PIECES,
    marks::UNLISTED,
    marks::SPLITS,
    marks::FREEZE,
    marks::clones::CLONED_EXTENT,
    marks::clones::LISTED_CLONED,
    marks::clones::ENTERING,
    marks::clones::NEIGHBOURS,
    marks::clones::MANY_NEIGHBOURS,
    marks::clones::DIGESTS,
    marks::clones::LOWERED_HORIZON,
    bad_copies::WRONG_COPY,
    bad_copies::ON_OTHER_HOST,
    bad_copies::SOUND_COPY,
    bad_copies::ADDED,
    bad_data::STAYS_DETECTED,
    bad_data::WITHHELD,
    bad_data::APPENDED,
    bad_data::LAST_UNIT,
    bad_data::STAGED,
    bad_data::REDIRECTED,
    bad_data::GUEST,
    bad_data::NO_SPACE,
    bad_data::WRITEBACK,
    bad_data::LISTED,
    bad_data::UNREADABLE,
    bad_blocks::LOSS_REMEMBERED,
    incidents::REMEMBERED,
    incidents::PATHS,
    incidents::IDLE_PATHS,
    incidents::SCRUB_PARTS,
    incidents::CORRUPT,
    clones::POWER_CUTS,
    clones::RANDOM,
    clones::FRAGMENTED,
    clones::UNALIGNED_STEP,
    clones::ONE_INSTANT,
    clones::NEIGHBOURS,
    clones::ageing::UNSHARED,
    clones::ageing::FIRST_OVERWRITE,
    clones::ageing::LONG_REMOVAL,
    clones::ageing::UNLINKED_IN_PAUSE,
    clones::ageing::EARLIER_TRUNCATION,
    clones::failures::TEMPLATE_DELETED,
    clones::failures::FLUSH_FAILS,
    clones::failures::WRITE_LOST,
    clones::failures::BAD_BLOCKS,
    clones::failures::RETAINED,
    clones::failures::RETAINED_IN_UNIT,
    clones::failures::LOCK_LOST,
    clones::failures::READS_EVICTED,
    READ_AFTER_LEASE,
    clones::failures::TABLE_UNREADABLE,
    clones::features::QUOTAS,
    clones::features::ARCHIVED,
    clones::features::COPIES,
    clones::features::COPIED_CHECKSUMS,
    clones::features::COPY_STOPPED,
    clones::features::PART_MOVED,
    clones::features::FULL,
    snapshots::RANDOM,
    snapshots::ADJACENT,
    snapshots::RESTORED,
    snapshots::ONE_INSTANT,
    snapshots::WRITE_BACK,
    snapshots::LONG_TRUNCATION,
    snapshots::FULL,
    snapshots::replicas::BASE_REPLACED,
    snapshots::holds::HOLDS,
    snapshots::holds::STORED,
    snapshots::LIMITS,
    snapshots::overwrites::RESERVE,
    snapshots::overwrites::CONTENDED,
    snapshots::access::RULES,
    snapshots::access::VIEWS,
    snapshots::access::OFFLINE,
    snapshots::access::HELD,
    snapshots::mounts::HIDDEN,
    snapshots::mounts::HOLD,
    snapshots::mounts::RACE,
    snapshots::failures::LEADER_DIES,
    snapshots::failures::POWER_CUTS,
    snapshots::failures::PARTITIONED,
    snapshots::failures::HOST_DIES,
    snapshots::failures::IN_USE,
    snapshots::failures::BACKUP,
    snapshots::failures::CACHED,
    snapshots::failures::QUEUE_STOPPED,
    snapshots::failures::RECORDS_LOST,
    snapshots::failures::MANIFEST_LOST,
    snapshots::failures::FROZEN,
    snapshots::failures::ABANDONED,
    quotas::offline::NO_ROOM,
    quotas::metadata::LIMITED,
    reloads::KEEPS_CHANGES,
    reloads::KEEPS_ORPHANS,
    reloads::KEEPS_FILE_LOCKS,
    reloads::KEEPS_KERNEL_CACHE,
    quotas::ONE_MOUNT,
    quotas::RACE,
    quotas::LOWERED,
    quotas::REPLACED,
    quotas::MANY_ACCOUNTS,
    quotas::SPARSE,
    quotas::ENABLED,
    quotas::MOVED_AWAY,
    quotas::BORDERS,
    quotas::GENERATIONS,
    quotas::FREED_ELSEWHERE,
    quotas::REFUSED_WITH_LOCKS,
    quotas::REFUSED_IN_DIRECTORY,
    quotas::CLOSED_ELSEWHERE,
    quotas::FULL_VOLUME,
    tags::BY_TURNS,
    tags::OWNERS,
    tags::FULL,
    tags::REPLAYED,
    tags::DELETED,
    tags::QUOTAS_LATER,
    tags::FEW_READS,
    settings::RESCANS,
    settings::FULL,
    settings::OLD_SIZE,
    settings::ENABLED,
    upgrades::OLD_MOUNT,
    upgrades::UNCONVERTED,
    settings::UNKNOWN_ROOT,
    settings::ENCRYPTION,
    settings::POWER_CUTS,
    sharing::OWN_FILES,
    sharing::GROUP_READ,
    sharing::IN_RECOVERY,
    sharing::RELOADED,
    sharing::LOGS,
    servers::REPLACED,
    servers::POWER_CUTS,
    trims::REPEATED,
    trims::EVICTED,
    trims::INTERRUPTED,
    trims::BACKGROUND,
    waiters::LISTED,
    waiters::AWAITED,
    settings::NEVER_CONFIRMED,
    settings::LATE_NOTICE,
    orphans::LINKED_TMPFILE,
    orphans::RELOAD_CANCELLED,
    orphans::FOUND_DURING_UNMOUNT,
    busy_loops::UNMOUNT,
    busy_loops::LATE_ANSWER,
    aborted_writes::INTERRUPTED,
    aborted_writes::FAILED,
    aborted_writes::ZEROED,
    failed_calls::WRITE_FAILS,
    failed_calls::KILLED,
    failed_calls::READ_FAILS,
    failed_calls::SPACE_TAKEN,
    failed_calls::SHARED_SPACE_TAKEN,
    disks::IN_FLIGHT,
    owners::ONE_OWNER,
    reverts::SERVER_TOLD,
    reverts::SERVER_UNTOLD,
    reverts::MOUNT,
    reverts::MOUNT_LOANS,
    reverts::MOUNT_LOCKS,
    reverts::MOUNT_RELEASES,
    reverts::MOUNT_JOURNAL,
    reverts::MOUNT_IN_DOUBT,
    write_conditions::BESIDE_ANOTHER_WRITER,
    write_errors::TRANSIENT,
    write_errors::ALLOCATION_LOST,
    write_errors::OVERWRITE_LOST,
    write_errors::FLUSH_LOSES_ALLOCATION,
    write_errors::FLUSH_FAILS_IN_ALLOCATION,
    write_errors::APPEND_LOST,
    write_errors::FLUSH_FAILS_AFTER_ZEROING,
    courtesy::RETURNS,
    courtesy::LOCK_NEEDED,
    courtesy::RECOVERY_NEEDED,
    courtesy::FILE_LOCK_NEEDED,
    courtesy::ROOM_NEEDED,
    courtesy::LINK_DOWN,
    courtesy::SWITCH_FAILS,
    freezes::HOLDS,
    freezes::LONG_DELETION,
    freezes::DIRTY_PAGES,
    freezes::PAGE_READ,
    trouble::STALL,
    trouble::LONG_WAITS,
    trouble::NO_SPACE,
    freezes::BROKEN,
    bad_blocks::RUNS_HEALED,
    bad_blocks::FULL_VOLUME,
    bad_blocks::TREES_HEALED,
    bad_blocks::WITHOUT_REDUNDANCY,
    bad_blocks::FALSE_REPORTS,
    bad_blocks::NODE_LOST,
    bad_blocks::JOURNAL_CORRUPT,
    bad_blocks::UNDER_LOAD,
    reservations::POWER_LOST,
    reservations::LONE_LEADER,
    reservations::LAST_MOUNT,
    reservations::HYPERVISOR,
    reservations::NO_BARRIER,
    reservations::TWO_GATEWAYS,
    reservations::PREEMPTS_HANG,
    reservations::QUEUED_IN_DEVICE,
    reservations::SERVER_RESTARTS,
    reservations::LEADER_PAUSED,
    reservations::COMMIT_QUEUED,
    reservations::RELEASED,
    reservations::KEY_REMOVED,
    reservations::PREEMPTED_TWICE,
    reservations::REGISTRATION_LOST,
    reservations::MANY_WRITES_HELD,
];

/// No faults.
pub const NO_FAULTS: Script = Script { name: "nothing goes wrong", run: no_faults };

fn no_faults() -> Result<(), Violation> {
    run(&mut server::quiet(1, &[]), SECOND * 30)
}

/// No faults, and the mounts accept no compactions.
pub const LOCAL_COMPACTION: Script =
    Script { name: "the leader compacts locally", run: local_compaction };

fn local_compaction() -> Result<(), Violation> {
    run(&mut server::without_remote_compaction(1), SECOND * 30)
}

/// Mounts are paused during a compaction, too briefly for it to be reassigned.
pub const MOUNT_PAUSED_COMPACTING: Script =
    Script { name: "a mount is paused during a compaction", run: mount_paused_compacting };

fn mount_paused_compacting() -> Result<(), Violation> {
    // The seed varies whether another compaction is due during a pause.
    for seed in 7..10 {
        let mut world = server::quiet(seed, &[]);
        for _ in 0..4 {
            world.run_until(MINUTE, |world| server::merging_mount(world).is_some())?;
            world.pause(server::merging_mount(&world).expect("mounts merge"), SECOND * 4);
            run(&mut world, SECOND * 6)?;
        }
    }
    Ok(())
}

/// Successive leaders are paused with a root write in flight, which lands much later.
pub const LEADER_PAUSED_AT_ROOT: Script =
    Script { name: "a leader's root lands a minute late", run: || leader_paused(is_root, 2..6) };

/// Leaders are paused with a commit's block writes in flight, which land much later.
pub const LEADER_PAUSED_AT_BLOCK: Script =
    Script { name: "a leader's blocks land a minute late", run: || leader_paused(is_block, 2..3) };

fn is_root(blkno: u64) -> bool {
    (ROOT_BLKNO.0..FIRST_BLKNO.0).contains(&blkno)
}

fn is_block(blkno: u64) -> bool {
    (FIRST_BLKNO.0..default_mirror_ring(server::BLOCKS).0).contains(&blkno)
}

fn leader_paused(at: fn(u64) -> bool, seeds: Range<u64>) -> Result<(), Violation> {
    // The seed varies how many commits the next leader has made when the write lands.
    for seed in seeds {
        let mut world = server::quiet(seed, &[Fault::DiskHeldWrite]);
        for _ in 0..4 {
            run(&mut world, SECOND * 5)?;
            let writer = writing_leader(&mut world, at)?;
            world.pause(writer, SECOND * 45);
            run(&mut world, SECOND * 18)?;
        }
    }
    Ok(())
}

/// A leader is paused during a compaction and deposed. When its successor is paused it leads again,
/// without a restart.
pub const LEADER_PAUSED_COMPACTING: Script = Script {
    name: "a leader is paused during a compaction, and leads again",
    run: leader_paused_compacting,
};

fn leader_paused_compacting() -> Result<(), Violation> {
    let mut world = server::without_remote_compaction(7);
    run(&mut world, SECOND * 5)?;
    let first = leader(&world).expect("nothing has gone wrong");
    // A compaction that writes has allocated space.
    let mut before = merging(&world, first);
    world.run_until(MINUTE, |world| {
        let now = merging(world, first);
        let writes = now.merges == before.merges && now.blocks > before.blocks;
        before.merges = now.merges;
        before.blocks = if writes { before.blocks } else { now.blocks };
        writes
    })?;
    world.pause(first, SECOND * 10);
    run(&mut world, SECOND * 15)?;
    let others: Vec<HostId> = servers().filter(|server| *server != first).collect();
    others.iter().for_each(|server| world.pause(*server, SECOND * 40));
    run(&mut world, SECOND * 45)
}

fn merging(world: &World, host: HostId) -> CompactionCounters {
    let server = world.guest::<Server<'static>>(host);
    server.map_or_else(CompactionCounters::default, |server| server.counters().compaction)
}

/// The leader crashes, and one mount reconnects later than the others, but within its lease.
pub const LEADER_CRASHES: Script =
    Script { name: "a mount comes late to a new leader", run: leader_crashes };

fn leader_crashes() -> Result<(), Violation> {
    let mut world = server::quiet(3, &[]);
    for turn in 0..12 {
        run(&mut world, SECOND * 6)?;
        let Some(leader) = leader(&world) else { continue };
        let late = mounts().cycle().nth(turn).expect("there are some");
        partition(&mut world, late, server::SERVERS, SECOND * 5);
        world.crash(leader);
        run(&mut world, SECOND * 10)?;
        world.boot(leader);
    }
    Ok(())
}

/// Leaders crash with a root write in flight, which is torn.
pub const LEADER_CRASHES_AT_ROOT: Script =
    Script { name: "a leader crashes in the middle of a root", run: crashes_at_root };

fn crashes_at_root() -> Result<(), Violation> {
    let mut world = server::quiet(8, &[Fault::DiskTorn]);
    for _ in 0..12 {
        run(&mut world, SECOND * 5)?;
        let writer = writing_leader(&mut world, is_root)?;
        world.crash(writer);
        run(&mut world, SECOND * 8)?;
        world.boot(writer);
    }
    Ok(())
}

/// A leader receives requests, but its replies are lost. Then it crashes, and the mounts resend
/// requests that it has executed to its successor.
pub const ANSWERS_LOST: Script =
    Script { name: "answers are lost, and their leader crashes", run: answers_lost };

fn answers_lost() -> Result<(), Violation> {
    let mut world = server::quiet(9, &[]);
    for _ in 0..4 {
        run(&mut world, SECOND * 4)?;
        let Some(leader) = leader(&world) else { continue };
        mounts().for_each(|mount| world.block(leader, mount, SECOND * 6));
        run(&mut world, SECOND)?;
        world.crash(leader);
        run(&mut world, SECOND * 8)?;
        world.boot(leader);
    }
    Ok(())
}

/// The leader and the mounts are partitioned long enough to reconnect. The cluster then settles.
pub const CONNECTION_LOST: Script =
    Script { name: "connections are lost within a term", run: connection_lost };

fn connection_lost() -> Result<(), Violation> {
    let mut world = server::quiet(10, &[]);
    for _ in 0..3 {
        run(&mut world, SECOND * 3)?;
        mounts().for_each(|mount| partition(&mut world, mount, server::SERVERS, SECOND * 5));
        run(&mut world, SECOND * 6)?;
    }
    world.settle(MINUTE * 2)
}

/// A mount with writes in flight is paused until it is evicted.
pub const MOUNT_PAUSED: Script =
    Script { name: "a mount is paused and evicted", run: mount_paused };

fn mount_paused() -> Result<(), Violation> {
    let mut world = server::quiet(4, &[Fault::DiskHeldWrite]);
    let mount = HostId(server::SERVERS);
    run(&mut world, SECOND * 5)?;
    world.run_until(MINUTE, |world| world.disk().is_writing(mount))?;
    world.pause(mount, SECOND * 25);
    run(&mut world, SECOND * 40)
}

/// As [`MOUNT_PAUSED`], and every attempt to fence the mount fails.
pub const MOUNT_NOT_FENCED: Script =
    Script { name: "a mount is paused, and fencing it fails", run: mount_not_fenced };

fn mount_not_fenced() -> Result<(), Violation> {
    let mut world = server::quiet(4, &[Fault::DiskHeldWrite]);
    let mount = HostId(server::SERVERS);
    run(&mut world, SECOND * 5)?;
    world.run_until(MINUTE, |world| world.disk().is_writing(mount))?;
    world.pause(mount, SECOND * 25);
    for _ in 0..400 {
        run(&mut world, MILLI * 100)?;
        for server in servers() {
            world.with(server, |server: &mut Server<'_>, now| {
                if let Some(fence) = server.poll_fence(now) {
                    server.fenced(now, fence.client, false);
                }
            });
        }
    }
    Ok(())
}

/// The replies to the mounts' first greetings are lost.
pub const WELCOMES_LOST: Script = Script { name: "first welcomes are lost", run: welcomes_lost };

fn welcomes_lost() -> Result<(), Violation> {
    let (mut world, log) = server::quiet_with(5, &[], server::Compactors::Mounts);
    for _ in 0..4 {
        log.borrow_mut().greeting = None;
        world.run_until(MINUTE, |_| log.borrow().greeting.is_some())?;
        // The mount has authenticated by now; its record is not durable yet.
        let greets = log.borrow().greeting;
        for server in servers() {
            world.block(server, greets.expect("mounts come"), SECOND * 6);
        }
        run(&mut world, SECOND * 8)?;
    }
    let evictions = |host| world.guest::<Server<'static>>(host).map(|at| at.counters().evictions);
    match world.hosts().filter_map(evictions).sum::<u64>() {
        0 => Ok(()),
        _ => Err(Violation {
            at: world.now(),
            checker: "script",
            what: "a newly joined mount was evicted".to_owned(),
        }),
    }
}

/// The `register` scenario without faults.
pub const NO_FAULTS_SHARED_READS: Script = Script {
    name: "nothing goes wrong, and mounts read what others write",
    run: no_faults_shared_reads,
};

fn no_faults_shared_reads() -> Result<(), Violation> {
    run(&mut register::quiet(11), SECOND * 30)
}

/// A mount is partitioned from all servers, and other mounts change what it has cached.
pub const MOUNT_PARTITIONED: Script =
    Script { name: "a mount is partitioned and evicted", run: || mount_partitioned(SECOND * 25) };

/// A mount is partitioned for longer than its lease, and returns before it is evicted.
pub const MOUNT_PARTITIONED_BRIEFLY: Script =
    Script { name: "a mount's lease expires temporarily", run: || mount_partitioned(SECOND * 6) };

fn mount_partitioned(how_long: Duration) -> Result<(), Violation> {
    // The seed varies which cached values are read during the partition. One seed takes 12 s, so
    // the others are left to the nightly run.
    let seeds = crate::trials::trials(1).min(6);
    for seed in 6..6 + seeds {
        let mut world = register::quiet(seed);
        for turn in 0..3 {
            run(&mut world, SECOND * 10)?;
            partition(&mut world, HostId(register::SERVERS + turn), register::SERVERS, how_long);
            run(&mut world, how_long)?;
        }
        run(&mut world, SECOND * 10)?;
    }
    Ok(())
}

/// A partitioned mount is asked for cached attributes that another host has changed.
pub const READ_AFTER_LEASE: Script =
    Script { name: "a mount reads after its lease", run: read_after_lease };

fn read_after_lease() -> Result<(), Violation> {
    let mut stage = Cluster::new(&[])?;
    let file = stage.sync("file")?;
    let other = calls::open(&mut stage.world, journals::stage::OTHER, file)?;
    stage.partition(MINUTE);
    calls::change(&mut stage.world, other, 99)?;
    let call = calls::begin(&mut stage.world, file.host, Op::Getattr { ino: file.ino });
    let found = calls::outcome(&mut stage.world, file.host, call, SECOND)?;
    stage.require("the old attributes are not returned", !matches!(found, Some(Ok(_))))
}

/// A mount is partitioned and evicted while its kernel caches entries.
pub const CACHING_MOUNT_EVICTED: Script = Script {
    name: "a mount is evicted with cached entries",
    run: kernel_cache::caching_mount_evicted,
};

/// A mount leaves, and cannot invalidate its kernel's cache.
pub const CACHING_MOUNT_LEAVES: Script =
    Script { name: "a mount leaves with cached entries", run: kernel_cache::caching_mount_leaves };

/// A rename changes nothing on the volume, but the kernel moves its cached entry.
pub const RENAME_ONTO_LINK: Script =
    Script { name: "a cached entry is renamed onto its link", run: kernel_cache::rename_onto_link };

/// The mount's coherence module runs against model kernels, for a few seeds.
pub const KERNEL_CACHES: Script =
    Script { name: "hosts share what their kernels cache", run: super::coherence::first_seeds };

/// One thread asks for a file's size, while others on its host and on another truncate the file.
pub const STAT_BESIDE_RESIZE: Script =
    Script { name: "stat runs beside a truncation", run: super::coherence::sizes::first_seeds };

/// Threads read, map and open a file, while both hosts append to it and change its mode.
pub const FOLLOWED: Script =
    Script { name: "a file is followed through the page cache", run: exact_reads::followed };

/// They do so while both hosts also truncate it.
pub const RESIZED: Script =
    Script { name: "a file is resized under its readers", run: exact_reads::resized };

/// They do so while a thread of their host keeps allocating it.
pub const ALLOCATED: Script =
    Script { name: "a file is allocated under its readers", run: exact_reads::allocated };

/// They do so on a mount that cannot make calls on its own files.
pub const RESIZED_UNPRIVILEGED: Script = Script {
    name: "a file is resized under the readers of an unprivileged mount",
    run: exact_reads::unprivileged,
};

/// A thread gets no processor for seconds after a reply, while another host changes what it has.
pub const STARVED: Script =
    Script { name: "a starved thread caches nothing old", run: super::coherence::starved::run };

/// A file is opened and closed all the time, while it and its neighbour are overwritten.
pub const REOPENED: Script = Script { name: "a closed file keeps its pages", run: reopened::run };

/// A large file, and an open one that has lost its pages, take locks of their own.
pub const PAGES_SEPARATED: Script =
    Script { name: "pages leave the lock of their group", run: pages::separated };

/// A rename moves a cached entry into a directory that another host keeps changing.
pub const CACHED_ENTRY_RENAMED: Script =
    Script { name: "a cached entry is renamed", run: super::coherence::renames::run };

/// An old handle rewinds in a cached listing, which then loses its pages.
pub const CACHED_LISTING_REWOUND: Script =
    Script { name: "a cached listing is rewound", run: super::coherence::rewinds::run };

/// An invalidation waits for a thread that waits for a page.
pub const INVALIDATION_DURING_FAULT: Script = Script {
    name: "an invalidation waits for a page fault",
    run: pages::invalidation_during_fault,
};

/// A mount rejoins wherever its eviction falls in a page read.
pub const EVICTION_DURING_FAULT: Script = Script {
    name: "a mount is evicted at each step of a page fault",
    run: super::coherence::rejoin::page_faults::run,
};

/// A file is written while another host has its pages cached and reads more.
pub const MAPPED_AND_WRITTEN: Script =
    Script { name: "a file is written that is mapped elsewhere", run: pages::mapped_and_written };

/// A file is read while another host has dirty mapped pages of it and no free request slot.
pub const STORED_AND_READ: Script =
    Script { name: "a file is read that has dirty pages elsewhere", run: pages::stored_and_read };

/// A block in a host's readahead cache is written by another host, then partly zeroed locally.
pub const READAHEAD_INVALIDATED: Script =
    Script { name: "a block changes that was read ahead", run: pages::readahead_invalidated };

/// The device loses a write that its host has cached, and fails the next flush.
pub const WRITE_LOST: Script = Script { name: "a cached write is lost", run: pages::write_lost };

/// A file is written while a read of it is in flight.
pub const WRITE_DURING_READ: Script =
    Script { name: "a write meets a read", run: pages::write_during_read };

/// A mount makes a change while its previous transaction is in flight, and others keep committing.
pub const CHANGE_DURING_COMMIT: Script =
    Script { name: "a change is made during a commit", run: feeds::change_during_commit };

/// A copy of a volume in use is mounted, on the same network.
pub const COPY_MOUNTED: Script =
    Script { name: "a copy of a volume in use is mounted", run: copies::copy_mounted };

/// As [`COPY_MOUNTED`], and the copy has its own server, which no mount finds.
pub const COPY_SERVED: Script =
    Script { name: "a copy of a volume in use has a server", run: copies::copy_served };

/// A copy of a volume in use has a serverless mount, until a server starts on the copy.
pub const COPY_READ: Script =
    Script { name: "a copy of a volume in use has a snapshot mount", run: copies::copy_read };

/// A mount's device is swapped for a copy.
pub const DEVICE_EXCHANGED: Script =
    Script { name: "a mount's device is exchanged for a copy", run: copies::device_exchanged };

/// A mount's device is swapped for a copy just before the mount commits.
pub const DEVICE_EXCHANGED_IN_COMMIT: Script = Script {
    name: "a mount's device is exchanged during a commit",
    run: copies::device_exchanged_in_commit,
};

/// No faults; slow readers pin old roots while mounts write and compact.
pub const READ_WHILE_WRITTEN: Script =
    Script { name: "old roots are read during writes", run: read_while_written };

fn read_while_written() -> Result<(), Violation> {
    let (mut world, log) = readers::quiet(12);
    run(&mut world, MINUTE)?;
    match log.borrow().complete {
        0..2 => Err(Violation {
            at: world.now(),
            checker: "script",
            what: format!("too few roots were read: {:?}", log.borrow()),
        }),
        _ => Ok(()),
    }
}

fn run(world: &mut World, how_long: Duration) -> Result<(), Violation> {
    world.run_until(how_long, |_| false).map(|_| ())
}

fn servers() -> impl Iterator<Item = HostId> + Clone {
    (0..server::SERVERS).map(HostId)
}

fn mounts() -> impl Iterator<Item = HostId> + Clone {
    (server::SERVERS..server::SERVERS + server::MOUNTS).map(HostId)
}

/// Runs until a leader writes a block that matches `at`. Returns that leader.
fn writing_leader(world: &mut World, at: fn(u64) -> bool) -> Result<HostId, Violation> {
    let mut writer = None;
    world.run_until(MINUTE, |world| {
        writer = leader(world).filter(|leader| {
            world.disk().writes().any(|(host, blkno)| host == *leader && at(blkno.0))
        });
        writer.is_some()
    })?;
    Ok(writer.expect("leaders write"))
}

fn partition(world: &mut World, mount: HostId, servers: u16, how_long: Duration) {
    for server in (0..servers).map(HostId) {
        world.block(server, mount, how_long);
        world.block(mount, server, how_long);
    }
}
