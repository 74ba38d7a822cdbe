//! Mutants: deliberate bugs that show that the tests would detect them.
//!
//! The tests run the driver as a program. So in a build with debug assertions, and in no other,
//! the variable `OUTRIDER_CSI_MUTANT` names the active one.

#[derive(Debug, Clone, Copy)]
pub(crate) enum Mutant {
    /// A job whose temporary snapshot is lost waits for another.
    SnapshotTakenAgain,
    /// A content that has reported its time gets a new job if its first is gone.
    ReportedContentStartsAgain,
    /// A job gets a temporary snapshot that is older than its request.
    EarlierSnapshotShared,
    /// A claim is restored from a content that does not point back at its VolumeSnapshot.
    ForeignContentRestored,
    /// A claim is cloned from a PersistentVolume that is bound to another claim than the source.
    ForeignVolumeCloned,
    /// A finished tree is deleted because its content is gone.
    UnnamedTreeCollected,
    /// A tree is deleted during its restore.
    DeletionIgnoresRestores,
    /// A claim is deleted before a job that clones it has its instant.
    DeletionIgnoresWaitingJobs,
    /// Temporary snapshots stay until the volume is full.
    HeldSpaceUnlimited,
    /// The temporary snapshot with the only copy of a deleted claim is deleted like any other.
    OnlyCopyNotSpared,
    /// A snapshot counts for the namespace of its claim, whichever has asked for it.
    SnapshotsCountForOwner,
    /// A node takes a ReadWriteOnce claim that another still writes.
    SecondWriterAdmitted,
    /// A node that has lost a ReadWriteOnce claim in an eviction can still change it.
    FormerWriterUnguarded,
}

impl Mutant {
    pub(crate) fn is_active(self) -> bool {
        cfg!(debug_assertions)
            && std::env::var("OUTRIDER_CSI_MUTANT").is_ok_and(|it| it == format!("{self:?}"))
    }
}

/// Evaluates an expression while a mutant is active.
macro_rules! mutant {
    ($name:ident $(if $guard:expr)? => $effect:expr) => {
        if $crate::mutant::Mutant::$name.is_active() $(&& $guard)? {
            $effect;
        }
    };
}
pub(crate) use mutant;
