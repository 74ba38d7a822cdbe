//! The list of all mutants.

#[macro_use]
mod snapshots;
#[macro_use]
mod data_cache;
#[macro_use]
mod replicas;
#[macro_use]
mod paged_reads;
#[macro_use]
mod marks;
#[macro_use]
mod late_writes;

with_late_write_mutants! {
    /// All leaders write their roots to the same two blocks.
    SharedRoots,
    /// An inode's lock is granted while grants of its group still cover it.
    GroupKeptAtNarrowing,
    /// An inode lock that is requested during recovery counts as reported.
    NarrowedInRecovery,
    /// A client takes a partial grant to cover its whole group.
    ExclusionsIgnored,
    /// A cache fill reads all of a group, whichever inodes its lock covers.
    FillIgnoresExclusions,
    /// A reloaded mount takes its grants to cover their whole groups.
    ReloadForgetsExclusions,
    /// An operation waits on for an inode's lock when a grant of the group covers the inode.
    InodeWaiterNotWoken,
    /// A mount is saved with changes that are not committed.
    ReloadBeforeCommit,
    /// A reloaded mount numbers its loan requests from 1 again.
    ReloadForgetsLoanNumber,
    /// A reloaded mount numbers its journal entries from 1 again.
    ReloadRenumbersEntries,
    /// A reloaded mount keeps its handles, but does not count their inodes as in use.
    ReloadForgetsOpenInodes,
    /// A reloaded mount forgets the file locks that its programs hold.
    ReloadForgetsFileLocks,
    /// A reloaded mount forgets the calls that wait for a file lock.
    ReloadForgetsWaiters,
    /// A reloaded mount forgets what the kernel caches under its locks.
    ReloadForgetsKernelCache,
    /// A reloaded mount forgets the revocations in progress.
    ReloadForgetsRevokes,
    /// A sealed file is overwritten before its unsealing is durable.
    WriteBeforeUnseal,
    /// Only the task that has unsealed a file waits until that is durable.
    UnsealAwaitedOnce,
    /// A sealed file is truncated to size 0, and written, before its unsealing is durable.
    TruncatedBeforeUnseal,
    /// A seal is answered before it is durable.
    SealNotSynced,
    /// A file is sealed although an evicted client may still write it.
    RetainedFileSealed,
    /// A release does not compare the file's version.
    ReleaseIgnoresVersion,
    /// A file is released while it is open, and may have dirty pages.
    OpenFileReleased,
    /// The change that gives moved blocks to the target leaves them in the source.
    MovedBlocksStayInSource,
    /// Moved blocks are overwritten before the move is durable.
    MovedBlockWrittenEarly,
    /// A stage does not sync its source, and so misses a failed write.
    StageUnsynced,
    /// A page is read for stores while its file has offline blocks.
    StoresWhileOffline,
    /// Copies of moved blocks stay valid.
    AheadOutlivesMove,
    /// A move does not zero the bytes past the target's old end.
    MovedTailShown,
    /// A request that needs offline data keeps its slot.
    WaiterKeepsSlot,
    /// A request that needs offline data keeps its locks.
    WaiterKeepsLock,
    /// A read ends where offline data begins.
    OfflineReadShort,
    /// A root is written although the blocks it refers to have not been flushed.
    RootBeforeFlush,
    /// A root with an unknown feature is taken for torn.
    UnknownRootIsTorn,
    /// A volume grows although a node's device is too small.
    GrowBeforeAllSee,
    /// A leader that cannot read its own quorum block ignores the size of its device.
    UnreadLeaderGrows,
    /// A mount raises its bounds only when the new size is confirmed.
    BoundRaisedLate,
    /// The new spare super block is written before the new size is confirmed.
    SpareBeforeCommit,
    /// The former spare super block becomes free space.
    OldSpareFreed,
    /// A voter leads although its device is smaller than the volume.
    SmallVoterLeads,
    /// A leader sends no notice while the settings have never changed.
    UnconfirmedKept,
    /// A change of the settings is answered while its notice is still on the way to a mount.
    AnsweredBeforeMountsKnow,
    /// A node's mirror is allocated but not written.
    MirrorNotWritten,
    /// The failure of a node's write from a copy is ignored.
    CopyErrorIgnored,
    /// A forwarded node that was sealed for its mirror's address is sealed again without a check.
    ForwardedMirrorUnverified,
    /// The fast path runs a request although the lease has expired since the last step.
    FastPathIgnoresLease,
    /// The fast path never makes a step due.
    FastPathUnbounded,
    /// The grace period lasts as long as operations keep coming.
    GraceExtended,
    /// A node's mirror is not freed with the node.
    MirrorNotFreed,
    /// A root is written only to the first ring.
    MirrorRootNotWritten,
    /// A new leader reads only the first ring.
    MirrorRingNotRead,
    /// A commit reserve takes an extent whose last block cannot hold a mirrored node.
    OddReserve,
    /// The first commit of a term writes to the rest of the previous leader's reserve.
    TakeoverOutsideReserve,
    /// A new leader uses the previous leader's reserve even if that leader is not fenced.
    ReserveNotQuarantined,
    /// A root does not list the blocks that the next commit may write.
    NoCommitReserve,
    /// The quarantine of an earlier leader's blocks ends after a timeout, without fencing.
    QuarantineEndsByTime,
    /// A client writes to a file that it has not declared.
    WriteUndeclared,
    /// A transaction or a journal entry does not add its new files to the declaration.
    CreatedNotDeclared,
    /// A file leaves the declaration while a write to it is in flight.
    DeclarationDroppedEarly,
    /// A file is written although an evicted client may still write it.
    RetainedFileWritten,
    /// A file is deleted although an evicted client may still write it.
    RetainedFileDeleted,
    /// A write keeps its cluster lock while it waits for a fence.
    FenceAwaitedUnderLock,
    /// Cached blocks of a file are kept when the wait for an evicted client's writes ends.
    RetainedCopiesKept,
    /// A file that enters the set is retained although its lock has been held all along.
    RetainedUnderHeldLock,
    /// A new leader does not load the declarations of clients that were evicted earlier.
    RetainedFilesNotLoaded,
    /// A preempt leaves the host's commands in the device's queue.
    PreemptWithoutAbort,
    /// A mount preempts without making sure that the device is reserved.
    PreemptWithoutReserve,
    /// A key that is not registered proves its host fenced.
    ConflictIsProof,
    /// A preempt is a proof although a path still lists the key.
    PreemptNotVerified,
    /// A host is preemptible although its paths do not share one reservation state.
    SplitHostPreemptible,
    /// A preempt counts against a server that has not published that it is preemptible.
    AnyServerPreempted,
    /// A server with a write barrier is preemptible although guests write through its host's paths.
    HypervisorPreemptible,
    /// The fencing program waits for as long as any preempt is awaited.
    PreemptsStarveProgram,
    /// The leader never preempts a host itself.
    OnlyMountsPreempt,
    /// A mount answers with an earlier preempt of the same host, for a later client.
    OldProofReused,
    /// A process registers its host while another has writes in flight.
    RegisterBeforeDrain,
    /// After a registration, a mount writes as soon as its lease is valid.
    ResumeOnRenewal,
    /// After a registration, a leader's writes pass without a claim check.
    DeposedLeaderResumes,
    /// After a rejoin, a file that was open for writing is opened again.
    OldHandleWrites,
    /// After a rejoin, a file that held a lock is opened again.
    LostLockIgnored,
    /// After a rejoin, a process that has lost a lock changes other files.
    LockHolderWrites,
    /// After a lost lock, other processes change the locked file's project.
    LostLockSparesProject,
    /// After the loss of a lock outside any project, other processes of its user change files.
    LostLockSparesUser,
    /// Pages are written back while a mapping of a lost file can store into them.
    LostPagesWritten,
    /// An fsync succeeds although the eviction has lost changes of its file.
    LostChangesSynced,
    /// A mount rejoins without invalidating the kernel's caches.
    RejoinKeepsCaches,
    /// The epochs of a mount that has rejoined start at 0 again.
    RejoinRestartsEpochs,
    /// A request that waited while its mount was evicted fails.
    AbortedNotRepeated,
    /// A silent client is evicted after the recovery window although nothing needs that.
    CourtesyWithoutConflict,
    /// A courtesy client stays although another waits for its cluster lock.
    CourtesyIgnoresLocks,
    /// A courtesy client stays although another waits for lock recovery.
    CourtesyIgnoresRecovery,
    /// A courtesy client stays although another waits for its file lock.
    CourtesyIgnoresFileLocks,
    /// A courtesy client stays although the volume is full.
    CourtesyIgnoresSpace,
    /// A leader whose link is down does not hand over.
    LinkDownLeaderStays,
    /// The local mounts of a server whose link is down win its term back.
    LinkDownMountsCount,
    /// A standby whose link is down counts as a successor.
    LinkDownSuccessor,
    /// A mount reports that it is frozen before it has committed.
    FreezeBeforeCommit,
    /// A frozen mount lets writes begin.
    FrozenMountWrites,
    /// The leader of a frozen volume runs requests.
    FrozenLeaderWrites,
    /// A mount freezes without the write-back of mapped pages.
    FreezeIgnoresPages,
    /// A freeze restarts a page read whose transfer has begun.
    BegunPageReadRestarted,
    /// The progress of any request hides that another is stalled.
    StallHiddenByOthers,
    /// A thaw succeeds without the confirmation of the mounts.
    ThawIgnoresMounts,
    /// A thaw without a token succeeds although an earlier one has ended the freeze.
    LateThawSucceeds,
    /// A filter block that cannot be read excludes every key.
    BadFilterExcludes,
    /// A run's parity block omits one of its item blocks.
    ParityOmitsBlock,
    /// An item block is recomputed from blocks that failed verification.
    RecoveryInputUnverified,
    /// A search without an index treats the keys of a bad item block as absent.
    SearchSkipsBadBlock,
    /// Compaction skips the oldest run of level 0.
    LevelZeroOutOfOrder,
    /// The output space of a local compaction is not recorded.
    MergeSpaceUnowned,
    /// The output space of a remote compaction is not recorded.
    CompactionSpaceUnowned,
    /// The inputs of a running compaction are picked again.
    CompactionBusyIgnored,
    /// The inputs of a compaction are freed while the manifest still lists them.
    InputsFreedEarly,
    /// The extents that a transaction used stay in its client's loans.
    LoansNotShrunk,
    /// A repeated first greeting creates a second client.
    GreetingWithoutNonce,
    /// Clients that have not reconnected to a new leader are not asked about orphans.
    OrphansBeforeRecovery,
    /// An inode that a scan has found is deleted after one answer, even if it had a link then.
    ScannedOrphanNotConfirmed,
    /// An orphan stays queued for ever if a reload that is then cancelled abandons its check.
    AbandonedOrphanStaysQueued,
    /// Locks are granted before all recorded clients have reported their locks.
    GrantInRecovery,
    /// A lock is granted as soon as the revoke of a conflicting grant is sent.
    GrantBeforeRelease,
    /// An evicted client's loans are freed immediately.
    EvictionFreesLoans,
    /// A leader reports that there is no competing claim without scanning the quorum blocks.
    AnswerBeforeReread,
    /// A voter measures a leader's inactivity from its own join time, ignoring renewals since.
    EvictByOwnClock,
    /// A leader counts its lease from the completion of a renewal.
    LeaseFromCompletion,
    /// A voter becomes leader without scanning for other claims after its own.
    ClaimWithoutScan,
    /// A voter becomes leader on a claim that is older than a lease.
    ClaimWithoutLease,
    /// Items read under an old root enter the item cache.
    FillUnderOldRoot,
    /// Items that were written without having been read stay in the cache after their commit.
    WriteOnlyItemsKept,
    /// An evicted directory entry is not added to the evicted-name filter.
    EvictedNameNotFiltered,
    /// A directory's evicted-name filter survives the release of its lock.
    NameFilterOutlivesLock,
    /// A block's checksum is not verified.
    ChecksumSkipped,
    /// A client sends a transaction before flushing its blocks.
    TransactionBeforeFlush,
    /// A journal entry is written before its run and its file data are flushed.
    EntryBeforeFlush,
    /// An fsync completes before its journal entry is flushed.
    LoggedBeforeFlush,
    /// A journal entry overwrites the previous one.
    EntryInPlace,
    /// A journal entry is based on a transaction that is neither committed nor journaled.
    EntryWithoutBase,
    /// An fdatasync does not wait for a write's changes to the file's size and extents.
    DataSyncedWithoutSize,
    /// A syncfs completes while its journal entry is still being written.
    SyncfsBeforeDurable,
    /// Idle sync is requested, but never starts.
    IdleNotSynced,
    /// A change that the mount must sync by itself is answered before it is durable.
    ReplyBeforeDirsync,
    /// A change by the kernel's NFS server is answered before it is durable.
    NfsServerAnsweredBeforeSync,
    /// A sync page that is written while it is being dirtied counts as dirty.
    WrittenPageCountsAsDirty,
    /// A client that unmounts without a server does not write its journal.
    UnmountNotLogged,
    /// A client completes an fsync although the eviction epoch block has changed.
    EvictionEpochIgnored,
    /// A client trusts an eviction epoch whose write may be repeated.
    EpochTrustedInFlight,
    /// A new leader leaves an eviction epoch without its copy.
    EpochCopyNotHealed,
    /// A lock is released while changes made under it are only in the journal.
    LoggedFreesLock,
    /// Journal entries are overwritten before their transaction is answered.
    JournalReusedEarly,
    /// Blocks that a journal entry lists as used may be returned to the server.
    LoggedBlocksReturned,
    /// An item that only the journal has is deleted without a tombstone.
    LoggedTombstoneDropped,
    /// A leader reads the journal of a client that may be alive, without writing the eviction epoch
    /// block.
    ReplayWithoutEpochWrite,
    /// A client's journal is replayed before its record is marked as evicted.
    ReplayBeforeMark,
    /// A journal is discarded without being replayed.
    ReplaySkipped,
    /// Journal entries stay valid after their transaction is committed.
    ReplayedTwice,
    /// An evicted client's transaction ends before its journal is replayed.
    SeqClosedAtMark,
    /// A new leader reassigns an evicted client's locks before its journal is replayed.
    LocksBeforeReplay,
    /// An unreadable journal block counts as empty.
    ReadErrorEndsJournal,
    /// A journal entry is accepted without checking its nonce.
    ForeignEntryTaken,
    /// A serverless mount ignores the contents of journals.
    ServerlessWithoutJournals,
    /// A client keeps answering requests after its lease has expired.
    AnswerAfterLease,
    /// A client treats the expiry of its lease as an eviction.
    EvictionByLease,
    /// A client admitted in a newer term accepts the leader of an older one.
    GrantOfOldTerm,
    /// A re-elected server keeps the compaction state of its previous term.
    StaleTermMemory,
    /// A sequence number is reported as stable although changes made during a commit have it.
    StableTooEarly,
    /// A resent numbered request is executed again.
    NumberedTwice,
    /// A transaction or a loan is answered before its commit is durable.
    AnswerBeforeDurable,
    /// Extents that a client returns stay in its loans.
    ReturnedStaysLent,
    /// Level-0 runs are ordered by the time at which their transactions were opened.
    RunsInClientsOrder,
    /// Of two versions in level 0 a merge keeps the older one.
    OlderVersionKept,
    /// A merge drops tombstones although a deeper level has the items that they hide.
    DeletionsDroppedEarly,
    /// A commit overwrites a block of the last durable tree that it has just freed.
    FreedWrittenAtOnce,
    /// Both roots of a pair are written to the same block.
    RootInPlace,
    /// Any later client counts as confirmation that an evicted one is fenced.
    FencedWithoutConfirmation,
    /// A new boot with the same host ID counts as fencing a client that is still responsive.
    DuplicateMachineIdFences,
    /// A failed fence counts as a successful one.
    FailedFenceAccepted,
    /// A new leader starts the recovery window before it listens.
    EvictionWithoutWindow,
    /// A reply is kept only until it is sent, not until it is acknowledged.
    AnswerKeptTillSent,
    /// A reply that arrives before the peer's own request is answered stays in the window.
    AnswerStaysInWindow,
    /// Only the first batch of locks that a client reports to a new leader is restored.
    FirstBatchOnly,
    /// A lock is released although changes made under it are not durable.
    ReleaseBeforeDurable,
    /// A lock is released while the kernel's cache entries under it are still valid.
    ReleaseWhileKernelCached,
    /// Replies have a nonzero TTL although their lock is being revoked.
    TtlInRevoke,
    /// The TTL of a reply extends past the end of the client's lease.
    TtlPastLease,
    /// A terminated client's locks are released before the TTLs in its kernel's cache expire.
    ExitReportedBeforeTtl,
    /// A lock is released while the kernel has pages that were read under it.
    PagesOutliveLock,
    /// Pages are read under a lock whose pages are being invalidated.
    PagesReadInInvalidation,
    /// Writable mapped pages are read under a shared lock.
    StoresUnderRead,
    /// A page read that waits for a lock blocks the writeback of the same file.
    PagesWaitInFile,
    /// Requests that wait for a lock leave no slot for the writeback that the lock waits for.
    NoSlotForPages,
    /// Page reads are blocked while an entry invalidation waits for a thread that needs a page.
    GraceEndsBeforeReplyApplied,
    /// A readahead block is used although its file's lock was released in the meantime.
    ReadaheadOutlivesLock,
    /// A readahead block is used although it was written while it was being read.
    ReadaheadOutlivesWrite,
    /// A block is used although its readahead has failed.
    FailedReadaheadUsed,
    /// A read of several ranges succeeds although one of them has failed.
    FailedRangeIgnored,
    /// A mount returns data that a replica has found bad or doubtful.
    WithheldDataRead,
    /// A leader goes on serving although a mounted client is too old to join it.
    OldMountEvicted,
    /// A second host uses a disk through a layer that keeps state.
    SecondHostOnLayer,
    /// A lock is released while the zeros of a failed request are still in write-behind.
    ZeroingLeavesLockClean,
    /// A write to part of a pending block discards the bytes that are pending.
    PatchForgetsPendingBytes,
    /// A write to part of a block is acknowledged although the rest could not be read.
    PartAcceptedUnread,
    /// A flush does not wait for a pending write that a later one has patched.
    MergedWriteIsNewest,
    /// The loss of an initializing write counts as that of the overwrite that has patched it.
    MergedWriteIsOverwrite,
    /// A block is written while an older write of it is in flight.
    TwoWritesOfBlockInFlight,
    /// A write to a block that is in flight ends with that transfer.
    PatchInFlightDropped,
    /// A cached block is used although a failed flush may have lost its write.
    CacheOutlivesFailedFlush,
    /// Blocks are committed as written although the platform has lost their initializing write.
    LostAllocationCommitted,
    /// Blocks are committed as written although a failed flush may have lost their data.
    UnflushedAllocationCommitted,
    /// A failed flush does not count against an initializing write that is still in flight.
    AllocationInFlightIgnored,
    /// A file's size is committed although an append within its last block was lost.
    AppendTakenForOverwrite,
    /// A file's size is committed although a failed flush may have lost the zeroing of its tail.
    LostZeroingCommitted,
    /// A write that fails after its transfer leaves its lock clean.
    AbortedWriteLeavesLockClean,
    /// A transaction without items does not wait for write-behind.
    EmptyCommitPassesWrites,
    /// The timer of a farewell stays due while it waits for the answers to earlier requests.
    FarewellStaysDue,
    /// A farewell waits for an orphan that is found when no query can be sent any more.
    FarewellAwaitsLateWork,
    /// The leader's timer for retrying an eviction or a farewell stays due after it has expired.
    EvictionRetryStaysDue,
    /// A block is written while a read of it is in flight.
    WriteIntoRead,
    /// A block is read while a write to a virtual disk has it in flight.
    ReadIntoWrite,
    /// A block is written while such a write has it in flight.
    WriteIntoWrite,
    /// Such a write does not use its cluster lock during its transfer.
    DiskWriteOutlivesLock,
    /// Such a write has no claim on its file during its transfer.
    DiskWriteOutlivesClaim,
    /// Such writes overtake a task that waits for their file.
    DiskWritesOvertake,
    /// An export unlocks its image without a sync.
    ImageUnlockedUnsynced,
    /// An export unlocks its image when its guest pauses or reboots.
    PausedGuestUnlocks,
    /// A guest continues on an image that another has written to meanwhile.
    FormerOwnerResumes,
    /// A guest migrates onto the file that has replaced its image.
    GuestArrivesOnReplacement,
    /// A guest that boots is refused for the locks of a dead host.
    DeadOwnerRefusesGuest,
    /// A guest continues after a crash that may have lost its writes.
    GuestOutlastsLostWrites,
    /// A guest continues on another host, although the previous one has not synced its writes.
    GuestArrivesAfterLostWrites,
    /// A lock is released without waiting for the invalidation of cached ACLs.
    AclOutlivesLock,
    /// The mount does not record that the kernel has requested an ACL.
    AclNotRecorded,
    /// A listing does not make its lock wait for an invalidation.
    ListingNotInvalidated,
    /// An invalidation leaves the listings under its lock as they are.
    ListingOutlivesLock,
    /// The cached listing of an open directory is not dropped.
    OpenListingKept,
    /// A listing begins without a notification that drops the directory's earlier pages.
    ClosedListingKept,
    /// Every handle that reaches the end of a directory completes its cached listing.
    AnyHandleCompletes,
    /// A listing that began in the cache omits the entries that are newer than its handle.
    CachedRewindIgnored,
    /// A cached listing stays usable if its lock has stopped waiting for it to be dropped.
    LateListingDropIgnored,
    /// Caches are invalidated without waiting for threads to apply their replies.
    BarrierSkipped,
    /// The kernel is made to discard the first attributes that it gets under a grant.
    OnlyReplyDiscarded,
    /// A reply that was built before an invalidation and is written after it keeps its TTLs.
    LateReplyKeepsTtl,
    /// An invalidation expires no entries.
    EntriesNotExpired,
    /// An invalidation skips attributes.
    AttributesNotInvalidated,
    /// The mount does not record where a rename moves a cached entry.
    RenameTargetNotRecorded,
    /// The mount does not record that the kernel has read pages of a file.
    PagesNotRecorded,
    /// Pages that may be dirty stay when the lock is downgraded to reading.
    DirtyPagesKept,
    /// A local write leaves the cached pages that it bypasses.
    WriteKeepsPages,
    /// A mapping reads the older data of a page whose write-back found no space.
    LostPageReadAgain,
    /// A page invalidation waits for a read that waits for the invalidation.
    InvalidationAwaitsBlockedRead,
    /// It waits for a page read that an eviction has aborted, and that waits for the rejoin.
    InvalidationAwaitsAbortedRead,
    /// The kernel keeps a renamed entry after the lock of its new directory was released.
    MovedNameKept,
    /// The same, after a rename between two names of one file.
    SameFileRenameMovesNoTtl,
    /// A directory change waits for a lock, instead of failing with ESTALE, while that directory's
    /// entries are being invalidated.
    StaleNotAnswered,
    /// A request that failed with ESTALE is retried before the invalidation has finished.
    RetriedInInvalidation,
    /// A call that Linux does not repeat fails with ESTALE, so that entries can be invalidated.
    BindTakenForRepeatable,
    /// A write is executed although its file is not as its caller requires.
    WriteConditionIgnored,
    /// A write-back of a page whose lock has left is taken for one under the present lock.
    LateCopyTakenForCurrent,
    /// A CREATE that finds its name taken opens the file as if the kernel had checked it.
    CreateOpensUnchecked,
    /// A repeated CREATE that finds its name taken opens the file without checking access to it.
    CreateRetryUnchecked,
    /// The sticky bit is checked by the kernel alone.
    StickyLeftToKernel,
    /// Write access to a directory that gets another parent is checked by the kernel alone.
    ReparentLeftToKernel,
    /// Access to a directory whose entries change is checked by the kernel alone.
    DirectoryLeftToKernel,
    /// The kernel's check counts as current although the lock was given back and granted again.
    BarrierOutlivesLock,
    /// A caller with unknown credentials may remove or move an inode that the kernel never saw.
    UnknownCallerTrusted,
    /// Blocks that a reader has pinned are reused.
    PinIgnored,
    /// A leader continues from the newest root that it finds, even if a later one was confirmed.
    LostRootIgnored,
    /// A voter writes its block without a device check.
    WriteWithoutDeviceCheck,
    /// A voter overwrites its block without looking for a later record of its own.
    OwnBlockOverwrittenUnread,
    /// A leader keeps its term when its memory is loaded from a saved state.
    RestoredLeaderContinues,
    /// A device check from before a memory snapshot permits a write after the revert.
    CheckOutlastsRestore,
    /// A new leader renews a client's lease although it has a later transaction of that client.
    LeaseBeforeVerification,
    /// A client renews its lease although its journal has a later entry than its memory.
    LeaseWithJournalUnread,
    /// A client with a transaction in doubt accepts a later one in a new leader's record.
    DoubtEndsVerification,
    /// A new leader renews a client's lease although it has a later loan request of that client.
    LeaseWithLoansUnverified,
    /// A reverted client reports its locks before it has read its journal.
    LocksReportedUnverified,
    /// A client that was paused keeps its locks under a new leader.
    LocksKeptAfterPause,
    /// Such a client writes under a lock while it invalidates the clean pages.
    WritersAdmittedAfterPause,
    /// Such a client reports a lock, because a read has begun under it.
    RequestKeepsLockAfterPause,
    /// The lock of a writable mapping is released without a transaction.
    MappingReleasedWithoutCommit,
    /// A device with a foreign label is used, because the super block is intact.
    HeadIgnored,
    /// A voter takes a valid spare super block as proof that a wiped device is still its volume.
    SpareTrustedAlone,
    /// A voter rewrites a super block of a later generation with its own.
    NewerSuperRewritten,
    /// A client connects to the leader named on its device without seeing it write there.
    LeaderNotSeen,
    /// A serverless mount does not detect that its volume is in use.
    ServerlessWithoutDeviceCheck,
    /// The greeting does not cover the server's incarnation.
    AnyServer,
    /// The greeting does not cover the hello, with the features that it offers.
    HelloNotCovered,
    /// A record with a wrong tag is accepted.
    CipherTagIgnored,
    /// All records of a connection are encrypted with the same nonce.
    NonceRepeated,
    /// Both directions of a connection have the same key.
    OneKeyBothWays,
    /// All connections have the same keys.
    KeysIgnoreGreeting,
    /// An unencrypted connection is admitted although encryption is required.
    UnencryptedAdmitted,
    /// An unencrypted connection stays open when encryption becomes required.
    UnencryptedKept,
    /// The leader ignores the volume's requirement of encryption.
    EncryptionNotRequired,
    /// A mount that does not encrypt accepts a proposal to require encryption.
    UnencryptedMountAgrees,
    /// A mount that was refused for not encrypting greets in the same way again.
    RefusedMountNeverEncrypts,
    /// A request fails with ENOSPC although the client is freeing space.
    FreeingIgnored,
    /// A request fails with ENOSPC because earlier requests did.
    RefusalRemembered,
    /// A client performs no device checks.
    MountWithoutDeviceCheck,
    /// A server records runs without verifying that they are on its device.
    RunsNotVerified,
    /// A client returns blocks while writes to them are still in flight.
    ReturnedUnwritten,
    /// A leader grants file locks before all clients have reported theirs.
    FileLockInRecovery,
    /// After a grant, the next waiter for the same bytes is not evaluated.
    GrantWakesNoWaiter,
    /// A waiter that leaves the queue does not wake those that were queued behind it.
    CancelWakesNoWaiter,
    /// A shared file lock that conflicts with no holder waits behind an exclusive request.
    WaiterHoldsReadersBack,
    /// A flock conversion that meets a conflict keeps its old lock.
    RefusedConversionKeepsLock,
    /// A mount reports more file locks than the new leader has room for.
    SmallLeaderOverfilled,
    /// A mount goes on yielding files to a leader that has no room for their locks.
    FullLeaderRetried,
    /// One user may fill a whole table of a mount.
    ShareWithoutReserve,
    /// Orphans that wait to be deleted keep their slots when the inode table is full.
    OrphansFillInodeTable,
    /// The write error of a file is dropped with its slot in the inode table.
    WriteErrorForgotten,
    /// A request that waits for another host counts against the limit of active requests.
    WaiterStaysActive,
    /// A request that was woken for an inode does not wake the next one that waits for it.
    WakeupNotPassedOn,
    /// A client does not report its file locks to a new leader.
    FileLocksUnreported,
    /// A client that yields a file does not report its locks on that file.
    FileLocksLostInYield,
    /// Locks taken through an open file survive its release.
    FileLockOutlivesOwner,
    /// A client that has lost its file locks does not report that to their holders.
    FileLockLostQuietly,
    /// A flock is refused immediately, although its holder's release may be in flight.
    FileLockRefusedEarly,
    /// A leader lists a file's lock holders without asking the client that manages the file.
    HoldersNotRecalled,
    /// The release of an open file drops locks that its owner has since taken through another.
    ReleaseEndsLaterLocks,
    /// A close returns before the leader has received the release of its file locks.
    CloseBeforeUnlockAck,
    /// A close waits for an unreachable leader to receive the release of its file locks.
    CloseAwaitsLostLeader,
    /// A leaving client trusts the `vacant` flag of a term before its own admission.
    VacancyBeforeWelcome,
    /// The server lends the delete reserve for any purpose.
    GrowthUsesReserve,
    /// A mount adds metadata with blocks that it was lent from the delete reserve.
    ReserveServesGrowth,
    /// After a reload, blocks that were lent from the delete reserve serve any change.
    ReloadForgetsReserve,
    /// A mount makes changes for which it holds no blocks.
    DirtyWithoutBlocks,
    /// A mount makes changes for whose runs it holds no run ids.
    DirtyWithoutRunIds,
    /// A loan that finds no space starts no compaction.
    GarbageKept,
    /// Tombstones accumulate on a volume that is never idle.
    TombstonesNotPurged,
    /// Short free extents are not used for runs.
    FragmentsUnused,
    /// Speculative preallocation is neither limited nor reclaimed.
    PreallocationKept,
    /// A journal entry is recorded without reading its runs.
    ReplayUnverified,
    /// A mount reports no bad block to the leader.
    BadBlockNotReported,
    /// A mount does not report a listed bad block to the next leader.
    BadBlockNotReportedAgain,
    /// The rewrite of a run with a bad block drops its tombstones.
    RewriteDropsTombstones,
    /// The rewrite of a run with a bad block becomes the newest run.
    RewriteChangesOrder,
    /// The leader lists a reported block that only an older root refers to.
    StaleReportListed,
    /// A read error makes a block bad although no other block can be read either.
    OutageMakesBlocksBad,
    /// statfs reports the server's numbers without the mount's own changes.
    StatfsOmitsOwnChanges,
    /// Repair takes a version for the newest although a lost block may have held a newer one.
    UncertainTakenAsCertain,
    /// Repair writes no tombstone over an uncertain value that it rejects.
    UncertainNotCovered,
    /// Repair keeps the permissions of an inode whose ACL may be lost.
    PermissionsOutliveAcl,
    /// Repair writes its root although the blocks it refers to have not been flushed.
    RepairRootBeforeFlush,
    /// Repair adopts every run that its scan finds, even in free space.
    RepairAdoptsDeadRun,
    /// Without a client's record, repair replays journal entries that are already committed.
    RepairReplaysCommittedEntry,
    /// An offline tool gives up a block although no other block can be read either.
    OutageCountsAsBadBlocks,
    /// Repair lets unreadable blocks cost files without the operator's consent.
    UnreadableCostsFiles,
    /// The undo file takes a block for unreadable that the plan has read.
    UndoOmitsReadableBlock,
    /// A revert does not compare the device with the undo file.
    RevertWithoutProof,
    /// Repair takes a blank block of a ring as proof that it held no root.
    BlankBlockHidesRoot,
    /// Repair publishes its root without reading back the blocks that it refers to.
    RootBeforeReadBack,
    /// Repair does not keep a block that the device has delivered after a failure.
    WeakBlockNotKept,
    /// Repair leaves a volume open although whole runs are missing.
    MissingRunsLeaveVolumeOpen,
    /// Repair trusts cloned extents that outnumber their count after a loss.
    StaleCloneTrusted,
    /// Repair trusts a cloned extent on blocks that another file owns alone.
    ReusedCloneTrusted,
    /// Repair takes a run that only snapshots list for a lost live one.
    RepairAdoptsHeldRun,
    /// Repair drops a snapshot without consent.
    SnapshotDroppedUnasked,
    /// Repair frees the blocks that the lost items of a snapshot may map.
    CorruptSnapshotHoldsNothing,
    /// Repair leaves a snapshot public whose blocks another file may have written.
    ReusedSnapshotStaysPublic,
    /// Repair publishes its root before the mark of a closed volume.
    ClosedAfterRoot,
    /// Commits are forgotten before the mark of a closed volume is durable.
    ForgetBeforeClosed,
    /// Redundancy is enabled although the free space falls below the floor for deletes.
    RedundancyIgnoresFloor,
    /// A voter claims although the confirmed set lacks its slot.
    ClaimBeforeConfirmed,
    /// A commit is confirmed by a scan that has read only the commit's own set of voters.
    ConfirmByNewSetOnly,
    /// A new leader does not check the root's set of voters.
    RootSetUnchecked,
    /// The set of voters changes again before the last change is in a quorum block.
    TwoChangesAtOnce,
    /// A voter is removed although it has not stopped.
    RemovedWhileRunning,
    /// The leader lets a mount discard free extents without lending them.
    DiscardWithoutLoan,
    /// A mount returns its trim loan while a discard is in flight.
    ReturnedWhileDiscarding,
    /// An eviction frees a trim loan instead of quarantining it.
    EvictionFreesTrim,
    /// A mount reports a waiter for offline data only once.
    WaitersToldOnce,
    /// The leader forgets a new waiter if no watch is outstanding.
    WaiterNewsForgotten,
    /// A call that awaits waiters ignores the events before it.
    AwaitMissesEarlierWaiter,
    /// A usage counter is written one change later than the inode that it counts.
    ChargedApart,
    /// The deletion of an inode that is not counted lowers the usage counters.
    UncountedCredited,
    /// No limit applies to extended attributes and hard links.
    MetadataUnlimited,
    /// A shard is given to another client before the journal of its last one is replayed.
    ShardBeforeReplay,
    /// An account is evicted from a client's table before its counter is committed.
    AccountEvictedDirty,
    /// A client grows an account up to the limit without committing and reading it again.
    AllowanceIgnored,
    /// A client acknowledges an announcement before it has committed its counters.
    NoticeBeforeCommit,
    /// A task keeps its locks while it waits for the deletions of other clients.
    RecheckKeepsLocks,
    /// The write-back of a mapped page waits for an announcement before it is refused.
    WriteBackAnnounces,
    /// A task that cannot restart waits for an announcement, and so keeps its locks.
    BegunTaskAnnounces,
    /// A call that waits for an announcement delays the invalidation of its directory's dentries.
    AnnouncerKeepsDirectory,
    /// The lock of the limits goes to another client before their change is committed.
    LimitsUnlockedEarly,
    /// The top directory of a project can be renamed into a tree that has a limit.
    ProjectMovesIntoLimit,
    /// A refresh of an account reads its view without committing the client's own changes first.
    ViewBeforeCommit,
    /// The blocks of writes in flight do not count against a limit.
    AdmittedForgotten,
    /// The deletion of an inode leaves the entries and totals of its tagged attributes.
    TagOutlivesInode,
    /// The old value of a replaced attribute stays in its total.
    TotalAddedTwice,
    /// The attributes of an inode that have the same position share one index entry.
    TagKeyShared,
    /// Any user may use the attributes that are meant for a file's owner.
    AnyUserPins,
    /// The archiver's attributes use no reserve, so it cannot release files of a full volume.
    ArchiverWithoutReserve,
    /// A file's owner may use the reserve by setting an attribute with one of the archiver's names.
    OwnerUsesReserve,
    /// A search reads the newest root that its mount knows, without the lock of tags.
    SearchWithoutLock,
    /// The quota scan ends at the inode number of a shard that was assigned before the feature.
    ScanEndsEarly,
    /// An append commits its new size without the checksum for it.
    AppendKeepsChecksum,
    /// An append removes the checksum of the bytes before it, which hides their corruption.
    AppendRemovesChecksum,
    /// A read sums the bytes past the end of the file.
    TailBytesSummed,
    /// A read sums what the device has in unwritten blocks.
    UnwrittenBlockSummed,
    /// An overwrite does not wait until the removal of its checksum is durable.
    OverwriteBeforeRemoval,
    /// Only the task that removes a checksum waits for that.
    RemovalAwaitedOnce,
    /// Writes do not wait for the removal of a checksum by a truncation.
    TruncationNotPending,
    /// Writes do not wait for the removal of a checksum by a zeroing.
    UnwriteNotPending,
    /// Writes do not wait until a file's checksums are durably off.
    OffNotPending,
    /// A dirty checksum item counts as never stored, although a journal entry has it.
    LoggedItemTakenForNew,
    /// One of the changes of a punch or a release ends within a unit.
    PatchDividesUnit,
    /// A unit keeps its checksum when blocks without one are moved into it.
    OldChecksumRevived,
    /// A staged unit gets the checksum of a source that continues past the target's end.
    StagedTailSummed,
    /// A write may change the margin of a verified read.
    ReadListedNarrow,
    /// A checksum is computed from data that is not synced.
    AddedBeforeSync,
    /// A checksum is computed while an evicted client may still write the file.
    RetainedFileSummed,
    /// A read is not compared with its checksums.
    ReadUnverified,
    /// The second read after a mismatch is not compared with its checksums.
    RereadUnverified,
    /// A unit loses its checksum unverified when a part of it changes.
    PartialUnitUnverified,
    /// A move or a clone does not verify the units that lose their checksums.
    RemappedUnitUnverified,
    /// A write removes the checksum of a corrupt unit, and then gets no space to reach it.
    ShortWriteUnprotects,
    /// A corrupt unit fails the write-back of its sound neighbours.
    WritebackFailsWhole,
    /// A mount reports no bad data to the leader.
    BadDataNotReported,
    /// A leader begins with an empty list of bad data.
    BadDataListNotLoaded,
    /// The first valid copy of the list of bad data is taken for the newest.
    OlderBadDataListKept,
    /// The leader lists data as unreadable without reading it.
    UnreadableDataUnconfirmed,
    /// Shared blocks are freed like others.
    SharedBlocksFreed,
    /// A zeroed range keeps its shared blocks, as unwritten ones.
    UnwriteKeepsShared,
    /// A shared block is overwritten.
    SharedOverwritten,
    /// Part of a shared block is zeroed in place.
    TailZeroedInPlace,
    /// A redirect whose transfer has failed maps its new blocks.
    SwapBeforeData,
    /// A cloned extent keeps its flag when its other owners are gone.
    ClonedForEver,
    /// The leader unshares blocks that have several references.
    SharedBlocksUnshared,
    /// A mount unshares blocks while its addition to them is not committed.
    UnsharedBeforeAddition,
    /// A long deletion or truncation does not give way to a revoke.
    RemovalKeepsLock,
    /// The loss of a redirected write counts as that of an overwrite.
    RedirectNotInitializing,
    /// A redirect of part of a block copies nothing.
    CopiedBytesZeroed,
    /// Splits of shared extents use the reserve for deletes.
    RedirectUsesReserve,
    /// A transaction's drops are queued before its additions.
    AddPostponed,
    /// Two drops of the same blocks count as one.
    DropsMerged,
    /// The additions and drops of a failed transaction are lost.
    ReferencesNotRestored,
    /// The source of a clone is not marked as cloned.
    SourceNotFlagged,
    /// The source's lock is released before the addition is committed.
    SourceLockClean,
    /// A partial block is cloned into the middle of a file.
    ClonedTailShown,
    /// A file is cloned while an evicted client may write it.
    RetainedFileCloned,
    /// A clone leaves the checksums of the data that it replaces.
    CloneKeepsChecksum,
    /// A copy shares unverified data with a file that cannot get its checksums.
    CopyLosesChecksums,
    /// A step of a clone counts a part of a unit that it has neither verified nor finished.
    StepCountsUnfinishedUnit,
    /// A long step of a clone that has begun within a unit also ends within one.
    StepEndsWithinUnit,
    /// A clone changes a file through a descriptor that was lost in an eviction.
    CloneThroughLostHandle,
    /// A transfer that has begun under the lease goes on writing after it.
    TransferOutlivesLease,
    /// An invalidation of attributes can finish before an earlier one that has taken its records.
    InvalidationOvertakes,
}
