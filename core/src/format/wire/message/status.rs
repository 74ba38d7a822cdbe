//! Payloads for status reports.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::key::KeyBytes;
use crate::format::{CommitNo, Ino, Term};
use crate::record;
use zerocopy::FromBytes;
use zerocopy::little_endian::{U16, U32, U64};

record! {
    /// Space usage of the volume.
    pub struct StatfsRecord [24] {
        /// Total blocks.
        blocks: U64,
        /// Free blocks.
        blocks_free: U64,
        /// The next inode number that will be lent.
        ino_next: U64,
    }

    /// The leader's status.
    pub struct StatusRecord [64] {
        /// The leader's term.
        term: U64,
        /// The last durable commit.
        commit: U64,
        /// Time since the leader was elected, in milliseconds.
        leading_ms: U64,
        /// Clients with a record.
        clients: U32,
        /// Clients with a connection.
        clients_connected: U32,
        /// Clients whose locks are still to be recovered.
        clients_recovering: U32,
        /// Evicted clients whose writes may still be in flight.
        clients_quarantined: U32,
        /// Locks granted.
        locks: U32,
        /// Waiting lock requests.
        lock_waiters: U32,
        /// Blocks quarantined until no evicted client can write to them.
        blocks_quarantined: U64,
        /// Waiters for offline data.
        data_waiters: U32,
        /// The longest wait among them, in milliseconds.
        data_wait_ms: U32,
    }

    /// The status of a client.
    pub struct ClientStatusRecord [64] {
        /// The client.
        client: U64,
        /// The client's host.
        host_id: [u8; 16],
        /// The boot ID of that host.
        boot_id: [u8; 16],
        /// Blocks quarantined until the client is fenced.
        blocks_quarantined: U64,
        /// For a mounted but disconnected client, milliseconds until its eviction without a
        /// conflict; otherwise 0.
        awaited_ms: U32,
        /// For an evicted client, milliseconds for which its declared files or its write locks are
        /// retained unless it is fenced earlier, and the maximum for no limit; otherwise 0.
        locked_ms: U32,
        /// Number of failed attempts to fence the client in this term.
        fences_failed: U16,
        /// A [`ClientLifecycle`]: 1 being recorded, 2 mounted, 3 leaving, 4 being evicted, 5
        /// evicted.
        standing: u8,
        /// Bit 0: connected. Bit 1: its locks are still to be recovered. Bit 2, which is sent only
        /// over encrypted connections: its connection is encrypted. Bit 3: it is evicted, and has
        /// exposed blocks in place of retained files. Bit 4: all of those that are written have
        /// been relocated. Bit 5: read-only mounts read them in place, because no mount can write.
        /// Bit 6: the last snapshot has failed, because no mount could copy them.
        flags: u8,
        /// If the last snapshot has failed because the copies of the exposed blocks do not fit:
        /// their size in MiB, rounded up. Otherwise 0.
        unfit_mib: U32,
    }

    /// A waiting lock request.
    pub struct LockWaitRecord [64] {
        /// The waiting client.
        waiter: U64,
        /// Another client that holds the lock. 0 if there is none, because the lock is about to be
        /// granted or locks are still being recovered.
        holder: U64,
        /// Time spent waiting, in milliseconds.
        waits_ms: U32,
        /// The lock's first key.
        name: KeyBytes,
        /// The requested mode: 1 read, 2 write, 3 write-only.
        wanted: u8,
        /// The holder's mode; 0 if there is no holder.
        held: u8,
        /// Bit 0: the holder was evicted, and may still write.
        flags: u8,
        /// Zero.
        reserved: [u8; 14],
    }
}

/// Maximum number of records in a [`ClientList`] or a [`WaitList`].
pub const LIST_RECORDS_MAX: usize = 16;

/// The lifecycle state of a client, as reported in status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ClientLifecycle {
    /// The client's record is being created.
    Greeting = 1,
    /// The client is mounted.
    Mounted = 2,
    /// The client is unmounting.
    Leaving = 3,
    /// The client is being evicted.
    Evicting = 4,
    /// The client was evicted and is not yet fenced.
    Evicted = 5,
}

impl ClientLifecycle {
    /// Decodes the wire value.
    #[must_use]
    pub fn parse(number: u8) -> Option<ClientLifecycle> {
        Some(match number {
            1 => ClientLifecycle::Greeting,
            2 => ClientLifecycle::Mounted,
            3 => ClientLifecycle::Leaving,
            4 => ClientLifecycle::Evicting,
            5 => ClientLifecycle::Evicted,
            _ => return None,
        })
    }
}

impl ClientStatusRecord {
    /// In `flags`: the client is connected.
    pub const CONNECTED: u8 = 1;
    /// In `flags`: the client's locks are still to be recovered.
    pub const RECOVERING: u8 = 2;
    /// In `flags`: the client's connection is encrypted.
    pub const ENCRYPTED: u8 = 4;
    /// In `flags`: the evicted client has [exposed](crate::format::exposure) blocks.
    pub const EXPOSES: u8 = 8;
    /// In `flags`: all of those that are written have been relocated.
    pub const RELOCATED: u8 = 16;
    /// In `flags`: read-only mounts read them in place, because no mount can write.
    pub const READ_IN_PLACE: u8 = 32;
    /// In `flags`: the last snapshot has failed, because no mount could copy them.
    pub const PASS_FAILED: u8 = 64;
    const FLAGS: u8 = 2 * Self::PASS_FAILED - 1;

    /// Whether the client has a connection.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.flags & ClientStatusRecord::CONNECTED != 0
    }

    /// Whether the client's connection is encrypted; `None` if it has none.
    #[must_use]
    pub fn is_encrypted(&self) -> Option<bool> {
        self.is_connected().then_some(self.flags & ClientStatusRecord::ENCRYPTED != 0)
    }

    /// Whether the client is evicted or being evicted.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        [ClientLifecycle::Evicting as u8, ClientLifecycle::Evicted as u8].contains(&self.standing)
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl ClientStatusRecord {
    pub(in crate::format::wire) const SAMPLE: ClientStatusRecord = ClientStatusRecord {
        client: U64::new(0x1235),
        host_id: [0xe5; 16],
        boot_id: [0xf6; 16],
        blocks_quarantined: U64::new(0x4321),
        awaited_ms: U32::new(29_000),
        locked_ms: U32::new(59_000),
        fences_failed: U16::new(3),
        standing: ClientLifecycle::Evicted as u8,
        flags: ClientStatusRecord::RECOVERING,
        unfit_mib: U32::ZERO,
    };
}

impl LockWaitRecord {
    /// In `flags`: the holder was evicted, and may still write.
    pub const HOLDER_EVICTED: u8 = 1;
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl LockWaitRecord {
    pub(in crate::format::wire) const SAMPLE: LockWaitRecord = LockWaitRecord {
        waiter: U64::new(5),
        holder: U64::new(6),
        waits_ms: U32::new(1500),
        name: KeyBytes::ZERO,
        wanted: 2,
        held: 1,
        flags: LockWaitRecord::HOLDER_EVICTED,
        reserved: [0; 14],
    };
}

/// Client status records, ordered by client ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientList<'p>(&'p [ClientStatusRecord]);

/// Waiting lock requests. The requests for one lock are adjacent and in queue order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WaitList<'p>(&'p [LockWaitRecord]);

impl<'p> ClientList<'p> {
    /// Returns [`None`] if the records are too many, out of order or invalid.
    #[must_use]
    pub fn new(records: &'p [ClientStatusRecord]) -> Option<ClientList<'p>> {
        let sane = |record: &ClientStatusRecord| {
            ClientLifecycle::parse(record.standing).is_some()
                && record.flags & !ClientStatusRecord::FLAGS == 0
        };
        let ordered = records.is_sorted_by(|a, b| a.client.get() < b.client.get());
        let valid = records.len() <= LIST_RECORDS_MAX && ordered && records.iter().all(sane);
        valid.then_some(ClientList(records))
    }

    /// The records.
    #[must_use]
    pub fn records(&self) -> &'p [ClientStatusRecord] {
        self.0
    }
}

impl<'p> Content<'p> for ClientList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<ClientStatusRecord>(0, LIST_RECORDS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<ClientStatusRecord>()];

    fn parse(payload: &'p [u8]) -> Result<ClientList<'p>, Malformed> {
        let records = <[ClientStatusRecord]>::ref_from_bytes(payload);
        ClientList::new(records.map_err(|_| Malformed::Length)?).ok_or(Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

impl<'p> WaitList<'p> {
    /// Returns [`None`] if the records are too many or invalid.
    #[must_use]
    pub fn new(records: &'p [LockWaitRecord]) -> Option<WaitList<'p>> {
        let sane = |record: &LockWaitRecord| {
            (1..=3).contains(&record.wanted)
                && record.held <= 3
                && record.flags & !LockWaitRecord::HOLDER_EVICTED == 0
                && record.reserved == [0; 14]
        };
        let valid = records.len() <= LIST_RECORDS_MAX && records.iter().all(sane);
        valid.then_some(WaitList(records))
    }

    /// The records.
    #[must_use]
    pub fn records(&self) -> &'p [LockWaitRecord] {
        self.0
    }
}

impl<'p> Content<'p> for WaitList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<LockWaitRecord>(0, LIST_RECORDS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<LockWaitRecord>()];

    fn parse(payload: &'p [u8]) -> Result<WaitList<'p>, Malformed> {
        let records = <[LockWaitRecord]>::ref_from_bytes(payload);
        WaitList::new(records.map_err(|_| Malformed::Length)?).ok_or(Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

/// Space usage of the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Statfs {
    /// Total blocks.
    pub blocks: u64,
    /// Free blocks; at most `blocks`.
    pub blocks_free: u64,
    /// The next inode number that will be lent.
    pub ino_next: Ino,
    /// The blocks that files would take in addition if they shared none.
    pub blocks_saved: u64,
    /// The blocks that only snapshots keep from being free.
    pub blocks_held: u64,
}

impl Content<'_> for Statfs {
    const BYTES: Bytes = Bytes::of::<StatfsRecord>().and::<U64>(0, 2);
    const RECORDS: &'static [Structure] = &[Structure::of::<StatfsRecord>()];

    fn parse(payload: &[u8]) -> Result<Statfs, Malformed> {
        let (fixed, rest) = payload.split_at(payload.len().min(size_of::<StatfsRecord>()));
        let record: &StatfsRecord = exact(fixed)?;
        let rest = <[U64]>::ref_from_bytes(rest).map_err(|_| Malformed::Length)?;
        let [blocks_saved, blocks_held] = [0, 1].map(|at| rest.get(at).map_or(0, |it| it.get()));
        if rest.len() > 2 || rest.last().is_some_and(|last| *last == 0) {
            return Err(Malformed::Length);
        }
        if record.blocks_free > record.blocks {
            return Err(Malformed::Range);
        }
        Ok(Statfs {
            blocks: record.blocks.get(),
            blocks_free: record.blocks_free.get(),
            ino_next: record.ino_next.into(),
            blocks_saved,
            blocks_held,
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&StatfsRecord {
            blocks: self.blocks.into(),
            blocks_free: self.blocks_free.into(),
            ino_next: self.ino_next.into(),
        });
        // A node that would refuse this length also refuses a volume with clones.
        if self.blocks_saved > 0 || self.blocks_held > 0 {
            self.blocks_saved.emit(to);
        }
        if self.blocks_held > 0 {
            self.blocks_held.emit(to);
        }
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl Statfs {
    pub(in crate::format::wire) fn sample() -> Statfs {
        Statfs {
            blocks: 1 << 30,
            blocks_free: 1 << 29,
            ino_next: Ino(0x1234),
            blocks_saved: 0,
            blocks_held: 0,
        }
    }
}

/// The leader's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status {
    /// The leader's term.
    pub term: Term,
    /// The last durable commit.
    pub commit: CommitNo,
    /// Time since the leader was elected, in milliseconds.
    pub leading_ms: u64,
    /// Clients with a record.
    pub clients: u32,
    /// Clients with a connection.
    pub clients_connected: u32,
    /// Clients whose locks are still to be recovered.
    pub clients_recovering: u32,
    /// Evicted clients whose writes may still be in flight.
    pub clients_quarantined: u32,
    /// Locks granted.
    pub locks: u32,
    /// Waiting lock requests.
    pub lock_waiters: u32,
    /// Blocks quarantined until no evicted client can write to them.
    pub blocks_quarantined: u64,
    /// Waiters for offline data.
    pub data_waiters: u32,
    /// The longest wait among them, in milliseconds.
    pub data_wait_ms: u32,
}

impl Content<'_> for Status {
    const BYTES: Bytes = Bytes::of::<StatusRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<StatusRecord>()];

    fn parse(payload: &[u8]) -> Result<Status, Malformed> {
        let record: &StatusRecord = exact(payload)?;
        Ok(Status {
            term: record.term.into(),
            commit: record.commit.into(),
            leading_ms: record.leading_ms.get(),
            clients: record.clients.get(),
            clients_connected: record.clients_connected.get(),
            clients_recovering: record.clients_recovering.get(),
            clients_quarantined: record.clients_quarantined.get(),
            locks: record.locks.get(),
            lock_waiters: record.lock_waiters.get(),
            blocks_quarantined: record.blocks_quarantined.get(),
            data_waiters: record.data_waiters.get(),
            data_wait_ms: record.data_wait_ms.get(),
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&StatusRecord {
            term: self.term.into(),
            commit: self.commit.into(),
            leading_ms: self.leading_ms.into(),
            clients: self.clients.into(),
            clients_connected: self.clients_connected.into(),
            clients_recovering: self.clients_recovering.into(),
            clients_quarantined: self.clients_quarantined.into(),
            locks: self.locks.into(),
            lock_waiters: self.lock_waiters.into(),
            blocks_quarantined: self.blocks_quarantined.into(),
            data_waiters: self.data_waiters.into(),
            data_wait_ms: self.data_wait_ms.into(),
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl Status {
    pub(in crate::format::wire) fn sample() -> Status {
        Status {
            term: Term::new(5, 1),
            commit: CommitNo(0x1122),
            leading_ms: 60_000,
            clients: 4,
            clients_connected: 3,
            clients_recovering: 2,
            clients_quarantined: 1,
            locks: 1000,
            lock_waiters: 10,
            blocks_quarantined: 512,
            data_waiters: 0,
            data_wait_ms: 0,
        }
    }
}
