//! The mutants of marks, which let overwritten data keep checksums.

/// Declares the given mutants, then these, and then those of paged reads.
macro_rules! with_mark_mutants {
    ($($others:tt)*) => {
        with_paged_read_mutants! {
            $($others)*
            /// An overwrite begins before its mark is durable.
            WriteBeforeMark,
            /// A write that finds its region marked does not wait until that is durable.
            MarkAwaitedOnce,
            /// A write is admitted if only its first region is marked.
            MarkMissesLastRegion,
            /// An overwrite does not wait for its mark, as if its file had never been stored.
            MarkTakenForNew,
            /// Blocks become unwritten without a mark, and are then written again.
            UnwriteUnmarked,
            /// An append follows a truncation inside its unit before that is durable.
            CutUnitNotPending,
            /// A region of twice the size counts as durably marked if either half was.
            GrowthWidensDurable,
            /// A region loses its mark while a write to it is in flight.
            MarkClearedUnderWrite,
            /// A guest's write is listed by its bytes, and not by its whole units.
            WriteListedNarrow,
            /// A scrub verifies a unit while a guest writes it.
            VerifiedBesideWrite,
            /// An item of checksums is edited without folding its single sums.
            SingleOutlivesItem,
            /// The deletion of an item that was put without a read leaves no tombstone.
            PutLeavesNoTombstone,
            /// A read of a block of a split unit is not verified.
            SplitReadUnverified,
            /// A freeze clears the mark for which a write waits, again and again.
            FreezeClearsAwaitedMark,
            /// A write lock goes with its marks.
            MarkOutlivesLock,
            /// A mount is quiet with its marks.
            MarkOutlivesFreeze,
            /// A mismatch under a mount's own mark is excused.
            OwnMarkExcuses,
            /// A write of a part of a unit takes the sum of the other bytes from a corrupt unit.
            RestUnverified,
            /// A doubt excuses a unit that is listed as bad.
            ListedUnitExcused,
            /// A doubt excuses an extent that no overwrite can have touched.
            OldExtentExcused,
            /// A doubt excuses an extent that was cloned before it arose.
            ClonedExtentExcused,
            /// A doubt stops excusing the blocks that are cloned while it lasts.
            CloneEndsSourceDoubt,
            /// A sound unit that is listed as bad is overwritten in place under its checksum.
            ListedUnitKeepsChecksum,
            /// A corrupt unit loses its checksum before the write that is to heal it.
            CorruptListedUnitUnprotected,
            /// An fdatasync does not store the checksum of a listed unit that has been healed.
            HealedUnitSyncedWithoutChecksum,
            /// Listed blocks are written again before it is durable that they have been zeroed.
            ListedUnwriteNotPending,
            /// An overwrite does not wait until a mount that has rested knows the list of bad data.
            OverwriteBeforeListIsRead,
            /// A mount that cannot read that list forgets its entries.
            FailedReadingForgetsList,
            /// A clone gets a doubt for listed data, which it then excuses.
            CloneExcusesListedData,
            /// The device takes a guest's write from its buffer, and not from the summed copy.
            GuestBufferSummed,
            /// A mismatch keeps its checksum for good, because the list may have had no room for
            /// it.
            SettledDespiteUnlistedData,
            /// A write that ends without its checksums leaves no doubt.
            UnfinishedWriteTrusted,
            /// A write that has refused a corrupt block leaves a doubt, which excuses that block.
            RefusedMergeDoubts,
            /// Or it does not report that block as corrupt.
            RefusedBlockUnreported,
            /// An append compares the block that it continues with a checksum in doubt.
            MergeIgnoresDoubt,
            /// A clone gets checksums without their doubt.
            CloneDropsDoubt,
            /// A block that no doubt excuses is cloned or moved into one, unverified.
            BlockEntersDoubtUnverified,
            /// A region gets the doubt of a cloned or moved block, with its unverified others.
            DoubtTakesNeighboursUnverified,
            /// While a task verifies a long range, it forgets the others that it has verified.
            LongRangeEvictsOthers,
            /// A piece in doubt has the digest of a clone that is not, so a scrub skips that.
            DoubtedPieceVouches,
            /// A lost write leaves no doubt.
            LostWriteUnmarked,
            /// A mount goes on after it has lost an overwrite whose mark it has cleared.
            ExposedLossCommitted,
            /// A new doubt does not reset the position of settling.
            SettlingPassesNewDoubt,
            /// A doubt excuses a block that is newer than all that its writer has overwritten.
            NewExtentExcused,
            /// A block is overwritten although it is newer than the durable mark admits.
            NewerBlockUnmarked,
            /// A redirect copies bytes in doubt to a block that is too new for that doubt.
            CopyLeavesDoubt,
            /// Or to one that is too old for it.
            OlderCopyLeavesDoubt,
            /// The horizon that such a copy has lowered admits overwrites before it is durable.
            LowerHorizonTakenForDurable,
            /// In a doubt, one read gives the checksum of what stays of a unit.
            RestFromOneRead,
            /// A file is settled while an evicted client may still write it.
            SettledWhileRetained,
        }
    };
}
