//! What notices which mistake: the simulator's proof that it would see what it looks for.
//!
//! Most mistakes are noticed twice: by a seed of whole clusters, in which chance brings about what
//! makes the mistake matter, and by a story, in which that is said. A seed is looked for from the
//! first one on: a change that shifts what chance does moves the finding, and doesn't end it. These
//! must be there, as long as what they are about is:
//!
//! | mistake | its name |
//! |---|---|
//! | two root blocks for all leaders | [`Mutant::SharedRoots`] |
//! | an answer before the claims are read again | [`Mutant::AnswerBeforeReread`] |
//! | no reserve for the next commit | [`Mutant::NoCommitReserve`] |
//! | a first commit outside its round's reserve | [`Mutant::TakeoverOutsideReserve`] |
//! | loans that don't shrink | [`Mutant::LoansNotShrunk`] |
//! | eviction by a mount's own clock | [`Mutant::EvictionByLease`] |
//! | quarantine that ends by time | [`Mutant::QuarantineEndsByTime`] |
//! | a fill under an old root | [`Mutant::FillUnderOldRoot`] |
//! | level 0 out of order | [`Mutant::LevelZeroOutOfOrder`], [`Mutant::RunsInClientsOrder`] |
//! | items kept that were written blindly | [`Mutant::WriteOnlyItemsKept`] |
//! | a greeting without its nonce | [`Mutant::GreetingWithoutNonce`] |
//! | orphans looked for before recovery has ended | [`Mutant::OrphansBeforeRecovery`] |
//! | parking during a revoke | [`Mutant::ParkedInRevoke`] |
//! | an answer from memory after the lease | [`Mutant::AnswerAfterLease`] |
//! | memory of a term that is over | [`Mutant::StaleTermMemory`] |
//! | a grant taken from an older term | [`Mutant::GrantOfOldTerm`] |
//! | pages cached under a read lock, the file open for writing | [`Mutant::StoresUnderRead`] |
//!
//! These are not noticed by seeds of clusters:
//!
//! * [`Mutant::GrantOfOldTerm`]: mounts go to the leader of the newest term that the voters' blocks
//!   show, and these are never seen to go back. So a mount that has greeted a newer term comes to
//!   no older one; and if it did, the session that it has begun anew would not be taken up there.
//!   The term is looked at by two more layers, which here have nothing left to do.
//! * [`Mutant::FillUnderOldRoot`]: whoever wants an item holds its lock until the fill has brought
//!   it, so that nobody else changes anything meanwhile. What is left is a mount that changes,
//!   commits and forgets what the fill of a neighbour is about to bring. Hundreds of seeds don't
//!   come to that, though half of their mounts forget things at random. Random histories of the
//!   cache, which its tests hold against a model, do.
//! * [`Mutant::WriteOnlyItemsKept`]: what is written without having been read, the entries of
//!   indices, no operation of a mount reads through its cache.
//! * [`Mutant::ParkedInRevoke`]: what a kernel asks while the dropping of its pages waits for it.
//!   A mount has pages dropped while it still serves everybody, so nothing is asked that way.
//! * [`Mutant::PagesOutliveLock`], [`Mutant::PagesReadInRecall`], [`Mutant::StoresUnderRead`],
//!   [`Mutant::PagesWaitInFile`], [`Mutant::NoSlotForPages`], [`Mutant::GraceEndsUnheard`]: the
//!   kernels there keep no pages.
//! * [`Mutant::AheadOutlivesLock`], [`Mutant::AheadOutlivesZeroing`]: no seeds are set aside for
//!   them, though all hosts there keep what they have read.
//! * [`Mutant::WriteIntoRead`]: nor for this.
//! * [`Mutant::ReleaseWhileBelieved`], [`Mutant::ValidityInRevoke`], [`Mutant::ValidityPastLease`],
//!   [`Mutant::DeathToldAtOnce`], [`Mutant::MovedNameKept`]: no seeds are set aside for them,
//!   though half of the kernels there go by what they were told.
//! * [`Mutant::StaleNotAnswered`], [`Mutant::RepeatedInRecall`]: a recall that hangs ends with the
//!   time of what was told.
//! * [`Mutant::ClaimWithoutLease`]: what comes of a claim that is long over is harmless: it has its
//!   own round's blocks, its commits see the later claims, and its clients have greeted a later
//!   term. Random elections show it.
//! * [`Mutant::LeaseFromCompletion`]: two act at once if a leader hears late that it has renewed,
//!   and its next renewals are late too, all within a lease. Hundreds of seeds don't come to that;
//!   random elections do.
//! * [`Mutant::ChecksumSkipped`]: where whole clusters are simulated no block is damaged. The tests
//!   of damage notice it.
//! * [`Mutant::LostRootIgnored`]: no root rots there.
//! * [`Mutant::WriteWithoutLook`], [`Mutant::MountWithoutLook`], [`Mutant::HeadIgnored`]: nobody
//!   gives the device to something else there.
//! * [`Mutant::LeaderNotSeen`], [`Mutant::AnyServer`], [`Mutant::FrozenWithoutLook`],
//!   [`Mutant::ArrivalNotSeen`]: there is no copy of the device there.
//! * [`Mutant::VacancyBeforeWelcome`]: there, mounts come and go while servers go on. A mount that
//!   is served after an earlier leader has stopped alone shows it.
//! * [`Mutant::RefusalRemembered`], [`Mutant::FreeingIgnored`]: that there is no space is always
//!   taken for a true answer there.
//! * [`Mutant::GivenBackUnwritten`]: it takes a write that is given up just then. A test of the
//!   core shows what would be given back.
//! * [`Mutant::TransactionBeforeFlush`]: a cut of power at every write of small workloads shows it.
//! * The mistakes of journals that have no seeds: each needs a death within the second in which
//!   only the journal has a change, and something else on top of it.
//!
//! # Invariants
//!
//! * Every mistake there is has its line here.
//!
//! What this module deliberately doesn't know: how a mistake is made. That is said where the right
//! decision is taken, in the core.

use crate::scenario::scripted::{self, Story, journals};
use crate::scenario::{Scenario, chaos, full, mount, permissions, readers, register, server};
use outrider_core::mutant::Mutant;

/// Where the story of a mistake is told.
#[derive(Debug, Clone, Copy)]
pub enum Told {
    /// Of a cluster.
    Story(Story),
    /// In this test of the core, which in two cases lets chance find an election that shows it.
    Core(&'static str),
    /// In this test of this package, in a build that can make mistakes.
    Test(&'static str),
}

/// Where a mistake is looked for.
pub struct Hunt {
    /// The scenario that notices it, and within how many seeds.
    pub seeds: Option<(&'static Scenario, u64)>,
    /// The story that does.
    pub told: Told,
}

/// Where this mistake is looked for.
#[must_use]
pub fn hunt(mutant: Mutant) -> Hunt {
    let server = |seeds| Some((&server::SCENARIO, seeds));
    let storm = |seeds| Some((&chaos::SCENARIO, seeds));
    let register = |seeds| Some((&register::SCENARIO, seeds));
    let (seeds, told) = match mutant {
        Mutant::SharedRoots => (server(200), Told::Story(scripted::LEADER_STOPPED_AT_ROOT)),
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
        | Mutant::EvictByOwnClock => (server(20), Told::Story(scripted::FAIR_WEATHER)),
        Mutant::MergeSpaceUnowned => (server(20), Told::Story(scripted::MOUNTS_MERGE_NOTHING)),
        Mutant::PinIgnored => {
            (Some((&readers::SCENARIO, 20)), Told::Story(scripted::READ_WHILE_WRITTEN))
        }
        Mutant::CompactionBusyIgnored => (server(20), Told::Story(scripted::MOUNT_STOPPED_MERGING)),
        Mutant::TakeoverOutsideReserve
        | Mutant::ReserveNotQuarantined
        | Mutant::QuarantineEndsByTime => {
            (server(100), Told::Story(scripted::LEADER_STOPPED_AT_BLOCK))
        }
        Mutant::StaleTermMemory => (server(100), Told::Story(scripted::LEADER_STOPPED_MERGING)),
        Mutant::GreetingWithoutNonce => (server(100), Told::Story(scripted::WELCOMES_LOST)),
        Mutant::OrphansBeforeRecovery
        | Mutant::GrantInRecovery
        | Mutant::FirstBatchOnly
        | Mutant::EvictionWithoutWindow => (server(200), Told::Story(scripted::LEADER_CRASHES)),
        Mutant::RootInPlace => (server(100), Told::Story(scripted::LEADER_CRASHES_AT_ROOT)),
        Mutant::NumberedTwice => (server(200), Told::Story(scripted::ANSWERS_LOST)),
        Mutant::AnswerKeptTillSent => (server(50), Told::Story(scripted::CONNECTION_LOST)),
        Mutant::AnswerBeforeDurable => (server(50), Told::Story(scripted::LEADER_STOPPED_AT_BLOCK)),
        Mutant::EvictionFreesLoans | Mutant::GoneWithoutProof => {
            (server(50), Told::Story(scripted::MOUNT_STOPPED))
        }
        Mutant::FenceFailureIsProof => (storm(20), Told::Story(scripted::MOUNT_NOT_FENCED)),
        Mutant::ReleaseBeforeDurable => (register(20), Told::Story(scripted::FAIR_READING)),
        Mutant::AnswerAfterLease => (register(600), Told::Story(scripted::MOUNT_CUT_OFF)),
        Mutant::EvictionByLease => (register(20), Told::Story(scripted::MOUNT_CUT_OFF_BRIEFLY)),
        Mutant::StableTooEarly => {
            (Some((&mount::SCENARIO, 40)), Told::Story(scripted::CHANGE_DURING_COMMIT))
        }
        Mutant::AnswerBeforeReread => (
            server(250),
            Told::Core("a_leader_that_answers_before_it_rereads_the_claims_loses_a_commit"),
        ),
        Mutant::ClaimWithoutLook => (storm(600), Told::Core("each_mutant_is_caught_by_some_seed")),
        Mutant::LeaseFromCompletion => (None, Told::Core("each_mutant_is_caught_by_some_seed")),
        Mutant::ClaimWithoutLease => {
            (None, Told::Core("claim_is_abandoned_when_its_lease_expires"))
        }
        Mutant::GrantOfOldTerm => {
            (None, Told::Core("a_grant_of_an_older_term_would_give_a_lock_to_two"))
        }
        Mutant::FillUnderOldRoot => (None, Told::Core("letting_old_roots_in_would_resurrect_it")),
        Mutant::GhostForgotten => (
            Some((&mount::SCENARIO, 20)),
            Told::Core("a_name_whose_entry_left_no_trace_would_seem_free"),
        ),
        Mutant::GhostsOutliveLock => (
            Some((&mount::SCENARIO, 40)),
            Told::Core("a_name_made_by_another_mount_would_seem_free"),
        ),
        Mutant::WriteOnlyItemsKept => {
            (None, Told::Core("keeping_blind_items_would_show_what_others_have_deleted"))
        }
        Mutant::ParkedInRevoke => {
            (None, Told::Core("parking_what_a_notification_waits_for_would_never_end"))
        }
        Mutant::ReleaseWhileBelieved => {
            (None, Told::Core("a_lock_given_back_too_early_would_leave_attributes_believed"))
        }
        Mutant::ValidityInRevoke => (
            None,
            Told::Core("a_lock_that_goes_too_early_or_answers_that_hold_too_long_are_noticed"),
        ),
        Mutant::ValidityPastLease => (None, Told::Story(scripted::BELIEVER_CUT_OFF)),
        Mutant::DeathToldAtOnce => (None, Told::Story(scripted::BELIEVER_LEAVES)),
        Mutant::PagesOutliveLock | Mutant::PagesReadInRecall => {
            (None, Told::Story(scripted::MAPPED_AND_WRITTEN))
        }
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
        | Mutant::InvalidationAwaitsBlockedRead => (None, Told::Story(scripted::KERNEL_CACHES)),
        Mutant::GraceEndsUnheard => (None, Told::Story(scripted::TOLD_AND_PAGING)),
        Mutant::AheadOutlivesLock | Mutant::AheadOutlivesZeroing => {
            (None, Told::Story(scripted::KEPT_AND_CHANGED))
        }
        Mutant::WriteIntoRead => (None, Told::Story(scripted::READ_AND_PASSED)),
        Mutant::StoresUnderRead | Mutant::PagesWaitInFile | Mutant::NoSlotForPages => {
            (None, Told::Story(scripted::STORED_AND_READ))
        }
        Mutant::StaleNotAnswered | Mutant::RepeatedInRecall => {
            (None, Told::Core("who_is_in_the_way_of_a_recall_is_turned_back"))
        }
        Mutant::CreateOpensUnchecked
        | Mutant::CreateRetryUnchecked
        | Mutant::StickyLeftToKernel
        | Mutant::ReparentLeftToKernel
        | Mutant::DirectoryLeftToKernel
        | Mutant::BarrierOutlivesLock
        | Mutant::UnknownCallerTrusted => {
            (Some((&permissions::SCENARIO, 40)), Told::Test("permission_mutants_are_caught"))
        }
        Mutant::MovedNameKept => (None, Told::Core("a_name_that_is_moved_takes_its_time_along")),
        Mutant::LostRootIgnored => {
            (None, Told::Core("mutant_that_ignores_lost_root_continues_from_older_root"))
        }
        Mutant::HeadIgnored => {
            (None, Told::Core("voters_do_not_write_to_device_with_foreign_label"))
        }
        Mutant::WriteWithoutLook => {
            (None, Told::Core("mutant_without_device_check_writes_to_reformatted_device"))
        }
        Mutant::GrantWakesNoWaiter
        | Mutant::CancelWakesNoWaiter
        | Mutant::SmallLeaderOverfilled
        | Mutant::FullLeaderPestered => {
            (None, Told::Core("mutants_of_file_lock_limits_are_caught"))
        }
        Mutant::QuotaWithoutReserve => {
            (None, Told::Core("each_user_leaves_a_reserve_for_other_users_and_for_root"))
        }
        Mutant::OrphansFillInodeTable => {
            (None, Told::Core("backlog_of_orphans_does_not_fail_lookups"))
        }
        Mutant::WaiterStaysActive | Mutant::BatonDropped => {
            (None, Told::Core("mutants_of_waiting_requests_are_caught"))
        }
        Mutant::FileLockInRecovery
        | Mutant::FileLocksUnreported
        | Mutant::FileLocksLostInYield
        | Mutant::FileLockLostQuietly
        | Mutant::FileLockRefusedEarly
        | Mutant::HoldersUnasked
        | Mutant::ReleaseEndsLaterLocks
        | Mutant::CloseUnheard
        | Mutant::CloseAwaitsLostLeader
        | Mutant::FileLockOutlivesOwner => {
            (None, Told::Core("each_mistake_with_file_locks_is_noticed"))
        }
        Mutant::VacancyBeforeWelcome => {
            (None, Told::Core("who_believes_an_earlier_vacancy_would_leave_its_record_behind"))
        }
        // Whoever goes by what the device says alone is served by the original's server.
        Mutant::MountWithoutLook => (None, Told::Story(scripted::DEVICE_EXCHANGED)),
        Mutant::GivenBackUnwritten => {
            (None, Told::Core("nothing_goes_back_while_data_are_written_to_it"))
        }
        Mutant::ArrivalNotSeen => (None, Told::Story(scripted::DEVICE_EXCHANGED_AT_WORK)),
        Mutant::LeaderNotSeen => (None, Told::Story(scripted::COPY_MOUNTED)),
        Mutant::FrozenWithoutLook => (None, Told::Story(scripted::COPY_READ)),
        Mutant::AnyServer => (None, Told::Story(scripted::COPY_SERVED)),
        Mutant::RefusalRemembered => (None, Told::Core("a_refusal_is_for_those_who_waited_for_it")),
        Mutant::FreeingIgnored => {
            (None, Told::Test("a_refusal_while_space_is_being_freed_is_noticed"))
        }
        Mutant::GrowthUsesReserve
        | Mutant::ReserveServesGrowth
        | Mutant::DirtyWithoutBlocks
        | Mutant::GarbageKept
        | Mutant::FragmentsUnused
        | Mutant::PreallocationKept => {
            (Some((&full::SCENARIO, 60)), Told::Test("full_volume_mutants_are_caught"))
        }
        Mutant::StatfsOmitsOwnChanges => (None, Told::Test("full_volume_mutants_are_caught")),
        Mutant::ChecksumSkipped => (None, Told::Test("a_skipped_checksum_is_noticed")),
        Mutant::NamesakeProvesGone => {
            (None, Told::Test("a_copy_taken_for_a_later_boot_is_noticed"))
        }
        Mutant::EntryBeforeFlush
        | Mutant::LoggedBeforeFlush
        | Mutant::EntryInPlace
        | Mutant::FrozenWithoutJournals => (None, Told::Test("mistakes_with_entries_are_noticed")),
        Mutant::ForeignEntryTaken => (None, Told::Core("entries_of_other_clients_are_ignored")),
        Mutant::ReplaySkipped => {
            (Some((&mount::SCENARIO, 60)), Told::Story(journals::DIES_IN_FSYNC))
        }
        Mutant::LoggedFreesLock => {
            (Some((&mount::SCENARIO, 20)), Told::Story(journals::HANDED_OVER))
        }
        Mutant::ReplayedTwice => (None, Told::Story(journals::HANDED_OVER)),
        Mutant::EntryWithoutBase => (None, Told::Story(journals::FLUSH_FAILS)),
        Mutant::DataSyncedWithoutSize => (None, Told::Story(journals::POWER_LOST)),
        Mutant::SyncfsBeforeDurable => (None, Told::Story(journals::syncfs::THEN_POWER_LOSS)),
        Mutant::IdleNotSynced => (None, Told::Story(journals::syncfs::IDLE)),
        Mutant::UnmountNotLogged => (None, Told::Story(journals::syncfs::UNMOUNT_IN_OUTAGE)),
        Mutant::BulletinIgnored => (None, Told::Story(journals::EVICTED_UNAWARE)),
        Mutant::ReplayWithoutBulletin => (None, Told::Story(journals::FALSE_WORD)),
        Mutant::JournalReusedEarly => (None, Told::Story(journals::SYNCED_WITHOUT_SERVER)),
        Mutant::LoggedBlocksGivenBack => (None, Told::Story(journals::LOGGED_AND_RECALLED)),
        Mutant::LoggedTombstoneDropped => (None, Told::Story(journals::LOGGED_AND_DELETED)),
        Mutant::ReplayBeforeMark => (None, Told::Story(journals::DIES_IN_REPLAY)),
        Mutant::SeqClosedAtMark | Mutant::LocksBeforeReplay | Mutant::ReadErrorEndsJournal => {
            (None, Told::Story(journals::UNREADABLE))
        }
        Mutant::TransactionBeforeFlush => (None, Told::Test("forgotten_flushes_are_noticed")),
    };
    Hunt { seeds, told }
}
