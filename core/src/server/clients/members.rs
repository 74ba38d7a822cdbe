//! The membership table: the clients that have a record, and the state of each.

use super::retained_files::{RetainedFiles, Usage};
use super::version_notices::Recipient;
use crate::arena::{Arena, ArenaFull};
use crate::format::file_set::FileSet;
use crate::format::snapshots::Era;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::Machine;
use crate::format::wire::message::Readiness;
use crate::format::{ClientId, CommitNo, Seq};
use crate::mutant;
use crate::server::asked::Asked;
use crate::server::compaction::remote::RemoteCompactions;
use crate::server::status::watch::Watch;
use outrider_hal::Instant;

/// The membership state of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum MemberState {
    /// Its record is not durable yet.
    Greeting,
    /// It is mounted. A courtesy client has been silent for a recovery window.
    Mounted { is_courtesy: bool },
    /// Its record is being deleted, after its farewell or after an eviction and a fence.
    Leaving(Option<Eviction>),
    /// It is being evicted, or an earlier leader began the eviction and may not have finished.
    Evicting(Eviction),
    /// It is durably evicted, and its loans are quarantined.
    Evicted(Eviction),
}

impl MemberState {
    /// The state of a mounted client that responds.
    pub(in crate::server) const MOUNTED: MemberState = MemberState::Mounted { is_courtesy: false };
}

/// The progress of a client's eviction in this term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::server) struct Eviction {
    /// The eviction epoch block was written after the leader stopped serving the client.
    pub(super) is_epoch_written: bool,
    pub(in crate::server) retention: Retention,
    /// The slot of its declared files in [`RetainedFiles`], while they are retained.
    pub(in crate::server) files_slot: Option<u8>,
    /// The era that it has begun. 0 if the client did not mark, so that its files are retained.
    pub(in crate::server) era: Era,
    pub(in crate::server) relocation: Relocation,
    /// Its quarantined blocks.
    pub(in crate::server) quarantined: u64,
    /// The earliest time of the next fence attempt.
    pub(super) fence_at: Instant,
    /// Failed fence attempts.
    pub(in crate::server) fence_failures: u16,
    /// When this term first found it evicted, with reservations on.
    pub(super) seen_at: Option<Instant>,
}

/// How long an evicted client keeps its declared files, or else the locks under which it may
/// overwrite data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::server) enum Retention {
    /// The wait has not begun, or its end is not recorded yet.
    #[default]
    Inactive,
    Until(Instant),
    UntilFenced,
    /// Its record shows that the wait has ended.
    Over,
}

/// What has become of the written blocks that an evicted client has
/// [exposed](crate::format::exposure).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::server) enum Relocation {
    /// Files may have some.
    #[default]
    Due,
    /// The pass in progress covers them.
    Begun,
    /// No file has any.
    Done,
    /// Its record shows that too, or it has declared no file.
    Recorded,
}

/// A client with a record.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct Member {
    pub(in crate::server) client: ClientId,
    pub(in crate::server) nonce: [u8; 16],
    /// The machine that it runs on.
    pub(in crate::server) machine: Machine,
    pub(in crate::server) state: MemberState,
    /// Its open transaction as of the open commit; 0 if none.
    pub(in crate::server) seq: Seq,
    /// The creation time of its record, if in this term. Counts as a message from the client.
    pub(in crate::server) recorded_at: Instant,
    /// Lower bound on the sequence numbers of its changes that are not yet durable.
    pub(in crate::server) floor: Seq,
    /// Its record was created in this term, and it has not yet reported that it holds no locks.
    pub(in crate::server) is_new: bool,
    /// That report has been requested.
    pub(in crate::server) is_recovery_requested: bool,
    /// It has not yet reported the flock(2) and fcntl(2) locks of its programs.
    pub(in crate::server) owes_file_locks: bool,
    /// It has a journal that is not yet replayed, as of the open commit.
    pub(in crate::server) has_journal: bool,
    /// Its journal could not be read.
    pub(in crate::server) is_journal_unreadable: bool,
    /// An operator has since asked to discard the unreadable entries.
    pub(in crate::server) discards_journal: bool,
    /// The versions of the retained and of the exposed files that it was last sent; 0 if none.
    pub(in crate::server) files_sent: u64,
    pub(in crate::server) exposed_sent: u64,
    /// The time at which a failed eviction is retried.
    pub(in crate::server) retry_at: Option<Instant>,
    /// The time at which a client from another boot of its machine appeared.
    pub(in crate::server) rebooted_at: Option<Instant>,
    /// It is confirmed as fenced, including the I/O that it had submitted.
    pub(in crate::server) is_fenced: bool,
    /// Its record says that a preempt of its host's key fences it.
    pub(in crate::server) is_preemptible: bool,
    /// The fence request to answer when the client is removed.
    pub(in crate::server) fence_waiter: Option<Asked>,
    /// Whether it is owed a notice about data versions.
    pub(in crate::server) versions: Recipient,
    /// It has greeted this leader as a read-only mount.
    pub(in crate::server) is_read_only: bool,
    /// It has requested or recovered a write lock in this term.
    pub(in crate::server) is_writer: bool,
    /// The query that gets its next report of activity.
    pub(in crate::server) activity_waiter: Option<Asked>,
    /// The blocks that it was sent with its grants.
    pub(in crate::server) forwarded: Forwarded,
    /// Its part in a freeze.
    pub(in crate::server) quiescence: Quiescence,
    /// Its remote compactions.
    pub(in crate::server) compactions: RemoteCompactions,
    /// Unused blocks in its loans, for data and for runs, as of the open commit.
    pub(in crate::server) lent: [u64; 2],
    /// Free blocks that it has borrowed to discard them, as of the open commit.
    pub(in crate::server) trimming: u64,
    /// The state of the recall of its unused blocks.
    pub(in crate::server) recall: RecallState,
    /// Its shard of the usage counters, as of the open commit; 0 if it has none.
    pub(in crate::server) shard: u16,
    /// It has yet to be told of new quota limits.
    pub(in crate::server) is_limits_notice_due: bool,
    /// What it has been told about the settings.
    pub(in crate::server) notices: Notices,
    /// What it has been told about the snapshots.
    pub(in crate::server) snapshot_notices: SnapshotNotices,
    /// The snapshot that it has mounted, from its request on; 0 if none.
    pub(in crate::server) snapshot: Era,
    /// Its watch on the table of waiters.
    pub(in crate::server) watch: Watch,
}

/// What a client has been told about the settings in this term, and its answer.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Notices {
    /// The version of the last notice since its last greeting; 0 if none.
    pub(in crate::server) sent: u64,
    /// Its answer to that notice.
    pub(in crate::server) answer: Option<Readiness>,
}

impl Notices {
    /// Called before the client is admitted. A new process may have resumed the session, so it
    /// needs a notice again.
    pub(in crate::server) fn on_greeted(&mut self) {
        self.sent = 0;
    }

    /// The client's answer to this version of the notice.
    pub(in crate::server) fn answer_to(&self, version: u64) -> Option<Readiness> {
        self.answer.filter(|_| self.sent == version)
    }
}

/// The versions of the last notices about snapshots that a client was sent, and has answered.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct SnapshotNotices {
    pub(in crate::server) sent: u64,
    pub(in crate::server) answered: u64,
}

/// A client's part in a freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Quiescence {
    Running,
    /// It was asked to write back its mapped pages.
    WritingBack,
    /// It has done that.
    WrittenBack,
    /// It was asked to stop writing.
    Asked,
    /// It has answered that its farewell is on the way.
    Departing,
    /// It has committed everything, and writes nothing.
    Quiet,
    /// It has yet to be told that the freeze has ended.
    ReleaseDue,
    /// It was told, and has not answered.
    Releasing,
}

/// The state of the recall of a client's unused blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum RecallState {
    /// It may have unused blocks.
    Unknown,
    /// A recall was sent. Loans wait for the answer until this time.
    Asked(Instant),
    /// It is returning blocks. Loans wait for them until this time.
    Coming(Instant),
    /// It has none, and gets no further recall before this time.
    None(Instant),
}

impl RecallState {
    /// Whether a recall is worth sending. A client that has not answered gets no second one.
    pub(in crate::server) fn is_unknown(self, now: Instant) -> bool {
        match self {
            RecallState::Unknown => true,
            RecallState::Asked(_) => false,
            RecallState::Coming(until) | RecallState::None(until) => until <= now,
        }
    }
}

impl Member {
    pub(in crate::server) fn is_mounted(&self) -> bool {
        matches!(self.state, MemberState::Mounted { .. })
    }

    pub(in crate::server) fn is_courtesy(&self) -> bool {
        self.state == MemberState::Mounted { is_courtesy: true }
    }

    pub(in crate::server) fn is_evicting(&self) -> bool {
        matches!(self.state, MemberState::Evicting(_))
    }

    /// Whether its eviction is complete and durable.
    pub(in crate::server) fn was_evicted(&self) -> bool {
        matches!(self.state, MemberState::Evicted(_) | MemberState::Leaving(Some(_)))
    }

    /// Whether it is evicted, and may still write.
    pub(super) fn awaits_fence(&self) -> bool {
        matches!(self.state, MemberState::Evicted(_)) && !self.is_fenced
    }

    pub(super) fn may_retry(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| at <= now)
    }

    /// Its eviction, if one has begun.
    pub(in crate::server) fn eviction(&self) -> Option<&Eviction> {
        match &self.state {
            MemberState::Evicting(eviction) | MemberState::Evicted(eviction) => Some(eviction),
            MemberState::Leaving(eviction) => eviction.as_ref(),
            MemberState::Greeting | MemberState::Mounted { .. } => None,
        }
    }

    pub(in crate::server) fn eviction_mut(&mut self) -> Option<&mut Eviction> {
        match &mut self.state {
            MemberState::Evicting(eviction) | MemberState::Evicted(eviction) => Some(eviction),
            MemberState::Leaving(eviction) => eviction.as_mut(),
            MemberState::Greeting | MemberState::Mounted { .. } => None,
        }
    }

    pub(in crate::server) fn is_retention_over(&self) -> bool {
        self.eviction().is_some_and(|eviction| eviction.retention == Retention::Over)
    }

    /// Whether it is evicted, and files may have written blocks that it has exposed.
    pub(in crate::server) fn needs_relocation(&self) -> bool {
        matches!(self.state, MemberState::Evicted(it)
            if it.era > Era(0) && matches!(it.relocation, Relocation::Due | Relocation::Begun))
    }

    /// Whether it is evicted, and can write no block that a snapshot would have.
    pub(in crate::server) fn is_harmless(&self) -> bool {
        let is_relocated =
            |it: &Eviction| matches!(it.relocation, Relocation::Done | Relocation::Recorded);
        mutant!(ExposedInSnapshot => let is_relocated = |it: &Eviction| it.era > Era(0));
        self.was_evicted()
            && (self.is_retention_over() || self.eviction().is_some_and(is_relocated))
    }

    /// Called when the deletion of its record begins.
    pub(in crate::server) fn begin_leaving(&mut self) {
        assert!(!self.is_evicting(), "a client that is being evicted has no session");
        self.state = MemberState::Leaving(self.eviction().copied());
    }

    /// Whether it is evicted or being evicted.
    pub(in crate::server) fn is_evicting_or_evicted(&self) -> bool {
        matches!(self.state, MemberState::Evicting(_) | MemberState::Evicted(_))
    }

    /// Whether this later client proves that `other` is fenced, because their machine rebooted in
    /// between.
    pub(in crate::server) fn proves_fenced(&self, other: &Member) -> bool {
        let recorded = self.state != MemberState::Greeting;
        let rebooted = self.machine.has_rebooted(&other.machine);
        mutant!(FencedWithoutConfirmation => let rebooted = true);
        recorded && self.client > other.client && rebooted
    }

    /// A member with this identity and state.
    pub(in crate::server) fn new(
        client: ClientId,
        nonce: [u8; 16],
        machine: Machine,
        state: MemberState,
    ) -> Member {
        Member {
            client,
            nonce,
            machine,
            state,
            seq: Seq(0),
            recorded_at: Instant(0),
            floor: Seq(0),
            is_new: false,
            is_recovery_requested: false,
            owes_file_locks: false,
            has_journal: false,
            is_journal_unreadable: false,
            discards_journal: false,
            files_sent: 0,
            exposed_sent: 0,
            retry_at: None,
            rebooted_at: None,
            is_fenced: false,
            is_preemptible: false,
            fence_waiter: None,
            is_read_only: false,
            is_writer: false,
            versions: Recipient::Absent,
            activity_waiter: None,
            forwarded: Forwarded::default(),
            quiescence: Quiescence::Running,
            compactions: RemoteCompactions::default(),
            lent: [0; 2],
            trimming: 0,
            recall: RecallState::Unknown,
            shard: 0,
            is_limits_notice_due: false,
            snapshot: Era(0),
            watch: Watch::default(),
            notices: Notices::default(),
            snapshot_notices: SnapshotNotices::default(),
        }
    }
}

/// The clients with a record.
pub(in crate::server) struct Members<'m> {
    members: &'m mut [Member],
    len: usize,
    /// The files that the evicted ones may still write.
    pub(in crate::server) retained: RetainedFiles<'m>,
}

impl<'m> Members<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        clients: u32,
    ) -> Result<Members<'m>, ArenaFull> {
        let unused = Member::new(ClientId(0), [0; 16], Machine::default(), MemberState::Greeting);
        let retained = RetainedFiles::carve(arena)?;
        Ok(Members { members: arena.slice(clients, |_| unused)?, len: 0, retained })
    }

    pub(in crate::server) fn all(&self) -> &[Member] {
        &self.members[..self.len]
    }

    pub(in crate::server) fn all_mut(&mut self) -> &mut [Member] {
        &mut self.members[..self.len]
    }

    pub(in crate::server) fn find(&mut self, client: ClientId) -> Option<&mut Member> {
        self.members[..self.len].iter_mut().find(|member| member.client == client)
    }

    /// The member with the lowest id that is at least `from`.
    pub(in crate::server) fn first_from(&self, from: ClientId) -> Option<Member> {
        let later = self.all().iter().filter(|member| member.client >= from);
        later.min_by_key(|member| member.client).copied()
    }

    /// The unused blocks that mounted clients have borrowed.
    pub(in crate::server) fn lent_blocks(&self) -> u64 {
        let mounted = self.all().iter().filter(|member| member.is_mounted());
        mounted.map(|member| member.lent[0] + member.lent[1] + member.trimming).sum()
    }

    /// A client's open transaction; 0 if none.
    pub(in crate::server) fn open_seq(&mut self, client: ClientId) -> Seq {
        self.find(client).map_or(Seq(0), |member| member.seq)
    }

    /// Marks a client's transaction as closed.
    pub(in crate::server) fn close(&mut self, client: ClientId) {
        if let Some(member) = self.find(client) {
            member.seq = Seq(0);
        }
    }

    /// The highest sequence number such that all changes up to it are durable, as of the open
    /// commit. `seq_next` is the number of the next transaction to be opened.
    pub(in crate::server) fn stable(&self, seq_next: Seq) -> Seq {
        let open = self.all().iter().filter(|member| member.seq != Seq(0));
        let first = open.map(|member| member.floor).min().unwrap_or(seq_next).min(seq_next);
        Seq(first.0.saturating_sub(1))
    }

    /// Keeps the declared files of a client whose eviction has begun this era, unless the wait for
    /// it has ended.
    pub(in crate::server) fn retain_files(&mut self, client: ClientId, files: &FileSet, era: Era) {
        let mut members = self.members[..self.len].iter_mut();
        let member = members.find(|it| it.client == client && !it.is_retention_over());
        let Some(eviction) = member.and_then(Member::eviction_mut) else { return };
        eviction.era = era;
        if era > Era(0) && files.is_empty() {
            eviction.relocation = Relocation::Recorded;
        } else {
            eviction.files_slot = Some(self.retained.add(eviction.files_slot, files));
        }
    }

    /// Brings the sets of the retained and of the exposed files up to date.
    pub(in crate::server) fn update_retained(&mut self) {
        let evictions = self.members[..self.len].iter().filter_map(Member::eviction);
        self.retained.update(evictions.filter_map(|eviction| {
            let usage = match eviction.era {
                Era(0) => Usage::Retained,
                // A later leader could begin the same era again, unless this one is durable.
                _ if eviction.retention == Retention::Inactive => Usage::Unannounced,
                era => Usage::Exposed(era),
            };
            Some((eviction.files_slot?, usage))
        }));
    }

    /// The era of the newest eviction of a client that is not fenced; 0 if there is none.
    pub(in crate::server) fn newest_eviction(&self) -> Era {
        let evictions = self.all().iter().filter_map(Member::eviction);
        evictions.map(|eviction| eviction.era).max().unwrap_or_default()
    }

    pub(in crate::server) fn is_full(&self) -> bool {
        self.len == self.members.len()
    }

    pub(in crate::server) fn add(&mut self, member: Member) -> Result<(), ErrorCode> {
        let place = self.members.get_mut(self.len).ok_or(ErrorCode::TooMany)?;
        *place = member;
        self.len += 1;
        Ok(())
    }

    pub(in crate::server) fn remove(&mut self, client: ClientId) -> Option<Member> {
        let at = self.all().iter().position(|member| member.client == client)?;
        let removed = self.members[at];
        self.len -= 1;
        self.members[at] = self.members[self.len];
        Some(removed)
    }

    pub(in crate::server) fn clear(&mut self) {
        self.len = 0;
        self.update_retained();
    }
}

/// The blocks that a client has been offered in this term.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::server) struct Forwarded {
    /// The nodes up to this commit.
    pub(in crate::server) commit: CommitNo,
    /// This many of the recent small runs.
    pub(in crate::server) runs: u64,
}
