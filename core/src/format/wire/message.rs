//! Requests and replies: a closed set for each direction.
//!
//! The table below declares every kind, and all code that depends on the kind is generated from it.
//! `docs/internals/format/wire-messages.md` is generated from the doc comments of the table, of the
//! modules below and of their records.
//!
//! # Exactly-once execution across failovers
//!
//! A session delivers a request once to each server, and a request that is unanswered at a failover
//! is delivered again to the next server. Requests that modify the volume therefore carry their own
//! number, [`Transaction::number`] and [`LoanRequest::number`]. Each increases by one per client,
//! and at most one request of each kind is outstanding. The commit that executes a request stores
//! its number and its complete reply in the client's record. A server answers the stored number
//! from the record without any change, executes the next number, and rejects any other with
//! [`ErrorCode::Invalid`].
//!
//! Lock messages are valid for one term ([`Kind::is_term_scoped`]) and are not delivered to the
//! next server, which asks for the held locks instead. So are compaction messages: a client
//! abandons the previous server's compactions, and sends [`Kind::CompactReady`] once none of their
//! writes is in flight. All other requests are idempotent.

mod activity;
mod bad_block;
mod bad_data;
mod client_info;
mod compact;
mod content;
mod fenced;
mod file_lock;
mod file_set;
mod freeze;
mod health;
mod health_block;
mod kind;
mod lock;
mod orphan;
mod partial_grant;
mod pin;
mod quota;
mod relocation;
mod reservation;
mod settings;
mod snapshot_mount;
mod snapshots;
mod space;
mod status;
mod trim;
mod trouble;
mod unshare;
mod waiter;

pub use activity::{
    AWAITED_LOCKS_MAX, Activity, ActivityQuery, ActivityRecord, AwaitedLockRecord,
    EXPORT_RECORDS_MAX, ExportRecord, TrafficRecord,
};
pub use bad_block::{
    BadBlockEntry, BadBlockRecord, BadBlockSummary, ScrubRecord, ScrubScope, Verdict,
};
pub use client_info::{CLIENT_INFOS_MAX, ClientInfo, ClientInfoList, Program};
pub use compact::{
    AT_ONCE_MAX, COMPACT_CHANGE_MAX, COMPACT_DROP_TOMBSTONES, COMPACT_INPUTS_MAX,
    COMPACT_LOWERS_MAX, COMPACT_TAIL, COMPACT_UPPERS_MAX, Compact, CompactReady,
    CompactReadyRecord, CompactRecord, CompactRunRecord, CompactSpaceRecord, Compacted,
    CompactedRecord, OUTPUTS_MAX,
};
pub use content::{Bytes, Emitter, Structure};
pub use fenced::{FenceConfirmation, FenceRecord};
pub use file_lock::{FILE_LOCKS_MAX, FileLockList, FileLockRecord, HoldersRecord};
pub use freeze::{FreezeRecord, FreezeReport, FreezeReportRecord, FreezeRequest, FreezeResult};
pub use health::{EvictionCause, Health, HealthRecord, RecentEviction};
pub use kind::{Party, Window};
pub use lock::{HELD_LOCKS_MAX, HeldLocks, HeldLocksRecord, HeldRecord, LockNotify, LockRecord};
pub use orphan::{INOS_MAX, InoSet, Inos};
pub use partial_grant::{Exclusions, PartialGrant};
pub use pin::{Pin, PinRecord, PinRequest, PinRequestRecord};
pub use quota::{ShardGrant, ShardRecord};
pub use relocation::{
    Evictions, ExposedRange, ExposedRanges, PassRecord, RELOCATION_BLOCKS_MAX, RelocationRecord,
};
pub use reservation::{Preempt, PreemptRecord, Registered, RegisteredRecord, ReservationKey};
#[cfg(test)]
pub(super) use settings::samples as settings_samples;
pub use settings::{
    NodeId, OBSTACLES_MAX, Obstacle, ObstacleList, ObstacleRecord, Readiness, ReadinessRecord,
    Reason, SettingsNotice, SettingsNoticeRecord,
};
pub use snapshot_mount::SnapshotMount;
pub use snapshots::{
    CreateSnapshotRecord, SNAPSHOT_LIST_MAX, Schedule, SnapshotAction, SnapshotChange,
    SnapshotChangeRecord, SnapshotList,
};
pub use space::{
    FREED_MAX, LOAN_EXTENTS_MAX, Loan, LoanPurpose, LoanRecord, LoanRequest, LoanRequestRecord,
    ManifestRoot, Pool, PoolPart, PoolPartRecord, PoolParts, RETURNED_MAX, RUNS_MAX, RootNow,
    RootNowRecord, RootRecord, RunRecord, Transaction, TransactionDone, TransactionDoneRecord,
    TransactionRecord, USED_MAX,
};
pub use status::{
    ClientLifecycle, ClientList, ClientStatusRecord, LIST_RECORDS_MAX, LockWaitRecord, Statfs,
    StatfsRecord, Status, StatusRecord, WaitList,
};
pub use trim::{TRIM_EXTENTS_MAX, TrimLoan, TrimLoanRecord, TrimRequest, TrimRequestRecord};
pub use trouble::TroubleRecord;
pub use unshare::UnshareRecord;
#[cfg(test)]
pub(super) use waiter::samples as waiter_samples;
pub use waiter::{
    Refusal, RefusalRecord, WAITERS_MAX, WaitKind, WaiterKey, WaiterList, WaiterRecord,
};

use super::{ErrorCode, Malformed};
use crate::format::ClientId;
use crate::format::bad_block::BadBlock;
use crate::format::bad_data::BadRange;
use crate::format::features::{
    INCOMPAT_OVERWRITE_CHECKSUMS, INCOMPAT_SNAPSHOT_HOLDS, INCOMPAT_SNAPSHOTS,
};
use crate::format::file_set::FileRanges;
use crate::format::health_block::{KnownReplica, StoredHealth};
use crate::format::incident::Incident;
use crate::format::key::KeyBytes;
use crate::format::settings::Settings;
use content::Content;
use kind::{ONE, Properties, SHARED, messages};

// Name = number, properties and preconditions, (request) -> (reply): see `kind`.
messages! {
    /// A request from a client.
    ClientRequest,
    /// A reply from the server.
    ServerAnswer, sent by Client {
        /// Requests, releases or downgrades a lock.
        ///
        /// * Request: a `LockRecord`.
        /// * Reply: nothing, immediately.
        LockRequest = 1, SHARED.term_scoped().mounted(), (lock: LockRecord) -> ();
        /// Asks which of some orphans no client uses.
        ///
        /// * Request: 1 to 64 inode numbers of 8 bytes.
        /// * Reply: 8 bytes, in which bit n is set if no client uses the n-th inode.
        Orphans = 2, ONE.mounted(), (inos: Inos<'p>) -> (unused: InoSet);
        /// Records what a client transaction wrote.
        ///
        /// * Request: a `TransactionRecord`, its `RunRecord`s, then the `PoolPartRecord`s of the
        ///   used extents and those of the freed extents.
        /// * Reply: a `TransactionDoneRecord`, once the transaction is durable.
        Transaction = 3, ONE.mounted(), (transaction: Transaction<'p>) -> (done: TransactionDone);
        /// Requests space and numbers, and returns unused ones.
        ///
        /// * Request: a `LoanRequestRecord`, then the returned `PoolPartRecord`s.
        /// * Reply: a `LoanRecord`, then the lent `PoolPartRecord`s, once the loan is durable.
        Loan = 4, ONE.mounted(), (loan: LoanRequest<'p>) -> (loan: Loan<'p>);
        /// Requests the current manifest root.
        ///
        /// * Reply: a `RootNowRecord`.
        Root = 5, SHARED, () -> (root: RootNow);
        /// Requests the volume's space usage.
        ///
        /// * Reply: a `StatfsRecord`, then the blocks that clones save and those that snapshots
        ///   hold, 8 bytes each. Zeros at the end are left out.
        Statfs = 6, SHARED.for_admin(), () -> (statfs: Statfs);
        /// Ends the session: the client leaves the volume.
        ///
        /// * Reply: nothing, once all the client's resources are durably reclaimed. A quorum block
        ///   with the flag `VACANT` can replace the reply.
        Farewell = 7, ONE.and_last(), () -> ();
        /// Requests the leader's status.
        ///
        /// * Reply: a `StatusRecord`.
        Status = 8, SHARED.for_admin(), () -> (status: Status);
        /// Reports that no earlier compaction is running, and how many the client accepts.
        ///
        /// * Request: a `CompactReadyRecord`.
        /// * Reply: nothing, once the loans of earlier compactions are reclaimed.
        CompactReady = 9, ONE.term_scoped().mounted(), (ready: CompactReady) -> ();
        /// Reports the result of a compaction.
        ///
        /// * Request: a `CompactedRecord`, then its `RunRecord`s.
        /// * Reply: nothing, once the result is recorded.
        /// * Errors: `Busy` if the client must resend it.
        Compacted = 10, ONE.term_scoped().mounted(), (compacted: Compacted<'p>) -> ();
        /// Confirms that a client is fenced.
        ///
        /// * Request: a `FenceRecord`.
        /// * Reply: nothing, once the end of all waits for that client is durable.
        /// * Errors: `NotFound` if there is no such client; `Busy` if it is connected; `Io` if it
        ///   is now fenced, but its journal cannot be read.
        Fence = 11, ONE.for_admin(), (fenced: FenceConfirmation) -> ();
        /// Lists the status of clients.
        ///
        /// * Request: the first client ID.
        /// * Reply: up to 16 `ClientStatusRecord`s, by ID. An empty list is the end.
        Clients = 12, ONE.for_admin(), (from: ClientId) -> (clients: ClientList<'p>);
        /// Lists waiting lock requests.
        ///
        /// * Request: the number of requests to skip.
        /// * Reply: up to 16 `LockWaitRecord`s. An empty list is the end.
        Waits = 13, ONE.for_admin(), (skip: u64) -> (waits: WaitList<'p>);
        /// Creates, renews or releases a pin.
        ///
        /// * Request: a `PinRequestRecord`.
        /// * Reply: a `PinRecord`. A new pin is issued once a root that it can be used for is
        ///   durable.
        /// * Errors: `NotFound` if there is no such pin; `NoSpace` if space is short; `Invalid` if
        ///   the request names another root; `Busy` if the pin was lost before it was issued;
        ///   `TooMany` if there are too many pins.
        Pin = 14, ONE.term_scoped().for_admin(), (request: PinRequest) -> (pin: Pin);
        /// Sends the client's information for status reports.
        ///
        /// * Request: the sender's `ClientInfo`.
        /// * Reply: nothing, immediately.
        SetClientInfo = 15, ONE.term_scoped(),
            (info: ClientInfo) -> ();
        /// Lists client information.
        ///
        /// * Request: the first client ID.
        /// * Reply: up to 16 `ClientInfo`s, by ID, without the clients that sent none. An empty
        ///   list is the end.
        ListClientInfo = 16, ONE.for_admin(),
            (from: ClientId) -> (infos: ClientInfoList<'p>);
        /// Requests, reports and releases flock(2) and fcntl(2) locks.
        ///
        /// * Request: up to 32 `FileLockRecord`s.
        /// * Reply: as many `FileLockRecord`s, immediately. Each answers the record at the same
        ///   index.
        FileLocks = 17, ONE.term_scoped().mounted(),
            (requests: FileLockList<'p>) -> (replies: FileLockList<'p>);
        /// Lists the holders and waiters of a file's flock(2) and fcntl(2) locks.
        ///
        /// * Request: a `HoldersRecord`.
        /// * Reply: up to 32 `FileLockRecord`s, immediately.
        Holders = 18, ONE.for_admin(),
            (query: HoldersRecord) -> (holders: FileLockList<'p>);
        /// Changes the settings.
        ///
        /// * Request: the wanted `SettingsRecord`, with the sequence number of the settings that it
        ///   replaces.
        /// * Reply: nothing, once the change is durable; or up to 8 `ObstacleRecord`s for the nodes
        ///   that prevent it.
        /// * Errors: `Io` if the spare super block was not written; `Invalid` if the change is
        ///   invalid; `Busy` if another is in progress; `Stale` if the settings have changed;
        ///   `BadFeature` if a feature is unsupported.
        Configure = 19, ONE.term_scoped().for_admin(),
            (wanted: Settings) -> (obstacles: ObstacleList<'p>);
        /// Reports a block that is corrupt or unreadable.
        ///
        /// * Request: a `BadBlockRecord`.
        /// * Reply: the verdict, once the leader has checked the block.
        /// * Errors: `Invalid` if the address is invalid; `Busy` if the client must resend it
        ///   later; `TooMany` if the list is full.
        ReportBadBlock = 20, ONE.term_scoped().for_admin(),
            (bad: BadBlock) -> (verdict: Verdict);
        /// Requests the first listed bad block at or after an address.
        ///
        /// * Request: the address.
        /// * Reply: a `BadBlockSummary`, then the block's `BadBlockRecord` if there is one.
        ListBadBlocks = 21, SHARED.for_admin(),
            (from: u64) -> (entry: BadBlockEntry);
        /// Reports that a scrub has read all metadata and reported all bad blocks, or that it has
        /// verified all file data.
        ///
        /// * Request: a `ScrubRecord`.
        /// * Reply: nothing, once the findings are durable, and the leader has tried to store the
        ///   time.
        /// * Errors: if there are findings, as for [`Kind::ReportIncident`].
        ScrubFinished = 22, SHARED.term_scoped().for_admin(),
            (scrub: ScrubRecord) -> ();
        /// Requests the confirmed settings.
        ///
        /// * Reply: a `SettingsRecord`.
        GetSettings = 23, SHARED.for_admin(), () -> (settings: Settings);
        /// Replaces the client's declaration of the files that it writes. Sent only after a
        /// [`Kind::RetainedFiles`].
        ///
        /// * Request: up to 32 `FileRange`s.
        /// * Reply: nothing, once the declaration is durable.
        Declare = 24, ONE.mounted(), (files: FileRanges<'p>) -> ();
        /// Reports that the client's host has registered. Sent only once reservations were turned
        /// on.
        ///
        /// * Request: a `RegisteredRecord`.
        /// * Reply: nothing, once a commit has confirmed that the client is not evicted.
        Registered = 27, ONE.mounted(), (registered: Registered) -> ();
        /// Asks for a preempt of the sender's own host, as a test.
        ///
        /// * Request: the reservation key of that host.
        /// * Reply: nothing, immediately.
        /// * Errors: `NotFound` if no other host has a mount; `Invalid` if reservations are not on.
        TestPreempt = 28, ONE.term_scoped().for_admin(), (key: ReservationKey) -> ();
        /// Requests what the leader knows about evictions, its link and a freeze.
        ///
        /// * Reply: a `HealthRecord`.
        Health = 29, SHARED.for_admin(), () -> (health: Health);
        /// Freezes the volume.
        ///
        /// * Request: a `FreezeRecord`.
        /// * Reply: a `FreezeReportRecord`, once no node writes.
        Freeze = 30, ONE.term_scoped().for_admin(),
            (request: FreezeRequest) -> (report: FreezeReport);
        /// Ends a freeze.
        ///
        /// * Request: the token of the freeze, or 0 for the last freeze. With 0, the request
        ///   succeeds only if it ends that freeze.
        /// * Reply: a `FreezeReportRecord`, once it is known whether the freeze has held.
        /// * Errors: `Busy` if another thaw is in progress.
        Thaw = 31, ONE.term_scoped().for_admin(),
            (token: u64) -> (report: FreezeReport);
        /// Requests the client's shard of the usage counters. Sent only on a volume with the
        /// feature `quotas` or `archive`.
        ///
        /// * Reply: a `ShardRecord`, once the assignment is durable.
        Shard = 33, ONE.mounted(),
            () -> (grant: ShardGrant);
        /// Announces committed changes of quota limits, or the need for current counters.
        ///
        /// * Request: 1 to announce, or 0 only to ask for the reply.
        /// * Reply: the number of clients that have yet to acknowledge the announcement.
        AnnounceLimits = 34, ONE.mounted(), (is_new: u64) -> (waiting: u64);
        /// Returns the extents that the client has discarded, and borrows the next.
        ///
        /// * Request: a `TrimRequestRecord`.
        /// * Reply: a `TrimLoanRecord`, then up to 24 `Extent`s, once the loan is durable.
        Trim = 35, ONE.term_scoped().mounted(),
            (request: TrimRequest) -> (loan: TrimLoan<'p>);
        /// Reports the client's waiters for offline data that are new, due for renewal, or have
        /// ended.
        ///
        /// * Request: up to 64 `WaiterRecord`s.
        /// * Reply: the `WaiterRecord`s of those that were refused, each with its error.
        ReportWaiters = 40, ONE.term_scoped().mounted(),
            (report: WaiterList<'p>) -> (refused: WaiterList<'p>);
        /// Lists the waiters of all clients.
        ///
        /// * Request: the first `WaiterRecord`, without time, error and flags.
        /// * Reply: up to 64 `WaiterRecord`s, by inode, block, kind and client. A list that is not
        ///   full is the end.
        ListWaiters = 41, ONE, (from: WaiterKey) -> (waiters: WaiterList<'p>);
        /// Makes waiters fail.
        ///
        /// * Request: a `RefusalRecord`.
        /// * Reply: the number of waiters that the request has marked.
        RefuseWaiters = 42, ONE, (refusal: Refusal) -> (count: u64);
        /// Waits for the next event that concerns waiters.
        ///
        /// * Reply: up to 64 `WaiterRecord`s of the client, for files that were staged.
        WatchWaiters = 43, ONE.term_scoped().mounted(),
            () -> (staged: WaiterList<'p>);
        /// Fetches a mount's activity.
        ///
        /// * Request: an `ActivityQuery`.
        /// * Reply: the mount's reply to [`Kind::ReportActivity`], if and when it comes: an
        ///   `ActivityRecord` with its `TrafficRecord`, `AwaitedLockRecord`s and `ExportRecord`s.
        /// * Errors: `NotFound` unless the client is mounted and connected; `Busy` if it has yet
        ///   to answer another query.
        GetActivity = 44, ONE.term_scoped().for_admin(),
            (query: ActivityQuery) -> (activity: Activity<'p>);
        /// Creates a snapshot. A request with the name and the token of a ready one succeeds.
        ///
        /// * Request: a `CreateSnapshotRecord`.
        /// * Reply: a `FreezeReportRecord`, once the snapshot is ready or its freeze has failed.
        /// * Errors: `Exists` if the name is taken; `Busy` if the request must be repeated later;
        ///   `TooMany` at a limit; `NoSpace`; `Invalid` if the name or a view is invalid.
        CreateSnapshot = 45,
            ONE.term_scoped().for_admin().on_volume(INCOMPAT_SNAPSHOTS),
            (request: &'p CreateSnapshotRecord) -> (report: FreezeReport);
        /// Lists snapshots.
        ///
        /// * Request: the first era.
        /// * Reply: up to 4 records of snapshots as on the disk, by era. A list that is not full is
        ///   the end.
        /// * Errors: `Busy` if the request must be repeated later; `Io` or `Corrupt` if the records
        ///   cannot be read.
        ListSnapshots = 47, ONE.term_scoped().for_admin(),
            (from: u64) -> (snapshots: SnapshotList<'p>);
        /// Adds a range to the list of bad data. An unreadable range is added from the first block
        /// on that the leader cannot read either, if there is one among its first 512.
        ///
        /// * Request: a `BadRangeRecord`.
        /// * Reply: nothing, once the list is durable.
        /// * Errors: `Invalid` if the range is outside the volume; `Busy` if the request must be
        ///   repeated later; `Io` if the list cannot be read or written.
        RecordBadData = 48, ONE.term_scoped().for_admin(),
            (range: BadRange) -> ();
        /// Removes exactly this entry from the list of bad data, if it is there.
        ///
        /// * Request: a `BadRangeRecord`.
        /// * Reply: nothing, once the list is durable.
        /// * Errors: `Busy` if the request must be repeated later; `Io` if the list cannot be read
        ///   or written.
        ForgetBadData = 49, ONE.term_scoped().for_admin(),
            (range: BadRange) -> ();
        /// Replaces the client's report of its trouble, which the leader keeps for 10 s.
        ///
        /// * Request: a `TroubleRecord`.
        /// * Reply: nothing.
        ReportTrouble = 52, ONE.term_scoped(),
            (trouble: &'p TroubleRecord) -> ();
        /// Fetches the next report of trouble.
        ///
        /// * Request: the first client ID.
        /// * Reply: a `TroubleRecord`, which is all zeros at the end.
        NextTrouble = 53, ONE.term_scoped().for_admin(),
            (from: ClientId) -> (trouble: &'p TroubleRecord);
        /// Places or releases a hold on a snapshot, or deletes it. A deleted snapshot is listed
        /// until its blocks are freed. The number 46 is not used again.
        ///
        /// * Request: a `SnapshotChangeRecord`.
        /// * Reply: nothing, once that is durable. After a deletion the leader also waits, for at
        ///   most 5 s, until no connected mount shows the snapshot.
        /// * Errors: `NotFound` if it is not listed; `Busy` if the request must be repeated later;
        ///   `InUse` if it has a hold or is mounted; `BadFeature` for a hold without
        ///   `snapshot-holds`.
        ChangeSnapshot = 54, ONE.term_scoped().for_admin(),
            (change: SnapshotChange) -> ();
        /// Replaces the schedule of the snapshots, if it has the version that the request names.
        ///
        /// * Request: a `ScheduleRecord`, as on the disk.
        /// * Reply: the record that is stored, once it is durable.
        /// * Errors: `Busy` if the request must be repeated later; `Io` if the admin block cannot
        ///   be read or written.
        StoreSchedule = 55, ONE.term_scoped().for_admin(),
            (wanted: Schedule<'p>) -> (stored: Schedule<'p>);
        /// Fetches the time of `.snapshots`, which rises with each change of the ready snapshots.
        ///
        /// * Request: nothing.
        /// * Reply: nanoseconds since 1970.
        /// * Errors: as for [`Kind::ListSnapshots`].
        SnapshotsTime = 56, ONE.term_scoped(),
            () -> (time_ns: u64);
        /// Holds a snapshot until the client has left or is evicted.
        ///
        /// * Request: an inode number of one of its views.
        /// * Reply: nothing, once the client's record has its era.
        /// * Errors: `NotFound` if it is not ready; `Busy` if the request must be repeated later.
        MountSnapshot = 57, ONE.term_scoped().mounted().on_volume(INCOMPAT_SNAPSHOT_HOLDS),
            (ino: u64) -> ();
        /// Fetches the next client that holds a snapshot.
        ///
        /// * Request: the first client ID.
        /// * Reply: a `SnapshotMount`, which is all zeros at the end.
        NextSnapshotMount = 58, ONE.term_scoped().for_admin(),
            (from: ClientId) -> (mount: SnapshotMount);
        /// Asks which blocks of a cloned extent have one reference, and removes their record.
        ///
        /// * Request: an `UnshareRecord` with the extent, and a block of it.
        /// * Reply: an `UnshareRecord` with such blocks around that one, once the removal is
        ///   durable. It has none if that block is shared.
        Unshare = 59, ONE.term_scoped().mounted(),
            (cloned: UnshareRecord) -> (unshared: UnshareRecord);
        /// Asks how much space is free in extents of at least 32 blocks.
        ///
        /// * Request: nothing.
        /// * Reply: the blocks, or 2^64 - 1 if they have not been scarce in this term.
        LongBlocks = 60, ONE.term_scoped().for_admin(),
            () -> (blocks: u64);
        /// Reports a write that may have changed a file's data but not its version. It precedes the
        /// release of that file's lock.
        ///
        /// * Reply: nothing, immediately.
        UnversionedWrite = 61, SHARED.term_scoped(), () -> ();
        /// Adds incidents to the health block.
        ///
        /// * Request: an `Incident`, as on the disk.
        /// * Reply: nothing, once the health block is durable.
        /// * Errors: `Busy` if the request must be repeated later; `Io` if the health block cannot
        ///   be read or written.
        ReportIncident = 62, ONE.term_scoped().for_admin(),
            (incident: &'p Incident) -> ();
        /// Removes exactly this entry from the health block, if it is there. For lost metadata, the
        /// leader also takes the lost blocks off its list.
        ///
        /// * Request: an `Incident`.
        /// * Reply and errors: as for [`Kind::ReportIncident`].
        AcceptIncident = 63, ONE.term_scoped().for_admin(),
            (incident: &'p Incident) -> ();
        /// Notes that an update of a replica has begun or succeeded, what it reports, or that it
        /// is retired.
        ///
        /// * Request: a `KnownReplica`, as on the disk.
        /// * Reply and errors: as for [`Kind::ReportIncident`]; `TooMany` if there is no room.
        NoteReplica = 64, ONE.term_scoped().for_admin(),
            (replica: &'p KnownReplica) -> ();
        /// Fetches the health block's contents, including those that are not durable yet.
        ///
        /// * Reply: a `StoredHealth`, as on the disk.
        /// * Errors: `Busy` while the leader loads it; `Io` if it cannot be read.
        GetStoredHealth = 65, ONE.term_scoped().for_admin(),
            () -> (stored: &'p StoredHealth);
        /// As [`Kind::Declare`], from a client that marks every overwrite in place, and has no
        /// other one in flight.
        ///
        /// * Request: up to 32 `FileRange`s.
        /// * Reply: nothing, once the declaration is durable.
        DeclareMarked = 66, ONE.mounted().on_volume(INCOMPAT_OVERWRITE_CHECKSUMS),
            (files: FileRanges<'p>) -> ();
        /// Asks for a [`Kind::Relocate`] on another mount, because this one is read-only.
        ///
        /// * Request: a `RelocationRecord`.
        /// * Reply: nothing, once that mount has answered.
        /// * Errors: `NotFound` if no mount can write; `Io` if a block cannot be copied; `NoSpace`;
        ///   `Busy` if the request must be repeated later.
        AskRelocation = 67, ONE.term_scoped().mounted(), (blocks: RelocationRecord) -> ();
    }

    /// A request from the server.
    ServerRequest,
    /// A reply from a client.
    ClientAnswer, sent by Server {
        /// Grants, revokes, downgrades or refuses a lock.
        ///
        /// * Request: a `LockRecord`. In a grant, a `RootRecord` follows.
        /// * Reply: nothing, immediately.
        LockNotify = 129, SHARED.term_scoped(), (notice: LockNotify) -> ();
        /// Asks which locks a client holds.
        ///
        /// * Request: the first lock name, as a `KeyBytes`.
        /// * Reply: a `HeldLocksRecord`, then up to 128 `HeldRecord`s in order. An empty list is
        ///   the end.
        Recover = 130, ONE.term_scoped(), (from: KeyBytes) -> (held: HeldLocks<'p>);
        /// Asks for unused loans back.
        ///
        /// * Reply: the number of blocks that the next loan request will return.
        Recall = 131, ONE.term_scoped(), () -> (blocks: u64);
        /// Asks which of some orphans a client uses.
        ///
        /// * Request: 1 to 64 inode numbers of 8 bytes.
        /// * Reply: 8 bytes, in which bit n is set if the client uses the n-th inode.
        InUse = 132, ONE.term_scoped(), (inos: Inos<'p>) -> (used: InoSet);
        /// Delivers the results of file lock requests that had to wait, and recalls delegations.
        /// Sent only to clients that have sent a [`Kind::FileLocks`].
        ///
        /// * Request: up to 32 `FileLockRecord`s.
        /// * Reply: nothing, immediately.
        FileLockNotify = 133, ONE.term_scoped(), (notices: FileLockList<'p>) -> ();
        /// Announces the confirmed settings, and any that are proposed. Sent for each proposal and
        /// its end, and after each welcome once the settings have changed.
        ///
        /// * Request: a `SettingsNoticeRecord`.
        /// * Reply: a `ReadinessRecord`.
        SettingsNotify = 134, ONE.term_scoped(),
            (notice: SettingsNotice) -> (readiness: Readiness);
        /// Asks the client to preempt a host.
        ///
        /// * Request: a `PreemptRecord`.
        /// * Reply: the same `PreemptRecord`, once a preempt proves those nodes fenced.
        /// * Errors: `Io` if there is no proof; `Busy` if the client cannot preempt now.
        Preempt = 135, ONE.term_scoped(), (preempt: Preempt) -> (proof: Preempt);
        /// Replaces the set of files that evicted clients may still write. Sent only on a volume
        /// with the feature `declarations`: in each term and after each change, before further lock
        /// messages.
        ///
        /// * Request: up to 32 `FileRange`s.
        /// * Reply: nothing, immediately.
        RetainedFiles = 136, ONE.term_scoped(), (files: FileRanges<'p>) -> ();
        /// Asks the client to commit everything and write nothing.
        ///
        /// * Request: the milliseconds after which the client resumes by itself.
        /// * Reply: nothing, once the client has committed everything and writes nothing.
        /// * Errors: `Busy` if the freeze ended first; `Stopping` if the client's farewell follows.
        Quiesce = 138, ONE.term_scoped(), (ms: u64) -> ();
        /// Lets the client write again.
        ///
        /// * Reply: nothing, immediately.
        /// * Errors: `Stale` unless the client has been frozen ever since it answered
        ///   [`Kind::Quiesce`].
        Unfreeze = 139, ONE.term_scoped(), () -> ();
        /// Delivers a manifest with new quota limits. Sent only to clients that have a shard.
        ///
        /// * Request: a `RootRecord`.
        /// * Reply: nothing, once the client's counters are committed, or after 2 s.
        LimitsChanged = 140, ONE.term_scoped(), (root: ManifestRoot) -> ();
        /// Asks for the client's activity.
        ///
        /// * Request: an `ActivityQuery`.
        /// * Reply: an `ActivityRecord` with its `TrafficRecord`, up to 16 `AwaitedLockRecord`s,
        ///   then up to 8 `ExportRecord`s, by inode. A list of exports that is not full is the end.
        ReportActivity = 141, ONE.term_scoped(),
            (query: ActivityQuery) -> (activity: Activity<'p>);
        /// Delivers a new horizon, and makes the client forget the list of snapshots.
        ///
        /// * Request: a `RootRecord`.
        /// * Reply: nothing, once the client's reads of snapshots have ended, and its additions of
        ///   references are committed.
        SnapshotsChanged = 142, ONE.term_scoped(), (root: ManifestRoot) -> ();
        /// Asks the client to write back its mapped pages. `Quiesce` or `Unfreeze` follows.
        ///
        /// * Request: the milliseconds after which pages can become dirty again.
        /// * Reply: nothing, once no page can be dirty.
        /// * Errors: as for `Quiesce`.
        WriteBack = 143, ONE.term_scoped(), (ms: u64) -> ();
        /// Says that files whose locks the client lacks may have new data under their old version.
        /// It follows each greeting, and precedes the grants of such locks.
        ///
        /// * Request: 1 if every further such change will be announced too, otherwise 0.
        /// * Reply: nothing, immediately.
        VersionsNotify = 145, SHARED.term_scoped(),
            (are_reliable: u64) -> ();
        /// Requests a compaction. [`Kind::Compacted`] reports the result.
        ///
        /// * Request: a `CompactRecord`, the `CompactRunRecord`s of the upper runs and of the lower
        ///   runs, then the `CompactSpaceRecord`s.
        /// * Reply: nothing, immediately: the compaction has started. After an error it never
        ///   starts.
        Compact = 144, ONE.term_scoped(), (compact: Compact<'p>) -> ();
        /// Grants the lock of an inode group without some of its inodes.
        ///
        /// * Request: the grant's `LockRecord`, a `RootRecord`, and 128 bytes in which bit n is set
        ///   if the grant excludes the group's n-th inode.
        /// * Reply: nothing, immediately.
        PartialGrant = 150, ONE.term_scoped(), (grant: PartialGrant) -> ();
        /// Replaces the set of files that may have exposed blocks. Sent only on a volume with the
        /// feature `overwrite-checksums`, whenever [`Kind::RetainedFiles`] is.
        ///
        /// * Request: up to 32 `ExposedRange`s.
        /// * Reply: nothing, immediately.
        ExposedFiles = 151, ONE.term_scoped(), (files: ExposedRanges<'p>) -> ();
        /// Asks the client to relocate some blocks of a file.
        ///
        /// * Request: a `RelocationRecord`.
        /// * Reply: nothing, once it is durable that none of them is exposed.
        /// * Errors: `Io` if a block cannot be copied; `NoSpace`; `Busy` if the client cannot now.
        Relocate = 152, ONE.term_scoped(), (blocks: RelocationRecord) -> ();
        /// Asks the client to count, or to relocate, all exposed blocks that are written.
        ///
        /// * Request: a `PassRecord`.
        /// * Reply: the number of those blocks, once their relocation is durable.
        /// * Errors: as for [`Kind::Relocate`].
        RelocateAll = 153, ONE.term_scoped(), (pass: PassRecord) -> (blocks: u64);
    }
}

/// The requests or the replies of one party: a kind and its parsed payload.
pub trait Payload<'p>: Sized {
    /// The kind of the request, or of the request that is answered.
    fn kind(&self) -> Kind;

    /// Parses a payload of this kind, whose length must match its contents exactly.
    fn parse(kind: Kind, payload: &'p [u8]) -> Result<Self, Malformed>;

    /// Encodes the payload within the size bound of its kind.
    fn emit(&self, to: &mut Emitter<'_>);
}

/// A party and its message types.
pub trait Side {
    /// The party.
    const PARTY: Party;
    /// The other party.
    type Peer: Side;
    /// The party's requests.
    type Request<'p>: Payload<'p>;
    /// The party's replies to its peer's requests.
    type Answer<'p>: Payload<'p>;
}

/// The client end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {}

/// The server end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {}

impl Side for Client {
    const PARTY: Party = Party::Client;
    type Peer = Server;
    type Request<'p> = ClientRequest<'p>;
    type Answer<'p> = ClientAnswer<'p>;
}

impl Side for Server {
    const PARTY: Party = Party::Server;
    type Peer = Client;
    type Request<'p> = ServerRequest<'p>;
    type Answer<'p> = ServerAnswer<'p>;
}

/// The result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<A> {
    /// Success, with the reply.
    Done(A),
    /// Failure, with the reply if one was sent.
    Failed(ErrorCode, Option<A>),
}

impl<'p, A: Payload<'p>> Outcome<A> {
    /// Parses a reply. An error reply has its normal payload or none.
    pub fn parse(
        kind: Kind,
        error: Option<ErrorCode>,
        payload: &'p [u8],
    ) -> Result<Outcome<A>, Malformed> {
        match error {
            None => Ok(Outcome::Done(A::parse(kind, payload)?)),
            Some(error) if payload.is_empty() => Ok(Outcome::Failed(error, None)),
            Some(error) => Ok(Outcome::Failed(error, Some(A::parse(kind, payload)?))),
        }
    }

    /// The error, if it failed.
    #[must_use]
    pub fn error(&self) -> Option<ErrorCode> {
        match self {
            Outcome::Done(_) => None,
            Outcome::Failed(error, _) => Some(*error),
        }
    }

    /// The answer, if there is one.
    #[must_use]
    pub fn answer(&self) -> Option<&A> {
        match self {
            Outcome::Done(answer) => Some(answer),
            Outcome::Failed(_, answer) => answer.as_ref(),
        }
    }
}

impl Kind {
    /// Decodes a wire value.
    #[must_use]
    pub fn from_wire(raw: u16) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u16 == raw)
    }

    /// The limit on outstanding requests of this kind.
    #[must_use]
    pub const fn window(self) -> Window {
        self.properties().window
    }

    /// Whether a request is valid only within one term, and is not resent to the next server.
    #[must_use]
    pub const fn is_term_scoped(self) -> bool {
        self.properties().is_term_scoped
    }

    /// Whether the request is allowed on admin connections: reports, pins and manual fences.
    #[must_use]
    pub const fn is_for_admin(self) -> bool {
        self.properties().is_for_admin
    }

    /// Checks the preconditions of a client's request, given whether its sender is mounted.
    pub fn check(self, is_mounted: bool, settings: &Settings) -> Result<(), ErrorCode> {
        let Properties { needs_mounted, volume_features, .. } = self.properties();
        if needs_mounted && !is_mounted {
            return Err(ErrorCode::Evicted);
        }
        if volume_features != 0 && settings.features & volume_features == 0 {
            return Err(ErrorCode::BadFeature);
        }
        Ok(())
    }

    /// Whether the request is the last of its session. It is sent when all others are answered, and
    /// its reply ends the session.
    #[must_use]
    pub const fn is_last(self) -> bool {
        self.properties().is_last
    }
}

const _: () = {
    let mut index = 0;
    while index < Kind::ALL.len() {
        let kind = Kind::ALL[index];
        assert!(kind.request_bytes().max <= super::PAYLOAD_BYTES_MAX);
        assert!(kind.answer_bytes().max <= super::PAYLOAD_BYTES_MAX);
        index += 1;
    }
};
