//! The mutants of exposed blocks, which make the late writes of evicted clients harmless.

/// Declares the given mutants, then these, and then those of marks.
macro_rules! with_late_write_mutants {
    ($($others:tt)*) => {
        with_mark_mutants! {
            $($others)*
            /// An exposed block is overwritten in place.
            ExposedOverwritten,
            /// An exposed block is freed like any other.
            ExposedFreed,
            /// The quarantine of exposed blocks ends before the fence.
            ExposedFreedBeforeFence,
            /// It does not end with the fence, while an unrelated earlier client is unfenced.
            ExposedHeldForOthers,
            /// Unwritten blocks are not exposed.
            ReservationNotExposed,
            /// Nor is the partial block at EOF.
            LastBlockNotExposed,
            /// A truncation or a deletion forgets that block when it changes the size.
            TruncationFreesLastBlock,
            /// All old blocks of a declared file are exposed.
            FileAtRestExposed,
            /// A read returns a block that a late write can change.
            UnstableRead,
            /// It returns a relocated block before that is durable.
            RelocatedReadBeforeSync,
            /// It returns an extension's copy of an exposed last block before that is durable.
            ZeroedTailReadBeforeSync,
            /// Other mounts keep their cached copies through a relocation.
            RelocationUnreported,
            /// A block is relocated from a single read.
            RelocatedFromOneRead,
            /// A relocation leaves an entry of the list of bad data behind.
            RelocationUnlistsBadData,
            /// A doubt is settled although it has exposed blocks.
            SettledWhileExposed,
            /// Settling relocates a file's doubts although their copies leave little space.
            SettlingFillsVolume,
            /// A relocated block leaves its doubt with a checksum that may be outdated.
            RelocationKeepsChecksum,
            /// Its unit gets the sum of the copied blocks alone.
            RelocationSumsOnlyCopy,
            /// A further failure puts the relocated blocks of all regions in doubt again.
            DoubtsShareOneBound,
            /// Exposed blocks are cloned, moved or sealed.
            ExposedPassedOn,
            /// A snapshot has exposed blocks.
            ExposedInSnapshot,
            /// The relocation for a snapshot begins although its copies do not fit.
            PassIgnoresSpace,
            /// Relocations take the last free blocks.
            RelocationFillsVolume,
            /// A read-only mount waits for a relocation although no mount can write.
            ReadOnlyAwaitsWriter,
            /// A wait for the space of a relocation ends only with the fence.
            RelocationNotRetried,
            /// A new leader forgets the eras of the evictions.
            EvictionEraNotLoaded,
            /// A reloaded mount forgets the exposed files.
            ReloadForgetsExposedFiles,
            /// Each eviction exposes the files of all earlier ones again.
            EvictionsMerged,
            /// The feature is enabled while a client without marks is unfenced.
            MarksEnabledWhileUnfenced,
            /// A mount promises marks while an overwrite without one is in flight.
            MarksPromisedEarly,
        }
    };
}
