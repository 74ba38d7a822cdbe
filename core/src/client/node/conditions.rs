//! What the parts of a mount may know of its state as a whole.

/// The mount's lifecycle state, ignoring the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Lifecycle {
    #[default]
    Joining,
    Mounted,
    Leaving,
    Left,
    Evicted,
    Refused,
}

impl Lifecycle {
    /// Whether the mount has stopped, and only finishes work already in flight.
    pub(super) fn has_ended(self) -> bool {
        match self {
            Lifecycle::Left | Lifecycle::Evicted | Lifecycle::Refused => true,
            Lifecycle::Joining | Lifecycle::Mounted | Lifecycle::Leaving => false,
        }
    }
}

/// The conditions that decide whether a part may act. They are taken again for each call of a part,
/// and no part changes them.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    pub(super) lifecycle: Lifecycle,
    /// The mount executes operations, ignoring the lease.
    pub(super) is_operating: bool,
    /// I/O to the volume may be submitted.
    pub(super) may_submit: bool,
    pub(super) is_read_only: bool,
    /// The mount has no server, and no node changes its volume.
    pub(super) is_serverless: bool,
    /// The mount is about to send its farewell, and begins no request.
    pub(super) is_quiescing: bool,
    /// A reload is waiting for the work in progress to end.
    pub(super) is_preparing_reload: bool,
    /// The volume is frozen, or a freeze is being reached.
    pub(super) is_freezing: bool,
    /// That freeze waits for the commit of all dirty items.
    pub(super) is_draining: bool,
}

impl Conditions {
    /// Whether the mount has stopped, and only finishes work already in flight.
    pub(super) fn has_ended(self) -> bool {
        self.lifecycle.has_ended()
    }
}
