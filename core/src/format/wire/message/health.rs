//! The payload of the health report: what a leader knows about evictions, its link and a freeze.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::ClientId;
use crate::record;
use core::fmt;
use zerocopy::little_endian::{U32, U64};

record! {
    /// The leader's health.
    pub struct HealthRecord [40] {
        /// Evictions that the server has begun since it started.
        evictions: U64,
        /// The last client that was evicted in this term; 0 if none.
        evicted: U64,
        /// Time since that eviction began, in milliseconds.
        evicted_ms: U32,
        /// The recovery window, in milliseconds.
        recovery_ms: U32,
        /// The silence after which a client is evicted without a conflict, in milliseconds.
        limit_ms: U32,
        /// Time until the freeze ends by itself, in milliseconds; 0 if there is none.
        frozen_ms: U32,
        /// The [`EvictionCause`] of that eviction: 0 other, 1 the limit, 2 a cluster lock, 3 lock
        /// recovery, 4 a file lock, 5 space, 6 a record, 7 a reboot, 8 a preempt of its host.
        cause: u8,
        /// 1, [`LINK_DOWN`](HealthRecord::LINK_DOWN): the leader's network link is down.
        flags: u8,
        /// Zero.
        reserved: [u8; 6],
    }
}

impl HealthRecord {
    /// In `flags`: the network link of the leader's address is down.
    pub const LINK_DOWN: u8 = 1;
}

/// The reason for an eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum EvictionCause {
    /// The client was reported as fenced or violated the protocol.
    Other = 0,
    /// It was silent for the longest time allowed.
    Limit = 1,
    /// Another client waited for one of its cluster locks.
    Lock = 2,
    /// Another client waited for a lock, and a new leader did not know this client's locks.
    Recovery = 3,
    /// Another client wanted one of its file locks or delegations.
    FileLock = 4,
    /// The volume was short of space.
    Space = 5,
    /// A new client found no free record.
    Record = 6,
    /// Its host has rebooted.
    Reboot = 7,
    /// Another client of its host is evicted, and the host is to be preempted.
    Preempt = 8,
}

impl EvictionCause {
    const ALL: [EvictionCause; 9] = [
        EvictionCause::Other,
        EvictionCause::Limit,
        EvictionCause::Lock,
        EvictionCause::Recovery,
        EvictionCause::FileLock,
        EvictionCause::Space,
        EvictionCause::Record,
        EvictionCause::Reboot,
        EvictionCause::Preempt,
    ];

    /// The name in reports for programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            EvictionCause::Other => "other",
            EvictionCause::Limit => "limit",
            EvictionCause::Lock => "lock",
            EvictionCause::Recovery => "recovery",
            EvictionCause::FileLock => "file-lock",
            EvictionCause::Space => "space",
            EvictionCause::Record => "record",
            EvictionCause::Reboot => "reboot",
            EvictionCause::Preempt => "preempt",
        }
    }
}

impl fmt::Display for EvictionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            EvictionCause::Other => "it crashed, was fenced or violated the protocol",
            EvictionCause::Limit => "it was silent for too long",
            EvictionCause::Lock => "it was silent, and another client needed its lock",
            EvictionCause::Recovery => {
                "it was silent after a failover, and another client needed a lock"
            }
            EvictionCause::FileLock => "it was silent, and another client needed its file lock",
            EvictionCause::Space => "it was silent, and the volume was short of space",
            EvictionCause::Record => "it was silent, and a new client needed its place",
            EvictionCause::Reboot => "it was silent, and its host has rebooted",
            EvictionCause::Preempt => "it was silent, and its host is to be preempted",
        })
    }
}

/// An eviction that has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecentEviction {
    /// The client.
    pub client: ClientId,
    /// Time since it began, in milliseconds.
    pub age_ms: u32,
    /// The reason.
    pub cause: EvictionCause,
}

/// The leader's health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Health {
    /// Evictions that the server has begun since it started.
    pub evictions: u64,
    /// The last eviction of this term.
    pub last_eviction: Option<RecentEviction>,
    /// The recovery window, in milliseconds.
    pub recovery_ms: u32,
    /// The silence after which a client is evicted without a conflict, in milliseconds.
    pub limit_ms: u32,
    /// Time until the freeze ends by itself, in milliseconds; 0 if there is none.
    pub frozen_ms: u32,
    /// The network link of the leader's address is down.
    pub is_link_down: bool,
}

impl Content<'_> for Health {
    const BYTES: Bytes = Bytes::of::<HealthRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<HealthRecord>()];

    fn parse(payload: &[u8]) -> Result<Health, Malformed> {
        let record: &HealthRecord = exact(payload)?;
        reserved(&record.reserved)?;
        let cause = EvictionCause::ALL.into_iter().find(|cause| *cause as u8 == record.cause);
        let eviction = RecentEviction {
            client: record.evicted.into(),
            age_ms: record.evicted_ms.get(),
            cause: cause.ok_or(Malformed::Value)?,
        };
        let is_stray = eviction.client == ClientId(0) && (eviction.age_ms, record.cause) != (0, 0);
        if is_stray || record.flags & !HealthRecord::LINK_DOWN != 0 {
            return Err(Malformed::Value);
        }
        Ok(Health {
            evictions: record.evictions.get(),
            last_eviction: (eviction.client != ClientId(0)).then_some(eviction),
            recovery_ms: record.recovery_ms.get(),
            limit_ms: record.limit_ms.get(),
            frozen_ms: record.frozen_ms.get(),
            is_link_down: record.flags & HealthRecord::LINK_DOWN != 0,
        })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let last = self.last_eviction;
        to.put(&HealthRecord {
            evictions: self.evictions.into(),
            evicted: last.map_or(ClientId(0), |last| last.client).into(),
            evicted_ms: last.map_or(0, |last| last.age_ms).into(),
            recovery_ms: self.recovery_ms.into(),
            limit_ms: self.limit_ms.into(),
            frozen_ms: self.frozen_ms.into(),
            cause: last.map_or(0, |last| last.cause as u8),
            flags: if self.is_link_down { HealthRecord::LINK_DOWN } else { 0 },
            reserved: [0; 6],
        });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl Health {
    pub(in crate::format::wire) const SAMPLE: Health = Health {
        evictions: 3,
        last_eviction: Some(RecentEviction {
            client: ClientId(0x1234),
            age_ms: 0x500,
            cause: EvictionCause::Lock,
        }),
        recovery_ms: 30_000,
        limit_ms: 600_000,
        frozen_ms: 0x700,
        is_link_down: true,
    };
}
