//! The table of all debug events.

use super::filter::{Level, Topic};
use super::value::Field;
use crate::format::quorum::{Slot, State};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo, Ino, Seq, Term};
use crate::lock::client::RevokePhase;
use crate::lock::{LockName, Mode, Refusal};
use crate::net::End;
use core::fmt;
use outrider_hal::{BlockNo, Endpoint, IoError, StreamId};

type Word = &'static str;

/// Passes the table of all debug events to the macro `$callback`.
///
/// `tracing` needs field names, and `defmt` format strings, as literals at the call site. So each
/// backend expands this table into a `match` of its own, and an event is worded in one place.
///
/// An entry is `Variant { field: Type, .. } => Topic Level "title: field={} ..";`.
#[macro_export]
macro_rules! trace_events {
    ($callback:ident) => {
        $callback! {
            /// The mount accepted a file operation. `id` is the FUSE request's `unique`.
            RequestStarted { id: u64, op: Word, ino: Option<Ino>, pid: u32 }
                => Request Debug "request started: id={} op={} ino={} pid={}";
            /// The operation was already in progress when the filter was set.
            RequestPending { id: u64, op: Word, ino: Option<Ino>, pid: u32 }
                => Request Debug "request pending: id={} op={} ino={} pid={}";
            /// The operation cannot continue yet.
            RequestWaiting { id: u64, on: Word }
                => Request Debug "request waiting: id={} on={}";
            /// The operation waits for a cluster lock.
            RequestWaitingForLock { id: u64, lock: LockName, mode: Mode }
                => Request Debug "request waiting for lock: id={} lock={} mode={}";
            /// The mount handed the operation's result to the driver.
            RequestFinished { id: u64, result: Word }
                => Request Debug "request finished: id={} result={}";
            /// The server answered a request of the mount with an error.
            ServerRefused { kind: Kind, error: ErrorCode }
                => Request Debug "server refused request: kind={} error={}";
            /// The server took a client's request off its session.
            MessageReceived { client: ClientId, kind: Kind }
                => Request Trace "message received: client={} kind={}";
            /// The server queued a request that reads or changes the trees.
            WorkQueued { client: ClientId, work: Word, number: u64 }
                => Request Debug "request queued: client={} work={} number={}";
            /// The server's request was already in progress when the filter was set.
            WorkPending { client: ClientId, work: Word, number: u64, stage: Word }
                => Request Debug "request pending: client={} work={} number={} stage={}";
            /// Back-pressure holds the request back.
            WorkThrottled { client: ClientId, work: Word, number: u64 }
                => Request Debug "request throttled: client={} work={} number={}";
            /// The server completed the request and answered it, if a client had sent it.
            WorkDone { client: ClientId, work: Word, number: u64 }
                => Request Debug "request done: client={} work={} number={}";
            /// The server refused the request.
            WorkRefused { client: ClientId, work: Word, number: u64, error: ErrorCode }
                => Request Debug "request refused: client={} work={} number={} error={}";

            /// The mount asked the server for a lock.
            LockRequestSent { lock: LockName, mode: Mode }
                => Lock Debug "lock requested: lock={} mode={}";
            /// The mount received a grant.
            GrantReceived { lock: LockName, mode: Mode, generation: u64 }
                => Lock Debug "grant received: lock={} mode={} generation={}";
            /// The server refused the mount's lock request for lack of capacity.
            RefusalReceived { lock: LockName, mode: Mode, reason: Refusal }
                => Lock Debug "refusal received: lock={} mode={} reason={}";
            /// The server revoked a lock, down to the mode `to`.
            RevokeReceived { lock: LockName, to: Mode, generation: u64 }
                => Lock Debug "revoke received: lock={} to={} generation={}";
            /// A revocation on the mount entered a phase.
            RevokeAdvanced { lock: LockName, to: Mode, phase: RevokePhase }
                => Lock Debug "revoke phase: lock={} to={} phase={}";
            /// The revocation was already in progress when the filter was set.
            RevokePending { lock: LockName, to: Mode, phase: RevokePhase, users: u32 }
                => Lock Debug "revoke pending: lock={} to={} phase={} users={}";
            /// The mount asked the driver to invalidate a kernel cache.
            InvalidationStarted { lock: LockName, cache: Word }
                => Lock Debug "kernel invalidation started: lock={} cache={}";
            /// The driver invalidated the kernel cache.
            InvalidationFinished { lock: LockName, cache: Word }
                => Lock Debug "kernel invalidation finished: lock={} cache={}";
            /// The mount gave a lock back.
            ReleaseSent { lock: LockName, kept: Mode, generation: u64 }
                => Lock Debug "release sent: lock={} kept={} generation={}";
            /// The server received a lock request.
            LockRequestReceived { client: ClientId, lock: LockName, mode: Mode }
                => Lock Debug "lock request received: client={} lock={} mode={}";
            /// The server granted a lock.
            GrantSent { client: ClientId, lock: LockName, mode: Mode, generation: u64 }
                => Lock Debug "grant sent: client={} lock={} mode={} generation={}";
            /// The server had no room for a lock request.
            RefusalSent { client: ClientId, lock: LockName, mode: Mode, reason: Refusal }
                => Lock Debug "refusal sent: client={} lock={} mode={} reason={}";
            /// The server revoked a client's lock, down to the mode `to`.
            RevokeSent { client: ClientId, lock: LockName, to: Mode, generation: u64 }
                => Lock Debug "revoke sent: client={} lock={} to={} generation={}";
            /// A client gave a lock back.
            ReleaseReceived { client: ClientId, lock: LockName, kept: Mode, generation: u64 }
                => Lock Debug "release received: client={} lock={} kept={} generation={}";
            /// A client reported a batch of its locks to a new leader. An empty batch is the last.
            LocksRecovered { client: ClientId, count: u64 }
                => Lock Debug "held locks reported: client={} count={}";

            /// The mount began to write its dirty items.
            TransactionStarted { seq: Seq, dirty_items: u32, trigger: Word }
                => Transaction Debug "transaction started: seq={} dirty_items={} trigger={}";
            /// The transaction's runs are on the device, and the mount asked the server to record
            /// it.
            TransactionSent { seq: Seq, number: u64 }
                => Transaction Debug "transaction sent: seq={} number={}";
            /// The server confirmed the transaction.
            TransactionDurable { seq: Seq, commit: CommitNo }
                => Transaction Debug "transaction durable: seq={} commit={}";
            /// The mount began a journal write or a flush for the callers of fsync.
            JournalWriteStarted { waiters: u64 }
                => Transaction Debug "journal write started: waiters={}";
            /// That write or flush ended.
            JournalWriteFinished {}
                => Transaction Debug "journal write finished";
            /// The server carried a request out. Its answer waits for the commit.
            CommitJoined { client: ClientId, work: Word, number: u64, commit: CommitNo }
                => Transaction Debug "request joined commit: client={} work={} number={} commit={}";
            /// The server closed the open commit and began to write it.
            CommitStarted { commit: CommitNo }
                => Transaction Debug "commit started: commit={}";
            /// The commit's root is on the device.
            CommitDurable { commit: CommitNo }
                => Transaction Debug "commit durable: commit={}";
            /// The quorum slots show no later leader, so the commit's requests can be answered.
            CommitConfirmed { commit: CommitNo }
                => Transaction Debug "commit confirmed: commit={}";
            /// The server cannot load or commit the trees.
            StoreFailed {}
                => Transaction Debug "store failed, ending the term";

            /// The server's role in the election changed.
            RoleChanged { role: Word, term: Option<Term> }
                => Election Debug "role: role={} term={}";
            /// The leader advanced in its takeover, or in ending its term.
            LeaderPhaseChanged { phase: Word }
                => Election Debug "leader phase: phase={}";
            /// A quorum slot shows another state or term than before.
            SlotChanged { slot: Slot, state: State, term: Term }
                => Election Debug "slot read: slot={} state={} term={}";
            /// A quorum slot cannot be read, or is corrupt.
            SlotUnreadable { slot: Slot, reason: Word }
                => Election Debug "slot unreadable: slot={} reason={}";
            /// When the server became a candidate, this slot still claimed to lead.
            SlotIdle { slot: Slot, term: Term, ms_ago: u64 }
                => Election Debug "last heartbeat seen: slot={} term={} ms_ago={}";
            /// A quorum slot was rewritten.
            Heartbeat { slot: Slot, seq: u64 }
                => Election Trace "heartbeat seen: slot={} seq={}";

            /// The state of the mount changed.
            MountStateChanged { state: Word }
                => Session Debug "mount state: state={}";
            /// A leader welcomed the mount.
            SessionUp { client: Option<ClientId>, term: Term }
                => Session Debug "session established: client={} term={}";
            /// The mount's connection to a server ended.
            SessionLost { reason: End }
                => Session Debug "session lost: reason={}";
            /// The mount's lease was extended.
            LeaseExtended { ms_left: u64 }
                => Session Trace "lease extended: ms_left={}";

            /// The node submitted a block request.
            IoSubmitted { op: Word, block: Option<BlockNo>, tag: u64 }
                => Disk Trace "submitted: op={} block={} tag={}";
            /// A block request succeeded.
            IoCompleted { op: Word, block: Option<BlockNo>, tag: u64 }
                => Disk Trace "completed: op={} block={} tag={}";
            /// A block request failed.
            IoFailed { op: Word, block: Option<BlockNo>, tag: u64, error: IoError }
                => Disk Debug "failed: op={} block={} tag={} error={}";

            /// The server opened its listening socket.
            Listening { address: Endpoint }
                => Net Debug "listening: address={}";
            /// The listening socket could not be opened.
            ListenFailed {}
                => Net Debug "listen failed";
            /// The server closed its listening socket.
            ListenerClosed {}
                => Net Debug "listener closed";
            /// A peer connected.
            Accepted { stream: StreamId }
                => Net Debug "accepted: stream={}";
            /// The node began a connection attempt.
            Connecting { attempt: u32, address: Endpoint }
                => Net Debug "connecting: attempt={} address={}";
            /// The attempt succeeded.
            Connected { attempt: u32, stream: StreamId }
                => Net Debug "connected: attempt={} stream={}";
            /// The attempt failed.
            ConnectFailed { attempt: u32 }
                => Net Debug "connect failed: attempt={}";
            /// A connection ended.
            Closed { stream: StreamId, by: Word }
                => Net Debug "closed: stream={} by={}";
            /// Bytes arrived.
            Received { stream: StreamId, bytes: u64 }
                => Net Trace "received: stream={} bytes={}";
            /// Bytes were sent.
            Sent { stream: StreamId, bytes: u64 }
                => Net Trace "sent: stream={} bytes={}";
        }
    };
}

macro_rules! define {
    ($(
        $(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),* }
            => $topic:ident $level:ident $format:literal;
    )*) => {
        /// A debug event of a mount or a server.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[allow(missing_docs, reason = "the fields are described with their events")]
        pub enum TraceEvent {
            $( $(#[$doc])* $name { $($field: $type),* }, )*
        }

        impl TraceEvent {
            /// The subsystem that the event belongs to.
            #[must_use]
            pub const fn topic(&self) -> Topic {
                match self { $( TraceEvent::$name { .. } => Topic::$topic, )* }
            }

            /// [`Level::Debug`] or [`Level::Trace`].
            #[must_use]
            pub const fn level(&self) -> Level {
                match self { $( TraceEvent::$name { .. } => Level::$level, )* }
            }

            /// The message without the fields.
            #[must_use]
            pub fn title(&self) -> &'static str {
                let format = match self { $( TraceEvent::$name { .. } => $format, )* };
                format.split_once(':').map_or(format, |(title, _)| title)
            }
        }

        impl fmt::Display for TraceEvent {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self {
                    $( TraceEvent::$name { $($field),* } => {
                        write!(f, $format $(, $field.value())*)
                    } )*
                }
            }
        }
    };
}

trace_events!(define);
