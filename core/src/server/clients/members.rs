//! The clients that have a record, and how each stands.
//!
//! What this module deliberately doesn't know: why one is thought to be gone.

use crate::arena::{Arena, ArenaFull};
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::Machine;
use crate::format::{ClientId, Seq};
use crate::mutant::{Mutant, is_active};
use crate::net::{SessionId, Ticket};
use crate::server::compaction::remote::Helper;
use outrider_hal::Instant;

/// How a client stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Standing {
    /// Its record is not durable yet.
    Greeting,
    /// It is mounted.
    Mounted,
    /// It has said farewell, and its record is still there.
    Leaving,
    /// It is being evicted, or was by an earlier leader that may not have come to the end.
    Evicting,
    /// It was evicted, and what it was lent is quarantined.
    Evicted,
}

/// A client with a record.
#[derive(Debug, Clone, Copy)]
pub(in crate::server) struct Member {
    pub(in crate::server) client: ClientId,
    pub(in crate::server) nonce: [u8; 16],
    /// Where it runs.
    pub(in crate::server) machine: Machine,
    pub(in crate::server) standing: Standing,
    /// Its open transaction, as the open commit has it; 0: none.
    pub(in crate::server) seq: Seq,
    /// When it was recorded, if that was in this term: it was heard then.
    pub(in crate::server) recorded_at: Instant,
    /// What it has changed, and is not durable, bears this number or a later one.
    pub(in crate::server) floor: Seq,
    /// It was recorded in this term, and has not said yet that it holds no locks.
    pub(in crate::server) is_new: bool,
    /// It was asked so.
    pub(in crate::server) asked_held: bool,
    /// It has still to say what its programs hold by flock(2) and fcntl(2).
    pub(in crate::server) owes_file_locks: bool,
    /// It has a journal that isn't replayed, as the open commit has it.
    pub(in crate::server) has_journal: bool,
    /// A bulletin was written since it isn't served any more.
    pub(in crate::server) is_announced: bool,
    /// Its journal could not be read.
    pub(in crate::server) is_journal_unread: bool,
    /// After that an operator has said that it is gone: what can't be read is lost.
    pub(in crate::server) gives_up_journal: bool,
    /// It was evicted, and all that followed is durable.
    pub(in crate::server) evicted: bool,
    /// It was evicted: what it may still write in place stays locked until then.
    pub(in crate::server) ghost_until: Option<Instant>,
    /// Nor is that waited for any more, which is on record.
    pub(in crate::server) is_ghost_over: bool,
    /// Its eviction failed, and is tried again then.
    pub(in crate::server) retry_at: Instant,
    /// Blocks that are quarantined because of it.
    pub(in crate::server) quarantined: u64,
    /// Another boot of its machine was recorded then.
    pub(in crate::server) rebooted_at: Option<Instant>,
    /// Somebody has proved that it is gone, whatever it has submitted.
    pub(in crate::server) is_gone: bool,
    /// It is not to be fenced before this; 0: whenever it can be.
    pub(in crate::server) fence_at: Instant,
    /// Fences that failed in this term.
    pub(in crate::server) fence_failures: u16,
    /// An operator who waits until nothing of it is left.
    pub(in crate::server) word: Option<(SessionId, Ticket)>,
    /// What it merges for the server.
    pub(in crate::server) helper: Helper,
    /// Blocks for file data that it was lent and has not used, as the open commit has it.
    pub(in crate::server) lent: u64,
    /// What is known of blocks that it was lent and doesn't need.
    pub(in crate::server) spare: Spare,
}

/// What is known of blocks that a mount was lent and doesn't need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::server) enum Spare {
    /// It may have some.
    Unknown,
    /// It was asked, and is waited for until then.
    Asked(Instant),
    /// It has some, which are waited for until then.
    Coming(Instant),
    /// It has none, and is not asked again before then.
    None(Instant),
}

impl Spare {
    /// Whether it is worth asking. One that has not answered is not asked again.
    pub(in crate::server) fn is_unknown(self, now: Instant) -> bool {
        match self {
            Spare::Unknown => true,
            Spare::Asked(_) => false,
            Spare::Coming(until) | Spare::None(until) => until <= now,
        }
    }
}

impl Member {
    /// Whether it is evicted, or being so.
    pub(in crate::server) fn is_out(&self) -> bool {
        matches!(self.standing, Standing::Evicting | Standing::Evicted)
    }

    /// Whether this one, which came later, proves that the other is gone: the machine of both has
    /// booted in between.
    pub(in crate::server) fn proves_gone(&self, other: &Member) -> bool {
        let recorded = self.standing != Standing::Greeting;
        let rebooted = self.machine.has_rebooted(&other.machine);
        let proven = rebooted || is_active(Mutant::GoneWithoutProof);
        recorded && self.client > other.client && proven
    }

    /// A client of this record.
    pub(in crate::server) fn new(
        client: ClientId,
        nonce: [u8; 16],
        machine: Machine,
        standing: Standing,
    ) -> Member {
        Member {
            client,
            nonce,
            machine,
            standing,
            seq: Seq(0),
            recorded_at: Instant(0),
            floor: Seq(0),
            is_new: false,
            asked_held: false,
            owes_file_locks: false,
            has_journal: false,
            is_announced: false,
            is_journal_unread: false,
            gives_up_journal: false,
            evicted: false,
            ghost_until: None,
            is_ghost_over: false,
            retry_at: Instant(0),
            quarantined: 0,
            rebooted_at: None,
            is_gone: false,
            fence_at: Instant(0),
            fence_failures: 0,
            word: None,
            helper: Helper::default(),
            lent: 0,
            spare: Spare::Unknown,
        }
    }
}

/// The clients with a record.
pub(in crate::server) struct Members<'m> {
    members: &'m mut [Member],
    len: usize,
}

impl<'m> Members<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        clients: u32,
    ) -> Result<Members<'m>, ArenaFull> {
        let nobody = Member::new(ClientId(0), [0; 16], Machine::default(), Standing::Greeting);
        Ok(Members { members: arena.slice(clients, |_| nobody)?, len: 0 })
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

    /// A client's open transaction; 0: none.
    pub(in crate::server) fn open_seq(&mut self, client: ClientId) -> Seq {
        self.find(client).map_or(Seq(0), |member| member.seq)
    }

    /// A client's transaction is open no more.
    pub(in crate::server) fn close(&mut self, client: ClientId) {
        if let Some(member) = self.find(client) {
            member.seq = Seq(0);
        }
    }

    /// The last number such that no change that is still to become durable bears it, or an earlier
    /// one, as the open commit has it. The next transaction to be opened will have number
    /// `seq_next`.
    pub(in crate::server) fn stable(&self, seq_next: Seq) -> Seq {
        let open = self.all().iter().filter(|member| member.seq != Seq(0));
        let first = open.map(|member| member.floor).min().unwrap_or(seq_next).min(seq_next);
        Seq(first.0.saturating_sub(1))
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
    }
}
