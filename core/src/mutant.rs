//! Deliberate mistakes, so that tests can show that they would notice them.
//!
//! A mutant is a single wrong decision at the place where the right one is made. Builds other than
//! tests, and those with `--cfg outrider_mutants` (the simulator's mutant runs), have none: the
//! question is answered no at compile time.

macro_rules! mutants {
    ($( $(#[$doc:meta])* $mutant:ident, )*) => {
        /// A mistake.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Mutant { $( $(#[$doc])* $mutant, )* }

        impl Mutant {
            /// All of them.
            pub const ALL: &[Mutant] = &[ $( Mutant::$mutant, )* ];
        }
    };
}

mutants! {
    /// All leaders write their roots to the same two blocks.
    SharedRoots,
    /// A root is written although the blocks it refers to have not been flushed.
    RootBeforeFlush,
    /// The first commit of a term writes what is left of the last leader's reserve.
    TakeoverOutsideReserve,
    /// A new leader takes the last leader's reserve for its own, proven gone or not.
    ReserveNotQuarantined,
    /// A root doesn't name what the next commit may write.
    NoCommitReserve,
    /// What earlier leaders may still write is free after a while, proven gone or not.
    QuarantineEndsByTime,
    /// Merging leaves the oldest run of level 0 behind.
    LevelZeroOutOfOrder,
    /// A merge's space is recorded nowhere.
    MergeSpaceUnowned,
    /// The space of a client's compaction is recorded nowhere.
    CompactionSpaceUnowned,
    /// What is being merged is chosen again.
    CompactionBusyIgnored,
    /// What a merge has read is freed, and the manifest goes on naming it.
    InputsFreedEarly,
    /// What a transaction has used stays in its client's loans.
    LoansNotShrunk,
    /// A first greeting that is repeated makes another client.
    GreetingWithoutNonce,
    /// Who has not come back to a new server is not asked about nameless inodes.
    OrphansBeforeRecovery,
    /// Locks are granted although recorded clients have not reported what they hold.
    GrantInRecovery,
    /// A lock is granted as soon as what is in its way is being revoked.
    GrantBeforeRelease,
    /// What an evicted client was lent is free for others at once.
    EvictionFreesLoans,
    /// A leader says that the claims are clear without having read them.
    AnswerBeforeReread,
    /// A voter counts a leader's silence from when it began to follow, whatever it saw since.
    EvictByOwnClock,
    /// A leader counts its lease from the completion of a renewal.
    LeaseFromCompletion,
    /// A voter takes office without having looked for other claims after its own.
    ClaimWithoutLook,
    /// A voter takes office on a claim that has stood for longer than a lease.
    ClaimWithoutLease,
    /// What is read under an old root enters the item cache.
    FillUnderOldRoot,
    /// Items that were written without having been read stay in the cache after their commit.
    WriteOnlyItemsKept,
    /// An entry that is evicted from a directory leaves no trace.
    GhostForgotten,
    /// What names a directory has is remembered when its lock has been given back.
    GhostsOutliveLock,
    /// A block is opened whatever its checksum.
    ChecksumSkipped,
    /// A mount tells the server of a transaction whose blocks it has not flushed.
    TransactionBeforeFlush,
    /// An entry is written before its run and the data of its files are flushed.
    EntryBeforeFlush,
    /// An fsync is answered before its entry is flushed.
    LoggedBeforeFlush,
    /// An entry is written over the one before it.
    EntryInPlace,
    /// An entry is written on top of a transaction that is neither recorded nor logged.
    EntryWithoutBase,
    /// An fdatasync doesn't wait for what a write has changed of a file's size and extents.
    DataSyncedWithoutSize,
    /// A syncfs completes while its journal entry is still being written.
    SyncfsBeforeDurable,
    /// Idle sync is requested, but never starts.
    IdleNotSynced,
    /// A client that unmounts without a server does not write its journal.
    UnmountNotLogged,
    /// A mount answers an fsync although the bulletin has changed.
    BulletinIgnored,
    /// A lock is given back when what was changed under it is only in the journal.
    LoggedFreesLock,
    /// Entries are written over whose transaction isn't answered.
    JournalReusedEarly,
    /// Blocks that an entry names as used may go back to the server.
    LoggedBlocksGivenBack,
    /// An item that only the journal has is deleted without a tombstone.
    LoggedTombstoneDropped,
    /// A leader reads the journal of a mount that may be alive, without a bulletin.
    ReplayWithoutBulletin,
    /// Entries are recorded of a client whose record doesn't say that it is evicted.
    ReplayBeforeMark,
    /// A journal ends unread.
    ReplaySkipped,
    /// Entries stay valid when their transaction is recorded.
    ReplayedTwice,
    /// An evicted client's transaction ends before its journal is replayed.
    SeqClosedAtMark,
    /// A new leader gives an evicted client's locks away before its journal is replayed.
    LocksBeforeReplay,
    /// A block of a journal that can't be read counts as empty.
    ReadErrorEndsJournal,
    /// An entry is taken for a client's whatever its nonce.
    ForeignEntryTaken,
    /// A frozen volume is read without what its journals hold.
    FrozenWithoutJournals,
    /// A mount goes on answering when its lease is over.
    AnswerAfterLease,
    /// A mount takes the end of its lease for its eviction.
    EvictionByLease,
    /// A mount welcomed by the leader of a newer term goes on with the one of an older.
    GrantOfOldTerm,
    /// A server that leads again goes on from what it had taken for a merge in its last term.
    StaleTermMemory,
    /// A number is called stable although changes made during a commit bear it.
    StableTooEarly,
    /// A numbered request that is sent again is carried out again.
    NumberedTwice,
    /// A transaction or a loan is answered before its commit is durable.
    AnswerBeforeDurable,
    /// What a client gives back stays among its loans.
    ReturnedStaysLent,
    /// Runs of level 0 stand in the order in which their clients opened the transactions.
    RunsInClientsOrder,
    /// Of two versions in level 0 a merge keeps the older one.
    OlderVersionKept,
    /// A merge drops deletions although a deeper level has what they hide.
    DeletionsDroppedEarly,
    /// A block of the last durable tree is written again by the commit that has freed it.
    FreedWrittenAtOnce,
    /// Both roots of a pair stand in the same block.
    RootInPlace,
    /// Any client that comes later proves that an evicted one is gone.
    GoneWithoutProof,
    /// A boot proves a client gone that is still heard.
    NamesakeProvesGone,
    /// A fence that failed counts as proof that its client is gone.
    FenceFailureIsProof,
    /// A new leader counts the silence of clients from before it listened.
    EvictionWithoutWindow,
    /// An answer is kept until it was sent, and not until it was acknowledged.
    AnswerKeptTillSent,
    /// Of what a client reports to a new leader only the first batch counts.
    FirstBatchOnly,
    /// A lock is given back although changes under it are not durable.
    ReleaseBeforeDurable,
    /// A lock is given back while a kernel still believes what it was told under it.
    ReleaseWhileBelieved,
    /// A kernel is told names for some time although the lock they are under is being given back.
    ValidityInRevoke,
    /// What a kernel is told holds for as long as others leave its mount the lock, also when the
    /// mount's lease is over.
    ValidityPastLease,
    /// A mount that ends gives its locks back at once, though its kernel goes by what it was told.
    DeathToldAtOnce,
    /// A lock is given back while the kernel has pages that were read under it.
    PagesOutliveLock,
    /// Pages are read under a lock whose pages are being recalled.
    PagesReadInRecall,
    /// Pages that may be stored into are read under a lock that others have too.
    StoresUnderRead,
    /// Who waits for a lock to read pages keeps others from writing those of the same file.
    PagesWaitInFile,
    /// Requests that wait for a lock leave no slot for writing the pages that it waits for.
    NoSlotForPages,
    /// No more pages are read while a recall of names waits for somebody who waits for one.
    GraceEndsUnheard,
    /// A block that was read ahead is used although its file's lock was away since.
    AheadOutlivesLock,
    /// It is used although the mount has put zeros there since.
    AheadOutlivesZeroing,
    /// A block is written while a read of it is at the device.
    WriteIntoRead,
    /// A lock is released without waiting for the recall of cached ACLs.
    AclOutlivesLock,
    /// The mount does not record that the kernel has requested an ACL.
    AclNotRecorded,
    /// Caches are invalidated without waiting for threads to apply their replies.
    BarrierSkipped,
    /// The kernel is made to discard the first attributes that it gets under a grant.
    OnlyReplyDiscarded,
    /// A reply that was made before a recall and is written after it keeps its TTLs.
    LateReplyKeepsTtl,
    /// A recall expires no entries.
    EntriesNotExpired,
    /// A recall invalidates no attributes.
    AttributesNotInvalidated,
    /// The mount does not record where a rename moves a cached entry.
    RenameTargetNotRecorded,
    /// The mount does not record that the kernel has read pages of a file.
    PagesNotRecorded,
    /// Pages that may be dirty stay when the lock is downgraded to reading.
    DirtyPagesKept,
    /// A local write leaves the cached pages that it bypasses.
    WriteKeepsPages,
    /// A page invalidation waits for a read that waits for the invalidation.
    InvalidationAwaitsBlockedRead,
    /// A kernel goes by a name that it has moved, after the lock of where it is now was given back.
    MovedNameKept,
    /// Who changes names in a directory waits for a lock while names there are to be forgotten.
    StaleNotAnswered,
    /// Who was turned back for that comes again before they are.
    RepeatedInRecall,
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
    /// What a reader has had pinned is used again as if it were not.
    PinIgnored,
    /// A leader goes on from the newest root it finds, whatever was confirmed.
    LostRootIgnored,
    /// A voter writes its block without having looked whether the volume is still there.
    WriteWithoutLook,
    /// A device that bears another's label is used, because the super block is still there.
    HeadIgnored,
    /// A mount goes to the leader that its device names, though it doesn't see it write there.
    LeaderNotSeen,
    /// A volume that is mounted as one that nobody changes is used, and that isn't noticed.
    FrozenWithoutLook,
    /// A greeting doesn't cover which server it is for.
    AnyServer,
    /// Who needs space is refused although the mount is freeing some.
    FreeingIgnored,
    /// Who needs space is refused because others were before.
    RefusalRemembered,
    /// A mount goes on whatever its device holds by now.
    MountWithoutLook,
    /// A server records runs without having seen that they are on its device.
    ArrivalNotSeen,
    /// A mount gives blocks back while data are still on their way to them.
    GivenBackUnwritten,
    /// A leader decides about file locks before all mounts have said what they hold.
    FileLockInRecovery,
    /// After a grant, the next waiter for the same bytes is not judged.
    GrantWakesNoWaiter,
    /// A waiter that leaves the queue does not wake those that were queued behind it.
    CancelWakesNoWaiter,
    /// A mount reports more file locks than the new leader has room for.
    SmallLeaderOverfilled,
    /// A mount goes on yielding files to a leader that has no room for their locks.
    FullLeaderPestered,
    /// One user may fill a whole table of a mount.
    QuotaWithoutReserve,
    /// Orphans that wait to be deleted keep their slots when the inode table is full.
    OrphansFillInodeTable,
    /// A request that waits for another host counts against the limit of active requests.
    WaiterStaysActive,
    /// A request that was woken for an inode does not wake the next one that waits for it.
    BatonDropped,
    /// A mount doesn't tell a new leader which file locks its programs hold.
    FileLocksUnreported,
    /// A mount that yields a file doesn't say what its programs have locked of it.
    FileLocksLostInYield,
    /// What was locked through an open file stays locked when that is gone.
    FileLockOutlivesOwner,
    /// A mount that has lost its file locks lets its programs believe that they have them.
    FileLockLostQuietly,
    /// A flock is refused at once, although its holder's end may be on its way.
    FileLockRefusedEarly,
    /// A leader that is asked who has locked a file doesn't ask the mount that decides about it.
    HoldersUnasked,
    /// The end of an open file takes what its owner has locked through another since.
    ReleaseEndsLaterLocks,
    /// A close ends before the leader has heard that its file locks are gone.
    CloseUnheard,
    /// A close waits for a leader who can't be reached to hear that its file locks are gone.
    CloseAwaitsLostLeader,
    /// A mount that leaves believes a leader from before its own welcome that nobody was recorded.
    VacancyBeforeWelcome,
    /// The server lends the delete reserve for any purpose.
    GrowthUsesReserve,
    /// A mount adds metadata with blocks that it was lent from the delete reserve.
    ReserveServesGrowth,
    /// A mount makes changes for which it holds no blocks.
    DirtyWithoutBlocks,
    /// A loan that finds no space starts no compaction.
    GarbageKept,
    /// Short free extents are not used for runs.
    FragmentsUnused,
    /// Speculative preallocation is neither limited nor reclaimed.
    PreallocationKept,
    /// statfs reports the server's numbers without the mount's own changes.
    StatfsOmitsOwnChanges,
}

#[cfg(any(test, outrider_mutants))]
mod switch {
    extern crate std;

    use super::Mutant;
    use std::cell::Cell;

    std::thread_local! {
        static ACTIVE: Cell<Option<Mutant>> = const { Cell::new(None) };
    }

    /// Makes this thread's nodes make this mistake from now on, or none.
    pub fn activate(mutant: Option<Mutant>) {
        ACTIVE.set(mutant);
    }

    /// Whether this thread's nodes make this mistake.
    #[must_use]
    pub fn is_active(mutant: Mutant) -> bool {
        ACTIVE.get() == Some(mutant)
    }
}

#[cfg(any(test, outrider_mutants))]
pub use switch::activate;
#[cfg(any(test, outrider_mutants))]
pub use switch::is_active;

/// Whether this mistake is to be made: no.
#[cfg(not(any(test, outrider_mutants)))]
#[must_use]
pub const fn is_active(_: Mutant) -> bool {
    false
}
