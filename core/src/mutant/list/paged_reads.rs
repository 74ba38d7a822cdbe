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
            /// The attributes of a restless file get a TTL.
            RestlessFileKeepsTtl,
            /// The kernel's size rises while an announced reader may hold the padded page.
            ReadersNotAwaited,
            /// So it does while a reader that sent no request may hold it.
            FirstChangeNotAwaited,
            /// So it does while the padded page is cached.
            PaddedPageKept,
            /// A thread that sleeps in a page read counts as having left its call.
            PageReadEndsCall,
            /// The count of a thread's completed reads is no evidence.
            CompletedReadIgnored,
            /// A writer counts as having raised the kernel's size when it gets its reply.
            RaiseNotAwaited,
            /// A short page read is answered although the kernel would keep its larger size.
            ShortReadIgnored,
            /// The kernel's size counts as lowered although a reply is yet to raise it.
            LoweredBeforeRaise,
            /// A notification does not wait until a short page read has lowered the size.
            NotificationOvertakesShortRead,
            /// A local change does not wait until a refused page read has been repeated.
            ChangeOvertakesRepeatedRead,
            /// A truncation clears the end of a page that is still cached.
            TruncationClearsCachedPage,
            /// The size rises while a thread may still clear the page behind the earlier size.
            LateClearingNotAwaited,
            /// Attributes that a revoke has overtaken are sent although the kernel lacks their
            /// size.
            LaggingSizeKept,
            /// A reader of a file that has grown relies on the kernel taking its reply.
            UncheckedSizeTrusted,
            /// Attributes that the kernel has discarded count as its newest.
            DiscardedReplyCounts,
            /// A reader stops waiting for the kernel's size while that waits for other readers.
            CatchUpEndsDuringTurn,
            /// A revoke makes the kernel discard the only attributes with the new size.
            RevokeOvertakesNewSize,
            /// A listing gives the kernel the new size of a paged file.
            ListingChangesSize,
            /// Attributes that have waited for their turn are not read again.
            DelayedAttributesSent,
            /// An open trusts a permission check by attributes that the kernel has discarded.
            DiscardedModeTrusted,
            /// A reader that has delayed a writer is not held back.
            SlowReaderNotHeldBack,
            /// Page reads wait behind a write, although their pages cannot become dirty.
            WaitingWriteBlocksReads,
        }
    };
}
