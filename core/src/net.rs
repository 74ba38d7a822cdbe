//! Sessions between nodes: exactly-once, in-order message delivery across connection failures.
//!
//! ```text
//!   owner (server or client node)
//!     |  request, answer, recorded        head, take
//!   session    sequence numbers, retransmission, deduplication      one per client
//!   greeting   authentication; where to resume the session          one per connection
//!   record     length; encryption, or only a checksum               one per connection
//!     |  send_bytes, sent                 recv_space, received
//!   driver (sockets, or the simulator)
//! ```
//!
//! A server has [`ServerSessions`], a table of connections and sessions. A client has one
//! [`ClientSession`]. Neither performs I/O: the caller passes in events and the time, calls `step`,
//! and collects the results from the `poll_` functions.
//!
//! A received message is *offered* to the owner by `head` and consumed by `take`. The owner calls
//! `recorded` once it has recorded the outcome and no longer needs a retransmission.
//!
//! # Invariants
//!
//! * While both ends of a session exist, each message is offered until it is taken, is taken once,
//!   and is taken only after all messages sent before it. A server's sessions last for its term,
//!   and a client's for the lifetime of the mount.
//! * A sender keeps a request until it has taken the answer. A client resends all unanswered
//!   requests, in order, to the server of a new term. It drops requests that are valid for one term
//!   only, and answers addressed to the old server.
//! * A sender keeps an answer until the receiver acknowledges it, which means that the receiving
//!   owner has recorded the outcome of that message and of all earlier ones.
//! * An unauthenticated connection gets no resource other than its slot, and never prevents an
//!   authenticated connection from being served.
//! * Any input from a peer either yields a message exactly as it was sent, or closes the connection
//!   with a reason. Closing a connection never ends a client's session.
//!
//! # Flow control and freedom from deadlock
//!
//! The greeting tells each end how many requests the other may have in the shared window. Every
//! other kind of request has a window of one. A request leaves its sender's window when the
//! acknowledgement of its answer is sent, at the latest with the next request. A receiver therefore
//! never holds more requests and unacknowledged answers than the windows allow. Space for every
//! possible request and for its answer is reserved when the session is carved, and a peer that
//! sends more violates the protocol.
//!
//! An owner that has space for its windows can thus always take the message at the head of a
//! connection without waiting for a later one. Under that condition each end keeps reading, every
//! byte sent is read, and every answer arrives. Recording an outcome must not wait for a later
//! message from the same peer either, because acknowledgements are cumulative and a window entry is
//! freed only when its answer is acknowledged. The work that a request starts may wait, but
//! recording the request may not. Acknowledgements need no space of their own: every frame carries
//! one, and an empty frame is sent if there is no other.
//!
//! Requests that wait in an owner for window space do not cause deadlock either. Each kind of
//! request that may take long has its own window of one. Requests in the shared window, in
//! particular lock requests, are answered as soon as they are taken. A blocked lock request
//! occupies an entry in the lock server's queue, which has its own limit and its own refusal, and
//! no window entry. Every release and revocation therefore gets through however many lock requests
//! are blocked, and a transaction that a revocation waits for has its own window.
//!
//! This module does not access the volume, find the leader, or interpret requests.

mod cipher;
mod client;
mod client_greeting;
mod framed_stream;
mod greeting;
mod reach_probe;
mod record;
mod resend_queue;
mod server;
mod session;

pub use cipher::RecordKey;
pub use client::{ClientSession, ClientSessionConfig, ClientSessionEvent, ClientSessionLimits};
pub use framed_stream::BufferLimits;
pub use reach_probe::{ReachProbe, ReachProbeConfig};
pub use record::BadRecord;
pub use server::{
    LimitsError, ServerSessions, ServerSessionsConfig, ServerSessionsEvent, ServerSessionsLimits,
    SessionId, TooMany,
};
pub use session::{Incoming, NotSent, RequestId, SessionLimits, Stale, Ticket};

use crate::format::Term;
use crate::format::quorum::Incarnation;
use crate::format::wire::greeting::{
    FEATURE_BLOCKS, FEATURE_ENCRYPTION, FEATURE_LARGE_LOCK_TABLES, FEATURE_SCRUB_PARTS,
    FEATURES_REQUIRED,
};
use crate::format::wire::{ErrorCode, Malformed, PROTOCOL_VERSION};
use core::fmt;
use core::time::Duration;

/// Size of the cluster key in bytes.
pub const KEY_BYTES: usize = 32;

/// Mixes fresh entropy into the secret from which a node derives the random part of its greetings.
pub(crate) fn mix_entropy(secret: &mut [u8; 32], fresh: [u8; 16]) {
    secret.iter_mut().zip(fresh).for_each(|(byte, fresh)| *byte ^= fresh);
}

/// The secret shared by all nodes of a volume. `Debug` does not print it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ClusterKey(pub [u8; KEY_BYTES]);

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}

/// The parameters on which two nodes must agree in the greeting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cluster {
    /// The volume's id.
    pub fsid: u64,
    /// The key with which both ends authenticate in every greeting.
    pub key: ClusterKey,
    /// Oldest supported protocol version.
    pub version_min: u16,
    /// Newest supported protocol version.
    pub version_max: u16,
    /// Supported features.
    pub features: u64,
    /// The subset of `features` that the peer must support too.
    pub features_required: u64,
    /// The server's incarnation: on a server its own, on a client the one read from the server's
    /// quorum block. This keeps out a client that uses a different device than the server, such as
    /// a copy with the same key.
    pub server: Incarnation,
}

impl Cluster {
    /// Returns this build's versions and features for a volume, with no server known yet.
    #[must_use]
    pub const fn new(fsid: u64, key: ClusterKey) -> Cluster {
        Cluster {
            fsid,
            key,
            version_min: PROTOCOL_VERSION,
            version_max: PROTOCOL_VERSION,
            features: FEATURES_REQUIRED
                | FEATURE_SCRUB_PARTS
                | FEATURE_ENCRYPTION
                | FEATURE_LARGE_LOCK_TABLES,
            features_required: FEATURES_REQUIRED,
            server: Incarnation([0; 16]),
        }
    }

    /// Adds block frames to the features. A client must then [take](ClientSession::take_blocks)
    /// them, or they hold up its messages.
    #[must_use]
    pub const fn with_blocks(self) -> Cluster {
        Cluster { features: self.features | FEATURE_BLOCKS, ..self }
    }

    /// Adds encryption to the features, or removes it.
    #[must_use]
    pub const fn with_encryption(self, encrypts: bool) -> Cluster {
        let offered = if encrypts { FEATURE_ENCRYPTION } else { 0 };
        Cluster { features: self.features & !FEATURE_ENCRYPTION | offered, ..self }
    }
}

/// Connection timeouts and intervals. They only limit waiting: the sole effect of a timeout is to
/// close a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Maximum delay of an acknowledgement, or of an answer that is no more than one, while it
    /// waits for another frame.
    pub ack_delay: Duration,
    /// Maximum interval between two frames sent.
    pub keepalive: Duration,
    /// Idle timeout: a connection is closed if nothing is received for this long.
    pub idle_timeout: Duration,
    /// Timeout for the greeting.
    pub greeting: Duration,
}

impl Timing {
    /// Timing for nodes in one data center.
    pub const DEFAULT: Timing = Timing {
        ack_delay: Duration::from_millis(20),
        keepalive: Duration::from_secs(1),
        idle_timeout: Duration::from_secs(5),
        greeting: Duration::from_secs(5),
    };

    /// Returns the time without input after which a peer is suspect: two missed keepalives. This
    /// alone closes nothing.
    #[must_use]
    pub const fn suspect_after(&self) -> Duration {
        self.keepalive.saturating_mul(2)
    }

    /// Returns true if a healthy peer meets the timeouts.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        // An acknowledgement cannot usefully wait longer than for the next keepalive.
        self.ack_delay <= self.keepalive
            // One missed keepalive must not trigger the idle timeout.
            && self.suspect_after() < self.idle_timeout
            // Answers that wait for another frame are sent at a later step.
            && !self.ack_delay.is_zero()
            && !self.keepalive.is_zero()
            && !self.greeting.is_zero()
    }
}

/// The reason why a connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// The peer or the network closed it.
    Closed,
    /// An invalid record was received.
    Record(BadRecord),
    /// A malformed greeting, frame or payload was received.
    Malformed(Malformed),
    /// A well-formed message violated the protocol.
    Violation(ProtocolViolation),
    /// The idle timeout expired.
    IdleTimeout,
    /// The greeting timed out.
    GreetingTimeout,
    /// The peer refused the connection.
    Refused {
        /// The reason given.
        error: ErrorCode,
        /// True if the refusal was authenticated. Otherwise it may be forged, and is only a hint.
        proven: bool,
    },
    /// This node refused the connection and sent the reason to the peer.
    Refusing(ErrorCode),
    /// The server leads an older term than a server that admitted this client earlier.
    OldTerm(Term),
    /// The client has a newer connection.
    Replaced,
    /// The session ended: the farewell was answered.
    Farewell,
    /// The reachability probe was answered.
    ProbeAnswered,
    /// The owner closed it.
    Dropped,
}

impl End {
    /// Whether a client's greeting has ended because the server lacks a part of the protocol. A
    /// server's own requirements are refused only with a proof.
    #[must_use]
    pub fn is_server_too_old(self) -> bool {
        let error = ErrorCode::BadFeature;
        self == End::Refusing(error) || self == End::Refused { error, proven: false }
    }
}

/// A protocol violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProtocolViolation {
    /// There is a gap in the sequence numbers before this message.
    Gap,
    /// The peer acknowledged a message that was never sent, or its acknowledgement went backwards.
    Ack,
    /// Request ids are not increasing.
    RequestOrder,
    /// The sender is not allowed to send this kind of request.
    WrongSender,
    /// More requests are unanswered than the negotiated window allows.
    Window,
    /// The answer matches no request.
    UnexpectedAnswer,
    /// The two ends disagree about the session to resume.
    Resume,
    /// The client id has changed or is missing.
    Identity,
    /// An admin connection sent a request that only a client may send.
    NotForAdmin,
}

impl fmt::Display for ProtocolViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            ProtocolViolation::Gap => "gap in the sequence numbers",
            ProtocolViolation::Ack => "invalid acknowledgement",
            ProtocolViolation::RequestOrder => "requests out of order",
            ProtocolViolation::WrongSender => "request from the wrong side",
            ProtocolViolation::Window => "too many unanswered requests",
            ProtocolViolation::UnexpectedAnswer => "answer without a request",
            ProtocolViolation::Resume => "wrong session resumed",
            ProtocolViolation::Identity => "wrong client id",
            ProtocolViolation::NotForAdmin => "client request on an admin connection",
        })
    }
}

impl From<BadRecord> for End {
    fn from(bad: BadRecord) -> End {
        End::Record(bad)
    }
}

impl From<Malformed> for End {
    fn from(malformed: Malformed) -> End {
        End::Malformed(malformed)
    }
}

impl From<ProtocolViolation> for End {
    fn from(breach: ProtocolViolation) -> End {
        End::Violation(breach)
    }
}

#[cfg(test)]
mod tests;
