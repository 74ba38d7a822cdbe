//! Requests and answers: a closed set for each direction.
//!
//! The table below has every kind, and everything that depends on the kind comes from it. What the
//! bytes mean is said in `docs/internals/wire.md`, which a test holds against the table.
//!
//! # Exactly once, across servers
//!
//! A session delivers a request once to each server, and a request that is unanswered when the
//! server changes is delivered again to the next. Those that change the volume therefore carry a
//! number of their own, [`Transaction::number`] and [`LoanRequest::number`], each counting up by
//! one per client, and at most one of each kind is unanswered. The commit that carries one out
//! stores its number and its whole answer in the client's record. A server compares: the stored
//! number is answered from the record and changes nothing, the next one is carried out, any other
//! is [`ErrorCode::Invalid`]. Messages about locks belong to one server: they are not delivered to
//! the next ([`Kind::is_of_one_term`]), which asks what is held instead. So do those about
//! compactions: a client drops what the server before has asked for, and tells the next by compact
//! ready when nothing of it is being written any more. All other requests may be carried out again
//! without harm.
//!
//! What this module deliberately doesn't know: what a key, a lock or a run is good for.

mod client_info;
mod compact;
mod content;
mod fenced;
mod file_lock;
mod kind;
mod lock;
mod orphan;
mod pin;
mod space;
mod status;

pub use client_info::{CARDS_MAX, Card, CardList, Program};
pub use compact::{
    AT_ONCE_MAX, COMPACT_CHANGE_MAX, COMPACT_DROP_TOMBSTONES, COMPACT_INPUTS_MAX,
    COMPACT_LOWERS_MAX, COMPACT_TAIL, COMPACT_UPPERS_MAX, Compact, CompactReady,
    CompactReadyRecord, CompactRecord, CompactRunRecord, CompactSpaceRecord, Compacted,
    CompactedRecord, OUTPUTS_MAX,
};
pub use content::{Bytes, Emitter, Structure};
pub use fenced::{Gone, GoneRecord};
pub use file_lock::{FILE_LOCKS_MAX, FileLockList, FileLockRecord, HoldersRecord};
pub use kind::{Party, Window};
pub use lock::{HELD_LOCKS_MAX, HeldLocks, HeldLocksRecord, HeldRecord, LockRecord, LockTell};
pub use orphan::{INOS_MAX, InoSet, Inos};
pub use pin::{Pin, PinRecord, PinRequest, PinRequestRecord};
pub use space::{
    FREED_MAX, LOAN_EXTENTS_MAX, Loan, LoanPurpose, LoanRecord, LoanRequest, LoanRequestRecord,
    ManifestRoot, Pool, PoolPart, PoolPartRecord, PoolParts, RETURNED_MAX, RUNS_MAX, RootNow,
    RootNowRecord, RootRecord, RunRecord, Transaction, TransactionDone, TransactionDoneRecord,
    TransactionRecord, USED_MAX,
};
pub use status::{
    ClientList, ClientStanding, ClientStatusRecord, LIST_RECORDS_MAX, LockWaitRecord, Statfs,
    StatfsRecord, Status, StatusRecord, WaitList,
};

use super::{ErrorCode, Malformed};
use crate::format::ClientId;
use crate::format::key::KeyBytes;
use content::Content;
use kind::{Manner, ONE, SHARED, messages};

// Name = number, how it is asked, (request) -> (answer): see `kind`.
messages! {
    /// What a client asks.
    ClientRequest,
    /// What the server answers.
    ServerAnswer, asked by Client {
        /// Wants a lock in some mode, or gives one up, or part of it. Answered at once.
        LockAsk = 1, SHARED.of_one_term(), (lock: LockRecord) -> ();
        /// Asks which of some nameless inodes nobody uses.
        Orphans = 2, ONE, (inos: Inos<'p>) -> (unused: InoSet);
        /// Records what a client transaction wrote. Answered when it is durable.
        Transaction = 3, ONE, (transaction: Transaction<'p>) -> (done: TransactionDone);
        /// Borrows space and numbers, and gives some back. Answered when it is durable.
        Loan = 4, ONE, (loan: LoanRequest<'p>) -> (loan: Loan<'p>);
        /// Asks for the current manifest root.
        Root = 5, SHARED, () -> (root: RootNow);
        /// Asks how full the volume is.
        Statfs = 6, SHARED.for_guests(), () -> (statfs: Statfs);
        /// Ends the session: the client leaves the volume. Answered when it is durable.
        Farewell = 7, ONE.and_last(), () -> ();
        /// Asks who leads, and how it goes.
        Status = 8, SHARED.for_guests(), () -> (status: Status);
        /// Says that nothing of an earlier compaction is under way, and how many can be asked for.
        /// Answered when what earlier compactions had is given back.
        CompactReady = 9, ONE.of_one_term(), (ready: CompactReady) -> ();
        /// Says what has come of a compaction. Answered when it is durable.
        Compacted = 10, ONE.of_one_term(), (compacted: Compacted<'p>) -> ();
        /// Says that a client is gone for good: an operator's word. Answered when it is durable
        /// that nothing of it is waited for.
        Fence = 11, ONE.for_guests(), (gone: Gone) -> ();
        /// Asks how clients stand, from this one on. None is the end.
        Clients = 12, ONE.for_guests(), (from: ClientId) -> (clients: ClientList<'p>);
        /// Asks who waits for a lock that another has, but for the first so many. None is the end.
        Waits = 13, ONE.for_guests(), (skip: u64) -> (waits: WaitList<'p>);
        /// Asks that what a root leads to stays as it is while it is read, for how long, or no
        /// longer. A new pin is given when a root that it can be used for is durable.
        Pin = 14, ONE.of_one_term().for_guests(), (request: PinRequest) -> (pin: Pin);
        /// Says what people call a mount. Both agree on `FEATURE_CARDS` before.
        Introduce = 15, ONE.of_one_term(), (card: Card) -> ();
        /// Asks what people call the mounts, from this client on. None is the end. Both agree on
        /// `FEATURE_CARDS` before.
        Cards = 16, ONE.for_guests(), (from: ClientId) -> (cards: CardList<'p>);
        /// Says what programs want, hold and have given up of files, by flock(2) and fcntl(2). Each
        /// record has its answer at the same place. Both agree on `FEATURE_FILE_LOCKS` before.
        FileLocks = 17, ONE.of_one_term(), (asked: FileLockList<'p>) -> (told: FileLockList<'p>);
        /// Asks who holds locks of a file by flock(2) and fcntl(2), and who waits for some. Both
        /// agree on `FEATURE_HOLDERS` before.
        Holders = 18, ONE.for_guests(), (asked: HoldersRecord) -> (holders: FileLockList<'p>);
    }

    /// What the server asks.
    ServerRequest,
    /// What a client answers.
    ClientAnswer, asked by Server {
        /// Grants a lock, takes one back, or part of it, or refuses one. Answered at once.
        LockTell = 129, SHARED.of_one_term(), (tell: LockTell) -> ();
        /// Asks which locks a client holds, from this key on. None is the end.
        Recover = 130, ONE.of_one_term(), (from: KeyBytes) -> (held: HeldLocks<'p>);
        /// Asks for borrowed space back. The answer says how many blocks come, by the next loan
        /// request.
        Recall = 131, ONE.of_one_term(), () -> (blocks: u64);
        /// Asks which of some nameless inodes a client uses.
        InUse = 132, ONE.of_one_term(), (inos: Inos<'p>) -> (used: InoSet);
        /// Says what has come of requests for file locks that had to wait, and which files are to
        /// be yielded. Only to clients that have asked for some.
        FileLockTell = 133, ONE.of_one_term(), (told: FileLockList<'p>) -> ();
        /// Asks to merge runs. Answered at once; what comes of it is said by [`Kind::Compacted`].
        Compact = 144, ONE.of_one_term(), (compact: Compact<'p>) -> ();
    }
}

/// Requests of one party, or its answers: a kind, and bytes that mean something for it.
pub trait Payload<'p>: Sized {
    /// The kind of the request, or of the request that is answered.
    fn kind(&self) -> Kind;

    /// Reads a payload of this kind, which must be as long as it says.
    fn parse(kind: Kind, payload: &'p [u8]) -> Result<Self, Malformed>;

    /// Writes the payload, at most the bound of its kind.
    fn emit(&self, to: &mut Emitter<'_>);
}

/// A party and what it says.
pub trait Speaker {
    /// Which party it is.
    const PARTY: Party;
    /// The other party.
    type Peer: Speaker;
    /// What it asks.
    type Request<'p>: Payload<'p>;
    /// What it answers to the requests of its peer.
    type Answer<'p>: Payload<'p>;
}

/// What a client says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {}

/// What the server says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {}

impl Speaker for Client {
    const PARTY: Party = Party::Client;
    type Peer = Server;
    type Request<'p> = ClientRequest<'p>;
    type Answer<'p> = ClientAnswer<'p>;
}

impl Speaker for Server {
    const PARTY: Party = Party::Server;
    type Peer = Client;
    type Request<'p> = ServerRequest<'p>;
    type Answer<'p> = ServerAnswer<'p>;
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<A> {
    /// With this answer.
    Done(A),
    /// With an error, and the answer as far as it goes.
    Failed(ErrorCode, Option<A>),
}

impl<'p, A: Payload<'p>> Outcome<A> {
    /// Reads an answer. One that failed has a payload or none.
    pub fn parse(
        kind: Kind,
        error: Option<ErrorCode>,
        payload: &'p [u8],
    ) -> Result<Outcome<A>, Malformed> {
        match error {
            None => Ok(Outcome::Done(A::parse(kind, payload)?)),
            Some(error) if payload.is_empty() => Ok(Outcome::Failed(error, None)),
            Some(error) => Ok(Outcome::Failed(error, Some(A::parse(kind, payload)?))),
        }
    }

    /// The error, if it failed.
    #[must_use]
    pub fn error(&self) -> Option<ErrorCode> {
        match self {
            Outcome::Done(_) => None,
            Outcome::Failed(error, _) => Some(*error),
        }
    }

    /// The answer, if there is one.
    #[must_use]
    pub fn answer(&self) -> Option<&A> {
        match self {
            Outcome::Done(answer) => Some(answer),
            Outcome::Failed(_, answer) => answer.as_ref(),
        }
    }
}

impl Kind {
    /// The kind of this number on the wire.
    #[must_use]
    pub fn from_wire(raw: u16) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u16 == raw)
    }

    /// How many may be unanswered at once.
    #[must_use]
    pub const fn window(self) -> Window {
        self.manner().window
    }

    /// Whether a request means something only to the server it was made for, or by: it is not sent
    /// to the next one.
    #[must_use]
    pub const fn is_of_one_term(self) -> bool {
        self.manner().is_of_one_term
    }

    /// Whether a guest may ask it too: a program that has come for reports, a pin, or to give an
    /// operator's word.
    #[must_use]
    pub const fn is_for_guests(self) -> bool {
        self.manner().is_for_guests
    }

    /// Whether it is the last that is asked: it is asked when all else is answered, and the session
    /// ends with its answer.
    #[must_use]
    pub const fn is_last(self) -> bool {
        self.manner().is_last
    }
}

const _: () = {
    let mut index = 0;
    while index < Kind::ALL.len() {
        let kind = Kind::ALL[index];
        assert!(kind.request_bytes().max <= super::PAYLOAD_BYTES_MAX);
        assert!(kind.answer_bytes().max <= super::PAYLOAD_BYTES_MAX);
        index += 1;
    }
};
