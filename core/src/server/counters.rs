//! What a server has done since it started, for status and tests.

/// What has been merged since a server started, for status and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MergeCounters {
    /// Merges, those that only moved a run counted.
    pub merges: u64,
    /// Of these, runs that were moved as they are.
    pub moves: u64,
    /// Of these, those that clients made.
    pub by_clients: u64,
    /// Merges that were given up.
    pub failures: u64,
    /// Blocks that the server wrote for its own.
    pub blocks: u64,
    /// Times a client was asked.
    pub asked: u64,
    /// Times it would not.
    pub refused: u64,
    /// Compactions given to another because their client was not heard of.
    pub lost: u64,
    /// Those that a client may have been at work on when it was evicted, lost ones included.
    pub evicted: u64,
    /// Those that a term ended with.
    pub dropped: u64,
    /// Results that could not be.
    pub rejected: u64,
    /// Results that nobody counted on any more.
    pub late: u64,
    /// Results for numbers of which nothing was known.
    pub unknown: u64,
    /// Results whose inputs were gone. None, unless there is a mistake in this code.
    pub contradictions: u64,
}

/// What a server has done since it started, for status and tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Terms it was elected in.
    pub elections: u64,
    /// Terms in which it came to serve.
    pub terms_served: u64,
    /// Terms that ended against its will: its lease was over, or another leads.
    pub terms_lost: u64,
    /// Commits confirmed.
    pub commits: u64,
    /// Transactions and loans carried out, those answered again included.
    pub requests: u64,
    /// Requests refused.
    pub refused: u64,
    /// Requests that died with their term.
    pub dropped: u64,
    /// Times its endpoint could not be listened at.
    pub listen_failures: u64,
    /// Freed extents that were forgotten: some of each was free already.
    pub freed_twice: u64,
    /// Lists of freed extents that can't be read.
    pub freed_unreadable: u64,
    /// Transactions and loans that were held back.
    pub held: u64,
    /// What was merged.
    pub merging: MergeCounters,
    /// Clients that it began to evict.
    pub evictions: u64,
    /// Transactions that were recorded from journals.
    pub replayed: u64,
    /// Journals of which something is lost.
    pub journals_damaged: u64,
    /// Knocks heard.
    pub knocks: u64,
    /// Clients that were fenced.
    pub fences: u64,
    /// Pins that readers had, and lost to the need of others.
    pub pins_lost: u64,
    /// Times a mount was asked for blocks that it doesn't need.
    pub recalls: u64,
}
