//! The quorum block: a voter's published state, and the only block that it writes for the election.
//!
//! # Invariants
//!
//! * The block of slot `s` is at `base + s` for all [`SLOTS`] slots, whether or not a voter is
//!   configured there. `mkfs` writes all of them blank.
//! * All fields are in the first 512 bytes, and the rest of the block is always zero. A write torn
//!   at a sector boundary therefore leaves either the old or the new version, and an invalid block
//!   indicates corruption, not a crash.
//! * `header.seq` counts the writes to the slot across successive voters, and wraps to 1 after
//!   [`SEQ_MAX`]. 0 marks the blank block. One writer never uses a number for two versions.
//! * `term` is the claimed term in [`State::Claiming`], and otherwise the last term in which the
//!   slot was elected. `held` is always the latter, so that a claim can be withdrawn.
//!
//! [`QuorumBlock`] is the raw record; [`SlotRecord`] is its verified contents.

use super::address::{Address, HOST_NAME_BYTES_MAX, HostName};
use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::features::INCOMPAT_KNOWN;
use super::settings::{Settings, SettingsRecord};
use super::{Block, BlockNo, CommitNo, Term};
use crate::error::Corruption;
use crate::record;
use core::net::Ipv6Addr;
use outrider_hal::Endpoint;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, IntoBytes};

/// Number of quorum slots, and of blocks in the quorum area.
pub const SLOTS: usize = super::layout::SLOTS;

/// The highest valid round. Rounds start at 1 and each takes an election, so this is never reached;
/// a block with a higher round is corrupt or forged.
pub const ROUND_MAX: u64 = 1 << 48;

/// The highest valid write sequence number. One write per millisecond reaches it after 8900 years,
/// so a block with a higher number is corrupt or forged. Incrementing it cannot overflow.
pub const SEQ_MAX: u64 = 1 << 48;

/// The longest valid lease, in milliseconds.
pub const LEASE_MS_MAX: u32 = 60_000;

/// In [`QuorumBlock::flags`]: the writer will shut down as soon as another voter can take over.
pub const LEAVING: u8 = 1;

/// In [`QuorumBlock::flags`]: when the term `held` ended, no client was recorded.
pub const VACANT: u8 = 2;

/// In [`QuorumBlock::features_known`]: a preempt of its host's key may be used to fence the writer.
/// It is no feature.
pub const PREEMPTIBLE: u64 = 1 << 63;
const _: () = assert!(INCOMPAT_KNOWN & PREEMPTIBLE == 0);

record! {
    /// The record at the start of a quorum block. The rest of the block is zero.
    pub struct QuorumBlock [512] {
        /// `magic` is `ORqu`. `seq` counts the writes of the slot up to 2^48, and then restarts at
        /// 1.
        header: BlockHeader,
        /// The term claimed, held, or last held: (round << 8 | slot), 0 for none.
        term: U64,
        /// The last term the slot was elected in, 0 for none.
        held: U64,
        /// The highest round that the writer has seen, at most 2^48.
        highest_round: U64,
        /// Generation of the quorum configuration that the writer uses.
        config_gen: U64,
        /// The newest commit that any voter has seen confirmed, ordered by term and then by number,
        /// as roots are; 0 for none.
        confirmed: U64,
        /// Duration of the writer's lease from the submission of this write, in milliseconds: 1 to
        /// 60000.
        lease_ms: U32,
        /// Number of mounts that can reach the writer, including its own.
        mounts: U32,
        /// Generated randomly when the writer starts.
        incarnation: [u8; 16],
        /// ID of the writer's host; stable across reboots.
        host: [u8; 16],
        /// Boot ID of that host; changes at every reboot.
        boot: [u8; 16],
        /// IPv6 address on which the leader listens; zero unless it is listening.
        addr: [u8; 16],
        /// TCP port on which the leader listens; zero unless it is listening.
        port: U16,
        /// A [`State`].
        state: u8,
        /// The slot, 0 to 6.
        slot: u8,
        /// [`LEAVING`], [`VACANT`].
        flags: u8,
        /// Zero.
        reserved: [u8; 3],
        /// The term of the leader that confirmed `confirmed`; 0 for none. Its round is at most
        /// `highest_round`, and its slot 0 to 6.
        confirmed_term: U64,
        /// The newest confirmed settings that the writer knows. Zero, like all later fields, on a
        /// volume without the feature `settings`.
        settings: SettingsRecord,
        /// Size of the writer's device in blocks; 0 if unknown.
        device_blocks: U64,
        /// The incompatible features that the writer supports, and [`PREEMPTIBLE`].
        features_known: U64,
        /// The IPv6 or IPv4-mapped address to which clients connect, in every state; zero if none
        /// is published.
        voter_addr: [u8; 16],
        /// Its TCP port; 0 if none is published.
        voter_port: U16,
        /// The host name that was resolved to that address, zero-padded; zero if none.
        voter_name: [u8; HOST_NAME_BYTES_MAX],
        /// Zero.
        reserved_end: [u8; 150],
    }
}

/// A quorum slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(u8);

impl Slot {
    /// All slots, in order.
    pub const ALL: [Slot; SLOTS] = [Slot(0), Slot(1), Slot(2), Slot(3), Slot(4), Slot(5), Slot(6)];

    /// The slot with this number, or `None` if it is out of range.
    #[must_use]
    pub const fn new(number: u8) -> Option<Slot> {
        if (number as usize) < SLOTS { Some(Slot(number)) } else { None }
    }

    /// The slot number, from 0.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The slot's index in an array of all slots.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0 as usize
    }

    /// Address of the slot's block in the quorum area that starts at `base`.
    #[must_use]
    pub const fn blkno(self, base: BlockNo) -> BlockNo {
        base.plus(self.0 as u64)
    }
}

impl core::fmt::Display for Slot {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies one run of a voter; generated randomly at startup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Incarnation(pub [u8; 16]);

/// Identifies a machine across reboots.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct HostId(pub [u8; 16]);

/// Identifies one boot of a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct BootId(pub [u8; 16]);

/// The published state of a voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum State {
    /// Running, and never elected.
    Idle = 0,
    /// Claiming its term; may not act as leader yet.
    Claiming = 1,
    /// Elected, but not accepting connections yet.
    Elected = 2,
    /// Leading, and accepting connections at its endpoint.
    Listening = 3,
    /// Running; its last term has ended, and no I/O of that term is in flight.
    Resigned = 4,
    /// Shut down cleanly, on request or on its own. This was its last write.
    Stopped = 5,
}

impl State {
    fn parse(byte: u8) -> Option<State> {
        Some(match byte {
            0 => State::Idle,
            1 => State::Claiming,
            2 => State::Elected,
            3 => State::Listening,
            4 => State::Resigned,
            5 => State::Stopped,
            _ => return None,
        })
    }

    /// Whether a voter in this state acts as leader, or may start to before its next write is
    /// visible.
    #[must_use]
    pub const fn is_active(self) -> bool {
        match self {
            State::Claiming | State::Elected | State::Listening => true,
            State::Idle | State::Resigned | State::Stopped => false,
        }
    }
}

/// The verified contents of a quorum block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotRecord {
    /// The slot.
    pub slot: Slot,
    /// Sequence number of this write to the slot: 1 to [`SEQ_MAX`].
    pub seq: u64,
    /// The voter's state.
    pub state: State,
    /// The term claimed, held, or last held; [`Term::NONE`] if the slot was never elected and has
    /// no claim.
    pub term: Term,
    /// The last term the slot was elected in.
    pub held: Term,
    /// The highest round that the voter has seen, including its own.
    pub highest_round: u64,
    /// Generation of the quorum configuration that the voter uses.
    pub config_gen: u64,
    /// The highest-ranked commit that the voter has seen confirmed by any leader. Its root was
    /// durable before this record was written, so the newest root never ranks lower.
    pub confirmed: (Term, CommitNo),
    /// Duration of the lease from the submission of this write, in milliseconds.
    pub lease_ms: u32,
    /// Number of mounts that can reach the voter, including its own.
    pub mounts: u32,
    /// Identifies this run of the voter.
    pub incarnation: Incarnation,
    /// The voter's host.
    pub host: HostId,
    /// The boot ID of the host.
    pub boot: BootId,
    /// The listening endpoint. Present if and only if the state is [`State::Listening`].
    pub endpoint: Option<Endpoint>,
    /// The voter will shut down as soon as another voter can take over, and is not a candidate to
    /// succeed another leader.
    pub leaving: bool,
    /// When the term `held` ended, every client admitted in that term or earlier had been removed
    /// from the records by a confirmed commit. Set only in [`State::Stopped`].
    pub vacant: bool,
    /// The fields that only a volume with the feature `settings` has.
    pub published: Option<Published>,
}

/// What a voter publishes on a volume with the feature `settings`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// The newest confirmed settings that the voter knows.
    pub settings: Settings,
    /// Size of the voter's device in blocks, measured shortly before this write.
    pub device_blocks: Option<u64>,
    /// The incompatible features that the voter supports.
    pub features_known: u64,
    /// The voter has a write barrier, and no guests write through its host's paths.
    pub is_preemptible: bool,
    /// The voter's address, in every state.
    pub address: Option<Address>,
}

/// The sequence number of the next write to a slot. After a forged [`SEQ_MAX`] it wraps to 1,
/// because 0 is reserved for the blank block.
#[must_use]
pub const fn seq_after(seq: u64) -> u64 {
    if seq < SEQ_MAX { seq + 1 } else { 1 }
}

impl SlotRecord {
    /// The stopped record of a slot that no voter has used. Unlike a blank block, it can have an
    /// address.
    #[must_use]
    pub fn unused(slot: Slot, lease_ms: u32) -> SlotRecord {
        SlotRecord {
            slot,
            seq: 1,
            state: State::Stopped,
            term: Term::NONE,
            held: Term::NONE,
            highest_round: 0,
            config_gen: 1,
            confirmed: (Term::NONE, CommitNo(0)),
            lease_ms,
            mounts: 0,
            incarnation: Incarnation::default(),
            host: HostId::default(),
            boot: BootId::default(),
            endpoint: None,
            leaving: false,
            vacant: false,
            published: None,
        }
    }

    /// Writes the slot record into a block and seals it for its address.
    pub fn emit(&self, block: &mut Block, volume: &Volume, base: BlockNo) {
        let endpoint = self.endpoint.unwrap_or(Endpoint { addr: Ipv6Addr::UNSPECIFIED, port: 0 });
        let mut record = QuorumBlock::new_zeroed();
        record.term = self.term.into();
        record.held = self.held.into();
        record.highest_round = self.highest_round.into();
        record.config_gen = self.config_gen.into();
        let (confirmed_term, confirmed) = self.confirmed;
        record.confirmed = confirmed.0.into();
        record.confirmed_term = confirmed_term.into();
        record.lease_ms = self.lease_ms.into();
        record.mounts = self.mounts.into();
        record.incarnation = self.incarnation.0;
        record.host = self.host.0;
        record.boot = self.boot.0;
        record.addr = endpoint.addr.octets();
        record.port = endpoint.port.into();
        record.state = self.state as u8;
        record.slot = self.slot.0;
        record.flags = if self.leaving { LEAVING } else { 0 };
        record.flags |= if self.vacant { VACANT } else { 0 };
        if let Some(published) = &self.published {
            record.settings = SettingsRecord::new(Some(&published.settings));
            record.device_blocks = published.device_blocks.unwrap_or(0).into();
            let preemptible = if published.is_preemptible { PREEMPTIBLE } else { 0 };
            record.features_known = (published.features_known | preemptible).into();
            if let Some(Address { endpoint, name }) = published.address {
                (record.voter_addr, record.voter_port) =
                    (endpoint.addr.octets(), endpoint.port.into());
                record.voter_name = name.map_or([0; _], |name| name.bytes());
            }
        }
        seal(&record, block, volume, self.slot.blkno(base), self.seq);
    }
}

/// Writes the block of a slot that no voter has used yet.
pub fn emit_blank(block: &mut Block, volume: &Volume, base: BlockNo, slot: Slot) {
    let mut record = QuorumBlock::new_zeroed();
    record.slot = slot.0;
    seal(&record, block, volume, slot.blkno(base), 0);
}

fn seal(record: &QuorumBlock, block: &mut Block, volume: &Volume, blkno: BlockNo, seq: u64) {
    let (head, rest) = block.0.split_at_mut(size_of::<QuorumBlock>());
    head.copy_from_slice(record.as_bytes());
    rest.fill(0);
    block::seal(block, volume, Magic::Quorum, blkno, seq);
}

/// Parses the block just read from `slot`. Returns `None` if no voter has used the slot yet.
pub fn parse(
    block: &Block,
    volume: &Volume,
    base: BlockNo,
    slot: Slot,
) -> Result<Option<SlotRecord>, Corruption> {
    let promise = ExpectedHeader { magic: Magic::Quorum, blkno: slot.blkno(base), seq: None };
    block::open(block, volume, &promise)?;
    let (record, rest) =
        QuorumBlock::ref_from_prefix(&block.0).expect("a block is larger than its record");
    let reserved: [&[u8]; 3] = [&record.reserved, &record.reserved_end, rest];
    if reserved.iter().any(|bytes| !Block::ZERO.0.starts_with(bytes)) {
        return Err(Corruption::Reserved);
    }
    if record.slot != slot.0 {
        return Err(Corruption::Mismatch);
    }
    if record.header.seq.get() == 0 {
        return parse_blank(record);
    }
    let parsed = SlotRecord {
        slot,
        seq: record.header.seq.get(),
        state: State::parse(record.state).ok_or(Corruption::Value)?,
        term: record.term.into(),
        held: record.held.into(),
        highest_round: record.highest_round.get(),
        config_gen: record.config_gen.get(),
        confirmed: (record.confirmed_term.into(), CommitNo(record.confirmed.get())),
        lease_ms: record.lease_ms.get(),
        mounts: record.mounts.get(),
        incarnation: Incarnation(record.incarnation),
        host: HostId(record.host),
        boot: BootId(record.boot),
        endpoint: parse_endpoint(record),
        leaving: record.flags & LEAVING != 0,
        vacant: record.flags & VACANT != 0,
        published: parse_published(record)?,
    };
    if record.flags & !(LEAVING | VACANT) != 0 {
        return Err(Corruption::Value);
    }
    check(&parsed)?;
    Ok(Some(parsed))
}

fn parse_blank(record: &QuorumBlock) -> Result<Option<SlotRecord>, Corruption> {
    let blank = QuorumBlock { header: record.header, slot: record.slot, ..FromZeros::new_zeroed() };
    if *record == blank { Ok(None) } else { Err(Corruption::Value) }
}

fn parse_published(record: &QuorumBlock) -> Result<Option<Published>, Corruption> {
    let device_blocks = Some(record.device_blocks.get()).filter(|blocks| *blocks != 0);
    let features_known = record.features_known.get();
    let address = parse_address(record)?;
    match record.settings.parse()? {
        Some(settings) => Ok(Some(Published {
            settings,
            device_blocks,
            features_known: features_known & !PREEMPTIBLE,
            is_preemptible: features_known & PREEMPTIBLE != 0,
            address,
        })),
        None if device_blocks.is_none() && features_known == 0 && address.is_none() => Ok(None),
        None => Err(Corruption::Reserved),
    }
}

fn parse_address(record: &QuorumBlock) -> Result<Option<Address>, Corruption> {
    let endpoint = Endpoint { addr: record.voter_addr.into(), port: record.voter_port.get() };
    match (Address { endpoint, name: HostName::parse(&record.voter_name)? }) {
        Address { name: None, .. } if endpoint.addr.is_unspecified() && endpoint.port == 0 => {
            Ok(None)
        }
        // A super block may have addresses that `Address::is_valid` rejects.
        address if endpoint.port != 0 => Ok(Some(address)),
        _ => Err(Corruption::Value),
    }
}

fn parse_endpoint(record: &QuorumBlock) -> Option<Endpoint> {
    let at = Endpoint { addr: Ipv6Addr::from(record.addr), port: record.port.get() };
    (at != Endpoint { addr: Ipv6Addr::UNSPECIFIED, port: 0 }).then_some(at)
}

/// Checks that the fields of a slot record are in range and consistent with each other.
fn check(parsed: &SlotRecord) -> Result<(), Corruption> {
    let of_slot = |term: Term| term == Term::NONE || term.slot() == parsed.slot.0;
    if !of_slot(parsed.term) || !of_slot(parsed.held) {
        return Err(Corruption::Mismatch);
    }
    // `highest_round` must cover the round of every term in the block.
    let (confirmed_term, _) = parsed.confirmed;
    if Slot::new(confirmed_term.slot()).is_none() {
        return Err(Corruption::Value);
    }
    if parsed.seq > SEQ_MAX || confirmed_term.round() > parsed.highest_round {
        return Err(Corruption::Bounds);
    }
    if parsed.term.round() > parsed.highest_round || parsed.highest_round > ROUND_MAX {
        return Err(Corruption::Bounds);
    }
    if parsed.lease_ms == 0 || parsed.lease_ms > LEASE_MS_MAX {
        return Err(Corruption::Bounds);
    }
    let SlotRecord { term, held, .. } = *parsed;
    let terms_fit = match parsed.state {
        State::Idle => term == Term::NONE && held == Term::NONE,
        State::Claiming => term > held,
        State::Elected | State::Listening | State::Resigned => term == held && held != Term::NONE,
        State::Stopped => term == held,
    };
    let listening = parsed.state == State::Listening;
    let endpoint_fits = match parsed.endpoint {
        Some(at) => listening && at.port != 0,
        None => !listening,
    };
    let vacancy_fits = !parsed.vacant || parsed.state == State::Stopped && held != Term::NONE;
    if terms_fit && endpoint_fits && vacancy_fits { Ok(()) } else { Err(Corruption::Mismatch) }
}

#[cfg(test)]
mod tests;
