//! Tests of every record and message against golden vectors and arbitrary input.

extern crate std;

use super::greeting::{
    Admission, Challenge, Greeting, Hello, MAC_BYTES, Machine, Proof, RANDOM_BYTES, Role, Welcome,
};
use super::message::{
    AT_ONCE_MAX, BadBlockEntry, COMPACT_CHANGE_MAX, COMPACT_INPUTS_MAX, COMPACT_UPPERS_MAX,
    ClientAnswer, ClientInfo, ClientInfoList, ClientList, ClientRequest, ClientStatusRecord,
    Compact, CompactReady, CompactRunRecord, CompactSpaceRecord, Compacted, Emitter, Exclusions,
    FREED_MAX, FenceConfirmation, FileLockList, FileLockRecord, FreezeReport, FreezeRequest,
    FreezeResult, HELD_LOCKS_MAX, Health, HeldLocks, HeldLocksRecord, HeldRecord, HoldersRecord,
    INOS_MAX, InoSet, Inos, LOAN_EXTENTS_MAX, Loan, LoanRequest, LockNotify, LockRecord,
    LockWaitRecord, OUTPUTS_MAX, Outcome, PartialGrant, PassRecord, Payload, Pin, PinRequest, Pool,
    PoolPart, PoolPartRecord, PoolParts, RETURNED_MAX, RUNS_MAX, RelocationRecord, RootNow,
    RunRecord, ScrubRecord, ServerAnswer, ServerRequest, Statfs, Status, Transaction,
    TransactionDone, TrimLoan, TrimRequest, USED_MAX, Verdict, WaitList,
};
use super::{
    BODY_BYTES_MAX, ErrorCode, Frame, FrameHeader, Kind, Malformed, Message, PAYLOAD_BYTES_MAX,
    Part, Party, RECORD_MAGIC, RecordHeader,
};
use crate::format::bad_data::BadRange;
use crate::format::exposure::{Evictions, ExposedRange, ExposedRanges};
use crate::format::extent::Extent;
use crate::format::file_set::FileRanges;
use crate::format::key::{Key, KeyBytes};
use crate::format::quorum::{BootId, HostId};
use crate::format::records::ManifestEntry;
use crate::format::snapshots::Era;
use crate::format::{BlockNo, ClientId, CommitNo, Field, Ino, Record, RunId, Seq, Term};
use proptest::prelude::*;
use std::collections::BTreeMap;
use std::format;
use std::string::String;
use std::vec;
use std::vec::Vec;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, FromZeros, IntoBytes};

const GOLDEN: &str = include_str!("golden/version1.hex");

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
    let digit = |byte: u8| (byte as char).to_digit(16).unwrap() as u8;
    digits.chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}

/// The vectors: a name on a line of its own, then indented lines of hex.
fn golden() -> BTreeMap<&'static str, Vec<u8>> {
    let mut vectors = BTreeMap::new();
    let mut name = "";
    for line in GOLDEN.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with(' ') {
            vectors.entry(name).or_insert_with(Vec::new).extend(unhex(line));
        } else {
            name = line;
            vectors.insert(name, Vec::new());
        }
    }
    vectors
}

fn payload<'p>(payload: &impl Payload<'p>) -> Vec<u8> {
    let mut space = vec![0xee; PAYLOAD_BYTES_MAX];
    let mut emitter = Emitter::new(&mut space);
    payload.emit(&mut emitter);
    let used = emitter.used();
    space.truncate(used);
    space
}

/// The inodes 0x400 to 0x7ff.
fn files() -> FileRanges<'static> {
    FileRanges::parse(&[0, 4, 0, 0, 0, 0, 0, 0, 0xff, 7, 0, 0, 0, 0, 0, 0]).unwrap()
}

fn key(first: u64) -> KeyBytes {
    Key { zone: 3, first, kind: 1, second: 2, third: 3, fourth: 4 }.into()
}

fn lock(kind: u8) -> LockRecord {
    LockRecord::sample(kind, key(5))
}

fn inos() -> [U64; 3] {
    [0x1234.into(), U64::MAX_VALUE, 1.into()]
}

fn extents() -> Vec<PoolPartRecord> {
    let extent = |pool, start, count| PoolPartRecord::new(PoolPart::new(pool, start, count));
    vec![
        extent(Pool::Data, 0x1000, 0x20),
        extent(Pool::Runs, 0x2000, 1),
        extent(Pool::Inodes, u64::MAX, 1),
        extent(Pool::RunIds, 7, u32::MAX),
    ]
}

fn run() -> RunRecord {
    let mut entry = ManifestEntry::new_zeroed();
    entry.run = 77.into();
    entry.blkno = 0x2000.into();
    entry.items = 1000.into();
    entry.tombstones = 10.into();
    entry.item_blocks = 7.into();
    entry.index_blocks = 1.into();
    entry.filter_blocks = 1.into();
    for (zone, ino) in [(0, 5), (2, 7)] {
        let key = |ino| Key { zone: zone + 1, first: ino, ..Key::MIN };
        entry.zones[usize::from(zone)].append(&key(ino).into());
        entry.zones[usize::from(zone)].append(&key(ino + 1).into());
    }
    RunRecord::new(&entry)
}

fn input() -> CompactRunRecord {
    CompactRunRecord::new(0x808, &ManifestEntry::read_from_prefix(run().as_bytes()).unwrap().0)
}

fn space() -> CompactSpaceRecord {
    CompactSpaceRecord::new(RunId(78), Extent::new(BlockNo(0x3000), 0x20))
}

fn file_locks() -> FileLockList<'static> {
    FileLockList::new(&[FileLockRecord::SAMPLE]).unwrap()
}

fn greeting() -> Greeting {
    Greeting {
        role: Role::Mount,
        farewell: true,
        read_only: true,
        nonce: [0xa1; 16],
        client: Some(ClientId(9)),
        term: Term::new(5, 1),
        received: 44,
        attempt: 3,
        machine: Machine { host: HostId([0xe5; 16]), boot: BootId([0xf6; 16]) },
        requests_max: 64,
    }
}

/// Encodes all vectors with the current code.
fn written() -> BTreeMap<&'static str, Vec<u8>> {
    let mut vectors = BTreeMap::new();
    let extents = extents();
    let lent = PoolParts::new(&extents).unwrap();
    let inos = inos();
    let inos = Inos::new(&inos).unwrap();
    for (name, request) in client_requests(lent, &[run()], inos) {
        vectors.insert(name, payload(&request));
    }
    for (name, answer) in server_answers(lent) {
        vectors.insert(name, payload(&answer));
    }
    let revoke = LockNotify::sample(LockRecord::REVOKE, key(5));
    let grant = LockNotify::sample(LockRecord::GRANT, key(5));
    let (root, excluded) = (grant.root.unwrap(), Exclusions(core::array::from_fn(|at| at as u64)));
    let partial = PartialGrant { lock: grant.lock, root, excluded };
    let held = [HeldRecord { name: key(1), mode: 3 }, HeldRecord { name: key(2), mode: 2 }];
    let (inputs, spaces) = ([input()], [space()]);
    let fixed = Compact::fixed(0x55, 2, true, Some(key(6)));
    let compact = Compact::new(fixed, &inputs, &inputs, &spaces).unwrap();
    for (name, request) in [
        ("request compact", ServerRequest::Compact(compact)),
        ("request filelocknotify", ServerRequest::FileLockNotify(file_locks())),
        ("request locknotify", ServerRequest::LockNotify(revoke)),
        ("request locknotify grant", ServerRequest::LockNotify(grant)),
        ("request partialgrant", ServerRequest::PartialGrant(partial)),
        ("request recover", ServerRequest::Recover(key(4))),
        ("request recall", ServerRequest::Recall),
        ("request retainedfiles", ServerRequest::RetainedFiles(files())),
        ("request inuse", ServerRequest::InUse(inos)),
    ] {
        vectors.insert(name, payload(&request));
    }
    for (name, answer) in [
        ("answer locknotify", ClientAnswer::LockNotify),
        ("answer partialgrant", ClientAnswer::PartialGrant),
        ("answer compact", ClientAnswer::Compact),
        ("answer filelocknotify", ClientAnswer::FileLockNotify),
        ("answer recover", ClientAnswer::Recover(HeldLocks::new(&held).unwrap())),
        ("answer recall", ClientAnswer::Recall(4096)),
        ("answer retainedfiles", ClientAnswer::RetainedFiles),
        ("answer inuse", ClientAnswer::InUse(InoSet(0b101))),
    ] {
        vectors.insert(name, payload(&answer));
    }
    vectors.insert("request declare", payload(&ClientRequest::Declare(files())));
    vectors.insert("answer declare", payload(&ServerAnswer::Declare));
    vectors.extend(relocation_messages());
    vectors.extend(settings_messages());
    vectors.extend(reservation_messages());
    vectors.extend(health_and_freeze());
    vectors.insert("request trim", payload(&ClientRequest::Trim(TrimRequest::SAMPLE)));
    vectors.insert("answer trim", payload(&ServerAnswer::Trim(TrimLoan::SAMPLE)));
    vectors.extend(quota_messages());
    vectors.extend(activity_messages());
    vectors.extend(trouble_messages());
    vectors.extend(health_block_messages());
    vectors.extend(snapshot_mount_messages());
    vectors.extend(space_and_write_back_messages());
    vectors.extend(version_messages());
    vectors.extend(snapshot_messages());
    vectors.extend(admin_block_messages());
    vectors.extend(waiter_messages());
    vectors.extend(greeting_records());
    vectors.extend(frames());
    vectors
}

fn relocation_messages() -> [(&'static str, Vec<u8>); 10] {
    let ranges = [ExposedRange::new(Ino(5), Ino(9), Evictions { oldest: Era(2), newest: Era(3) })];
    let exposed = ExposedRanges::parse(ranges.as_bytes()).unwrap();
    let blocks =
        RelocationRecord { ino: 5.into(), first: 256.into(), blocks: 16.into(), reserved: [0; 4] };
    let pass = PassRecord { ino_end: 10.into(), era: 2.into(), counts_only: 1, reserved: [0; 3] };
    [
        ("request declaremarked", payload(&ClientRequest::DeclareMarked(files()))),
        ("answer declaremarked", payload(&ServerAnswer::DeclareMarked)),
        ("request askrelocation", payload(&ClientRequest::AskRelocation(blocks))),
        ("answer askrelocation", payload(&ServerAnswer::AskRelocation)),
        ("request exposedfiles", payload(&ServerRequest::ExposedFiles(exposed))),
        ("answer exposedfiles", payload(&ClientAnswer::ExposedFiles)),
        ("request relocate", payload(&ServerRequest::Relocate(blocks))),
        ("answer relocate", payload(&ClientAnswer::Relocate)),
        ("request relocateall", payload(&ServerRequest::RelocateAll(pass))),
        ("answer relocateall", payload(&ClientAnswer::RelocateAll(17))),
    ]
}

fn client_requests<'p>(
    extents: PoolParts<'p>,
    runs: &'p [RunRecord],
    inos: Inos<'p>,
) -> [(&'static str, ClientRequest<'p>); 25] {
    let transaction =
        Transaction::new(12, Seq(0x99), CommitNo(0x1121), runs, extents, extents).unwrap();
    let [new, renew, end] = PinRequest::samples();
    [
        ("request lockrequest", ClientRequest::LockRequest(lock(LockRecord::RELEASE))),
        ("request orphans", ClientRequest::Orphans(inos)),
        ("request transaction", ClientRequest::Transaction(transaction)),
        ("request loan", ClientRequest::Loan(LoanRequest::sample(extents))),
        ("request root", ClientRequest::Root),
        ("request statfs", ClientRequest::Statfs),
        ("request farewell", ClientRequest::Farewell),
        ("request status", ClientRequest::Status),
        ("request compactready", ClientRequest::CompactReady(CompactReady::sample())),
        ("request compacted", ClientRequest::Compacted(Compacted::new(0x55, runs).unwrap())),
        (
            "request compacted failed",
            ClientRequest::Compacted(Compacted::failed(0x56, ErrorCode::NoSpace)),
        ),
        ("request fence", ClientRequest::Fence(FenceConfirmation::sample(None))),
        (
            "request fence watchdog",
            ClientRequest::Fence(FenceConfirmation::sample(Some([0xa7; 16]))),
        ),
        ("request clients", ClientRequest::Clients(ClientId(0x1235))),
        ("request waits", ClientRequest::Waits(0x20)),
        ("request pin", ClientRequest::Pin(new)),
        ("request pin renew", ClientRequest::Pin(renew)),
        ("request pin end", ClientRequest::Pin(end)),
        (
            "request setclientinfo",
            ClientRequest::SetClientInfo(ClientInfo { client: 0.into(), ..ClientInfo::SAMPLE }),
        ),
        ("request listclientinfo", ClientRequest::ListClientInfo(ClientId(0x1235))),
        ("request holders", ClientRequest::Holders(HoldersRecord::SAMPLE)),
        ("request filelocks", ClientRequest::FileLocks(file_locks())),
        ("request reportbadblock", ClientRequest::ReportBadBlock(BadBlockEntry::BLOCK)),
        ("request listbadblocks", ClientRequest::ListBadBlocks(0x2000)),
        ("request scrubfinished", ClientRequest::ScrubFinished(ScrubRecord::new(0x1122, 0x33, 4))),
    ]
}

fn server_answers(lent: PoolParts<'_>) -> [(&'static str, ServerAnswer<'_>); 21] {
    [
        ("answer lockrequest", ServerAnswer::LockRequest),
        ("answer orphans", ServerAnswer::Orphans(InoSet(0b010))),
        ("answer transaction", ServerAnswer::Transaction(TransactionDone::sample())),
        ("answer loan", ServerAnswer::Loan(Loan::sample(lent))),
        ("answer root", ServerAnswer::Root(RootNow::sample())),
        ("answer statfs", ServerAnswer::Statfs(Statfs::sample())),
        ("answer farewell", ServerAnswer::Farewell),
        ("answer status", ServerAnswer::Status(Status::sample())),
        ("answer compactready", ServerAnswer::CompactReady),
        ("answer compacted", ServerAnswer::Compacted),
        ("answer fence", ServerAnswer::Fence),
        (
            "answer clients",
            ServerAnswer::Clients(ClientList::new(&[ClientStatusRecord::SAMPLE]).unwrap()),
        ),
        ("answer waits", ServerAnswer::Waits(WaitList::new(&[LockWaitRecord::SAMPLE]).unwrap())),
        ("answer pin", ServerAnswer::Pin(Pin::sample())),
        ("answer setclientinfo", ServerAnswer::SetClientInfo),
        (
            "answer listclientinfo",
            ServerAnswer::ListClientInfo(ClientInfoList::new(&[ClientInfo::SAMPLE]).unwrap()),
        ),
        ("answer holders", ServerAnswer::Holders(file_locks())),
        ("answer filelocks", ServerAnswer::FileLocks(file_locks())),
        ("answer reportbadblock", ServerAnswer::ReportBadBlock(Verdict::Recoverable)),
        ("answer listbadblocks", ServerAnswer::ListBadBlocks(BadBlockEntry::SAMPLE)),
        ("answer scrubfinished", ServerAnswer::ScrubFinished),
    ]
}

fn settings_messages() -> [(&'static str, Vec<u8>); 6] {
    use super::message::ObstacleList;
    use super::message::settings_samples::{NOTICE, OBSTACLES, READINESS, SETTINGS};
    let obstacles = ObstacleList::new(OBSTACLES).unwrap();
    [
        ("request configure", payload(&ClientRequest::Configure(SETTINGS))),
        ("answer configure", payload(&ServerAnswer::Configure(obstacles))),
        ("request getsettings", payload(&ClientRequest::GetSettings)),
        ("answer getsettings", payload(&ServerAnswer::GetSettings(SETTINGS))),
        ("request settingsnotify", payload(&ServerRequest::SettingsNotify(NOTICE))),
        ("answer settingsnotify", payload(&ClientAnswer::SettingsNotify(READINESS))),
    ]
}

fn reservation_messages() -> [(&'static str, Vec<u8>); 6] {
    use super::message::{Preempt, Registered};
    let (preempt, registered) = (Preempt::sample(), Registered { is_preemptible: true });
    [
        ("request registered", payload(&ClientRequest::Registered(registered))),
        ("answer registered", payload(&ServerAnswer::Registered)),
        ("request testpreempt", payload(&ClientRequest::TestPreempt(preempt.key))),
        ("answer testpreempt", payload(&ServerAnswer::TestPreempt)),
        ("request preempt", payload(&ServerRequest::Preempt(preempt))),
        ("answer preempt", payload(&ClientAnswer::Preempt(preempt))),
    ]
}

fn health_and_freeze() -> [(&'static str, Vec<u8>); 10] {
    let freeze = FreezeRequest { token: 0x77, timeout_ms: 60_000 };
    let refused = FreezeReport::new(FreezeResult::Silent, [ClientId(5), ClientId(9)]);
    [
        ("request health", payload(&ClientRequest::Health)),
        ("answer health", payload(&ServerAnswer::Health(Health::SAMPLE))),
        ("request freeze", payload(&ClientRequest::Freeze(freeze))),
        ("answer freeze", payload(&ServerAnswer::Freeze(refused))),
        ("request thaw", payload(&ClientRequest::Thaw(0x77))),
        ("answer thaw", payload(&ServerAnswer::Thaw(FreezeResult::Done.into()))),
        ("request quiesce", payload(&ServerRequest::Quiesce(59_000))),
        ("answer quiesce", payload(&ClientAnswer::Quiesce)),
        ("request unfreeze", payload(&ServerRequest::Unfreeze)),
        ("answer unfreeze", payload(&ClientAnswer::Unfreeze)),
    ]
}

fn waiter_messages() -> [(&'static str, Vec<u8>); 8] {
    use super::message::waiter_samples::{KEY, LIST, REFUSAL};
    [
        ("request reportwaiters", payload(&ClientRequest::ReportWaiters(LIST))),
        ("answer reportwaiters", payload(&ServerAnswer::ReportWaiters(LIST))),
        ("request listwaiters", payload(&ClientRequest::ListWaiters(KEY))),
        ("answer listwaiters", payload(&ServerAnswer::ListWaiters(LIST))),
        ("request refusewaiters", payload(&ClientRequest::RefuseWaiters(REFUSAL))),
        ("answer refusewaiters", payload(&ServerAnswer::RefuseWaiters(2))),
        ("request watchwaiters", payload(&ClientRequest::WatchWaiters)),
        ("answer watchwaiters", payload(&ServerAnswer::WatchWaiters(LIST))),
    ]
}

fn snapshot_messages() -> [(&'static str, Vec<u8>); 10] {
    use super::message::{
        CreateSnapshotRecord, FreezeResult, ManifestRoot, SnapshotAction, SnapshotChange,
        SnapshotList,
    };
    let snapshot = crate::format::snapshots::tests::sample();
    let (request, records) = (CreateSnapshotRecord::new(&snapshot.spec, 2000), [snapshot.emit()]);
    let root = ManifestRoot { horizon: snapshot.era, ..ManifestRoot::sample() };
    let change = SnapshotChange { era: snapshot.era, action: SnapshotAction::Hold, time_s: 9 };
    let (list, done) = (SnapshotList::new(&records).unwrap(), FreezeResult::Done.into());
    [
        ("request createsnapshot", payload(&ClientRequest::CreateSnapshot(&request))),
        ("answer createsnapshot", payload(&ServerAnswer::CreateSnapshot(done))),
        ("request changesnapshot", payload(&ClientRequest::ChangeSnapshot(change))),
        ("answer changesnapshot", payload(&ServerAnswer::ChangeSnapshot)),
        ("request snapshotstime", payload(&ClientRequest::SnapshotsTime)),
        ("answer snapshotstime", payload(&ServerAnswer::SnapshotsTime(7))),
        ("request listsnapshots", payload(&ClientRequest::ListSnapshots(7))),
        ("answer listsnapshots", payload(&ServerAnswer::ListSnapshots(list))),
        ("request snapshotschanged", payload(&ServerRequest::SnapshotsChanged(root))),
        ("answer snapshotschanged", payload(&ClientAnswer::SnapshotsChanged)),
    ]
}

fn admin_block_messages() -> [(&'static str, Vec<u8>); 6] {
    use crate::format::snapshots::ScheduleRecord;
    let schedule = &ScheduleRecord { version: 1.into(), hourly: 24, ..Default::default() };
    [
        ("request recordbaddata", payload(&ClientRequest::RecordBadData(BadRange::SAMPLE))),
        ("answer recordbaddata", payload(&ServerAnswer::RecordBadData)),
        ("request forgetbaddata", payload(&ClientRequest::ForgetBadData(BadRange::MORE_FILES))),
        ("answer forgetbaddata", payload(&ServerAnswer::ForgetBadData)),
        ("request storeschedule", payload(&ClientRequest::StoreSchedule(schedule))),
        ("answer storeschedule", payload(&ServerAnswer::StoreSchedule(schedule))),
    ]
}

fn activity_messages() -> [(&'static str, Vec<u8>); 4] {
    use super::message::{
        Activity, ActivityQuery, ActivityRecord, AwaitedLockRecord, ExportRecord, TrafficRecord,
    };
    let query = ActivityQuery { client: 1.into(), watch_ms: 2.into(), skip: 3.into() };
    let [operations, latency_ns, bytes_read, bytes_written] = [6, 7, 8, 9].map(U64::new);
    let traffic = TrafficRecord { operations, latency_ns, bytes_read, bytes_written };
    let [period, elapsed_us, device_us, locks_us, leader_us] = [1, 2, 3, 4, 5].map(U64::new);
    let [locks, serial, ino, waits, waited_us] = [1, 10, 11, 12, 13].map(U64::new);
    let activity = Activity {
        totals: &ActivityRecord {
            period,
            elapsed_us,
            device_us,
            locks_us,
            leader_us,
            traffic,
            locks,
        },
        locks: &[AwaitedLockRecord {
            serial,
            ino,
            waits,
            waited_us,
            name: Key { zone: 3, ..Key::MIN }.into(),
        }],
        exports: &[ExportRecord { ino, traffic }],
    };
    [
        ("request getactivity", payload(&ClientRequest::GetActivity(query))),
        ("answer getactivity", payload(&ServerAnswer::GetActivity(activity))),
        ("request reportactivity", payload(&ServerRequest::ReportActivity(query))),
        ("answer reportactivity", payload(&ClientAnswer::ReportActivity(activity))),
    ]
}

fn trouble_messages() -> [(&'static str, Vec<u8>); 4] {
    use super::message::TroubleRecord;
    let trouble = &TroubleRecord {
        client: 1.into(),
        requests: 2.into(),
        request_ms: 3.into(),
        request_ino: 4.into(),
        pid: 5.into(),
        operation: TroubleRecord::name("read"),
        awaited: TroubleRecord::name("lock"),
        revocations: 6.into(),
        revocation_ms: 7.into(),
        phase: TroubleRecord::name("drain"),
        lock: Key { zone: 3, ..Key::MIN }.into(),
        refusals: 8.into(),
        refusal_ms: 9.into(),
        refusal_ino: 10.into(),
    };
    [
        ("request reporttrouble", payload(&ClientRequest::ReportTrouble(trouble))),
        ("answer reporttrouble", payload(&ServerAnswer::ReportTrouble)),
        ("request nexttrouble", payload(&ClientRequest::NextTrouble(ClientId(1)))),
        ("answer nexttrouble", payload(&ServerAnswer::NextTrouble(trouble))),
    ]
}

fn health_block_messages() -> [(&'static str, Vec<u8>); 8] {
    use crate::format::health_block::{KnownReplica, ReplicaProgress, StoredHealth};
    use crate::format::incident::{Incident, IncidentKind};
    let incident = &Incident::new(IncidentKind::LostWrite, b"web1", 2, b"why");
    let incident = &incident.with_files([crate::format::Ino(3)]);
    let replica = &KnownReplica::new("main", ReplicaProgress::Updated, 4);
    let mut stored = StoredHealth::default();
    stored.incidents.add(incident);
    stored.note_replica(replica);
    [
        ("request reportincident", payload(&ClientRequest::ReportIncident(incident))),
        ("answer reportincident", payload(&ServerAnswer::ReportIncident)),
        ("request acceptincident", payload(&ClientRequest::AcceptIncident(incident))),
        ("answer acceptincident", payload(&ServerAnswer::AcceptIncident)),
        ("request notereplica", payload(&ClientRequest::NoteReplica(replica))),
        ("answer notereplica", payload(&ServerAnswer::NoteReplica)),
        ("request getstoredhealth", payload(&ClientRequest::GetStoredHealth)),
        ("answer getstoredhealth", payload(&ServerAnswer::GetStoredHealth(&stored))),
    ]
}

fn snapshot_mount_messages() -> [(&'static str, Vec<u8>); 4] {
    let mount = super::message::SnapshotMount::new(ClientId(2), crate::format::snapshots::Era(7));
    [
        ("request mountsnapshot", payload(&ClientRequest::MountSnapshot(9))),
        ("answer mountsnapshot", payload(&ServerAnswer::MountSnapshot)),
        ("request nextsnapshotmount", payload(&ClientRequest::NextSnapshotMount(ClientId(1)))),
        ("answer nextsnapshotmount", payload(&ServerAnswer::NextSnapshotMount(mount))),
    ]
}

fn space_and_write_back_messages() -> [(&'static str, Vec<u8>); 6] {
    let blocks = crate::format::extent::Extent::new(crate::format::BlockNo(0x1000), 0x20);
    let record = super::message::UnshareRecord { blocks, blkno: 0x1003.into() };
    [
        ("request unshare", payload(&ClientRequest::Unshare(record))),
        ("answer unshare", payload(&ServerAnswer::Unshare(record))),
        ("request longblocks", payload(&ClientRequest::LongBlocks)),
        ("answer longblocks", payload(&ServerAnswer::LongBlocks(9))),
        ("request writeback", payload(&ServerRequest::WriteBack(7))),
        ("answer writeback", payload(&ClientAnswer::WriteBack)),
    ]
}

fn version_messages() -> [(&'static str, Vec<u8>); 4] {
    [
        ("request unversionedwrite", payload(&ClientRequest::UnversionedWrite)),
        ("answer unversionedwrite", payload(&ServerAnswer::UnversionedWrite)),
        ("request versionsnotify", payload(&ServerRequest::VersionsNotify(1))),
        ("answer versionsnotify", payload(&ClientAnswer::VersionsNotify)),
    ]
}

fn quota_messages() -> [(&'static str, Vec<u8>); 6] {
    let grant = super::message::ShardGrant::sample();
    [
        ("request shard", payload(&ClientRequest::Shard)),
        ("answer shard", payload(&ServerAnswer::Shard(grant))),
        ("request announcelimits", payload(&ClientRequest::AnnounceLimits(1))),
        ("answer announcelimits", payload(&ServerAnswer::AnnounceLimits(3))),
        ("request limitschanged", payload(&ServerRequest::LimitsChanged(grant.root))),
        ("answer limitschanged", payload(&ClientAnswer::LimitsChanged)),
    ]
}

fn greeting_records() -> Vec<(&'static str, Vec<u8>)> {
    let hello = Hello {
        version_min: 1.into(),
        version_max: 2.into(),
        features: 0x30.into(),
        features_required: 0x10.into(),
        fsid: 0xf51d.into(),
        random: [0xb2; RANDOM_BYTES],
        ..Hello::new(&greeting())
    };
    let challenge = Challenge {
        version: 1.into(),
        version_min: 1.into(),
        version_max: 1.into(),
        features: 0x10.into(),
        features_required: 0x10.into(),
        fsid: 0xf51d.into(),
        random: [0xc3; RANDOM_BYTES],
        ..Challenge::new(None)
    };
    let refusal = Challenge { fsid: 0xf51e.into(), ..Challenge::new(Some(ErrorCode::WrongVolume)) };
    let admission = Admission { client: ClientId(9), received: 55, fresh: true, requests_max: 32 };
    let mac = [0xd4; MAC_BYTES];
    let welcome = Welcome { mac, ..Welcome::new(Term::new(6, 0), Ok(&admission)) };
    let evicted = Welcome { mac, ..Welcome::new(Term::new(6, 0), Err(ErrorCode::Evicted)) };
    vec![
        ("greeting hello", hello.as_bytes().to_vec()),
        ("greeting challenge", challenge.as_bytes().to_vec()),
        ("greeting challenge refused", refusal.as_bytes().to_vec()),
        ("greeting proof", Proof::new(mac).as_bytes().to_vec()),
        ("greeting welcome", welcome.as_bytes().to_vec()),
        ("greeting welcome refused", evicted.as_bytes().to_vec()),
    ]
}

fn frames() -> Vec<(&'static str, Vec<u8>)> {
    let message =
        Message { seq: 17, request: 5, kind: Kind::LockRequest, part: Part::Request, payload: &[] };
    let failed = Part::Answer(Some(ErrorCode::NoSpace));
    let answer = Message { kind: Kind::Loan, part: failed, ..message };
    let frame = |message| Frame { ack: 16, message }.header().as_bytes().to_vec();
    let record =
        RecordHeader { magic: RECORD_MAGIC.into(), body_bytes: 32.into(), crc: 0xabcd.into() };
    vec![
        ("record header", record.as_bytes().to_vec()),
        ("frame idle", frame(None)),
        ("frame request", frame(Some(message))),
        ("frame failed answer", frame(Some(answer))),
    ]
}

/// Parses a vector and encodes it again.
fn rewritten(name: &str, bytes: &[u8]) -> Result<Vec<u8>, Malformed> {
    let (what, which) = name.split_once(' ').unwrap();
    let named = which.split(' ').next().unwrap();
    let kind = Kind::ALL.into_iter().find(|kind| format!("{kind:?}").to_lowercase() == named);
    Ok(match (what, kind.map(|kind| (kind, kind.sender()))) {
        ("request", Some((kind, Party::Client))) => payload(&ClientRequest::parse(kind, bytes)?),
        ("request", Some((kind, Party::Server))) => payload(&ServerRequest::parse(kind, bytes)?),
        ("answer", Some((kind, Party::Client))) => payload(&ServerAnswer::parse(kind, bytes)?),
        ("answer", Some((kind, Party::Server))) => payload(&ClientAnswer::parse(kind, bytes)?),
        ("greeting", None) => rewritten_greeting(which, bytes)?,
        ("frame", None) => Frame::parse(bytes)?.header().as_bytes().to_vec(),
        ("record", None) => super::exact::<RecordHeader>(bytes)?.as_bytes().to_vec(),
        other => panic!("{other:?}"),
    })
}

fn rewritten_greeting(which: &str, bytes: &[u8]) -> Result<Vec<u8>, Malformed> {
    Ok(match which {
        "hello" => {
            let (hello, greeting) = Hello::parse(bytes)?;
            let again = Hello {
                version_min: hello.version_min,
                version_max: hello.version_max,
                features: hello.features,
                features_required: hello.features_required,
                fsid: hello.fsid,
                random: hello.random,
                ..Hello::new(&greeting)
            };
            again.as_bytes().to_vec()
        }
        "challenge" | "challenge refused" => {
            let (challenge, error) = Challenge::parse(bytes)?;
            let Challenge { step, error: code, .. } = Challenge::new(error);
            Challenge { step, error: code, ..*challenge }.as_bytes().to_vec()
        }
        "proof" => Proof::new(Proof::parse(bytes)?.mac).as_bytes().to_vec(),
        "welcome" | "welcome refused" => {
            let (welcome, outcome) = Welcome::parse(bytes)?;
            let again = Welcome::new(welcome.term.into(), outcome.as_ref().map_err(|error| *error));
            Welcome { mac: welcome.mac, ..again }.as_bytes().to_vec()
        }
        other => panic!("{other}"),
    })
}

#[test]
fn encoding_matches_golden_vectors() {
    let (written, golden) = (written(), golden());
    let mut expected = String::new();
    for (name, bytes) in &written {
        expected += &format!("{name}\n");
        bytes.chunks(32).for_each(|line| expected += &format!("  {}\n", hex(line)));
    }
    assert!(written == golden, "golden/version1.hex must be:\n{expected}");
}

#[test]
fn golden_vectors_round_trip() {
    for (name, bytes) in golden() {
        assert_eq!(rewritten(name, &bytes), Ok(bytes), "{name}");
    }
}

/// A message's alignment in a buffer depends on the preceding messages and on the peer.
#[test]
fn parsing_is_independent_of_alignment() {
    for (name, bytes) in golden() {
        let mut words = vec![0u64; bytes.len() / 8 + 2];
        for at in 0..8 {
            let place = &mut words.as_mut_bytes()[at..at + bytes.len()];
            place.copy_from_slice(&bytes);
            assert_eq!(rewritten(name, place).as_ref(), Ok(&bytes), "{name}, {at} bytes off");
        }
    }
}

#[test]
fn wrong_payload_length_is_rejected() {
    for (name, mut bytes) in golden() {
        bytes.push(0);
        // Frame parsing does not check the payload's length.
        if !name.starts_with("frame") {
            assert_eq!(rewritten(name, &bytes), Err(Malformed::Length), "{name}");
        }
        bytes.truncate(bytes.len().saturating_sub(2));
        if !golden()[name].is_empty() {
            assert_eq!(rewritten(name, &bytes), Err(Malformed::Length), "{name}");
        }
    }
}

#[test]
fn the_largest_messages_fit() {
    let extent = extents()[0];
    let (used, freed) = (vec![extent; USED_MAX], vec![extent; FREED_MAX]);
    let (runs, lent) = (vec![run(); RUNS_MAX], vec![extent; LOAN_EXTENTS_MAX]);
    let (used, freed) = (PoolParts::new(&used).unwrap(), PoolParts::new(&freed).unwrap());
    let transaction = Transaction::new(1, Seq(1), CommitNo(1), &runs, used, freed).unwrap();
    let request = ClientRequest::Transaction(transaction);
    let bytes = payload(&request);
    assert_eq!(bytes.len(), PAYLOAD_BYTES_MAX);
    assert_eq!(bytes.len(), Kind::Transaction.request_bytes().max);
    assert_eq!(ClientRequest::parse(Kind::Transaction, &bytes), Ok(request));
    assert_eq!(BODY_BYTES_MAX, size_of::<FrameHeader>() + bytes.len());

    let lent = PoolParts::new(&lent).unwrap();
    let bytes = payload(&ServerAnswer::Loan(Loan::sample(lent)));
    assert_eq!(bytes.len(), Kind::Loan.answer_bytes().max);
    let held = |index| HeldRecord { name: key(index), mode: 1 };
    let locks: Vec<_> = (0..HELD_LOCKS_MAX as u64).map(held).collect();
    let bytes = payload(&ClientAnswer::Recover(HeldLocks::new(&locks).unwrap()));
    assert_eq!(bytes.len(), Kind::Recover.answer_bytes().max);
    let inos = [U64::new(1); INOS_MAX];
    let bytes = payload(&ServerRequest::InUse(Inos::new(&inos).unwrap()));
    assert_eq!(bytes.len(), Kind::InUse.request_bytes().max);
    assert_eq!(bytes.len(), Kind::Orphans.request_bytes().max);
    let grant = LockNotify::sample(LockRecord::GRANT, key(5));
    let bytes = payload(&ServerRequest::LockNotify(grant));
    assert_eq!(bytes.len(), Kind::LockNotify.request_bytes().max);
    let (inputs, spaces) = ([input(); COMPACT_INPUTS_MAX], [space(); COMPACT_CHANGE_MAX]);
    let spaces = &spaces[..COMPACT_CHANGE_MAX - COMPACT_INPUTS_MAX];
    let compact = Compact::new(Compact::fixed(1, 0, false, None), &inputs, &[], spaces);
    let bytes = payload(&ServerRequest::Compact(compact.unwrap()));
    assert_eq!(bytes.len(), Kind::Compact.request_bytes().max);
    let made = [run(); OUTPUTS_MAX];
    let bytes = payload(&ClientRequest::Compacted(Compacted::new(1, &made).unwrap()));
    assert_eq!(bytes.len(), Kind::Compacted.request_bytes().max);
}

#[test]
fn counts_above_their_bounds_are_refused() {
    let extent = extents()[0];
    let many = vec![extent; USED_MAX + FREED_MAX];
    let none = PoolParts::default();
    let too_many = |count| PoolParts::new(&many[..count]).unwrap();
    let transaction =
        |runs, used, freed| Transaction::new(1, Seq(1), CommitNo(1), runs, used, freed);
    let runs = vec![run(); RUNS_MAX + 1];
    assert_eq!(transaction(&runs, none, none).err(), Some(Malformed::Count));
    assert_eq!(transaction(&[], too_many(USED_MAX + 1), none).err(), Some(Malformed::Count));
    assert_eq!(transaction(&[], none, too_many(FREED_MAX + 1)).err(), Some(Malformed::Count));
    let lock = HeldRecord { name: key(0), mode: 1 };
    assert_eq!(HeldLocks::new(&[lock; HELD_LOCKS_MAX + 1]).err(), Some(Malformed::Count));
    assert_eq!(HeldLocks::new(&[lock; 2]).err(), Some(Malformed::Range));
    let inos = [U64::new(1); INOS_MAX + 1];
    assert_eq!(Inos::new(&inos).err(), Some(Malformed::Count));
    assert_eq!(Inos::new(&[]).err(), Some(Malformed::Count));

    let (inputs, spaces) = ([input(); COMPACT_UPPERS_MAX + 1], [space(); COMPACT_CHANGE_MAX]);
    let compact = |uppers: usize, lowers: usize, spaces: &[CompactSpaceRecord]| {
        let fixed = Compact::fixed(1, 1, false, None);
        Compact::new(fixed, &inputs[..uppers], &inputs[..lowers], spaces).err()
    };
    for (uppers, lowers) in [(0, 1), (COMPACT_UPPERS_MAX + 1, 0), (8, 9), (20, 5)] {
        assert_eq!(compact(uppers, lowers, &[]), Some(Malformed::Count));
    }
    assert_eq!(compact(1, 0, &spaces), Some(Malformed::Count));
    assert_eq!(compact(1, 0, &spaces[1..]), None);
    let made = [run(); OUTPUTS_MAX + 1];
    assert_eq!(Compacted::new(1, &made).err(), Some(Malformed::Count));

    let loan = LoanRequest::sample(too_many(RETURNED_MAX + 1));
    let bytes = payload(&ClientRequest::Loan(loan));
    assert_eq!(ClientRequest::parse(Kind::Loan, &bytes), Err(Malformed::Count));
}

#[test]
fn invalid_values_are_rejected() {
    let refused = |name: &str, at: usize, value: u8| {
        let mut bytes = golden()[name].clone();
        bytes[at] = value;
        rewritten(name, &bytes).expect_err(name)
    };
    // A grant without a manifest, and a revoke with one.
    assert_eq!(refused("request locknotify", 0, LockRecord::GRANT), Malformed::Length);
    assert_eq!(refused("request locknotify grant", 0, LockRecord::REVOKE), Malformed::Length);
    assert_eq!(refused("request inuse", 16, 0), Malformed::Zero);
    assert_eq!(refused("request transaction", 0, 0), Malformed::Zero);
    assert_eq!(refused("request loan", 31, 1), Malformed::Reserved);
    // A run with ID 0, beyond the maximum volume size, with nonzero reserved bytes, and with an
    // invalid zone.
    assert_eq!(refused("request transaction", 32, 0), Malformed::Value);
    assert_eq!(refused("request transaction", 32 + 15, 1), Malformed::Range);
    assert_eq!(refused("request transaction", 32 + 30, 2), Malformed::Value);
    assert_eq!(refused("request transaction", 32 + 32, 9), Malformed::Range);
    assert_eq!(refused("request transaction", 32 + 255, 1), Malformed::Reserved);
    // An empty extent, and an extent of an unknown pool.
    assert_eq!(refused("request loan", 32 + 8, 0), Malformed::Range);
    assert_eq!(refused("request loan", 32 + 12, 9), Malformed::Value);
    // An extent whose end overflows.
    assert_eq!(refused("request loan", 64 + 8, 2), Malformed::Range);
    assert_eq!(refused("request locknotify grant", 38 + 24, 0), Malformed::Value);
    assert_eq!(refused("answer recover", 2, 1), Malformed::Reserved);
    assert_eq!(refused("answer statfs", 12, 1), Malformed::Range);
    // A compaction with ID 0, an invalid level, an unknown flag, or an output extent that is empty
    // or has run ID 0. The compaction pool is not valid in a loan request.
    assert_eq!(refused("request compact", 0, 0), Malformed::Zero);
    assert_eq!(refused("request compact", 8, 99), Malformed::Value);
    assert_eq!(refused("request compact", 9, 4), Malformed::Value);
    assert_eq!(refused("request compact", 9, 1), Malformed::Reserved);
    assert_eq!(refused("request compact", 47, 1), Malformed::Reserved);
    assert_eq!(refused("request compact", 48 + 512, 0), Malformed::Zero);
    assert_eq!(refused("request compact", 48 + 512 + 16, 0), Malformed::Range);
    assert_eq!(refused("request compacted", 0, 0), Malformed::Zero);
    assert_eq!(refused("request compacted", 10, 3), Malformed::Count);
    assert_eq!(refused("request compactready", 0, AT_ONCE_MAX + 1), Malformed::Count);
    assert_eq!(refused("request loan", 32 + 12, Pool::Compaction as u8), Malformed::Value);
    // A bad block of an unknown kind, with an unknown cause or flag, and an unknown verdict.
    for (at, value) in [(16, 0), (20, 0), (20, 13), (21, 2)] {
        assert_eq!(refused("request reportbadblock", at, value), Malformed::Value);
    }
    assert_eq!(refused("answer reportbadblock", 0, 5), Malformed::Value);
    assert_eq!(refused("greeting hello", 1, 0), Malformed::Value);
    assert_eq!(refused("greeting hello", 2, 4), Malformed::Value);
    assert_eq!(refused("greeting hello", 4, 3), Malformed::Range);
    assert_eq!(refused("greeting hello", 88, 0), Malformed::Zero);
    assert_eq!(refused("greeting welcome", 0, 3), Malformed::Kind);
}

#[test]
fn inconsistent_frames_are_rejected() {
    let refused = |name: &str, at: usize, value: u8| {
        let mut bytes = golden()[name].clone();
        bytes[at] = value;
        Frame::parse(&bytes).expect_err(name)
    };
    // Sequence number 0, request ID 0, a request with an error code, an unknown kind.
    assert_eq!(refused("frame request", 0, 0), Malformed::Zero);
    assert_eq!(refused("frame request", 16, 0), Malformed::Zero);
    assert_eq!(refused("frame request", 27, 3), Malformed::Value);
    assert_eq!(refused("frame request", 24, 200), Malformed::Kind);
    assert_eq!(refused("frame request", 24, 0), Malformed::Kind);
    assert_eq!(refused("frame request", 26, 2), Malformed::Value);
    assert_eq!(refused("frame request", 28, 1), Malformed::Reserved);
    // An acknowledgement-only frame with other fields set.
    for at in [16, 24, 26, 27] {
        assert_eq!(refused("frame idle", at, 1), Malformed::Zero);
    }
    let mut long = golden()["frame idle"].clone();
    long.push(0);
    assert_eq!(Frame::parse(&long), Err(Malformed::Zero));
}

#[test]
fn error_codes_are_distinct_and_newer_ones_are_unknown() {
    for code in ErrorCode::ALL {
        assert_eq!(ErrorCode::from_wire(code.to_wire()), Some(*code));
    }
    assert_eq!(ErrorCode::from_wire(0), None);
    assert_eq!(ErrorCode::from_wire(200), Some(ErrorCode::Unknown));
}

#[test]
fn an_error_keeps_its_payload() {
    let bytes = &golden()["answer loan"];
    let with = Outcome::<ServerAnswer<'_>>::parse(Kind::Loan, Some(ErrorCode::NoSpace), bytes);
    let with = with.unwrap();
    assert_eq!(with.error(), Some(ErrorCode::NoSpace));
    assert_eq!(payload(with.answer().unwrap()), *bytes);
    let without = Outcome::<ServerAnswer<'_>>::parse(Kind::Loan, Some(ErrorCode::NoSpace), &[]);
    assert_eq!(without, Ok(Outcome::Failed(ErrorCode::NoSpace, None)));
    let missing = Outcome::<ServerAnswer<'_>>::parse(Kind::Loan, None, &[]);
    assert_eq!(missing, Err(Malformed::Length));
}

#[test]
fn fields_leave_no_gaps() {
    fn check<T: Record>() {
        let end = T::FIELDS.iter().fold(0, |offset, field: &Field| {
            assert_eq!(field.offset, offset, "{} {}", T::NAME, field.name);
            offset + field.bytes
        });
        assert_eq!(end, size_of::<T>(), "{}", T::NAME);
    }
    check::<RecordHeader>();
    check::<super::CipherHeader>();
    check::<FrameHeader>();
    check::<Hello>();
    check::<Challenge>();
    check::<Proof>();
    check::<Welcome>();
    check::<RunRecord>();
    check::<PoolPartRecord>();
    check::<LockRecord>();
    check::<HeldRecord>();
    check::<HeldLocksRecord>();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5000, ..ProptestConfig::default() })]

    /// Arbitrary bytes are either rejected or re-encoded identically: parsing stays in bounds, and
    /// every message has a single encoding.
    #[test]
    fn bytes_are_refused_or_canonical(
        which in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let golden: Vec<_> = golden().into_iter().collect();
        let (name, mut bytes) = golden[which.index(golden.len())].clone();
        for (at, value) in changes {
            if !bytes.is_empty() {
                let at = at.index(bytes.len());
                bytes[at] = value;
            }
        }
        if let Some(cut) = cut {
            bytes.truncate(cut.index(bytes.len() + 1));
        }
        // Error codes only a newer peer knows are the one exception.
        let newer = |at: usize| {
            bytes.get(at).is_some_and(|code| {
                ErrorCode::from_wire(*code) == Some(ErrorCode::Unknown)
            })
        };
        let lossy = name.starts_with("frame") && newer(27)
            || name.starts_with("request compacted") && newer(10)
            || name.starts_with("greeting challenge") && newer(1)
            || name.starts_with("greeting welcome") && bytes.get(1).is_some_and(|code| *code != 0);
        if let Ok(again) = rewritten(name, &bytes) && !lossy {
            prop_assert_eq!(&again[..], &bytes[..again.len()]);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        for kind in Kind::ALL {
            let _ = ClientRequest::parse(kind, &bytes);
            let _ = ServerRequest::parse(kind, &bytes);
            let _ = ClientAnswer::parse(kind, &bytes);
            let _ = ServerAnswer::parse(kind, &bytes);
        }
        let _ = Frame::parse(&bytes);
    }
}

#[test]
fn inode_set_is_relative_to_its_query() {
    for count in 1..=INOS_MAX {
        let inos = vec![U64::new(7); count];
        let inos = Inos::new(&inos).unwrap();
        let mut used = InoSet::default();
        used.insert(count - 1);
        let unused = inos.all().without(used);
        for n in 0..INOS_MAX + 1 {
            assert_eq!(inos.all().contains(n), n < count);
            assert_eq!(unused.contains(n), n + 1 < count);
        }
        assert_eq!(unused.union(used), inos.all());
    }
}
