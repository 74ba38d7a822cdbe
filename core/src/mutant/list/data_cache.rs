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
            /// A mount does not report a write that has failed after its transfer.
            FailedWriteUnreported,
            /// The leader does not announce that a client has ended.
            EndUnannounced,
            /// Nor that a client has left, which may have dropped its changes.
            WithdrawalUnannounced,
            /// The leader calls data versions reliable while an older mount is connected.
            OlderMountsTrusted,
            /// A reclaimable page serves a read after the kernel has discarded it.
            ReclaimUnnoticed,
            /// A reclaimable page is tested only before it is copied.
            ReclaimTestedBeforeCopy,
            /// A reclaimable page stays valid after a write to its block.
            ReclaimableOutlivesWrite,
        }
    };
}
