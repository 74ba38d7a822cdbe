//! The mutants of the data cache.

/// Declares the given mutants, then these, and then those of snapshots.
macro_rules! with_data_cache_mutants {
    ($($others:tt)*) => {
        with_snapshot_mutants! {
            $($others)*
            /// A file's cached blocks outlast a grant although its version has changed.
            ChangedFileKeepsCopies,
            /// So do those of a sealed file, which may have been released and staged.
            SealedFileKeepsCopies,
            /// So do those of a file whose seal this mount has cleared.
            UnsealingKeepsCopies,
            /// A file gets its new version and mtime only after an overwrite in place.
            OverwriteMarkedLate,
            /// Likewise for the zeroing of a part of a block.
            ZeroingMarkedLate,
            /// Likewise if that zeroing is redirected.
            RedirectedZeroingUnmarked,
            /// Likewise for the whole blocks of a punch or a zeroing.
            RemappingUnmarked,
            /// A zeroing changes bytes before it has the blocks for its holes.
            ZeroedBeforeFilled,
            /// The kernel keeps a file's pages and attributes after a change has failed midway.
            FailedCallKeepsKernelCaches,
            /// A mount does not report a call that has ended without its new version.
            FailedWriteUnreported,
            /// The leader does not announce that a client has ended.
            EndUnannounced,
            /// Nor that a client has left, which may have dropped its changes.
            WithdrawalUnannounced,
            /// A reclaimable page serves a read after the kernel has discarded it.
            ReclaimUnnoticed,
            /// A reclaimable page is tested only before it is copied.
            ReclaimTestedBeforeCopy,
            /// A reclaimable page stays valid after a write to its block.
            ReclaimableOutlivesWrite,
            /// A write is merged into a copy of its block that was not verified.
            OldBytesUnverified,
            /// A cached copy that was not verified stays when its block loses its checksum.
            CopyOutlivesChecksum,
            /// So does that of another mount, if the file's version stays the same.
            RemovalUnannounced,
            /// A block loses its checksum because a cached copy has matched it.
            CachedCopyVouches,
            /// A checksum is computed from a single read.
            AddedFromOneRead,
            /// A stage does not verify the data whose checksums it cannot pass on.
            StageUnverified,
            /// Nor does a clone or a move, for a last unit that ends elsewhere in the target.
            LastUnitUnverified,
            /// A read of a snapshot waits for the new list while it holds a buffer.
            BegunReadAwaitsList,
            /// A read that starts again waits for its lock, or for a rejoin, while it holds one.
            RestartKeepsBuffer,
        }
    };
}
