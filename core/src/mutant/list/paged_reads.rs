//! The mutants of reads through the page cache.

/// Declares the given mutants, then these, and then those of replicas.
macro_rules! with_paged_read_mutants {
    ($($others:tt)*) => {
        with_replica_mutants! {
            $($others)*
            /// A file's pages outlast a grant although the file has changed.
            ChangedFileKeepsPages,
            /// An open takes over a closed file's pages, and its lock does not learn of them.
            KeptPagesNotCovered,
            /// An open keeps a closed file's pages without proof that they are valid.
            UncoveredPagesKept,
            /// The reply to an open does not wait until stale pages are dropped.
            OpenOvertakesDrop,
            /// A revoke leaves the pages of a file that is open for reading.
            MappedFileCountsAsClosed,
            /// So it does while the open has no reply yet.
            OpeningFileCountsAsClosed,
            /// The crash state lacks the files that are open for reading.
            CrashForgetsReaders,
            /// A mount is saved while it has pages that no lock covers.
            ReloadKeepsUncoveredPages,
            /// A large file's pages are read under the lock of its group.
            LargeFileSharesLock,
            /// So are those of an open file that has lost its pages to a neighbour.
            OpenFileSharesLock,
            /// A GETATTR is answered although the kernel lacks its values.
            ReplyBeforeSync,
            /// So is one that has waited for its lock, if its file is closed.
            OvertakenReplyTrusted,
            /// A sync holds no reply to a write.
            WriteOvertakesSync,
            /// A sync never takes the inode lock, so a loop of resizes starves it.
            SyncWithoutInodeLock,
            /// A sync holds no direct read, so asynchronous ones starve it.
            ReadsStarveSync,
            /// A sync waits for a resize that is parked.
            SyncAwaitsThaw,
            /// The core refuses opens for a parked resize even after that has ended.
            DoubtOutlastsThaw,
            /// A sync waits for its own call, which may wait for a page that waits for the sync.
            SyncAwaitsRefresh,
            /// A sync gives the kernel attributes from before a local change.
            OldTargetPushed,
            /// A reply counts as applied when it is written.
            RaiseNotAwaited,
            /// So does that to an open which truncates.
            EmptyingTrusted,
            /// A sync does not wait for a thread that may yet restore older attributes.
            LateChangeNotAwaited,
            /// The reply to a change of attributes sets the kernel's size without a sync.
            ChangeSetsOldSize,
            /// So does that to a LOOKUP.
            LookupChangesSize,
            /// So does a listing.
            ListingChangesSize,
            /// The size rises while a thread may still clear the page behind the earlier size.
            LateClearingNotAwaited,
            /// A grace period waits for no thread.
            GraceListsNoThread,
            /// It ends for a thread that has not run.
            RunnableThreadPasses,
            /// It never ends for a thread that only computes.
            RunTimeIgnored,
            /// Nor does it for a starved thread that cannot read the file.
            StrangerHoldsGrace,
            /// A short page read is answered although the kernel may keep its larger size.
            ShortReadIgnored,
            /// An append that raises the size beyond the file's end waits for no reader.
            MisplacedAppendPasses,
            /// A read begins while such an append has yet to raise the size.
            ReadBeginsBeyondEnd,
            /// An open trusts a permission check by attributes that the kernel may have discarded.
            OpenTrustsKernel,
            /// A lock leaves without a record of the names that a starved thread may yet cache.
            LateNameForgotten,
            /// Nor are the attributes in its reply invalidated.
            LateAttributesKept,
            /// A listing waits for the drop of such a name, which waits for the listing.
            ListingAwaitsNameDrop,
            /// Page reads wait behind a write, although their pages cannot become dirty.
            WaitingWriteBlocksReads,
        }
    };
}
