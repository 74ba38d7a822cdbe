//! The table of all metrics, from which the scrapes and the reference page come.

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It goes up and down.
    Gauge,
    /// It only grows.
    Counter,
    /// Counts of values by their range.
    Histogram,
}

impl Kind {
    /// The name in Prometheus' text format.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Gauge => "gauge",
            Kind::Counter => "counter",
            Kind::Histogram => "histogram",
        }
    }
}

/// A family of metrics.
#[derive(Debug)]
pub struct Definition {
    /// Its name.
    pub name: &'static str,
    /// Its type.
    pub kind: Kind,
    /// Its meaning, in one line.
    pub help: &'static str,
}

macro_rules! metrics {
    ($($constant:ident: $kind:ident $name:literal $help:literal;)*) => {
        $(
            #[doc = $help]
            pub const $constant: Definition =
                Definition { name: $name, kind: Kind::$kind, help: $help };
        )*

        /// All of them.
        pub const METRICS: &[Definition] = &[$($constant),*];
    };
}

metrics! {
    UP: Gauge "outrider_up"
        "Whether the leader responds; otherwise the metrics that it reports are absent";
    CONDITION: Gauge "outrider_condition"
        "Whether a condition of outrider status holds, by condition and severity";
    GOAL_MISSED: Gauge "outrider_goal_missed"
        "Whether the volume misses a goal of outrider policy, by goal";
    DEVICE_READ_SECONDS: Gauge "outrider_device_read_seconds"
        "Latency of the slowest block read of this scrape";
    VOLUME_BYTES: Gauge "outrider_volume_bytes"
        "Size of the volume";
    FREE_BYTES: Gauge "outrider_free_bytes"
        "Space available to files";
    SAVED_BYTES: Gauge "outrider_saved_bytes"
        "Space that clones save by sharing blocks";
    HELD_BYTES: Gauge "outrider_held_bytes"
        "Space that only snapshots hold";
    SNAPSHOTS: Gauge "outrider_snapshots"
        "Snapshots that are ready";
    SNAPSHOT_TIMESTAMP_SECONDS: Gauge "outrider_snapshot_timestamp_seconds"
        "When the newest that is neither temporary nor for a replica was created, in seconds since \
         1970; 0 without any";
    REPLICA_TIMESTAMP_SECONDS: Gauge "outrider_replica_timestamp_seconds"
        "The time of a replica's state, or of its first attempt if no update has succeeded, in \
         seconds since 1970, by replica; for at most 8";
    INCIDENTS: Gauge "outrider_incidents"
        "Losses and errors that nodes have reported and that have not been accepted, by kind";
    QUARANTINED_BYTES: Gauge "outrider_quarantined_bytes"
        "Space quarantined until evicted clients are fenced";
    COMMITS_TOTAL: Counter "outrider_commits_total"
        "Commits since the volume was created";
    LEADER_SECONDS: Gauge "outrider_leader_seconds"
        "Time since the leader was elected";
    MOUNTS: Gauge "outrider_mounts"
        "Clients by state: connected, silent (unresponsive) or cut_off (evicted)";
    LOCKS: Gauge "outrider_locks"
        "Cluster locks held by clients";
    LOCK_WAITS: Gauge "outrider_lock_waits"
        "Requests waiting for a cluster lock";
    DATA_WAITERS: Gauge "outrider_data_waiters"
        "Requests waiting for offline data, as the leader lists them";
    LONGEST_DATA_WAIT_SECONDS: Gauge "outrider_longest_data_wait_seconds"
        "Age of the oldest request waiting for offline data";
    LONGEST_LOCK_WAIT_SECONDS: Gauge "outrider_longest_lock_wait_seconds"
        "Age of the oldest waiting lock request";
    UNREACHABLE_SERVERS: Gauge "outrider_unreachable_servers"
        "Servers that were not shut down and accept no connection from this host";
    COURTESY_MOUNTS: Gauge "outrider_courtesy_mounts"
        "Unresponsive clients that are kept until another client needs their locks";
    EVICTIONS_TOTAL: Counter "outrider_evictions_total"
        "Clients that the leader's server has evicted since it started";
    LEADER_LINK_DOWN: Gauge "outrider_leader_link_down"
        "Whether the leader's network link is down";
    FROZEN: Gauge "outrider_frozen"
        "Whether the volume is frozen";
    BAD_BLOCKS: Gauge "outrider_bad_blocks"
        "Bad metadata blocks by state: lost, or recoverable and being rewritten. Absent, like \
         those of scrubs, if the leader's version keeps no list";
    BAD_BLOCKS_FOUND_TOTAL: Counter "outrider_bad_blocks_found_total"
        "Bad metadata blocks that the leader's server has found since it started";
    BAD_BLOCKS_HEALED_TOTAL: Counter "outrider_bad_blocks_healed_total"
        "Bad metadata blocks that the leader's server has rewritten since it started";
    SCRUB_TIMESTAMP_SECONDS: Gauge "outrider_scrub_timestamp_seconds"
        "End of the last complete scrub, since the Unix epoch. On a volume with checksums, that \
         includes the file data";
    SCRUB_ERRORS: Gauge "outrider_scrub_errors"
        "Findings of the last scrub that need outrider repair";
    REPLICA_STATE_TIMESTAMP_SECONDS: Gauge "outrider_replica_state_timestamp_seconds"
        "On a replica: the time of its state, in seconds since 1970; 0 without a complete state";
    REPLICA_VERIFIED_TIMESTAMP_SECONDS: Gauge "outrider_replica_verified_timestamp_seconds"
        "On a replica: the end of the last complete comparison with its source; 0 without any";
    REPLICA_DIFFERING_BLOCKS: Gauge "outrider_replica_differing_blocks"
        "On a replica: blocks that are bad or differ from the source's, and are not corrected";
    REPLICA_UPDATE_FAILED: Gauge "outrider_replica_update_failed"
        "On a replica: whether the last update has failed";
    REPLICA_LEFT_BYTES: Gauge "outrider_replica_left_bytes"
        "On a replica: file data that the update in progress has yet to fetch";
    REPLICA_EARLY_DELETION_TIMESTAMP_SECONDS: Gauge
        "outrider_replica_early_deletion_timestamp_seconds"
        "On a replica: the hour in which its history last lost a clone for lack of space, or 0";
    MOUNT_WORKS: Gauge "outrider_mount_works"
        "Whether the client is active. The label gives its state: hangs if it does not respond \
         within 2 s, and dead if its process has exited";
    MOUNT_AWAITING_FENCE: Gauge "outrider_mount_awaiting_fence"
        "Requests that wait because an evicted client may still write their file";
    MOUNT_AWAITING_DATA: Gauge "outrider_mount_awaiting_data"
        "Requests that wait for offline data on this mount";
    MOUNT_LOST_FILES_OPEN: Gauge "outrider_mount_lost_files_open"
        "Open files that fail with EIO since an eviction";
    MOUNT_IO_BYTES_TOTAL: Counter "outrider_mount_io_bytes_total"
        "File data read and written for programs, by direction; without page cache hits or exports";
    MOUNT_DATA_CACHE_BYTES: Gauge "outrider_mount_data_cache_bytes"
        "Memory that holds file data, by part: locked, or reclaimable by the kernel (an estimate)";
    MOUNT_EXPORTS: Gauge "outrider_mount_exports"
        "Files that are exported as virtual disks, by state";
    MOUNT_EXPORT_IO_TOTAL: Counter "outrider_mount_export_io_total"
        "Requests, bytes and errors of the guests on those exports, by kind";
    MOUNT_REQUESTS_SENT_TOTAL: Counter "outrider_mount_requests_sent_total"
        "Requests sent to servers, by kind";
    MOUNT_EVENTS_TOTAL: Counter "outrider_mount_events_total"
        "Events in the client, by kind";
    MOUNT_COMPACTIONS_TOTAL: Counter "outrider_mount_compactions_total"
        "Compaction work that the client did for the leader";
    MOUNT_FILE_LOCKS_HELD: Gauge "outrider_mount_file_locks_held"
        "flock and fcntl locks held through this mount";
    MOUNT_FILE_LOCKS_AWAITED: Gauge "outrider_mount_file_locks_awaited"
        "flock and fcntl locks awaited through this mount; their latency is that of the operation \
         lock";
    QUOTA_COMPLETE: Gauge "outrider_quota_complete"
        "Whether every inode is counted in the usage of its user and group; otherwise run \
         outrider quota scan";
    QUOTA_ACCOUNTS_OMITTED: Gauge "outrider_quota_accounts_omitted"
        "Accounts that have no metrics. Only 10,000 do: those nearest to a limit, and then the \
         largest";
    QUOTA_USED_BYTES: Gauge "outrider_quota_used_bytes"
        "Space used by a user, group or project, by kind and id; only from a mount";
    QUOTA_USED_INODES: Gauge "outrider_quota_used_inodes"
        "Inodes of a user, group or project, by kind and id; only from a mount";
    QUOTA_LIMIT_BYTES: Gauge "outrider_quota_limit_bytes"
        "Limit on the space of a user, group or project, by kind and id; only from a mount";
    QUOTA_LIMIT_INODES: Gauge "outrider_quota_limit_inodes"
        "Limit on the inodes of a user, group or project, by kind and id; only from a mount";
    MOUNT_OPERATION_SECONDS: Histogram "outrider_mount_operation_seconds"
        "Latency of each operation, from the kernel's request to the reply";
    MOUNT_EXPORT_SECONDS: Histogram "outrider_mount_export_seconds"
        "Latency of a guest's requests, by the export's socket and the operation";
}
