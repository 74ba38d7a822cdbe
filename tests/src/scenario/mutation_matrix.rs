//! The mutation matrix: the script, seed or test that catches each mutant.

use crate::scenario::coherence::{self, listings, rejoin};
use crate::scenario::scripted::{
    self, aborted_writes, bad_blocks, bad_copies, bad_data, busy_loops, checksums, clones,
    courtesy, failed_calls, freezes, handovers, incidents, journals, late_writes, marks, offline,
    orphans, quotas, reloads, reservations, retained, settings, sharing, snapshots, tags, trims,
    trouble, unchanged, upgrades, waiters, write_conditions, write_errors,
};
use crate::scenario::{Scenario, chaos, full, mount, readers, register, server};
use outrider_core::mutant::Mutant;

/// A run that fails with a mutant, and passes without it.
#[derive(Clone, Copy)]
pub enum Detector {
    /// A scripted scenario.
    Script(scripted::Script),
    /// A seed of a scenario. If it no longer catches the mutant, the next seeds are searched.
    Seed(&'static Scenario, u64),
    /// The core's test of this name, which activates the mutant itself.
    Core(&'static str),
    /// Likewise a unit test of `hosted`.
    Hosted(&'static str),
    /// Likewise a test of this package, built with mutants. Its name ends with `_caught`.
    Test(&'static str),
}

/// The detector of a mutant.
#[must_use]
pub fn detector(mutant: Mutant) -> Detector {
    use Detector::{Core, Hosted, Script, Seed, Test};
    use Mutant::*;
    match mutant {
        AbortedWriteLeavesLockClean => Script(aborted_writes::FAILED),
        ZeroingLeavesLockClean => Script(aborted_writes::ZEROED),
        EmptyCommitPassesWrites => Script(aborted_writes::INTERRUPTED),
        StaleReportListed => Script(bad_blocks::FALSE_REPORTS),
        ReplayUnverified => Script(bad_blocks::JOURNAL_CORRUPT),
        BadBlockNotReported | RewriteDropsTombstones | RewriteChangesOrder => {
            Script(bad_blocks::RUNS_HEALED)
        }
        BadBlockNotReportedAgain => Script(bad_blocks::WITHOUT_REDUNDANCY),
        FarewellAwaitsLateWork => Script(orphans::FOUND_DURING_UNMOUNT),
        FarewellStaysDue => Script(busy_loops::LATE_ANSWER),
        CourtesyIgnoresFileLocks => Script(courtesy::FILE_LOCK_NEEDED),
        LinkDownLeaderStays | LinkDownMountsCount => Script(courtesy::LINK_DOWN),
        CourtesyIgnoresLocks => Script(courtesy::LOCK_NEEDED),
        CourtesyIgnoresRecovery => Script(courtesy::RECOVERY_NEEDED),
        CourtesyWithoutConflict => Script(courtesy::RETURNS),
        CourtesyIgnoresSpace => Script(courtesy::ROOM_NEEDED),
        LinkDownSuccessor => Script(courtesy::SWITCH_FAILS),
        RestoredLeaderContinues | CheckOutlastsRestore => Script(scripted::reverts::SERVER_TOLD),
        OwnBlockOverwrittenUnread => Script(scripted::reverts::SERVER_UNTOLD),
        LeaseWithLoansUnverified => Script(scripted::reverts::MOUNT_LOANS),
        LocksReportedUnverified => Script(scripted::reverts::MOUNT_LOCKS),
        LocksKeptAfterPause
        | RequestKeepsLockAfterPause
        | WritersAdmittedAfterPause
        | MappingReleasedWithoutCommit => Script(scripted::reverts::MOUNT_RELEASES),
        SameFileRenameMovesNoTtl => Script(scripted::RENAME_ONTO_LINK),
        MetadataUnlimited => Script(scripted::quotas::metadata::LIMITED),
        LeaseWithJournalUnread => Script(scripted::reverts::MOUNT_JOURNAL),
        LeaseBeforeVerification | DoubtEndsVerification => {
            Script(scripted::reverts::MOUNT_IN_DOUBT)
        }
        ImageUnlockedUnsynced
        | PausedGuestUnlocks
        | FormerOwnerResumes
        | GuestArrivesOnReplacement
        | DeadOwnerRefusesGuest
        | GuestOutlastsLostWrites
        | GuestArrivesAfterLostWrites => Script(scripted::owners::ONE_OWNER),
        ReadIntoWrite | DiskWriteOutlivesLock | DiskWriteOutlivesClaim | DiskWritesOvertake => {
            Script(scripted::disks::IN_FLIGHT)
        }
        ThawIgnoresMounts | LateThawSucceeds => Script(freezes::BROKEN),
        BegunPageReadRestarted => Script(freezes::PAGE_READ),
        StallHiddenByOthers => Script(trouble::STALL),
        FreezeIgnoresPages => Script(freezes::DIRTY_PAGES),
        FreezeBeforeCommit | FrozenMountWrites | FrozenLeaderWrites => Script(freezes::HOLDS),
        GraceExtended => Script(handovers::ONE_LOG),
        ReplaySkipped => Script(journals::DIES_IN_FSYNC),
        ReplayBeforeMark => Script(journals::DIES_IN_REPLAY),
        EpochCopyNotHealed => Script(journals::EPOCH_COPY_LOST),
        EpochTrustedInFlight => Script(journals::EPOCH_LANDS_TWICE),
        EvictionEpochIgnored => Script(journals::EVICTED_UNAWARE),
        EntryWithoutBase => Script(journals::FLUSH_FAILS),
        LoggedFreesLock | ReplayedTwice => Script(journals::HANDED_OVER),
        LoggedTombstoneDropped => Script(journals::LOGGED_AND_DELETED),
        LoggedBlocksReturned => Script(journals::LOGGED_AND_RECALLED),
        DataSyncedWithoutSize => Script(journals::POWER_LOST),
        JournalReusedEarly => Script(journals::SYNCED_WITHOUT_SERVER),
        EvictionRetryStaysDue | SeqClosedAtMark | LocksBeforeReplay | ReadErrorEndsJournal => {
            Script(journals::UNREADABLE)
        }
        ReplayWithoutEpochWrite => Script(journals::WRONG_MANUAL_FENCE),
        ReplyBeforeDirsync | NfsServerAnsweredBeforeSync => {
            Script(journals::dirsync::THEN_POWER_LOSS)
        }
        WrittenPageCountsAsDirty => Hosted("clean_sync_page_is_caught"),
        IdleNotSynced => Script(journals::syncfs::IDLE),
        SyncfsBeforeDurable => Script(journals::syncfs::THEN_POWER_LOSS),
        UnmountNotLogged => Script(journals::syncfs::UNMOUNT_IN_OUTAGE),
        ReleaseIgnoresVersion => Script(offline::CHANGES),
        StageUnsynced => Script(offline::FLUSH_FAILS),
        WaiterKeepsSlot | WaiterKeepsLock => Script(offline::MANY_WAITERS),
        OpenFileReleased => Script(offline::MAPPED),
        StoresWhileOffline | OfflineReadShort => Script(offline::WAITS),
        UnsealAwaitedOnce | MovedBlockWrittenEarly => Script(offline::crashes::NO_SYNC),
        WriteBeforeUnseal | SealNotSynced | MovedBlocksStayInSource => {
            Script(offline::crashes::POWER_CUTS)
        }
        TruncatedBeforeUnseal => Script(offline::crashes::TRUNCATED),
        RetainedFileSealed => Script(offline::crashes::WRITER_DIES),
        AheadOutlivesMove | MovedTailShown => Script(offline::moves::APPENDED),
        AppendKeepsChecksum
        | TailBytesSummed
        | UnwrittenBlockSummed
        | OverwriteBeforeRemoval
        | TruncationNotPending
        | UnwriteNotPending
        | OffNotPending
        | LoggedItemTakenForNew
        | OldChecksumRevived => Script(checksums::POWER_CUTS),
        WriteBeforeMark | MarkMissesLastRegion | MarkTakenForNew | UnwriteUnmarked
        | CutUnitNotPending => Script(marks::POWER_CUTS),
        MarkAwaitedOnce => Script(marks::NO_SYNC),
        GrowthWidensDurable => Script(marks::GROWTH),
        MarkClearedUnderWrite => Script(marks::SLOW_WRITE),
        WriteListedNarrow | VerifiedBesideWrite => Script(marks::GUEST),
        MarkOutlivesLock | MarkOutlivesFreeze => Script(marks::CLEARED),
        OwnMarkExcuses | RestUnverified | ListedUnitExcused => Script(marks::ROT),
        RefusedMergeDoubts | RefusedBlockUnreported => Script(marks::REFUSED),
        ClonedExtentExcused => Script(marks::clones::CLONED_EXTENT),
        CloneEndsSourceDoubt => Script(marks::FAILED_WRITE),
        ListedUnitKeepsChecksum => Script(marks::HEALED),
        CorruptListedUnitUnprotected | ListedUnwriteNotPending => Script(marks::LISTED_NO_SYNC),
        HealedUnitSyncedWithoutChecksum => Script(marks::HEALED_AND_SYNCED),
        OverwriteBeforeListIsRead | FailedReadingForgetsList => Script(marks::LIST_UNREAD),
        CloneExcusesListedData => Script(marks::clones::LISTED_CLONED),
        BlockEntersDoubtUnverified => Script(marks::clones::ENTERING),
        DoubtTakesNeighboursUnverified => Script(marks::clones::NEIGHBOURS),
        LongRangeEvictsOthers => Script(marks::clones::MANY_NEIGHBOURS),
        DoubtedPieceVouches => Script(marks::clones::DIGESTS),
        LowerHorizonTakenForDurable => Script(marks::clones::LOWERED_HORIZON),
        GuestBufferSummed => Hosted("summed_guest_buffer_is_caught"),
        SettledDespiteUnlistedData => Script(marks::UNLISTED),
        OldExtentExcused => Script(marks::OLD_EXTENT),
        UnfinishedWriteTrusted | MergeIgnoresDoubt | CloneDropsDoubt => Script(marks::FAILED_WRITE),
        LostWriteUnmarked | ExposedLossCommitted => Script(marks::LOST_WRITE),
        SettlingPassesNewDoubt => Script(marks::SETTLING),
        NewerBlockUnmarked => Script(marks::NEW_EXTENT),
        CopyLeavesDoubt | OlderCopyLeavesDoubt | RestFromOneRead => {
            Script(marks::REDIRECTED_IN_DOUBT)
        }
        SettledWhileRetained => Script(late_writes::failures::RETAINED_DOUBT),
        SingleOutlivesItem => Script(marks::SINGLES),
        PutLeavesNoTombstone => Core("put_without_tombstone_caught"),
        SplitReadUnverified => Script(marks::SPLITS),
        FreezeClearsAwaitedMark => Seed(&mount::SCENARIO, 101),
        PatchDividesUnit => Script(checksums::FRAGMENTED),
        AppendRemovesChecksum | ReadUnverified | RereadUnverified => Script(checksums::ROT),
        PartialUnitUnverified | RemappedUnitUnverified => Script(bad_data::STAYS_DETECTED),
        OldBytesUnverified | CopyOutlivesChecksum => Script(bad_copies::WRONG_COPY),
        RemovalUnannounced | FailedWriteUnreported => Script(bad_copies::ON_OTHER_HOST),
        CachedCopyVouches => Script(bad_copies::SOUND_COPY),
        AddedFromOneRead => Script(bad_copies::ADDED),
        LastUnitUnverified => Script(bad_data::LAST_UNIT),
        StageUnverified => Script(bad_data::STAGED),
        BegunReadAwaitsList => Script(snapshots::failures::BACKUP),
        RestartKeepsBuffer => Script(clones::failures::READS_EVICTED),
        ShortWriteUnprotects => Script(bad_data::NO_SPACE),
        WritebackFailsWhole => Script(bad_data::WRITEBACK),
        BadDataNotReported | BadDataListNotLoaded | OlderBadDataListKept => {
            Script(bad_data::LISTED)
        }
        HealthBlockNotLoaded | IncidentAnsweredEarly => Script(incidents::REMEMBERED),
        BadSectorBlamesHost => Script(incidents::PATHS),
        DeviceFailuresUnreported => Script(incidents::IDLE_PATHS),
        MetadataCompletesScrub => Script(incidents::SCRUB_PARTS),
        CorruptHealthBlockIsEmpty => Script(incidents::CORRUPT),
        LostBlocksNotStored => Script(bad_blocks::LOSS_REMEMBERED),
        AttemptRenewsReplica => Core("only_a_success_renews_a_replica"),
        UnreadableDataUnconfirmed => Script(bad_data::UNREADABLE),
        RemovalAwaitedOnce => Script(checksums::NO_SYNC),
        ReadListedNarrow => Script(checksums::MARGIN),
        AddedBeforeSync | RetainedFileSummed => Script(checksums::ADDED),
        SharedBlocksFreed | UnwriteKeepsShared | SharedOverwritten | TailZeroedInPlace
        | CopiedBytesZeroed | AddPostponed | SourceNotFlagged | ClonedTailShown => {
            Script(clones::POWER_CUTS)
        }
        DropsMerged | CloneKeepsChecksum => Script(clones::RANDOM),
        ClonedForEver | SharedBlocksUnshared | UnsharedBeforeAddition => {
            Script(clones::ageing::UNSHARED)
        }
        RemovalKeepsLock => Script(clones::ageing::LONG_REMOVAL),
        SourceLockClean => Script(clones::failures::TEMPLATE_DELETED),
        ReferencesNotRestored | RedirectNotInitializing => Script(clones::failures::FLUSH_FAILS),
        SwapBeforeData => Script(clones::failures::BAD_BLOCKS),
        CloneThroughLostHandle => Script(clones::failures::LOCK_LOST),
        RetainedFileCloned => Script(clones::failures::RETAINED),
        HeldBlocksFreed | SharedRunFreed | SweepIgnoresOthers | SnapshotListCached
        | EntryNotRelocated | DeathAtFirstSnapshot => Script(snapshots::RANDOM),
        BirthsJoined => Script(snapshots::ADJACENT),
        TwinNotFlagged | MoveNotFlagged | MoveResetsBirth => Script(snapshots::RESTORED),
        LaterRunCopied | CompactionDuringCopy => Core("copy_of_a_manifest_skips_later_runs"),
        ThawBeforeEra => Script(snapshots::ONE_INSTANT),
        HoldIgnored | HoldShortened | HoldWithoutFeature => Script(snapshots::holds::HOLDS),
        OutdatedScheduleStored | SnapshotChangesUncounted => Script(snapshots::holds::STORED),
        FloorNotRaised => Script(snapshots::FULL),
        ScheduleKeepsNoOldState => Hosted("state_from_before_an_accident_stays_for_three_days"),
        HistoryDeletesInVain | HistoryYieldsToUpdate => {
            Hosted("no_clone_goes_in_vain_and_one_from_three_days_ago_stays")
        }
        FullVolumeKeepsBase => Script(snapshots::replicas::BASE_REPLACED),
        OverwriteReserveUnused | OverwriteReserveServesGrowth | ReloadForgetsOverwriteReserve => {
            Script(snapshots::overwrites::RESERVE)
        }
        SnapshotWritable | PrivateSnapshotShown | PrivacyNotInMode | OldPrivilegesGranted => {
            Script(snapshots::access::RULES)
        }
        HiddenSnapshotEntered => Script(snapshots::mounts::HIDDEN),
        MountedSnapshotDeleted | SnapshotMountNotRecorded => Script(snapshots::mounts::HOLD),
        SnapshotMountedDuringDeletion => Script(snapshots::mounts::RACE),
        OldOfflineFileOpened => Script(snapshots::access::OFFLINE),
        AbandonedCreationFreezes => Script(snapshots::failures::ABANDONED),
        HeldDataReleased => Script(snapshots::access::HELD),
        OlderHorizonAdopted => Core("older_root_does_not_change_the_horizon"),
        DrainBeforeLoad => Script(snapshots::failures::RECORDS_LOST),
        DeletionNotResumed | RecordRemovedEarly => Script(snapshots::failures::LEADER_DIES),
        UnconfirmedSnapshotKept => Script(snapshots::failures::PARTITIONED),
        PagesOutliveSnapshot => Script(snapshots::failures::CACHED),
        RetainedFileInSnapshot => Script(snapshots::failures::HOST_DIES),
        ClosedWithoutAnswers | NoticeAnsweredBeforeCommit | NoticeAnsweredDuringRead => {
            Script(snapshots::failures::IN_USE)
        }
        SweepBeforeAdds | HorizonFallsAtClosing => Script(snapshots::failures::QUEUE_STOPPED),
        SnapshotFillRenewed => Script(snapshots::failures::MANIFEST_LOST),
        CopyLosesChecksums => Script(clones::features::COPIED_CHECKSUMS),
        StepEndsWithinUnit => Script(clones::UNALIGNED_STEP),
        StepCountsUnfinishedUnit => Script(clones::features::COPY_STOPPED),
        RedirectUsesReserve => Script(clones::features::FULL),
        StagedTailSummed => Script(checksums::STAGED),
        ScannedOrphanNotConfirmed => Script(orphans::LINKED_TMPFILE),
        AbandonedOrphanStaysQueued => Script(orphans::RELOAD_CANCELLED),
        ProjectMovesIntoLimit => Script(quotas::BORDERS),
        UncountedCredited => Script(quotas::ENABLED),
        RecheckKeepsLocks | NoticeBeforeCommit => Script(quotas::FREED_ELSEWHERE),
        LimitsUnlockedEarly => Script(quotas::GENERATIONS),
        AccountEvictedDirty => Script(quotas::MANY_ACCOUNTS),
        ChargedApart | AdmittedForgotten => Script(quotas::ONE_MOUNT),
        AllowanceIgnored | ViewBeforeCommit => Script(quotas::RACE),
        AnnouncerKeepsDirectory => Script(quotas::REFUSED_IN_DIRECTORY),
        WriteBackAnnounces | BegunTaskAnnounces => Script(quotas::REFUSED_WITH_LOCKS),
        ShardBeforeReplay => Script(quotas::REPLACED),
        ReloadBeforeCommit | ReloadForgetsLoanNumber | ReloadRenumbersEntries => {
            Script(reloads::KEEPS_CHANGES)
        }
        ReloadForgetsFileLocks | ReloadForgetsWaiters => Script(reloads::KEEPS_FILE_LOCKS),
        ReloadForgetsKernelCache | ReloadForgetsRevokes => Script(reloads::KEEPS_KERNEL_CACHE),
        ReloadForgetsOpenInodes => Script(reloads::KEEPS_ORPHANS),
        DeposedLeaderResumes => Script(reservations::COMMIT_QUEUED),
        HypervisorPreemptible => Script(reservations::HYPERVISOR),
        ConflictIsProof => Script(reservations::KEY_REMOVED),
        OnlyMountsPreempt => Script(reservations::LAST_MOUNT),
        ResumeOnRenewal => Script(reservations::LEADER_PAUSED),
        AnyServerPreempted => Script(reservations::NO_BARRIER),
        OldProofReused => Script(reservations::PREEMPTED_TWICE),
        PreemptsStarveProgram => Script(reservations::PREEMPTS_HANG),
        PreemptWithoutAbort => Script(reservations::QUEUED_IN_DEVICE),
        PreemptWithoutReserve => Script(reservations::RELEASED),
        RegisterBeforeDrain => Script(reservations::SERVER_RESTARTS),
        PreemptNotVerified | SplitHostPreemptible => Script(reservations::TWO_GATEWAYS),
        WriteUndeclared | RetainedFileWritten | RetainedFileDeleted | FenceAwaitedUnderLock => {
            Script(retained::HOST_DIES)
        }
        RetainedFilesNotLoaded => Script(retained::LEADERS_DIE),
        RetainedUnderHeldLock => Script(retained::MANY_EVICTIONS),
        CreatedNotDeclared => Script(retained::NEW_FILES),
        RetainedCopiesKept => Script(retained::READ_BEFORE_LATE_WRITE),
        DeclarationDroppedEarly => Script(retained::SLOW_WRITE),
        ExposedOverwritten
        | ExposedFreed
        | ExposedFreedBeforeFence
        | UnstableRead
        | ExposedPassedOn
        | ExposedInSnapshot => Script(late_writes::OVERWRITE),
        LastBlockNotExposed | TruncationFreesLastBlock => Script(late_writes::APPEND),
        ReservationNotExposed => Script(late_writes::RESERVATION),
        EvictionEraNotLoaded | ReloadForgetsExposedFiles => Script(late_writes::OVERWRITE),
        SettledWhileExposed => Script(late_writes::settling::SETTLED),
        SettlingFillsVolume => Script(late_writes::settling::NO_ROOM),
        RelocationKeepsChecksum | RelocationSumsOnlyCopy | NewExtentExcused => {
            Script(late_writes::settling::RELOCATED)
        }
        DoubtsShareOneBound => Script(late_writes::settling::THREE_DEATHS),
        FileAtRestExposed => Script(late_writes::copies::AT_REST),
        EvictionsMerged | ExposedHeldForOthers => Script(late_writes::copies::TWO_EVICTIONS),
        RelocationUnreported => Script(late_writes::copies::CACHES),
        ReadOnlyAwaitsWriter => Script(late_writes::copies::READ_ONLY),
        RelocationNotRetried => Script(late_writes::copies::FULL),
        RelocationFillsVolume => Script(late_writes::copies::FLOOR),
        PassIgnoresSpace => Script(late_writes::copies::NO_ROOM),
        ZeroedTailReadBeforeSync => Script(late_writes::failures::EXTENDER_DIES),
        RelocatedReadBeforeSync => Script(late_writes::failures::READER_DIES),
        RelocatedFromOneRead => Script(late_writes::failures::MISREAD),
        RelocationUnlistsBadData => Script(late_writes::failures::LISTED),
        MarksEnabledWhileUnfenced => Script(late_writes::failures::ENABLED_AFTER),
        MarksPromisedEarly => Script(late_writes::failures::ENABLED_BEFORE),
        NumberedTwice => Script(scripted::ANSWERS_LOST),
        RenameTargetNotRecorded => Script(scripted::CACHED_ENTRY_RENAMED),
        CachedRewindIgnored => Script(scripted::CACHED_LISTING_REWOUND),
        TtlPastLease => Script(scripted::CACHING_MOUNT_EVICTED),
        ExitReportedBeforeTtl => Script(scripted::CACHING_MOUNT_LEAVES),
        StableTooEarly => Script(scripted::CHANGE_DURING_COMMIT),
        AnswerKeptTillSent => Script(scripted::CONNECTION_LOST),
        LeaderNotSeen => Script(scripted::COPY_MOUNTED),
        ServerlessWithoutDeviceCheck => Script(scripted::COPY_READ),
        AnyServer => Script(scripted::COPY_SERVED),
        MountWithoutDeviceCheck => Script(scripted::DEVICE_EXCHANGED),
        RunsNotVerified => Script(scripted::DEVICE_EXCHANGED_IN_COMMIT),
        InvalidationAwaitsAbortedRead => Script(scripted::EVICTION_DURING_FAULT),
        GraceEndsBeforeReplyApplied => Script(scripted::INVALIDATION_DURING_FAULT),
        OrphansBeforeRecovery | GrantInRecovery | FirstBatchOnly | EvictionWithoutWindow => {
            Script(scripted::LEADER_CRASHES)
        }
        RootInPlace => Script(scripted::LEADER_CRASHES_AT_ROOT),
        TakeoverOutsideReserve
        | ReserveNotQuarantined
        | QuarantineEndsByTime
        | AnswerBeforeDurable => Script(scripted::LEADER_PAUSED_AT_BLOCK),
        SharedRoots => Script(scripted::LEADER_PAUSED_AT_ROOT),
        StaleTermMemory => Script(scripted::LEADER_PAUSED_COMPACTING),
        MergeSpaceUnowned => Script(scripted::LOCAL_COMPACTION),
        PagesOutliveLock | PagesReadInInvalidation => Script(scripted::MAPPED_AND_WRITTEN),
        FailedFenceAccepted => Script(scripted::MOUNT_NOT_FENCED),
        AnswerAfterLease => Script(scripted::READ_AFTER_LEASE),
        EvictionByLease => Script(scripted::MOUNT_PARTITIONED_BRIEFLY),
        FencedWithoutConfirmation => Script(scripted::MOUNT_PAUSED),
        CompactionBusyIgnored => Script(scripted::MOUNT_PAUSED_COMPACTING),
        RootBeforeFlush
        | NoCommitReserve
        | LevelZeroOutOfOrder
        | CompactionSpaceUnowned
        | InputsFreedEarly
        | ReturnedStaysLent
        | RunsInClientsOrder
        | OlderVersionKept
        | DeletionsDroppedEarly
        | FreedWrittenAtOnce
        | EvictByOwnClock => Script(scripted::NO_FAULTS),
        ReadaheadOutlivesLock => Script(scripted::READAHEAD_INVALIDATED),
        ChangedFileKeepsPages
        | KeptPagesNotCovered
        | UncoveredPagesKept
        | OpenOvertakesDrop
        | MappedFileCountsAsClosed
        | OpeningFileCountsAsClosed => Script(scripted::REOPENED),
        ReplyBeforeSync | RaiseNotAwaited | LookupChangesSize | ListingChangesSize
        | GraceListsNoThread | RunnableThreadPasses => Script(scripted::FOLLOWED),
        OpenTrustsKernel => Script(scripted::RESIZED_UNPRIVILEGED),
        LateNameForgotten | LateAttributesKept | ListingAwaitsNameDrop => Script(scripted::STARVED),
        LargeFileSharesLock | OpenFileSharesLock => Script(scripted::PAGES_SEPARATED),
        CrashForgetsReaders => Hosted("forgotten_reader_is_caught"),
        WaitingWriteBlocksReads => Hosted("read_behind_a_waiting_write_is_caught"),
        OvertakenReplyTrusted
        | EmptyingTrusted
        | ReadBeginsBeyondEnd
        | SyncWithoutInodeLock
        | WriteOvertakesSync
        | ReadsStarveSync
        | SyncAwaitsThaw
        | DoubtOutlastsThaw
        | SyncAwaitsRefresh
        | OldTargetPushed
        | LateChangeNotAwaited
        | ChangeSetsOldSize
        | LateClearingNotAwaited
        | RunTimeIgnored
        | StrangerHoldsGrace
        | ShortReadIgnored
        | MisplacedAppendPasses
        | ReloadKeepsUncoveredPages => Hosted("broken_rules_for_files_in_use_are_caught"),
        StoresUnderRead | PagesWaitInFile | NoSlotForPages => Script(scripted::STORED_AND_READ),
        GreetingWithoutNonce => Script(scripted::WELCOMES_LOST),
        WriteIntoRead => Script(scripted::WRITE_DURING_READ),
        CacheOutlivesFailedFlush => Script(scripted::WRITE_LOST),
        OldMountEvicted => Script(upgrades::OLD_MOUNT),
        BoundRaisedLate => Script(settings::FULL),
        UnconfirmedKept => Script(settings::NEVER_CONFIRMED),
        AnsweredBeforeMountsKnow => Script(settings::LATE_NOTICE),
        SmallVoterLeads => Script(settings::OLD_SIZE),
        GrowBeforeAllSee | UnreadLeaderGrows | SpareBeforeCommit | OldSpareFreed => {
            Script(settings::RESCANS)
        }
        EncryptionNotRequired | UnencryptedMountAgrees | RefusedMountNeverEncrypts => {
            Script(settings::ENCRYPTION)
        }
        UnknownRootIsTorn => Script(settings::UNKNOWN_ROOT),
        GroupKeptAtNarrowing | ExclusionsIgnored | FillIgnoresExclusions => {
            Script(sharing::GROUP_READ)
        }
        NarrowedInRecovery => Script(sharing::IN_RECOVERY),
        ReloadForgetsExclusions => Script(sharing::RELOADED),
        TagOutlivesInode | TotalAddedTwice | TagKeyShared | SearchWithoutLock => {
            Script(tags::BY_TURNS)
        }
        ArchiverWithoutReserve | OwnerUsesReserve => Script(tags::FULL),
        AnyUserPins => Script(tags::OWNERS),
        ScanEndsEarly => Script(tags::QUOTAS_LATER),
        EvictionFreesTrim => Script(trims::EVICTED),
        DiscardWithoutLoan | ReturnedWhileDiscarding => Script(trims::REPEATED),
        WaiterNewsForgotten | AwaitMissesEarlierWaiter => Script(waiters::AWAITED),
        WaitersToldOnce => Script(waiters::LISTED),
        LostAllocationCommitted => Script(write_errors::ALLOCATION_LOST),
        AppendTakenForOverwrite => Script(write_errors::APPEND_LOST),
        LostZeroingCommitted => Script(write_errors::FLUSH_FAILS_AFTER_ZEROING),
        AllocationInFlightIgnored => Script(write_errors::FLUSH_FAILS_IN_ALLOCATION),
        UnflushedAllocationCommitted => Script(write_errors::FLUSH_LOSES_ALLOCATION),
        AclNotRecorded => Seed(&coherence::SCENARIO, 2),
        AclOutlivesLock => Seed(&coherence::SCENARIO, 2),
        BarrierSkipped => Seed(&coherence::SCENARIO, 20),
        DirtyPagesKept => Seed(&coherence::SCENARIO, 11),
        EntriesNotExpired => Seed(&coherence::SCENARIO, 0),
        InvalidationAwaitsBlockedRead => Seed(&coherence::SCENARIO, 3),
        LateReplyKeepsTtl => Seed(&coherence::SCENARIO, 4),
        OnlyReplyDiscarded => Seed(&coherence::SCENARIO, 9),
        PagesNotRecorded => Seed(&coherence::SCENARIO, 3),
        WriteKeepsPages => Seed(&coherence::SCENARIO, 51),
        WriteIntoWrite => Seed(&mount::export::SCENARIO, 0),
        LoansNotShrunk => Seed(&server::SCENARIO, 0),
        EvictionFreesLoans => Seed(&chaos::SCENARIO, 0),
        GrantBeforeRelease => Seed(&mount::SCENARIO, 0),
        ReleaseBeforeDurable => Seed(&register::SCENARIO, 0),
        PinIgnored => Seed(&readers::SCENARIO, 0),
        AttributesNotInvalidated => Seed(&coherence::UNDER_FAULTS, 2),
        GarbageKept => Seed(&full::SCENARIO, 56),
        AnyHandleCompletes => Seed(&listings::SCENARIO, 99),
        ClosedListingKept => Seed(&listings::SCENARIO, 5),
        ListingNotInvalidated => Seed(&listings::SCENARIO, 1),
        ListingOutlivesLock => Seed(&listings::SCENARIO, 1),
        OpenListingKept => Seed(&listings::SCENARIO, 1),
        AbortedNotRepeated => Seed(&rejoin::SCENARIO, 0),
        LockHolderWrites => Seed(&rejoin::SCENARIO, 0),
        LostLockSparesUser => Seed(&rejoin::SCENARIO, 1),
        LostLockSparesProject => Hosted("spared_project_is_caught"),
        LostChangesSynced => Seed(&rejoin::SCENARIO, 1),
        LostLockIgnored => Seed(&rejoin::SCENARIO, 0),
        LostPagesWritten => Seed(&rejoin::SCENARIO, 0),
        OldHandleWrites => Seed(&rejoin::SCENARIO, 0),
        RejoinKeepsCaches => Seed(&rejoin::SCENARIO, 10),
        RejoinRestartsEpochs => Seed(&rejoin::SCENARIO, 0),
        AnswerBeforeReread => {
            Core("a_leader_that_answers_before_it_rereads_the_claims_loses_a_commit")
        }
        OrphansFillInodeTable => Core("backlog_of_orphans_does_not_fail_lookups"),
        WriteErrorForgotten => Core("write_error_of_a_forgotten_inode_stays_unreported"),
        BadFilterExcludes => Core("bad_filter_excluding_keys_caught"),
        ReturnedUnwritten => Core("blocks_are_not_returned_during_write_behind"),
        ClaimWithoutLease => Core("claim_is_abandoned_when_its_lease_expires"),
        DirtyWithoutRunIds => Core("dirty_budget_is_limited_by_run_ids"),
        ClaimWithoutScan | LeaseFromCompletion => Core("each_mutant_is_caught_by_some_seed"),
        ShareWithoutReserve => Core("each_user_leaves_a_reserve_for_other_users_and_for_root"),
        TtlInRevoke => Core("early_release_and_ttl_during_revoke_caught"),
        ForeignEntryTaken => Core("entries_of_other_clients_are_ignored"),
        EvictedNameNotFiltered => Core("evicted_name_missing_from_filter_caught"),
        FastPathIgnoresLease | FastPathUnbounded => Core("fast_path_mutants_are_caught"),
        FileLockInRecovery
        | FileLocksUnreported
        | FileLocksLostInYield
        | FileLockLostQuietly
        | FileLockRefusedEarly
        | RefusedConversionKeepsLock
        | HoldersNotRecalled
        | ReleaseEndsLaterLocks
        | CloseBeforeUnlockAck
        | CloseAwaitsLostLeader
        | FileLockOutlivesOwner => Core("file_lock_mutants_caught"),
        HelloNotCovered | CipherTagIgnored | NonceRepeated | OneKeyBothWays
        | KeysIgnoreGreeting | UnencryptedAdmitted | UnencryptedKept => {
            Core("encryption_mutants_caught")
        }
        GrantOfOldTerm => Core("grant_of_older_term_caught"),
        CopyErrorIgnored => Core("ignored_error_of_a_copy_is_caught"),
        InodeWaiterNotWoken => Core("inode_waiter_not_woken_is_caught"),
        WriteOnlyItemsKept => Core("kept_blind_items_caught"),
        ClaimBeforeConfirmed | ConfirmByNewSetOnly | RootSetUnchecked | TwoChangesAtOnce
        | RemovedWhileRunning => Core("membership_mutants_are_caught"),
        AnswerStaysInWindow => Core("answer_behind_a_deferred_request_leaves_the_window"),
        LostRootIgnored => Core("mutant_that_ignores_lost_root_continues_from_older_root"),
        WriteWithoutDeviceCheck => Core("mutant_without_device_check_writes_to_reformatted_device"),
        GrantWakesNoWaiter
        | CancelWakesNoWaiter
        | WaiterHoldsReadersBack
        | SmallLeaderOverfilled
        | FullLeaderRetried => Core("mutants_of_file_lock_limits_are_caught"),
        WaiterStaysActive | WakeupNotPassedOn => Core("mutants_of_waiting_requests_caught"),
        NameFilterOutlivesLock => Core("name_filter_outliving_lock_caught"),
        NewerSuperRewritten => Core("newer_super_rewritten_caught"),
        StaleNotAnswered | RetriedInInvalidation => {
            Core("operation_blocking_an_invalidation_gets_estale")
        }
        BindTakenForRepeatable => Core("call_that_linux_does_not_repeat_gets_no_estale"),
        WriteConditionIgnored => Script(write_conditions::BESIDE_ANOTHER_WRITER),
        LateCopyTakenForCurrent => Hosted("unconditional_late_copy_is_caught"),
        OutageMakesBlocksBad => Core("outage_taken_for_bad_block_is_caught"),
        ParityOmitsBlock => Core("parity_omitting_a_block_caught"),
        MirrorNotWritten | MirrorNotFreed | MirrorRootNotWritten | MirrorRingNotRead
        | OddReserve => Core("redundancy_mutants_caught"),
        RefusalRemembered => Core("refusal_applied_to_later_waiters_caught"),
        ReleaseWhileKernelCached => Core("release_before_attribute_ttl_caught"),
        MovedNameKept => Core("renamed_dentry_keeps_its_ttl"),
        FillUnderOldRoot => Core("resurrection_by_old_root_caught"),
        SearchSkipsBadBlock => Core("search_skipping_a_block_caught"),
        SpareTrustedAlone => Core("spare_trusted_alone_caught"),
        VacancyBeforeWelcome => Core("trusting_an_earlier_vacancy_caught"),
        ForwardedMirrorUnverified => Core("unverified_forwarded_mirror_is_caught"),
        RecoveryInputUnverified => Core("unverified_input_caught"),
        ForgetBeforeClosed => Core("volume_is_closed_before_commits_are_forgotten"),
        HeadIgnored => Core("voters_do_not_write_to_device_with_foreign_label"),
        StaleCloneTrusted | ReusedCloneTrusted => Test("trusted_stale_clones_are_caught"),
        TombstonesNotPurged => Core("garbage_without_purges_is_caught"),
        RepairAdoptsHeldRun
        | ProtectionAssumed
        | SnapshotDroppedUnasked
        | CorruptSnapshotHoldsNothing
        | RepairForgetsCorruptSnapshots
        | ReusedSnapshotStaysPublic => Test("careless_repairs_of_snapshots_are_caught"),
        RepairAdoptsDeadRun => Test("adopted_dead_run_is_caught"),
        DuplicateMachineIdFences => Test("duplicate_machine_id_mutant_is_caught"),
        FreeingIgnored => Test("early_enospc_mutant_is_caught"),
        ReloadForgetsReserve => Test("reload_that_forgets_the_reserve_is_caught"),
        GrowthUsesReserve
        | ReserveServesGrowth
        | DirtyWithoutBlocks
        | PreallocationKept
        | StatfsOmitsOwnChanges
        | FragmentsUnused => Test("full_volume_mutants_are_caught"),
        UncertainTakenAsCertain | UncertainNotCovered | PermissionsOutliveAcl => {
            Test("item_repair_mutants_are_caught")
        }
        EntryBeforeFlush | LoggedBeforeFlush | EntryInPlace | ServerlessWithoutJournals => {
            Test("journal_entry_mutants_are_caught")
        }
        PatchForgetsPendingBytes
        | PartAcceptedUnread
        | MergedWriteIsNewest
        | MergedWriteIsOverwrite
        | TwoWritesOfBlockInFlight
        | PatchInFlightDropped => Test("write_behind_mutants_are_caught"),
        ReadaheadOutlivesWrite | FailedReadaheadUsed => Hosted("readahead_mutants_are_caught"),
        ChangedFileKeepsCopies => Script(unchanged::NEIGHBOUR),
        SealedFileKeepsCopies | UnsealingKeepsCopies => Script(unchanged::STAGED),
        OverwriteMarkedLate | ZeroingMarkedLate | RedirectedZeroingUnmarked => {
            Script(failed_calls::WRITE_FAILS)
        }
        RemappingUnmarked => Script(failed_calls::SHARED_SPACE_TAKEN),
        ZeroedBeforeFilled => Script(failed_calls::SPACE_TAKEN),
        FailedCallKeepsKernelCaches => Hosted("failed_punch_that_keeps_pages_is_caught"),
        EndUnannounced => Script(unchanged::HOST_DIES),
        WithdrawalUnannounced => Script(unchanged::LEFT),
        ReclaimUnnoticed | ReclaimTestedBeforeCopy => Script(unchanged::RANDOM),
        ReclaimableOutlivesWrite => Hosted("reclaimable_block_that_outlives_a_write_is_caught"),
        WithheldDataRead => Script(bad_data::WITHHELD),
        SecondHostOnLayer => Hosted("second_host_on_a_layer_is_caught"),
        FailedRangeIgnored => Hosted("ignored_range_is_caught"),
        TransferOutlivesLease => Hosted("write_after_the_lease_is_caught"),
        InvalidationOvertakes => Hosted("overtaking_invalidation_is_caught"),
        LostPageReadAgain => Test("lost_page_read_again_caught"),
        LateListingDropIgnored => Test("late_listing_drop_mutant_caught"),
        TransactionBeforeFlush => Test("missing_flush_mutants_are_caught"),
        ReparentLeftToKernel
        | CreateOpensUnchecked
        | CreateRetryUnchecked
        | StickyLeftToKernel
        | DirectoryLeftToKernel
        | BarrierOutlivesLock
        | UnknownCallerTrusted => Test("permission_mutants_are_caught"),
        ReplicaNameByPrefix
        | ReplicaUnguarded
        | ReplicaKeepsExpired
        | ReplicaListsExpired
        | ReplicaSkipsOldBirths
        | ReplicaIgnoresMovedManifest
        | ReplicaStateWrittenOnce
        | ReplicaStateBeforeFlush
        | ReplicaDeletesOthers
        | ReplicaDeletesBaseEarly
        | ReplicaSkipsChecksums
        | ReplicaSkipsReadBack
        | ReplicaTrustsDoubtedChecksum
        | ReplicaKeepsBadPending
        | ReplicaTrustsAnyKey
        | ReplicaOverwritesRemains
        | ReplicaWritesStandIn
        | ReplicaTrustsListedBlocks
        | KeptBlockIsStandIn
        | ReplicaForgetsAcceptedFiles
        | StaleSourceSucceeds
        | RebaseDiscardsHeld
        | RebaseDiscardsUnasked
        | VerifyFixesUnconfirmed
        | VerifyExcusesWorseCopy
        | OutdatedCopyPasses
        | SuperBlockServed
        | PromotionErasesStateEarly
        | PromotionKeepsList
        | PromotionKeepsCursor
        | PromotionReusesNumbers
        | LateChecksumWins
        | DoubtYieldsToChecksum
        | AbandonedUpdateResumes
        | AbandonIgnoresOlderCopy
        | RebaseDiscardsNamed
        | SourceNotTold
        | SourceTrustsReplica
        | LossesLeftBehind
        | ClonesNotCorrected
        | CloneCorrectedBlindly
        | TrimKeepsCursor => Test("replica_mutants_are_caught"),
        RepairRootBeforeFlush => Test("repair_root_before_flush_is_caught"),
        RepairReplaysCommittedEntry => Test("replayed_committed_entry_is_caught"),
        OutageCountsAsBadBlocks
        | UnreadableCostsFiles
        | UndoOmitsReadableBlock
        | RevertWithoutProof
        | BlankBlockHidesRoot
        | RootBeforeReadBack
        | WeakBlockNotKept
        | MissingRunsLeaveVolumeOpen
        | ClosedAfterRoot
        | RedundancyIgnoresFloor => Test("rescue_mutants_are_caught"),
        ChecksumSkipped => Test("skipped_checksum_is_caught"),
    }
}
