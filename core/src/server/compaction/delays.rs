//! The delays and timeouts of compactions.

use core::time::Duration;

/// Retry delay after a failed local compaction, or a failure to free a job's space. Also the
/// initial backoff for a client whose compaction failed.
pub(in crate::server) const COMPACTION_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Poll interval of the compaction picker, unless a change triggers it earlier.
pub(in crate::server) const PICKER_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Transactions are not throttled for a compaction that takes longer than this.
pub(in crate::server) const THROTTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that refused a compaction gets no request for this long.
pub(in crate::server) const REMOTE_BUSY_DELAY: Duration = Duration::from_secs(2);
/// A remote compaction is abandoned when its client has been disconnected for this long.
pub(in crate::server) const REMOTE_DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A remote compaction is abandoned when it has no result after this long.
pub(in crate::server) const REMOTE_RESULT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a large transaction waits for each run of the backlog in level 0, and at most.
pub(in crate::server) const BACKLOG_DELAY_PER_RUN: Duration = Duration::from_millis(10);
pub(in crate::server) const BACKLOG_DELAY_MAX: Duration = Duration::from_secs(1);
