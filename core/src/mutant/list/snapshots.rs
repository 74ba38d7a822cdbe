//! The mutants of snapshots.

/// Declares the given mutants, and then these.
macro_rules! with_snapshot_mutants {
    ($($others:tt)*) => {
        mutants! {
            $($others)*
            /// File data is freed although a snapshot maps it.
            HeldBlocksFreed,
            /// A compaction frees a run that a snapshot lists.
            SharedRunFreed,
            /// The deletion of a snapshot frees what others hold.
            SweepIgnoresOthers,
            /// Repair calls a volume clean although a snapshot's blocks can be overwritten.
            ProtectionAssumed,
            /// No space is reserved for deleting files under a snapshot.
            FloorNotRaised,
            /// Overwrites of shared data get no blocks from their reserve.
            OverwriteReserveUnused,
            /// A mount uses the blocks that it has borrowed from that reserve for any write.
            OverwriteReserveServesGrowth,
            /// A reloaded mount does so.
            ReloadForgetsOverwriteReserve,
            /// A snapshot is deleted despite its hold.
            HoldIgnored,
            /// A second hold shortens the first.
            HoldShortened,
            /// A hold is placed while a leader that knows none may follow.
            HoldWithoutFeature,
            /// A change of the schedule undoes one that its sender has not seen.
            OutdatedScheduleStored,
            /// Two changes of the snapshots within a second leave `.snapshots` with the same time.
            SnapshotChangesUncounted,
            /// A snapshot is taken while an evicted client may write its files.
            RetainedFileInSnapshot,
            /// A snapshot becomes ready although a mount has thawed by itself.
            UnconfirmedSnapshotKept,
            /// Mounts write again before they know the new horizon.
            ThawBeforeEra,
            /// Compactions change the manifest while it is copied.
            CompactionDuringCopy,
            /// A snapshot gets runs from after its instant.
            LaterRunCopied,
            /// A snapshot's blocks are freed while mounts may still use it.
            ClosedWithoutAnswers,
            /// A snapshot's blocks are freed while additions to them are queued.
            SweepBeforeAdds,
            /// The blocks of a closing snapshot are overwritten.
            HorizonFallsAtClosing,
            /// A new leader removes a snapshot without its waits and its sweep.
            DeletionNotResumed,
            /// A mount gives up a snapshot before its clones of it are committed.
            NoticeAnsweredBeforeCommit,
            /// A mount gives up a snapshot that it is still reading.
            NoticeAnsweredDuringRead,
            /// A mount gives up a snapshot of which its kernel still has pages.
            PagesOutliveSnapshot,
            /// A mount keeps its list of snapshots for ever.
            SnapshotListCached,
            /// A repeated fill of a snapshot reads the live manifest.
            SnapshotFillRenewed,
            /// The entries of a snapshot name live inodes.
            EntryNotRelocated,
            /// The inodes of a snapshot can be changed.
            SnapshotWritable,
            /// Every user can read a private snapshot.
            PrivateSnapshotShown,
            /// The mode of `.snapshots` does not tell a service of root that a snapshot is private.
            PrivacyNotInMode,
            /// A snapshot that a mount does not show can be read by its inode numbers.
            HiddenSnapshotEntered,
            /// A mounted snapshot is deleted without force.
            MountedSnapshotDeleted,
            /// Only the present leader knows that a snapshot is mounted.
            SnapshotMountNotRecorded,
            /// A mount gets a hold on a snapshot whose deletion was admitted.
            SnapshotMountedDuringDeletion,
            /// A set-ID program in a snapshot can be executed.
            OldPrivilegesGranted,
            /// A clone out of a snapshot does not mark the live file.
            TwinNotFlagged,
            /// Blocks of a snapshot move to another file without being marked as cloned.
            MoveNotFlagged,
            /// Moved blocks count as newer than all snapshots.
            MoveResetsBirth,
            /// An extent of a snapshot is merged with a newer one.
            BirthsJoined,
            /// Only the oldest snapshot that maps dropped blocks holds them.
            DeathAtFirstSnapshot,
            /// A mount takes the horizon of an older root.
            OlderHorizonAdopted,
            /// A new leader frees runs before it knows the snapshots.
            DrainBeforeLoad,
            /// A snapshot's record is removed before the sweep that frees its blocks.
            RecordRemovedEarly,
            /// An archiver that does not know of snapshots releases data that they hold.
            HeldDataReleased,
            /// A snapshot's file with offline data fails only at its first read.
            OldOfflineFileOpened,
            /// The mounts stay frozen for a creation whose command has ended.
            AbandonedCreationFreezes,
        }
    };
}
