//! Deliberate bugs that the model tests must catch. They exist only in those tests.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mutant {
    /// A file becomes releasable before its catalog is stored.
    ReleaseBeforeCatalog,
    /// The proof for a release reads the target's cache.
    ProofFromCache,
    /// The proof for a release does not compare the file's bytes.
    VersionProvesContent,
    /// A command that meets a bad catalog only reports it.
    BadCatalogUnrecorded,
    /// A file is released without a proof.
    ReleaseUnread,
    /// The deletion of a restored file counts as that of its original.
    RestoredFileRetiresOriginal,
    /// The clock of the host that prunes decides the age of a catalog.
    PruneTrustsItsClock,
    /// Pruning deletes the copy of a file that only a snapshot still has.
    PruneIgnoresSnapshots,
    /// A catalog gets the time of the agent's wall clock, whatever that is.
    AgentTrustsItsClock,
    /// A pinned file is released.
    PinIgnored,
    /// A file that is pinned during its release stays offline.
    LatePinIgnored,
    /// The pins of one user can keep the volume full.
    PinsUnlimited,
    /// A copy is recorded without being read back.
    CopyUnverified,
    /// A copy that goes on takes an object of the right size for good.
    ResumeUnverified,
    /// The objects of a partial copy are deleted although another agent knows its id.
    SharedPartsDeleted,
    /// Data is staged without comparing its hash.
    StageUnverified,
    /// Pruning deletes every copy that no catalog names yet.
    PruneLive,
    /// Pruning deletes a copy that no catalog has retired.
    PruneWithoutProof,
    /// What a repair has lost counts as deleted.
    LossCountsAsDeletion,
    /// A directory is not searched for deleted inodes.
    DeletionUnnoticed,
    /// The inodes that keep changing get into no catalog.
    BusyInodesMissed,
    /// The files of an unfinished restore count as deleted by a user.
    UnfinishedRestoreRetires,
    /// A rebuild takes the highest catalog, whichever volume wrote it.
    RebuildIgnoresOwner,
    /// Old content is rebuilt with the newest owner and mode.
    OldContentGetsNewRights,
    /// An agent commits its state although a successor has claimed a term.
    DeposedAgentCommits,
}

#[cfg(test)]
thread_local! {
    pub(crate) static ACTIVE: std::cell::Cell<Option<Mutant>> =
        const { std::cell::Cell::new(None) };
}

impl Mutant {
    #[cfg(test)]
    pub(crate) fn is_active(self) -> bool {
        ACTIVE.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(crate) fn is_active(self) -> bool {
        false
    }
}

/// Places a mutant, with the syntax of the core's macro of this name.
macro_rules! mutant {
    ($name:ident $(if $guard:expr)? => let $variable:ident = $wrong:expr) => {
        let is_active = $crate::mutant::Mutant::$name.is_active() $(&& $guard)?;
        let $variable = if is_active { $wrong } else { $variable };
    };
    ($name:ident $(if $guard:expr)? => $effect:expr) => {
        if $crate::mutant::Mutant::$name.is_active() $(&& $guard)? {
            $effect;
        }
    };
}
pub(crate) use mutant;
