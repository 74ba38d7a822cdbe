//! File lock messages between a client and the leader.
//!
//! ```text
//!   client                                       leader
//!     | -- Delegated*, Held*, Reported ------------> |   once per term, before all else
//!     |                                              |
//!     | -- Try, Wait, Test, Unlock ----------------> |
//!     | <----------------- Granted, Refused, ... --- |   at once; or Queued,
//!     | <----------------- Granted, Refused, ... --- |   and the result later
//!     | -- Cancel ---------------------------------> |   the call was interrupted
//!     |                                              |
//!     | <--------------------------- Delegate ------ |   in place of a result
//!     | <----------------------------- Recall ------ |   another client has made a request
//!     | -- Held*, Return --------------------------> |   also without a recall
//! ```
//!
//! Within a term, each message is delivered once and in order. So messages that cross can be
//! recognized: a Recall that finds no delegation has crossed its Return.

use super::{Family, File, FileLock, Kind, Owner, Span};
use crate::format::wire::message::FileLockRecord;
use crate::format::{ClientId, Ino};

macro_rules! message_types {
    ($( $(#[$meta:meta])* $name:ident { $( $(#[$doc:meta])* $code:ident = $number:literal, )* } )*)
    => { $(
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name { $( $(#[$doc])* $code = $number, )* }

        impl MessageType for $name {
            fn number(self) -> u8 {
                self as u8
            }

            fn of(number: u8) -> Option<$name> {
                match number {
                    $( $number => Some($name::$code), )*
                    _ => None,
                }
            }
        }
    )* };
}

/// The type code of a message.
pub trait MessageType: Copy {
    /// Its number on the wire.
    fn number(self) -> u8;
    /// The type with this number.
    fn of(number: u8) -> Option<Self>;
}

message_types! {
    /// A message from a client to the leader.
    ClientOp {
        /// Requests a lock without blocking.
        Try = 1,
        /// Requests a lock and waits for it.
        Wait = 2,
        /// Requests a lock that conflicts with this one, if any.
        Test = 3,
        /// Releases a lock.
        Unlock = 4,
        /// Cancels an earlier request.
        Cancel = 5,
        /// Reports a held lock.
        Held = 6,
        /// Reports a delegation from an earlier leader.
        Delegated = 7,
        /// Returns a delegation, after reporting the file's locks.
        Return = 8,
        /// Ends the client's report.
        Reported = 9,
    }

    /// A message from the leader to a client.
    LeaderOp {
        /// Acknowledges a message.
        Done = 1,
        /// The lock is granted.
        Granted = 2,
        /// This lock conflicts; or, for a cancelled request, it had no effect.
        Refused = 3,
        /// No lock conflicts.
        Free = 4,
        /// The request waits, and its result follows.
        Queued = 5,
        /// The file is delegated to the client, or stays so.
        Delegate = 6,
        /// The leader's table is full.
        Full = 7,
        /// Waiting would deadlock.
        Deadlock = 8,
        /// The client must return the delegation.
        Recall = 9,
    }
}

/// A message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Message<W> {
    /// The message type.
    pub what: W,
    /// The client's number of the request; 0 for none.
    pub request: u64,
    /// The lock, or only its file.
    pub lock: FileLock,
}

/// A malformed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

impl<W: MessageType> Message<W> {
    /// Encodes the message.
    #[must_use]
    pub fn emit(&self) -> FileLockRecord {
        let FileLock { file, owner, kind, span, pid, handle: _ } = self.lock;
        FileLockRecord {
            ino: file.ino.0.into(),
            client: owner.client.0.into(),
            owner: owner.id.into(),
            first: span.first.into(),
            last: span.last.into(),
            request: self.request.into(),
            pid: pid.into(),
            what: self.what.number(),
            family: match file.family {
                Family::Flock => 1,
                Family::Fcntl => 2,
            },
            kind: match kind {
                Kind::Shared => 1,
                Kind::Exclusive => 2,
            },
            reserved: 0,
        }
    }

    /// Decodes and validates a record.
    pub fn parse(record: &FileLockRecord) -> Result<Message<W>, Malformed> {
        let family = match record.family {
            1 => Family::Flock,
            2 => Family::Fcntl,
            _ => return Err(Malformed),
        };
        let kind = match record.kind {
            1 => Kind::Shared,
            2 => Kind::Exclusive,
            _ => return Err(Malformed),
        };
        let span = Span { first: record.first.get(), last: record.last.get() };
        if span.first > span.last || record.reserved != 0 {
            return Err(Malformed);
        }
        let lock = FileLock {
            file: File { ino: Ino(record.ino.get()), family },
            owner: Owner { client: ClientId(record.client.get()), id: record.owner.get() },
            kind,
            span,
            pid: record.pid.get(),
            handle: 0,
        };
        let what = W::of(record.what).ok_or(Malformed)?;
        Ok(Message { what, request: record.request.get(), lock })
    }
}
