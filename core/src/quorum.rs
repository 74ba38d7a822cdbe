//! Leader election that uses only the shared device.
//!
//! Each voter owns one quorum block, which holds its
//! [`SlotRecord`](crate::format::quorum::SlotRecord), and writes no other block. A [`Voter`] claims
//! a term, renews its lease and resigns by writing its block. It learns the state of the other
//! voters by reading all quorum blocks (a *scan*). A [`Watcher`] only reads. No votes are exchanged
//! and no majority is needed, so one running voter out of seven can lead. A voter's *owner* is the
//! server that drives it.
//!
//! ```text
//!   claim   CLAIMING r+1, flush | scan: no rival, no live lease | ELECTED, flush | read the roots
//!   commit  blocks, flush, root, flush | scan: no later round | acknowledge
//! ```
//!
//! # Invariants
//!
//! * At most one leader is elected per round. No two leaders therefore share a term, or the pair of
//!   root ring blocks that belongs to their round. The one exception is a voter that finds its
//!   block corrupt after its predecessor in the slot is dead; see below.
//! * An acknowledged commit is in the history read by every leader of a later term.
//! * If clocks account for all elapsed time, [`Voter::may_act`] is true for at most one voter at a
//!   time.
//! * A leader that renews its lease is deposed only by its owner, by a newer configuration, or
//!   because more mounts reach another voter. A voter that starts, rejoins or claims never deposes
//!   it.
//! * After the last fault, one running voter is enough for a leader to listen again.
//!
//! # Assumptions
//!
//! 1. A write is visible to all readers once a flush submitted after its completion has completed.
//!    Until then it may be visible to some readers or none, and may be lost.
//! 2. A read returns the contents of the device at one instant between its submission and its
//!    completion.
//! 3. Sector writes are atomic, and a quorum record fits in one sector.
//! 4. A completed request, even a failed one, has no later effect. A request in flight may take
//!    effect at any time until its host reboots or is fenced.
//! 5. Each slot has one writer; see below.
//! 6. A voter's memory never goes back. `voter/reverts.rs` detects most violations of this.
//!
//! None of these involves time. Clocks determine how long a voter *waits*, and thus how long a
//! leader without a successor may keep answering from memory. They never determine what is durable.
//!
//! # One writer per slot
//!
//! The owner holds a lock ([`Exclusion`]) that allows one voter per slot at a time, at least within
//! one boot of one host, and that is not released until all of the voter's I/O has ended. A second
//! host is kept out by the contents of the slot's block and by an observation period:
//!
//! * A starting voter proceeds only if the block's last writer shut down cleanly, ran on the same
//!   host, or was manually fenced by an operator (see [`Refusal`]).
//! * Before its first write it observes the block for one lease. A voter that is using the slot
//!   writes twice in that time.
//! * After its first write it waits again, and claims only if a scan still shows its own record.
//!
//! One case remains: two voters start in the same slot within one lease, and one of them stalls for
//! a long time between its last scan and its first write. That takes both an operator error and a
//! fault, and the next scan detects it.
//!
//! The observation period is skipped if the first scan proves that no other voter can be in the
//! slot:
//!
//! * *The last writer ran in the current boot of this host and did not shut down cleanly.* The lock
//!   proves that it is dead, and that its I/O and its lease have ended. If a voter on another host
//!   were in the slot, it would be the last writer. A voter that starts on another host is refused
//!   while this record is in the block, unless an operator manually fences a voter that its own
//!   host may restart. Boots are compared by boot id, so two hosts with the same host id (clones of
//!   one machine) are not confused.
//! * *The lock covers all users of the volume, and the block is blank or its last writer shut
//!   down.* The slot is then unused, and the lock excludes any other starting voter. The wait after
//!   the first write is skipped too.
//!
//! Without such a lock, a block in the `Stopped` state proves nothing, because two hosts may both
//! have just read it. The observation period then applies.
//!
//! # Recovery from a corrupt own block
//!
//! A block that is readable but invalid does not identify its last writer. That writer may be
//! paused on another host with a write in flight, which would overwrite a claim made here and hide
//! it from the other voters. No timeout can rule this out. The voter is therefore refused, unless
//! the lock covers all users of the volume (so no other writer has I/O in flight) or an operator
//! confirms that the last writer is dead.
//!
//! The voter then observes the block for the longest lease that a block can specify, because the
//! corrupt block's lease is unknown. If the slot is in use after all, its voter repairs the block
//! in that time and is detected by its next write. If the corruption was a bad read, the next scan
//! corrects it and restarts the observation period.
//!
//! After the observation period the voter rewrites the block as if it had never been elected, and
//! claims or follows as usual. It still sees the claims and leases in the other slots. It learns
//! from the roots, through [`Voter::outranked`], in which rounds its slot was elected. A term
//! without a durable root may be reused. That is safe because its first holder is dead, has no I/O
//! in flight, and never admitted a client in that term.
//!
//! # Why an acknowledged commit is not lost
//!
//! A slot *announces* round `r` from the moment its claim is durable. It announces `r` or a later
//! round forever, unless it withdraws without having been elected: a resignation, a shutdown and a
//! successor in the slot all preserve the last term held.
//!
//! **Two candidates in one round.** Each makes its claim durable before it starts to scan. The
//! candidate whose claim became durable last reads the other's claim, or a later state of that
//! slot, and withdraws. So at most one of them is elected.
//!
//! **Two leaders, L of round `l` and its successor S of a later round `s`.** L commits: its root is
//! durable at time `A`, and after `A` it starts a read of S's block, which samples the block at
//! time `B`. S's claim is durable at time `C`, and after `C` it starts to read the roots.
//! * `B` after `C`: L sees a slot that announces a round later than its own, and does not
//!   acknowledge the commit. S may or may not read L's root. Both are correct for an unacknowledged
//!   commit.
//! * `B` before `C`: then `A < B < C`, so S reads L's root and bases its own commits on it.
//!
//! **A pause at any point** only shifts these times. If L is paused:
//! * before it submits its root, or with the root in flight: the root eventually lands in L's own
//!   pair of the ring with L's term, and readers prefer S's root. `A` is late, so `B` is after `C`
//!   and the commit is not acknowledged.
//! * between the root's flush and the scan, or with reads in flight: each block is sampled at some
//!   time `B` after `A`, and the argument holds for that time. L may read S's block before `C` and
//!   be paused afterwards. The acknowledgement is then late but correct.
//! * with a renewal in flight: it lands in L's own block, which still announces `l < s`.
//! * while its clock is stopped, so that its lease appears valid: L continues until its next scan,
//!   periodic or for a commit, shows S. It acknowledges no commit in the meantime, but may answer
//!   from memory. A second clock, or a watchdog process, guards against that.
//!
//! If S is paused:
//! * with its claim in flight: the claim is not durable, and S relies on nothing it has read so
//!   far.
//! * between its claim and ELECTED: the other voters see a claim that does not change, and wait for
//!   it to expire like a lease. S abandons the claim one lease after submitting it.
//! * with ELECTED in flight: its owner has not been notified, and will not be once a lease has
//!   passed since the submission.
//! * any later: the cases for L apply.
//!
//! # Why leases do not overlap
//!
//! A voter claims when no other claiming or leading slot is live, and becomes leader only if a scan
//! after its own claim finds the same. A slot is not live if it was unchanged from the completion
//! of one read to the start of another at least [`Timing::observe_ms`] later. The record returned
//! by the first read was submitted before that interval. Its lease counts from the submission, so
//! it has expired, provided that both clock rates are within [`DRIFT_PERCENT`]. No newer renewal
//! had landed by then. If one completes later, its sender finds that its lease has expired, and a
//! term never resumes after its lease has expired. The claim counts as the first renewal and
//! ELECTED as the second.
//!
//! Two voters that claim at the same time see each other, both withdraw, and retry after a
//! randomized exponential backoff. To make collisions rare, a voter also delays its first claim in
//! proportion to the number of live voters in lower slots. There is no delay if all other
//! configured slots are blank or stopped.
//!
//! When a client has lost its connection to the leader ([`Voter::start_fast_polling`]), a
//! follower briefly scans more often. It still trusts only the blocks. If the leader was killed,
//! the follower sees the last renewal early and waits little longer than necessary. If the leader
//! resigned, the follower sees that early.
//!
//! There is no need to wait for the lease of an earlier voter in the *own* slot: that voter is dead
//! (assumption 5), and its lease ended with it. If no other slot claims or leads, there is no lease
//! to wait for at all.
//!
//! # Unreadable and corrupt blocks
//!
//! An invalid or unreadable block does not show whether its voter has a claim. A torn write cannot
//! make a block invalid (assumption 3), so an invalid block is corrupt. While a *configured*
//! voter's block is in either condition, no voter is elected and no commit is acknowledged. The
//! block's voter repairs it with its next write. Alternatively an operator can remove the voter
//! from the configuration, which asserts that it is dead.
//!
//! In an unconfigured slot, a valid block counts like any other. A block that is unreadable or slow
//! to read is ignored there, because no voter would repair it and a scan must finish before the
//! claim expires. However, if the slot was last seen with a voter that had not shut down, the scan
//! waits until the device responds. A newer configuration in any block ends the term of a leader
//! that uses an older one. Retries use exponential backoff.
//!
//! A leader steps down if its scans fail for longer than the maximum backoff while its renewals
//! succeed: it cannot acknowledge commits, and it blocks the election of a voter that could. A
//! leader that reads a corrupt block stays, because every other voter would read the same.
//!
//! The set of configured slots can change while the volume is in use: see `voter/members.rs`.
//!
//! This module does not access roots or connections, and never imports `block`, `btree`, `net` or
//! `lock`.

mod device_failures;
mod scan;
mod servers;
mod timing;
mod voter;
mod watcher;

pub use device_failures::DeviceFailures;
pub use scan::SlotView;
pub use servers::{choose_address, folded_voters, published_voters, slot_address};
pub use timing::{DRIFT_PERCENT, Timing, TimingError};
pub use voter::{
    CheckToken, Config, ConfigError, DeviceProblem, Exclusion, Identity, Loss, ManualFence, Notice,
    Refusal, Role, Slots, SuperEvent, Voter, VoterBlocks, Writes,
};
pub use watcher::{Leader, Watcher, WatcherBlocks};

#[cfg(test)]
mod tests;
