//! The mutation matrix: which scenario or test catches which mutant.
//!
//! Most mutants are caught twice: by random simulation of a cluster, and by a scripted scenario
//! that sets up the triggering condition. Seeds are searched from 0, so a change that shifts the
//! random choices only moves the failing seed. The following mutants must exist as long as the
//! mechanisms that they break:
//!
//! | defect | mutant |
//! |---|---|
//! | two root blocks shared by all leaders | [`Mutant::SharedRoots`] |
//! | a reply before the claims are reread | [`Mutant::AnswerBeforeReread`] |
//! | no reserve for the next commit | [`Mutant::NoCommitReserve`] |
//! | a first commit outside its round's reserve | [`Mutant::TakeoverOutsideReserve`] |
//! | loans that don't shrink | [`Mutant::LoansNotShrunk`] |
//! | eviction by a mount's own clock | [`Mutant::EvictionByLease`] |
//! | quarantine that times out | [`Mutant::QuarantineEndsByTime`] |
//! | a fill under an old root | [`Mutant::FillUnderOldRoot`] |
//! | level 0 out of order | [`Mutant::LevelZeroOutOfOrder`], [`Mutant::RunsInClientsOrder`] |
//! | write-only items kept in the cache | [`Mutant::WriteOnlyItemsKept`] |
//! | a greeting without its nonce | [`Mutant::GreetingWithoutNonce`] |
//! | an orphan scan before recovery has ended | [`Mutant::OrphansBeforeRecovery`] |
//! | a cached reply after lease expiry | [`Mutant::AnswerAfterLease`] |
//! | state kept from an earlier term | [`Mutant::StaleTermMemory`] |
//! | a grant accepted from an older term | [`Mutant::GrantOfOldTerm`] |
//! | pages cached under a read lock, the file open for writing | [`Mutant::StoresUnderRead`] |
//!
//! Random cluster simulation does not catch these:
//!
//! * [`Mutant::GrantOfOldTerm`]: mounts connect to the leader of the newest term in the quorum
//!   blocks, and reads of these never go back in time. A mount that has greeted a newer term
//!   therefore reaches no older leader, which would also reject its new session. Two more layers
//!   check the term, and are redundant here.
//! * [`Mutant::FillUnderOldRoot`]: an operation holds the item's lock until the fill completes, so
//!   other mounts change nothing meanwhile. The remaining case is a mount that changes, commits and
//!   evicts an item that the fill of a neighbouring key is about to load. Hundreds of seeds miss
//!   it, although half of their mounts evict at random. The cache's model-based tests catch it.
//! * [`Mutant::WriteOnlyItemsKept`]: only index entries are written without being read, and no
//!   operation reads them through the cache.
//! * [`Mutant::PagesOutliveLock`], [`Mutant::PagesReadInInvalidation`],
//!   [`Mutant::StoresUnderRead`], [`Mutant::PagesWaitInFile`], [`Mutant::NoSlotForPages`],
//!   [`Mutant::GraceEndsBeforeReplyApplied`]: the model kernels there have no page cache.
//! * [`Mutant::ReadaheadOutlivesLock`], [`Mutant::ReadaheadOutlivesZeroing`],
//!   [`Mutant::CacheOutlivesFailedFlush`]: no seeds are assigned, although all hosts there cache
//!   the blocks that they read and write.
//! * [`Mutant::LostAllocationCommitted`], [`Mutant::UnflushedAllocationCommitted`],
//!   [`Mutant::AllocationInFlightIgnored`]: a write of file data fails in few seeds, and a failed
//!   flush loses nothing there.
//! * The listing mutants: the model kernels there cache no listings.
//! * [`Mutant::WriteIntoRead`], [`Mutant::UnmountNeverSleeps`]: no seeds are assigned.
//! * [`Mutant::ReleaseWhileKernelCached`], [`Mutant::TtlInRevoke`], [`Mutant::TtlPastLease`],
//!   [`Mutant::ExitReportedBeforeTtl`], [`Mutant::MovedNameKept`]: no seeds are assigned, although
//!   half of the kernels there cache entries and attributes.
//! * [`Mutant::StaleNotAnswered`], [`Mutant::RetriedInInvalidation`]: a stuck invalidation ends
//!   when the TTL expires.
//! * [`Mutant::ClaimWithoutLease`]: a long-expired claim is harmless there. It has its own round's
//!   blocks, its commits see the later claims, and its clients have greeted a later term. The
//!   random election tests catch it.
//! * [`Mutant::LeaseFromCompletion`]: two leaders act at once only if a renewal completes late and
//!   the next renewals are late too, all within one lease. Hundreds of seeds miss it; the random
//!   election tests catch it.
//! * [`Mutant::ChecksumSkipped`]: cluster simulations corrupt no blocks. The corruption tests catch
//!   it.
//! * [`Mutant::UncertainTakenAsCertain`], [`Mutant::UncertainNotCovered`],
//!   [`Mutant::PermissionsOutliveAcl`]: no volume is repaired there.
//! * [`Mutant::RepairRootBeforeFlush`], [`Mutant::RepairAdoptsDeadRun`],
//!   [`Mutant::RepairReplaysCommittedEntry`], [`Mutant::OutageCountsAsBadBlocks`],
//!   [`Mutant::UnreadableCostsFiles`], [`Mutant::UndoOmitsReadableBlock`],
//!   [`Mutant::RevertWithoutProof`], [`Mutant::MissingRunsLeaveVolumeOpen`],
//!   [`Mutant::BlankBlockHidesRoot`], [`Mutant::RootBeforeReadBack`], [`Mutant::WeakBlockNotKept`],
//!   [`Mutant::ClosedAfterRoot`], [`Mutant::RedundancyIgnoresFloor`]: no repair runs there.
//! * [`Mutant::ForgetBeforeClosed`]: no commits are forgotten there.
//! * [`Mutant::FieldsBeforeBit`], [`Mutant::UnknownRootIsTorn`], [`Mutant::GrowBeforeAllSee`],
//!   [`Mutant::BoundRaisedLate`], [`Mutant::SpareBeforeCommit`], [`Mutant::OldSpareFreed`],
//!   [`Mutant::SmallVoterLeads`]: each takes a change of the settings.
//! * [`Mutant::CourtesyWithoutConflict`], [`Mutant::CourtesyIgnoresLocks`],
//!   [`Mutant::CourtesyIgnoresRecovery`], [`Mutant::CourtesyIgnoresFileLocks`],
//!   [`Mutant::CourtesyIgnoresSpace`], [`Mutant::LinkDownLeaderStays`],
//!   [`Mutant::LinkDownMountsCount`], [`Mutant::LinkDownSuccessor`]: they only change the time of
//!   an eviction or an election.
//! * [`Mutant::FreezeBeforeCommit`], [`Mutant::FrozenMountWrites`], [`Mutant::FrozenLeaderWrites`],
//!   [`Mutant::FreezeIgnoresPages`], [`Mutant::ThawIgnoresMounts`], [`Mutant::LateThawSucceeds`]:
//!   no seeds are assigned.
//! * [`Mutant::LostRootIgnored`], [`Mutant::MirrorRingNotRead`]: no root is corrupted there.
//! * [`Mutant::MirrorNotWritten`], [`Mutant::MirrorNotFreed`], [`Mutant::MirrorRootNotWritten`],
//!   [`Mutant::OddReserve`]: no seeds are assigned, although the checkers there verify both copies
//!   and account for every block.
//! * [`Mutant::WriteWithoutDeviceCheck`], [`Mutant::MountWithoutDeviceCheck`],
//!   [`Mutant::HeadIgnored`]: the device is never reformatted there.
//! * [`Mutant::LeaderNotSeen`], [`Mutant::AnyServer`], [`Mutant::SnapshotWithoutDeviceCheck`],
//!   [`Mutant::RunsNotVerified`]: there is no copy of the device there.
//! * [`Mutant::BadFilterExcludes`], [`Mutant::ParityOmitsBlock`],
//!   [`Mutant::RecoveryInputUnverified`], [`Mutant::SearchSkipsBadBlock`]: each takes a bad block
//!   in a run.
//! * [`Mutant::VacancyBeforeWelcome`]: servers there keep running while mounts come and go. It
//!   takes a mount that is served after an earlier leader has shut down without clients.
//! * [`Mutant::RefusalRemembered`], [`Mutant::FreeingIgnored`]: the checkers there never question
//!   ENOSPC.
//! * [`Mutant::ReturnedUnwritten`]: it takes a write that is aborted at that moment. A core test
//!   checks which blocks would be returned.
//! * [`Mutant::ReplayUnverified`], [`Mutant::BadBlockNotReported`],
//!   [`Mutant::BadBlockNotReportedAgain`], [`Mutant::RewriteDropsTombstones`],
//!   [`Mutant::RewriteChangesOrder`], [`Mutant::StaleReportListed`],
//!   [`Mutant::OutageMakesBlocksBad`]: no block goes bad there.
//! * The reservation mutants: no seeds are assigned, although a fifth of the seeds of `mount` use
//!   reservations.
//! * The mutants of offline data: no seeds are assigned.
//! * The quota mutants: no seeds are assigned. Many of the seeds of `mount` count usage, but
//!   none sets a limit.
//! * The mutants of lock handovers: they only cost time. [`Mutant::CopyErrorIgnored`] needs a write
//!   that fails all its retries.
//! * [`Mutant::FragmentsUnused`]: sixty seeds of the full volume miss it.
//! * [`Mutant::TransactionBeforeFlush`]: the power-cut tests catch it.
//! * The journal mutants without seeds: each needs a crash within the second in which only the
//!   journal has a change, plus a second fault.
//!
//! # Invariants
//!
//! * Every mutant has an entry in [`detectors`].

use crate::scenario::scripted::{self, Script, bad_blocks, journals};
use crate::scenario::{Scenario, chaos, full, mount, permissions, readers, register, server};
use outrider_core::mutant::Mutant;

/// The deterministic test that catches a mutant.
#[derive(Debug, Clone, Copy)]
pub enum Detector {
    /// A scripted scenario.
    Script(Script),
    /// The core test of this name. Two of them search random elections.
    Core(&'static str),
    /// The test of this name in this package, built with mutants.
    Test(&'static str),
}

/// One row of the matrix.
pub struct Detectors {
    /// The random scenario that catches the mutant, and within how many seeds.
    pub seeds: Option<(&'static Scenario, u64)>,
    /// The deterministic test that catches it.
    pub test: Detector,
}

/// Returns the scenario and the test that catch `mutant`.
#[must_use]
pub fn detectors(mutant: Mutant) -> Detectors {
    let server = |seeds| Some((&server::SCENARIO, seeds));
    let chaos = |seeds| Some((&chaos::SCENARIO, seeds));
    let register = |seeds| Some((&register::SCENARIO, seeds));
    let (seeds, test) = match mutant {
        Mutant::SharedRoots => (server(200), Detector::Script(scripted::LEADER_PAUSED_AT_ROOT)),
        Mutant::RootBeforeFlush
        | Mutant::NoCommitReserve
        | Mutant::LevelZeroOutOfOrder
        | Mutant::CompactionSpaceUnowned
        | Mutant::InputsFreedEarly
        | Mutant::LoansNotShrunk
        | Mutant::GrantBeforeRelease
        | Mutant::ReturnedStaysLent
        | Mutant::RunsInClientsOrder
        | Mutant::OlderVersionKept
        | Mutant::DeletionsDroppedEarly
        | Mutant::FreedWrittenAtOnce
        | Mutant::EvictByOwnClock => (server(20), Detector::Script(scripted::NO_FAULTS)),
        Mutant::LockNeverNarrowed => (None, Detector::Script(scripted::sharing::OWN_FILES)),
        Mutant::GroupKeptAtNarrowing
        | Mutant::ExclusionsIgnored
        | Mutant::FillIgnoresExclusions => (None, Detector::Script(scripted::sharing::GROUP_READ)),
        Mutant::NarrowedInRecovery => (None, Detector::Script(scripted::sharing::IN_RECOVERY)),
        Mutant::InodeWaiterNotWoken => (None, Detector::Core("inode_waiter_not_woken_is_caught")),
        Mutant::ReloadForgetsExclusions => (None, Detector::Script(scripted::sharing::RELOADED)),
        Mutant::LogNotRecognized | Mutant::LogKeptAtUnmount => {
            (None, Detector::Script(scripted::sharing::LOGS))
        }
        Mutant::FieldsBeforeBit => (None, Detector::Script(scripted::settings::ENABLED)),
        Mutant::UnknownRootIsTorn => (None, Detector::Script(scripted::settings::UNKNOWN_ROOT)),
        Mutant::GrowBeforeAllSee => (None, Detector::Script(scripted::settings::RESCANS)),
        Mutant::BoundRaisedLate => (None, Detector::Script(scripted::settings::FULL)),
        Mutant::SpareBeforeCommit => (None, Detector::Script(scripted::settings::RESCANS)),
        Mutant::OldSpareFreed => (None, Detector::Script(scripted::settings::RESCANS)),
        Mutant::SmallVoterLeads => (None, Detector::Script(scripted::settings::OLD_SIZE)),
        Mutant::MergeSpaceUnowned => (server(20), Detector::Script(scripted::LOCAL_COMPACTION)),
        Mutant::PinIgnored => {
            (Some((&readers::SCENARIO, 20)), Detector::Script(scripted::READ_WHILE_WRITTEN))
        }
        Mutant::CompactionBusyIgnored => {
            (server(20), Detector::Script(scripted::MOUNT_PAUSED_COMPACTING))
        }
        Mutant::TakeoverOutsideReserve
        | Mutant::ReserveNotQuarantined
        | Mutant::QuarantineEndsByTime => {
            (server(100), Detector::Script(scripted::LEADER_PAUSED_AT_BLOCK))
        }
        // Only a few seeds in a hundred catch it.
        Mutant::StaleTermMemory => {
            (server(600), Detector::Script(scripted::LEADER_PAUSED_COMPACTING))
        }
        Mutant::GreetingWithoutNonce => (server(100), Detector::Script(scripted::WELCOMES_LOST)),
        Mutant::OrphansBeforeRecovery
        | Mutant::GrantInRecovery
        | Mutant::FirstBatchOnly
        | Mutant::EvictionWithoutWindow => {
            (server(200), Detector::Script(scripted::LEADER_CRASHES))
        }
        Mutant::MirrorNotWritten
        | Mutant::MirrorNotFreed
        | Mutant::MirrorRootNotWritten
        | Mutant::MirrorRingNotRead
        | Mutant::OddReserve => (None, Detector::Core("redundancy_mutants_caught")),
        Mutant::RootInPlace => (server(100), Detector::Script(scripted::LEADER_CRASHES_AT_ROOT)),
        Mutant::NumberedTwice => (server(200), Detector::Script(scripted::ANSWERS_LOST)),
        Mutant::AnswerKeptTillSent => (server(50), Detector::Script(scripted::CONNECTION_LOST)),
        Mutant::AnswerBeforeDurable => {
            (server(50), Detector::Script(scripted::LEADER_PAUSED_AT_BLOCK))
        }
        Mutant::EvictionFreesLoans | Mutant::FencedWithoutConfirmation => {
            (server(50), Detector::Script(scripted::MOUNT_PAUSED))
        }
        Mutant::FailedFenceAccepted => (chaos(20), Detector::Script(scripted::MOUNT_NOT_FENCED)),
        Mutant::ReleaseBeforeDurable => {
            (register(20), Detector::Script(scripted::NO_FAULTS_SHARED_READS))
        }
        Mutant::AnswerAfterLease => (register(600), Detector::Script(scripted::MOUNT_PARTITIONED)),
        Mutant::EvictionByLease => {
            (register(20), Detector::Script(scripted::MOUNT_PARTITIONED_BRIEFLY))
        }
        Mutant::StableTooEarly => {
            (Some((&mount::SCENARIO, 40)), Detector::Script(scripted::CHANGE_DURING_COMMIT))
        }
        Mutant::AnswerBeforeReread => (
            server(250),
            Detector::Core("a_leader_that_answers_before_it_rereads_the_claims_loses_a_commit"),
        ),
        Mutant::ClaimWithoutScan => {
            (chaos(600), Detector::Core("each_mutant_is_caught_by_some_seed"))
        }
        Mutant::LeaseFromCompletion => (None, Detector::Core("each_mutant_is_caught_by_some_seed")),
        Mutant::ClaimWithoutLease => {
            (None, Detector::Core("claim_is_abandoned_when_its_lease_expires"))
        }
        Mutant::BadFilterExcludes => (None, Detector::Core("bad_filter_excluding_keys_caught")),
        Mutant::ParityOmitsBlock => (None, Detector::Core("parity_omitting_a_block_caught")),
        Mutant::RecoveryInputUnverified => (None, Detector::Core("unverified_input_caught")),
        Mutant::SearchSkipsBadBlock => (None, Detector::Core("search_skipping_a_block_caught")),
        Mutant::GrantOfOldTerm => (None, Detector::Core("grant_of_older_term_caught")),
        Mutant::FillUnderOldRoot => (None, Detector::Core("resurrection_by_old_root_caught")),
        Mutant::EvictedNameNotFiltered => (
            Some((&mount::SCENARIO, 20)),
            Detector::Core("evicted_name_missing_from_filter_caught"),
        ),
        Mutant::NameFilterOutlivesLock => {
            (Some((&mount::SCENARIO, 40)), Detector::Core("name_filter_outliving_lock_caught"))
        }
        Mutant::WriteOnlyItemsKept => (None, Detector::Core("kept_blind_items_caught")),
        Mutant::ReleaseWhileKernelCached => {
            (None, Detector::Core("release_before_attribute_ttl_caught"))
        }
        Mutant::TtlInRevoke => (None, Detector::Core("early_release_and_ttl_during_revoke_caught")),
        Mutant::TtlPastLease => (None, Detector::Script(scripted::CACHING_MOUNT_EVICTED)),
        Mutant::ExitReportedBeforeTtl => (None, Detector::Script(scripted::CACHING_MOUNT_LEAVES)),
        Mutant::PagesOutliveLock | Mutant::PagesReadInInvalidation => {
            (None, Detector::Script(scripted::MAPPED_AND_WRITTEN))
        }
        Mutant::ReplyOvertakesResize => (None, Detector::Script(scripted::STAT_BESIDE_RESIZE)),
        Mutant::AclOutlivesLock
        | Mutant::AclNotRecorded
        | Mutant::BarrierSkipped
        | Mutant::OnlyReplyDiscarded
        | Mutant::LateReplyKeepsTtl
        | Mutant::EntriesNotExpired
        | Mutant::AttributesNotInvalidated
        | Mutant::RenameTargetNotRecorded
        | Mutant::PagesNotRecorded
        | Mutant::DirtyPagesKept
        | Mutant::WriteKeepsPages
        | Mutant::InvalidationAwaitsBlockedRead => {
            (None, Detector::Script(scripted::KERNEL_CACHES))
        }
        Mutant::ListingNotInvalidated
        | Mutant::ListingOutlivesLock
        | Mutant::OpenListingKept
        | Mutant::ClosedListingKept
        | Mutant::CachedRewindIgnored
        | Mutant::AnyHandleCompletes => (None, Detector::Test("listing_mutants_caught")),
        Mutant::LateListingDropIgnored => (None, Detector::Test("late_listing_drop_mutant_caught")),
        Mutant::OldHandleWrites
        | Mutant::LostLockIgnored
        | Mutant::LockHolderWrites
        | Mutant::LostPagesWritten
        | Mutant::LostChangesSynced
        | Mutant::RejoinKeepsCaches
        | Mutant::RejoinRestartsEpochs
        | Mutant::AbortedNotRepeated => (None, Detector::Test("rejoin_mutants_caught")),
        Mutant::GraceEndsBeforeReplyApplied => {
            (None, Detector::Script(scripted::INVALIDATION_DURING_FAULT))
        }
        Mutant::ReadaheadOutlivesLock | Mutant::ReadaheadOutlivesZeroing => {
            (None, Detector::Script(scripted::READAHEAD_INVALIDATED))
        }
        Mutant::CacheOutlivesFailedFlush => (None, Detector::Script(scripted::WRITE_LOST)),
        Mutant::LostAllocationCommitted => {
            (None, Detector::Script(scripted::write_errors::ALLOCATION_LOST))
        }
        Mutant::UnflushedAllocationCommitted => {
            (None, Detector::Script(scripted::write_errors::FLUSH_LOSES_ALLOCATION))
        }
        Mutant::AllocationInFlightIgnored => {
            (None, Detector::Script(scripted::write_errors::FLUSH_FAILS_IN_ALLOCATION))
        }
        Mutant::AbortedWriteLeavesLockClean => {
            (None, Detector::Script(scripted::aborted_writes::FAILED))
        }
        Mutant::EmptyCommitPassesWrites => {
            (None, Detector::Script(scripted::aborted_writes::INTERRUPTED))
        }
        Mutant::UnmountNeverSleeps => (None, Detector::Script(scripted::busy_loops::UNMOUNT)),
        Mutant::EvictionRetryStaysDue => (None, Detector::Script(journals::UNREADABLE)),
        Mutant::EpochTrustedInFlight => (None, Detector::Script(journals::EPOCH_LANDS_TWICE)),
        Mutant::UnconfirmedKept => (None, Detector::Script(scripted::settings::NEVER_CONFIRMED)),
        Mutant::AbandonedOrphanStaysQueued => {
            (None, Detector::Script(scripted::orphans::RELOAD_CANCELLED))
        }
        Mutant::ScannedOrphanNotConfirmed => {
            (None, Detector::Script(scripted::orphans::LINKED_TMPFILE))
        }
        Mutant::EpochCopyNotHealed => (None, Detector::Script(journals::EPOCH_COPY_LOST)),
        Mutant::FarewellStaysDue => (None, Detector::Script(scripted::busy_loops::LATE_ANSWER)),
        Mutant::WriteIntoRead => (None, Detector::Script(scripted::WRITE_DURING_READ)),
        Mutant::StoresUnderRead | Mutant::PagesWaitInFile | Mutant::NoSlotForPages => {
            (None, Detector::Script(scripted::STORED_AND_READ))
        }
        Mutant::StaleNotAnswered | Mutant::RetriedInInvalidation => {
            (None, Detector::Core("operation_blocking_an_invalidation_gets_estale"))
        }
        Mutant::ReparentLeftToKernel => {
            (Some((&permissions::SCENARIO, 400)), Detector::Test("permission_mutants_are_caught"))
        }
        Mutant::CreateOpensUnchecked
        | Mutant::CreateRetryUnchecked
        | Mutant::StickyLeftToKernel
        | Mutant::DirectoryLeftToKernel
        | Mutant::BarrierOutlivesLock
        | Mutant::UnknownCallerTrusted => {
            (Some((&permissions::SCENARIO, 40)), Detector::Test("permission_mutants_are_caught"))
        }
        Mutant::MovedNameKept => (None, Detector::Core("renamed_dentry_keeps_its_ttl")),
        Mutant::LostRootIgnored => {
            (None, Detector::Core("mutant_that_ignores_lost_root_continues_from_older_root"))
        }
        Mutant::SpareTrustedAlone => (None, Detector::Core("spare_trusted_alone_caught")),
        Mutant::NewerSuperRewritten => (None, Detector::Core("newer_super_rewritten_caught")),
        Mutant::OldSuperResealed => (None, Detector::Core("old_super_resealed_caught")),
        Mutant::HeadIgnored => {
            (None, Detector::Core("voters_do_not_write_to_device_with_foreign_label"))
        }
        Mutant::WriteWithoutDeviceCheck => {
            (None, Detector::Core("mutant_without_device_check_writes_to_reformatted_device"))
        }
        Mutant::GrantWakesNoWaiter
        | Mutant::CancelWakesNoWaiter
        | Mutant::SmallLeaderOverfilled
        | Mutant::UnlockInOneMessage
        | Mutant::ReplacedInOneStep
        | Mutant::FullLeaderRetried => {
            (None, Detector::Core("mutants_of_file_lock_limits_are_caught"))
        }
        Mutant::ShareWithoutReserve => {
            (None, Detector::Core("each_user_leaves_a_reserve_for_other_users_and_for_root"))
        }
        Mutant::OrphansFillInodeTable => {
            (None, Detector::Core("backlog_of_orphans_does_not_fail_lookups"))
        }
        Mutant::WaiterStaysActive | Mutant::WakeupNotPassedOn => {
            (None, Detector::Core("mutants_of_waiting_requests_caught"))
        }
        Mutant::FileLockInRecovery
        | Mutant::FileLocksUnreported
        | Mutant::FileLocksLostInYield
        | Mutant::FileLockLostQuietly
        | Mutant::FileLockRefusedEarly
        | Mutant::HoldersNotRecalled
        | Mutant::ReleaseEndsLaterLocks
        | Mutant::CloseBeforeUnlockAck
        | Mutant::CloseAwaitsLostLeader
        | Mutant::FileLockOutlivesOwner => (None, Detector::Core("file_lock_mutants_caught")),
        Mutant::VacancyBeforeWelcome => {
            (None, Detector::Core("trusting_an_earlier_vacancy_caught"))
        }
        // A mount that trusts the device's contents alone is served by the original's server.
        Mutant::MountWithoutDeviceCheck => (None, Detector::Script(scripted::DEVICE_EXCHANGED)),
        Mutant::ReturnedUnwritten => {
            (None, Detector::Core("blocks_are_not_returned_during_write_behind"))
        }
        Mutant::RunsNotVerified => (None, Detector::Script(scripted::DEVICE_EXCHANGED_IN_COMMIT)),
        Mutant::LeaderNotSeen => (None, Detector::Script(scripted::COPY_MOUNTED)),
        Mutant::SnapshotWithoutDeviceCheck => (None, Detector::Script(scripted::COPY_READ)),
        Mutant::AnyServer => (None, Detector::Script(scripted::COPY_SERVED)),
        Mutant::RefusalRemembered => {
            (None, Detector::Core("refusal_applied_to_later_waiters_caught"))
        }
        Mutant::DirtyWithoutRunIds => (None, Detector::Core("dirty_budget_is_limited_by_run_ids")),
        Mutant::FreeingIgnored => (None, Detector::Test("early_enospc_mutant_is_caught")),
        Mutant::GrowthUsesReserve
        | Mutant::ReserveServesGrowth
        | Mutant::DirtyWithoutBlocks
        | Mutant::GarbageKept
        | Mutant::PreallocationKept => {
            (Some((&full::SCENARIO, 60)), Detector::Test("full_volume_mutants_are_caught"))
        }
        Mutant::StatfsOmitsOwnChanges | Mutant::FragmentsUnused => {
            (None, Detector::Test("full_volume_mutants_are_caught"))
        }
        Mutant::UncertainTakenAsCertain
        | Mutant::UncertainNotCovered
        | Mutant::PermissionsOutliveAcl => (None, Detector::Test("item_repair_mutants_are_caught")),
        Mutant::OutageCountsAsBadBlocks
        | Mutant::UnreadableCostsFiles
        | Mutant::UndoOmitsReadableBlock
        | Mutant::RevertWithoutProof
        | Mutant::BlankBlockHidesRoot
        | Mutant::RootBeforeReadBack
        | Mutant::WeakBlockNotKept
        | Mutant::MissingRunsLeaveVolumeOpen
        | Mutant::ClosedAfterRoot
        | Mutant::RedundancyIgnoresFloor => (None, Detector::Test("rescue_mutants_are_caught")),
        Mutant::ForgetBeforeClosed => {
            (None, Detector::Core("volume_is_closed_before_commits_are_forgotten"))
        }
        Mutant::RepairRootBeforeFlush => {
            (None, Detector::Test("repair_root_before_flush_is_caught"))
        }
        Mutant::RepairAdoptsDeadRun => (None, Detector::Test("adopted_dead_run_is_caught")),
        Mutant::RepairReplaysCommittedEntry => {
            (None, Detector::Test("replayed_committed_entry_is_caught"))
        }
        Mutant::ClaimBeforeConfirmed
        | Mutant::ConfirmByNewSetOnly
        | Mutant::RootSetUnchecked
        | Mutant::TwoChangesAtOnce
        | Mutant::RemovedWhileRunning => (None, Detector::Core("membership_mutants_are_caught")),
        Mutant::DiscardWithoutLoan | Mutant::ReturnedWhileDiscarding => {
            (None, Detector::Script(scripted::trims::REPEATED))
        }
        Mutant::EvictionFreesTrim => (None, Detector::Script(scripted::trims::EVICTED)),
        Mutant::WaitersToldOnce => (None, Detector::Script(scripted::waiters::LISTED)),
        Mutant::WaiterNewsForgotten | Mutant::AwaitMissesEarlierWaiter => {
            (None, Detector::Script(scripted::waiters::AWAITED))
        }
        Mutant::TrimMarksRegions => (None, Detector::Script(scripted::trims::BACKGROUND)),
        Mutant::ChargedApart | Mutant::AdmittedForgotten => {
            (None, Detector::Script(scripted::quotas::ONE_MOUNT))
        }
        Mutant::UncountedCredited => (None, Detector::Script(scripted::quotas::ENABLED)),
        Mutant::ShardBeforeReplay => (None, Detector::Script(scripted::quotas::REPLACED)),
        Mutant::TagOutlivesInode
        | Mutant::TotalAddedTwice
        | Mutant::TagKeyShared
        | Mutant::SearchWithoutLock => (None, Detector::Script(scripted::tags::BY_TURNS)),
        Mutant::AnyUserPins => (None, Detector::Script(scripted::tags::OWNERS)),
        Mutant::ArchiverWithoutReserve | Mutant::OwnerUsesReserve => {
            (None, Detector::Script(scripted::tags::FULL))
        }
        Mutant::ScanEndsEarly => (None, Detector::Script(scripted::tags::QUOTAS_LATER)),
        Mutant::ProjectMovesIntoLimit => (None, Detector::Script(scripted::quotas::BORDERS)),
        Mutant::LimitsUnlockedEarly => (None, Detector::Script(scripted::quotas::GENERATIONS)),
        Mutant::RecheckKeepsLocks => (None, Detector::Script(scripted::quotas::FREED_ELSEWHERE)),
        Mutant::WriteBackAnnounces | Mutant::BegunTaskAnnounces => {
            (None, Detector::Script(scripted::quotas::REFUSED_WITH_LOCKS))
        }
        Mutant::AnnouncerKeepsDirectory => {
            (None, Detector::Script(scripted::quotas::REFUSED_IN_DIRECTORY))
        }
        Mutant::NoticeBeforeCommit => (None, Detector::Script(scripted::quotas::FREED_ELSEWHERE)),
        Mutant::ClosedOrphanAwaitsScan => {
            (None, Detector::Script(scripted::quotas::CLOSED_ELSEWHERE))
        }
        Mutant::AccountEvictedDirty => (None, Detector::Script(scripted::quotas::MANY_ACCOUNTS)),
        Mutant::AllowanceIgnored | Mutant::ViewBeforeCommit => {
            (None, Detector::Script(scripted::quotas::RACE))
        }
        Mutant::CopyErrorIgnored => (None, Detector::Core("ignored_error_of_a_copy_is_caught")),
        Mutant::ForwardedMirrorUnverified => {
            (None, Detector::Core("unverified_forwarded_mirror_is_caught"))
        }
        Mutant::MergeWithoutReadahead | Mutant::MergedBlocksKept | Mutant::MergeWritesSingly => {
            (None, Detector::Core("needless_transfers_of_a_compaction_are_caught"))
        }
        Mutant::FastPathIgnoresLease | Mutant::FastPathUnbounded => {
            (None, Detector::Core("fast_path_mutants_are_caught"))
        }
        Mutant::NodesScattered
        | Mutant::BlocksNotForwarded
        | Mutant::AnswersSentAlone
        | Mutant::CompactionCommitsAlone
        | Mutant::OwnRunNotKept
        | Mutant::CachedInputsReadAgain
        | Mutant::LingerInTurns
        | Mutant::WriteNotExpected => (None, Detector::Script(scripted::handovers::IN_TURN)),
        Mutant::SmallRunReadInParts => (None, Detector::Script(scripted::handovers::LARGER_RUN)),
        Mutant::BriefTtlAmongThreads => (None, Detector::Core("brief_ttl_among_threads_is_caught")),
        Mutant::WriteExpectedForEver => (None, Detector::Script(scripted::handovers::WRITES_END)),
        Mutant::BusyLockNotKept | Mutant::GraceExtended => {
            (None, Detector::Script(scripted::handovers::ONE_LOG))
        }
        Mutant::ChecksumSkipped => (None, Detector::Test("skipped_checksum_is_caught")),
        Mutant::DuplicateMachineIdFences => {
            (None, Detector::Test("duplicate_machine_id_mutant_is_caught"))
        }
        Mutant::EntryBeforeFlush
        | Mutant::LoggedBeforeFlush
        | Mutant::EntryInPlace
        | Mutant::SnapshotWithoutJournals => {
            (None, Detector::Test("journal_entry_mutants_are_caught"))
        }
        Mutant::ForeignEntryTaken => (None, Detector::Core("entries_of_other_clients_are_ignored")),
        Mutant::ReplaySkipped => {
            (Some((&mount::SCENARIO, 60)), Detector::Script(journals::DIES_IN_FSYNC))
        }
        Mutant::LoggedFreesLock => {
            (Some((&mount::SCENARIO, 20)), Detector::Script(journals::HANDED_OVER))
        }
        Mutant::ReloadBeforeCommit
        | Mutant::ReloadForgetsLoanNumber
        | Mutant::ReloadRenumbersEntries => {
            (None, Detector::Script(scripted::reloads::KEEPS_CHANGES))
        }
        Mutant::ReloadForgetsOpenInodes => {
            (None, Detector::Script(scripted::reloads::KEEPS_ORPHANS))
        }
        Mutant::ReloadForgetsFileLocks | Mutant::ReloadForgetsWaiters => {
            (None, Detector::Script(scripted::reloads::KEEPS_FILE_LOCKS))
        }
        Mutant::ReloadForgetsKernelCache | Mutant::ReloadForgetsRevokes => {
            (None, Detector::Script(scripted::reloads::KEEPS_KERNEL_CACHE))
        }
        Mutant::ReplayUnverified => (None, Detector::Script(bad_blocks::JOURNAL_CORRUPT)),
        Mutant::BadBlockNotReportedAgain => {
            (None, Detector::Script(bad_blocks::WITHOUT_REDUNDANCY))
        }
        Mutant::StaleReportListed => (None, Detector::Script(bad_blocks::FALSE_REPORTS)),
        Mutant::BadBlockNotReported
        | Mutant::RewriteDropsTombstones
        | Mutant::RewriteChangesOrder => (None, Detector::Script(bad_blocks::RUNS_HEALED)),
        Mutant::OutageMakesBlocksBad => {
            (None, Detector::Core("outage_taken_for_bad_block_is_caught"))
        }
        Mutant::WriteUndeclared
        | Mutant::RetainedFileWritten
        | Mutant::RetainedFileDeleted
        | Mutant::FenceAwaitedUnderLock => (None, Detector::Script(scripted::retained::HOST_DIES)),
        Mutant::RetainedUnderHeldLock => {
            (None, Detector::Script(scripted::retained::MANY_EVICTIONS))
        }
        Mutant::RetainedCopiesKept => {
            (None, Detector::Script(scripted::retained::READ_BEFORE_LATE_WRITE))
        }
        Mutant::CourtesyWithoutConflict => (None, Detector::Script(scripted::courtesy::RETURNS)),
        Mutant::CourtesyIgnoresLocks => (None, Detector::Script(scripted::courtesy::LOCK_NEEDED)),
        Mutant::CourtesyIgnoresRecovery => {
            (None, Detector::Script(scripted::courtesy::RECOVERY_NEEDED))
        }
        Mutant::CourtesyIgnoresFileLocks => {
            (None, Detector::Script(scripted::courtesy::FILE_LOCK_NEEDED))
        }
        Mutant::CourtesyIgnoresSpace => (None, Detector::Script(scripted::courtesy::ROOM_NEEDED)),
        Mutant::LinkDownLeaderStays | Mutant::LinkDownMountsCount => {
            (None, Detector::Script(scripted::courtesy::LINK_DOWN))
        }
        Mutant::LinkDownSuccessor => (None, Detector::Script(scripted::courtesy::SWITCH_FAILS)),
        Mutant::FreezeBeforeCommit | Mutant::FrozenMountWrites | Mutant::FrozenLeaderWrites => {
            (None, Detector::Script(scripted::freezes::HOLDS))
        }
        Mutant::FreezeIgnoresPages => (None, Detector::Script(scripted::freezes::DIRTY_PAGES)),
        Mutant::ThawIgnoresMounts | Mutant::LateThawSucceeds => {
            (None, Detector::Script(scripted::freezes::BROKEN))
        }
        Mutant::WriteBeforeUnseal | Mutant::SealNotSynced | Mutant::MoveInTwoChanges => {
            (None, Detector::Script(scripted::offline::crashes::POWER_CUTS))
        }
        Mutant::UnsealAwaitedOnce | Mutant::MovedBlockWrittenEarly => {
            (None, Detector::Script(scripted::offline::crashes::NO_SYNC))
        }
        Mutant::TruncatedBeforeUnseal => {
            (None, Detector::Script(scripted::offline::crashes::TRUNCATED))
        }
        Mutant::RetainedFileSealed => {
            (None, Detector::Script(scripted::offline::crashes::WRITER_DIES))
        }
        Mutant::ReleaseIgnoresVersion => (None, Detector::Script(scripted::offline::CHANGES)),
        Mutant::OpenFileReleased => (None, Detector::Script(scripted::offline::MAPPED)),
        Mutant::StageUnsynced => (None, Detector::Script(scripted::offline::FLUSH_FAILS)),
        Mutant::StoresWhileOffline | Mutant::OfflineReadShort => {
            (None, Detector::Script(scripted::offline::WAITS))
        }
        Mutant::AheadOutlivesMove | Mutant::MovedTailShown => {
            (None, Detector::Script(scripted::offline::moves::APPENDED))
        }
        Mutant::WaiterKeepsSlot | Mutant::WaiterKeepsLock => {
            (None, Detector::Script(scripted::offline::MANY_WAITERS))
        }
        Mutant::CreatedNotDeclared => (None, Detector::Script(scripted::retained::NEW_FILES)),
        Mutant::DeclarationDroppedEarly => (None, Detector::Script(scripted::retained::SLOW_WRITE)),
        Mutant::RetainedFilesNotLoaded => (None, Detector::Script(scripted::retained::LEADERS_DIE)),
        Mutant::PreemptWithoutAbort => {
            (None, Detector::Script(scripted::reservations::QUEUED_IN_DEVICE))
        }
        Mutant::PreemptWithoutReserve => (None, Detector::Script(scripted::reservations::RELEASED)),
        Mutant::ConflictIsProof => (None, Detector::Script(scripted::reservations::KEY_REMOVED)),
        Mutant::PreemptNotVerified | Mutant::SplitHostPreemptible => {
            (None, Detector::Script(scripted::reservations::TWO_GATEWAYS))
        }
        Mutant::AnyServerPreempted => (None, Detector::Script(scripted::reservations::NO_BARRIER)),
        Mutant::HypervisorPreemptible => {
            (None, Detector::Script(scripted::reservations::HYPERVISOR))
        }
        Mutant::PreemptsStarveProgram => {
            (None, Detector::Script(scripted::reservations::PREEMPTS_HANG))
        }
        Mutant::OldProofReused => (None, Detector::Script(scripted::reservations::PREEMPTED_TWICE)),
        Mutant::RegisterBeforeDrain => {
            (None, Detector::Script(scripted::reservations::SERVER_RESTARTS))
        }
        Mutant::DeposedLeaderResumes => {
            (None, Detector::Script(scripted::reservations::COMMIT_QUEUED))
        }
        Mutant::ResumeOnRenewal => (None, Detector::Script(scripted::reservations::LEADER_PAUSED)),
        Mutant::ReplayedTwice => (None, Detector::Script(journals::HANDED_OVER)),
        Mutant::EntryWithoutBase => (None, Detector::Script(journals::FLUSH_FAILS)),
        Mutant::DataSyncedWithoutSize => (None, Detector::Script(journals::POWER_LOST)),
        Mutant::SyncfsBeforeDurable => (None, Detector::Script(journals::syncfs::THEN_POWER_LOSS)),
        Mutant::IdleNotSynced => (None, Detector::Script(journals::syncfs::IDLE)),
        Mutant::UnmountNotLogged => (None, Detector::Script(journals::syncfs::UNMOUNT_IN_OUTAGE)),
        Mutant::EvictionEpochIgnored => (None, Detector::Script(journals::EVICTED_UNAWARE)),
        Mutant::ReplayWithoutEpochWrite => (None, Detector::Script(journals::WRONG_MANUAL_FENCE)),
        Mutant::JournalReusedEarly => (None, Detector::Script(journals::SYNCED_WITHOUT_SERVER)),
        Mutant::LoggedBlocksReturned => (None, Detector::Script(journals::LOGGED_AND_RECALLED)),
        Mutant::LoggedTombstoneDropped => (None, Detector::Script(journals::LOGGED_AND_DELETED)),
        Mutant::ReplayBeforeMark => (None, Detector::Script(journals::DIES_IN_REPLAY)),
        Mutant::SeqClosedAtMark | Mutant::LocksBeforeReplay | Mutant::ReadErrorEndsJournal => {
            (None, Detector::Script(journals::UNREADABLE))
        }
        Mutant::TransactionBeforeFlush => {
            (None, Detector::Test("missing_flush_mutants_are_caught"))
        }
    };
    Detectors { seeds, test }
}
