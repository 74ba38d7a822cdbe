//! The mutants of replicas, and of the health block that remembers them.

/// Declares the given mutants, then these, and then those of the data cache.
macro_rules! with_replica_mutants {
    ($($others:tt)*) => {
        with_data_cache_mutants! {
            $($others)*
            /// The schedule deletes its state from three days ago although writes succeed.
            ScheduleKeepsNoOldState,
            /// A leader begins with an empty health block.
            HealthBlockNotLoaded,
            /// A health block of which both copies are corrupt counts as empty.
            CorruptHealthBlockIsEmpty,
            /// The leader answers the report of an incident before it is durable.
            IncidentAnsweredEarly,
            /// The leader keeps its lost blocks only in memory.
            LostBlocksNotStored,
            /// The start of an update renews the age of a replica.
            AttemptRenewsReplica,
            /// A readable range of a file with a bad sector counts as a fault of the reader's host.
            BadSectorBlamesHost,
            /// A node that keeps failing to use the device reports nothing.
            DeviceFailuresUnreported,
            /// A scrub counts as complete before it has verified the file data.
            MetadataCompletesScrub,
            /// A repair stores nothing about the corrupt snapshots that it keeps.
            RepairForgetsCorruptSnapshots,
            /// A replica takes the snapshots of another for its own, if that name begins with its
            /// name.
            ReplicaNameByPrefix,
            /// An update overwrites a block that a listed snapshot of the replica reaches.
            ReplicaUnguarded,
            /// An update does not first unlist the snapshots that the source has deleted.
            ReplicaKeepsExpired,
            /// An update lists a snapshot that the source has deleted meanwhile.
            ReplicaListsExpired,
            /// An update does not fetch blocks that were born before its base.
            ReplicaSkipsOldBirths,
            /// The identity of a snapshot does not include the root of its manifest.
            ReplicaIgnoresMovedManifest,
            /// A change of a replica's state writes only one of its copies.
            ReplicaStateWrittenOnce,
            /// A replica's state is written while the blocks that it describes may not be durable.
            ReplicaStateBeforeFlush,
            /// A replica's request to delete a snapshot deletes all its snapshots but the newest.
            ReplicaDeletesOthers,
            /// An update deletes the source's base before it lists the next one.
            ReplicaDeletesBaseEarly,
            /// An update does not verify the checksums of the data that it has fetched.
            ReplicaSkipsChecksums,
            /// An update does not read back the data without checksums.
            ReplicaSkipsReadBack,
            /// An update does not read back the data whose checksums are in doubt.
            ReplicaTrustsDoubtedChecksum,
            /// An update keeps its pending snapshot although the source has lost some of it.
            ReplicaKeepsBadPending,
            /// A replica follows a copy of its source that has another cluster key.
            ReplicaTrustsAnyKey,
            /// A new start overwrites good data of the discarded state with the source's corrupt
            /// data.
            ReplicaOverwritesRemains,
            /// An update writes zeros over an old block that the source cannot read.
            ReplicaWritesStandIn,
            /// A replica takes the blocks that its source lists as bad for good ones.
            ReplicaTrustsListedBlocks,
            /// An old block that the source cannot read is recorded as zeros, although it is kept.
            KeptBlockIsStandIn,
            /// A replica records only the number of the bad blocks that it has accepted.
            ReplicaForgetsAcceptedFiles,
            /// An update from a source that is not in use succeeds although it brings nothing.
            StaleSourceSucceeds,
            /// The snapshot that would replace a replica's base needs the whole reserve.
            FullVolumeKeepsBase,
            /// A rebase discards held snapshots without consent.
            RebaseDiscardsHeld,
            /// A rebase discards newer snapshots without consent.
            RebaseDiscardsUnasked,
            /// A comparison overwrites a block although no checksum confirms the source's.
            VerifyFixesUnconfirmed,
            /// A comparison excuses the source's block in a doubt, although the replica's matches.
            VerifyExcusesWorseCopy,
            /// A new start keeps the bytes from before an overwrite, which its doubt still passes.
            OutdatedCopyPasses,
            /// The source of a replica sends a former spare super block, with the cluster key.
            SuperBlockServed,
            /// A promotion erases the replica's state before it writes the super block.
            PromotionErasesStateEarly,
            /// A promotion reuses the blocks of snapshots that are still listed.
            PromotionKeepsList,
            /// A promotion leaves the update's progress, although it overwrites pending blocks.
            PromotionKeepsCursor,
            /// A promotion does not skip the numbers that the source may have used since.
            PromotionReusesNumbers,
            /// The trim of a replica leaves the update's progress, although it discards pending
            /// blocks.
            TrimKeepsCursor,
            /// An update trusts a checksum that the replica has never verified with its own copy.
            LateChecksumWins,
            /// A replica forgets that a checksum is younger than a difference.
            DoubtYieldsToChecksum,
            /// The blocks of an abandoned update are discarded while it can still be resumed.
            AbandonedUpdateResumes,
            /// They are discarded while the copies of the state list different snapshots.
            AbandonIgnoresOlderCopy,
            /// A rebase discards a demoted volume's named snapshots without consent.
            RebaseDiscardsNamed,
            /// A replica keeps it to itself that its source has bad data.
            SourceNotTold,
            /// A source lists the bad data that a replica names, without reading it.
            SourceTrustsReplica,
            /// A replica does not take over the losses that its source lists.
            LossesLeftBehind,
            /// The clones of a replica do not learn of its bad blocks.
            ClonesNotCorrected,
            /// A clone takes the correction for other data at the same address.
            CloneCorrectedBlindly,
            /// Clones are deleted although that does not free what is missing.
            HistoryDeletesInVain,
            /// An update that does not fit costs the clones from before an unnoticed accident.
            HistoryYieldsToUpdate,
        }
    };
}
