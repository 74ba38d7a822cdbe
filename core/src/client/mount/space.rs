//! Space: loans, free-space figures, deletion of orphans, and compaction on behalf of the leader.

pub(super) mod compaction;
pub(super) mod loans;
pub(super) mod orphans;
pub(super) mod reserve_check;
pub(super) mod statfs;
