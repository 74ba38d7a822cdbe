//! The super block: a volume's identity and configuration, written by mkfs and by offline
//! reconfiguration.
//!
//! # Invariants
//!
//! * It is at a fixed address and has a spare copy in the device's last block. A node reads the
//!   primary copy and refuses to run unless it verifies; the spare is used for repair.
//! * It is the only block whose checksum is not seeded, because it stores the seed.
//! * All fields are in the first 512 bytes and the rest is zero, so a write torn at a sector
//!   boundary leaves either the old or the new version.
//! * What changes while the volume is in use is in the root's [settings](super::settings).
//! * The spare of a volume that has grown is a copy like any other: it has the former size.
//! * [`Unverified`] bytes become a [`Super`] only through [`verify`](Unverified::verify), which
//!   checks every field.

use super::block::{self, BlockHeader, ExpectedHeader, Magic, Volume};
use super::extent::Extent;
use super::features::{
    INCOMPAT_CLOSED, INCOMPAT_DEFAULT, INCOMPAT_IN_ROOT, INCOMPAT_METADATA_QUOTAS,
    INCOMPAT_OVERWRITE_CHECKSUMS, INCOMPAT_QUOTAS, INCOMPAT_REPLICA, INCOMPAT_REQUIRED,
    INCOMPAT_SETTINGS,
};
use super::layout::{
    BLOCKS_MAX, BLOCKS_MIN, RING_BLOCKS, ROOT_BLKNO, SLOTS, SUPER_BLKNO, default_mirror_ring,
    spare_blkno,
};
use super::quorum::LEASE_MS_MAX;
use super::settings::Settings;
use super::{Block, BlockNo};
use crate::error::Corruption;
use crate::record;
use blake2::{Blake2s256, Digest};
use core::net::Ipv6Addr;
use core::time::Duration;
use outrider_hal::Endpoint;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, IntoBytes};

pub use super::features::{INCOMPAT_JOURNALS, INCOMPAT_KNOWN, INCOMPAT_REDUNDANCY};

/// The signature that follows the header of every Outrider super block, for tools that identify
/// volumes. It is 64 KiB + 32 bytes into the device.
pub const SIGNATURE: [u8; 16] = *b"Outrider volume\n";

/// The supported read-only-compatible features. A volume with any other can only be read.
pub const RO_COMPAT_KNOWN: u64 = 0;

/// Upper bound on the number of simultaneous mounts of a volume.
pub const CLIENTS_MAX: u32 = 4096;
/// The minimum leader lease, in milliseconds. With a shorter one, a brief scheduling delay would
/// cost the leader its lease.
pub const LEASE_MS_MIN: u32 = 100;

/// The minimum recovery window (the time a leader waits for an unresponsive client) for this leader
/// lease, both in milliseconds.
///
/// A leader that was paused together with its clock may renew a client's lease until it next reads
/// the claims, as long as that client keeps the connection open. Its successor must not evict the
/// client before that lease has expired, allowing for clock drift. See inequality I8 in
/// `docs/internals/proofs/leases.md`.
#[must_use]
pub const fn recovery_ms_min(lease_ms: u32) -> u32 {
    lease_ms.saturating_mul(2).saturating_add(9_000)
}

record! {
    /// The super block.
    pub struct SuperBlock [4096] {
        /// `magic` is `ORsb`, `fsid` the file system ID, `seq` the generation; `crc` is not seeded.
        header: BlockHeader,
        /// [`SIGNATURE`]: the text `Outrider volume` and a line feed.
        signature: [u8; 16],
        /// Identifies the volume to operators and tools.
        uuid: [u8; 16],
        /// UTF-8, zero-padded.
        label: [u8; 64],
        /// Features that a program may ignore.
        compat: U64,
        /// Features that a program must support to write to the volume.
        ro_compat: U64,
        /// Features that a program must support to use the volume at all.
        incompat: U64,
        /// Size of the volume in blocks, the spare super block included.
        blocks: U64,
        /// Seed of every other checksum: a secret, never 0.
        crc_seed: U32,
        /// The switches of the settings, as of the last offline change; 0 without that feature.
        switches: U32,
        /// Secret key for name hashing.
        name_key: [u8; 16],
        /// Authenticates nodes. Any host that can read the device knows it.
        cluster_key: [u8; 32],
        /// The limits that every leader must support.
        limits: ClusterLimits,
        /// The voters, by slot.
        voters: [VoterSlot; SLOTS],
        /// First block of the mirror ring; 0 without redundancy.
        mirror_ring: U64,
        /// Zero.
        reserved_end: [u8; 3672],
    }

    /// Limits and timeouts that apply to all nodes of a volume.
    pub struct ClusterLimits [32] {
        /// Maximum number of simultaneous mounts.
        clients: U32,
        /// Maximum number of locks granted to one client.
        locks_per_client: U32,
        /// Maximum number of locks in the cluster.
        locks: U32,
        /// Duration of a leader's lease from the submission of its renewal, in milliseconds.
        lease_ms: U32,
        /// The recovery window: how long a listening leader waits for an unresponsive client before
        /// evicting it, in milliseconds.
        recovery_ms: U32,
        /// How long the declared files or the write locks of an evicted client are retained unless
        /// it is fenced, in milliseconds.
        io_lifetime_ms: U32,
        /// Zero.
        reserved: [u8; 8],
    }

    /// The configuration of one quorum slot.
    pub struct VoterSlot [24] {
        /// The IPv6 or IPv4-mapped address on which the voter listens when it leads.
        addr: [u8; 16],
        /// The TCP port. 0 if the slot is not configured, in which case `addr` is zero.
        port: U16,
        /// Zero.
        reserved: [u8; 6],
    }
}

const _: () = assert!(core::mem::offset_of!(SuperBlock, reserved_end) <= 512);

impl ClusterLimits {
    /// The default limits of mkfs.
    #[must_use]
    pub const fn standard() -> ClusterLimits {
        ClusterLimits::for_clients(64)
    }

    /// The default limits for `clients` simultaneous mounts. The cluster-wide lock limit is 1024
    /// per client plus one `locks_per_client` (4096).
    ///
    /// # Panics
    ///
    /// If `clients` exceeds [`CLIENTS_MAX`].
    #[must_use]
    pub const fn for_clients(clients: u32) -> ClusterLimits {
        assert!(clients <= CLIENTS_MAX, "more mounts than a server can serve");
        const LOCKS: u32 = 1024;
        ClusterLimits {
            clients: U32::new(clients),
            locks_per_client: U32::new(4 * LOCKS),
            locks: U32::new((clients + 4) * LOCKS),
            lease_ms: U32::new(1_000),
            recovery_ms: U32::new(30_000),
            io_lifetime_ms: U32::new(60_000),
            reserved: [0; 8],
        }
    }

    /// The time for which a listening leader waits for an unresponsive client.
    #[must_use]
    pub fn recovery(&self) -> Duration {
        Duration::from_millis(self.recovery_ms.get().into())
    }

    /// Whether the timeouts satisfy the constraints that the lease proof requires.
    #[must_use]
    pub fn times_fit(&self) -> bool {
        let (lease_ms, recovery_ms) = (self.lease_ms.get(), self.recovery_ms.get());
        (LEASE_MS_MIN..=LEASE_MS_MAX).contains(&lease_ms)
            && recovery_ms >= recovery_ms_min(lease_ms)
            && self.io_lifetime_ms.get() > 0
    }

    /// Whether the limits are valid: none is zero, `locks_per_client <= locks`, and the timeouts
    /// are consistent.
    #[must_use]
    pub fn is_sane(&self) -> bool {
        (1..=CLIENTS_MAX).contains(&self.clients.get())
            && self.locks_per_client.get() > 0
            && self.locks.get() >= self.locks_per_client.get()
            && self.times_fit()
            && self.reserved == [0; 8]
    }
}

impl VoterSlot {
    /// An unconfigured slot.
    pub const EMPTY: VoterSlot = VoterSlot { addr: [0; 16], port: U16::new(0), reserved: [0; 6] };

    /// A slot whose voter listens on `endpoint`.
    #[must_use]
    pub fn at(endpoint: Endpoint) -> VoterSlot {
        VoterSlot { addr: endpoint.addr.octets(), port: endpoint.port.into(), reserved: [0; 6] }
    }

    /// The voter's endpoint, if the slot is configured.
    #[must_use]
    pub fn endpoint(&self) -> Option<Endpoint> {
        let addr = Ipv6Addr::from(self.addr);
        (self.port.get() != 0).then(|| Endpoint { addr, port: self.port.get() })
    }

    fn check(&self) -> Result<(), Corruption> {
        match self.endpoint() {
            _ if self.reserved != [0; 6] => Err(Corruption::Reserved),
            None if self.addr != [0; 16] => Err(Corruption::Value),
            Some(at) if at.addr.is_multicast() || at.addr.is_unspecified() => {
                Err(Corruption::Value)
            }
            None | Some(_) => Ok(()),
        }
    }
}

/// A block that may be a super block.
#[derive(Debug)]
pub struct Unverified<'a>(&'a Block);

/// The reason why a block is not a usable super block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SuperError {
    /// There is no Outrider volume here.
    NoVolume,
    /// The signature is present, but the super block is corrupt.
    Corrupt(Corruption),
    /// The volume has unsupported incompatible features.
    UnknownFeatures(u64),
    /// The device has fewer blocks than the volume.
    Truncated {
        /// Blocks of the volume.
        volume: u64,
        /// Blocks of the device.
        device: u64,
    },
    /// The timeouts are inconsistent; with them a client could return stale results.
    Times {
        /// A leader's lease, in milliseconds.
        lease_ms: u32,
        /// The recovery window, in milliseconds.
        recovery_ms: u32,
        /// The time for which an evicted client keeps its write locks, in milliseconds.
        io_lifetime_ms: u32,
    },
}

impl<'a> Unverified<'a> {
    /// Wraps a block for verification as a super block.
    #[must_use]
    pub fn new(block: &'a Block) -> Unverified<'a> {
        Unverified(block)
    }

    fn fields(&self) -> &'a SuperBlock {
        SuperBlock::ref_from_bytes(&self.0.0).expect("a super block has the size of a block")
    }

    /// Whether the block has the super block signature. mkfs checks this before overwriting a
    /// device, and it distinguishes a corrupt volume from no volume.
    #[must_use]
    pub fn has_signature(&self) -> bool {
        self.fields().signature == SIGNATURE
    }

    /// Checks everything about the block, which was read from `blkno` of a device of
    /// `device_blocks` blocks.
    pub fn verify(&self, blkno: BlockNo, device_blocks: u64) -> Result<Super, SuperError> {
        self.verify_with(0, blkno, device_blocks)
    }

    /// The same for the super block of a replica. The result lacks the mark [`INCOMPAT_REPLICA`].
    /// `None` if the block is that of a volume.
    pub fn verify_replica(
        &self,
        blkno: BlockNo,
        device_blocks: u64,
    ) -> Result<Option<Super>, SuperError> {
        let mut fields = self.verify_with(INCOMPAT_REPLICA, blkno, device_blocks)?.0;
        if fields.incompat.get() & INCOMPAT_REPLICA == 0 {
            return Ok(None);
        }
        fields.incompat = (fields.incompat.get() & !INCOMPAT_REPLICA).into();
        Ok(Some(Super::of(&fields)))
    }

    fn verify_with(
        &self,
        marks: u64,
        blkno: BlockNo,
        device_blocks: u64,
    ) -> Result<Super, SuperError> {
        if !self.has_signature() {
            return Err(SuperError::NoVolume);
        }
        let fields = self.fields();
        let volume = Volume { fsid: fields.header.fsid.get(), crc_seed: 0, is_redundant: false };
        let promise = ExpectedHeader { magic: Magic::Super, blkno, seq: None };
        block::open(self.0, &volume, &promise).map_err(SuperError::Corrupt)?;
        // Features first: with unknown ones the other fields may mean something else.
        let unknown = fields.incompat.get() & !(INCOMPAT_KNOWN | INCOMPAT_CLOSED | marks);
        if unknown != 0 {
            return Err(SuperError::UnknownFeatures(unknown));
        }
        let limits = &fields.limits;
        if !limits.times_fit() {
            return Err(SuperError::Times {
                lease_ms: limits.lease_ms.get(),
                recovery_ms: limits.recovery_ms.get(),
                io_lifetime_ms: limits.io_lifetime_ms.get(),
            });
        }
        fields.check().map_err(SuperError::Corrupt)?;
        let blocks = fields.blocks.get();
        if blocks > device_blocks {
            return Err(SuperError::Truncated { volume: blocks, device: device_blocks });
        }
        let may_grow = fields.incompat.get() & INCOMPAT_SETTINGS != 0;
        let is_spare = blkno == spare_blkno(blocks) || may_grow && blkno.0 >= blocks;
        if blkno != SUPER_BLKNO && !is_spare {
            return Err(SuperError::Corrupt(Corruption::Misdirected));
        }
        Ok(Super::of(fields))
    }
}

/// The parameters of a new volume, chosen by mkfs.
#[derive(Debug, Clone)]
pub struct Identity {
    /// The file system ID: random, not 0.
    pub fsid: u64,
    /// Random, or given by the operator.
    pub uuid: [u8; 16],
    /// UTF-8, zero-padded.
    pub label: [u8; 64],
    /// Size in blocks.
    pub blocks: u64,
    /// Random, not 0.
    pub crc_seed: u32,
    /// Random.
    pub name_key: [u8; 16],
    /// Random.
    pub cluster_key: [u8; 32],
    /// The voters, by slot.
    pub voters: [Option<Endpoint>; SLOTS],
    /// The cluster-wide limits and timeouts.
    pub limits: ClusterLimits,
}

/// A configuration change. Fields that are [`None`] keep their values.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Changes {
    /// All voters, by slot.
    pub voters: Option<[Option<Endpoint>; SLOTS]>,
    /// UTF-8, zero-padded.
    pub label: Option<[u8; 64]>,
    /// Another identity, for a copy of the volume.
    pub uuid: Option<[u8; 16]>,
    /// The client limit, which the lock limit follows. It must leave room for every recorded
    /// client.
    pub clients: Option<u32>,
    /// A leader's lease, in milliseconds.
    pub lease_ms: Option<u32>,
    /// The recovery window, in milliseconds.
    pub recovery_ms: Option<u32>,
    /// The time for which an evicted client keeps its write locks unless it is fenced, in
    /// milliseconds.
    pub io_lifetime_ms: Option<u32>,
    /// The switches of the settings.
    pub switches: Option<u32>,
    /// The features to enable. Redundancy needs more than a new super block.
    pub features: u64,
    /// Whether the volume is [closed](Super::is_closed).
    pub is_closed: Option<bool>,
}

/// Whether the block read from the super block's address belongs to volume `fsid`, even if it is
/// corrupt. If not, the device has been reused.
#[must_use]
pub fn is_super_of(block: &Block, fsid: u64) -> bool {
    block::header(block).fsid.get() == fsid
}

/// A verified super block, and the [settings](Self::settings) in effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Super(SuperBlock, Settings);

impl Super {
    fn of(fields: &SuperBlock) -> Super {
        let bit = |(slot, voter): (usize, &VoterSlot)| u8::from(voter.endpoint().is_some()) << slot;
        let settings = Settings {
            sequence: 0,
            generation: fields.header.seq.get(),
            blocks: fields.blocks.get(),
            features: fields.incompat.get() & !INCOMPAT_CLOSED,
            switches: fields.switches.get(),
            voters: fields.voters.iter().enumerate().map(bit).sum(),
        };
        Super(*fields, settings)
    }

    /// Builds the super block of a new volume with the default features.
    /// Fails if `identity` is invalid.
    pub fn new(identity: &Identity) -> Result<Super, Corruption> {
        let fields = SuperBlock {
            header: BlockHeader {
                crc: 0.into(),
                magic: (Magic::Super as u32).into(),
                fsid: identity.fsid.into(),
                blkno: SUPER_BLKNO.0.into(),
                seq: 1.into(),
            },
            signature: SIGNATURE,
            uuid: identity.uuid,
            label: identity.label,
            compat: 0.into(),
            ro_compat: 0.into(),
            incompat: INCOMPAT_DEFAULT.into(),
            blocks: identity.blocks.into(),
            crc_seed: identity.crc_seed.into(),
            switches: 0.into(),
            name_key: identity.name_key,
            cluster_key: identity.cluster_key,
            limits: identity.limits,
            voters: identity.voters.map(|voter| voter.map_or(VoterSlot::EMPTY, VoterSlot::at)),
            mirror_ring: default_mirror_ring(identity.blocks).0.into(),
            reserved_end: [0; 3672],
        };
        fields.check()?;
        Ok(Super::of(&fields))
    }

    /// Builds the next generation of this super block, with `changes` and a new cluster key. It
    /// includes the size and the features in effect. Fails if the result is invalid.
    pub fn changed(&self, changes: &Changes, cluster_key: [u8; 32]) -> Result<Super, Corruption> {
        let mut fields = SuperBlock { cluster_key, ..self.0 };
        let next = self.generation().checked_add(1).ok_or(Corruption::Value)?;
        fields.header.seq = next.into();
        if let Some(voters) = changes.voters {
            fields.voters = voters.map(|voter| voter.map_or(VoterSlot::EMPTY, VoterSlot::at));
        }
        fields.label = changes.label.unwrap_or(fields.label);
        fields.uuid = changes.uuid.unwrap_or(fields.uuid);
        fields.blocks = self.blocks().into();
        fields.switches = changes.switches.unwrap_or(self.1.switches).into();
        let mark = if changes.is_closed.unwrap_or(self.is_closed()) { INCOMPAT_CLOSED } else { 0 };
        fields.incompat = (self.1.features | changes.features | mark).into();
        let limits = &mut fields.limits;
        let set = |field: &mut U32, value: Option<u32>| *field = value.map_or(*field, U32::new);
        set(&mut limits.lease_ms, changes.lease_ms);
        set(&mut limits.recovery_ms, changes.recovery_ms);
        set(&mut limits.io_lifetime_ms, changes.io_lifetime_ms);
        if let Some(clients) = changes.clients {
            if !(1..=CLIENTS_MAX).contains(&clients) {
                return Err(Corruption::Value);
            }
            limits.clients = clients.into();
            limits.locks = ClusterLimits::for_clients(clients).locks;
        }
        fields.check()?;
        Ok(Super::of(&fields))
    }

    /// This super block, in the same generation, with redundancy and the mirror ring at `ring`.
    /// Fails if the ring is not in the allocatable area.
    pub fn with_redundancy(&self, ring: BlockNo) -> Result<Super, Corruption> {
        let incompat = (self.0.incompat.get() | INCOMPAT_REDUNDANCY).into();
        let fields = SuperBlock { incompat, mirror_ring: ring.0.into(), ..self.0 };
        fields.check()?;
        Ok(Super::of(&fields).with_settings(Some(&self.1)))
    }

    /// This super block, in the same generation, without redundancy.
    #[must_use]
    pub fn without_redundancy(&self) -> Super {
        let incompat = (self.0.incompat.get() & !INCOMPAT_REDUNDANCY).into();
        let fields = SuperBlock { incompat, mirror_ring: 0.into(), ..self.0 };
        Super::of(&fields).with_settings(Some(&self.1))
    }

    /// This super block, in the same generation, with exactly these features besides redundancy,
    /// which stays as it is. For a new volume.
    #[must_use]
    pub fn with_features(&self, features: u64) -> Super {
        let kept = self.0.incompat.get() & INCOMPAT_REDUNDANCY;
        let incompat = (kept | features & !INCOMPAT_REDUNDANCY).into();
        Super::of(&SuperBlock { incompat, ..self.0 })
    }

    /// This super block with the settings of a root or a quorum block, instead of any that it had.
    /// Unknown features are ignored: see [`check_settings`](Self::check_settings).
    #[must_use]
    pub fn with_settings(&self, stored: Option<&Settings>) -> Super {
        let Super(fields, own) = Super::of(&self.0);
        let Some(stored) = stored else { return Super(fields, own) };
        let settings = Settings {
            generation: own.generation,
            blocks: own.blocks.max(stored.blocks),
            features: own.features | stored.features & INCOMPAT_IN_ROOT,
            voters: if stored.generation < own.generation { own.voters } else { stored.voters },
            switches: if stored.generation < own.generation {
                own.switches
            } else {
                stored.switches
            },
            ..*stored
        };
        Super(fields, settings)
    }

    /// Like [`with_settings`](Self::with_settings), but fails if this program, on a device of
    /// `device_blocks` blocks, cannot follow them.
    pub fn check_settings(
        &self,
        stored: Option<&Settings>,
        device_blocks: u64,
    ) -> Result<Super, SuperError> {
        let amended = self.with_settings(stored);
        match stored.map_or(0, |stored| stored.features & !INCOMPAT_KNOWN) {
            0 if amended.blocks() <= device_blocks => Ok(amended),
            0 => Err(SuperError::Truncated { volume: amended.blocks(), device: device_blocks }),
            unknown => Err(SuperError::UnknownFeatures(unknown)),
        }
    }

    /// The settings in effect: the stored fields, amended by those of a root or a quorum block.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.1
    }

    /// Whether the settings in effect have this incompatible feature.
    #[must_use]
    pub fn has_feature(&self, bit: u64) -> bool {
        self.1.features & bit != 0
    }

    /// Whether the volume has [`INCOMPAT_SETTINGS`].
    #[must_use]
    pub fn has_settings(&self) -> bool {
        self.has_feature(INCOMPAT_SETTINGS)
    }

    /// Whether the volume is larger than the stored fields say.
    #[must_use]
    pub fn has_grown(&self) -> bool {
        self.blocks() > self.0.blocks.get()
    }

    /// Fills a block with this super block, to be written at `blkno`.
    pub fn seal(&self, block: &mut Block, blkno: BlockNo) {
        block.0.copy_from_slice(self.0.as_bytes());
        let volume = Volume { fsid: self.fsid(), crc_seed: 0, is_redundant: false };
        block::seal(block, &volume, Magic::Super, blkno, self.generation());
    }

    /// Like [`seal`](Self::seal), with the mark [`INCOMPAT_REPLICA`].
    pub fn seal_replica(&self, block: &mut Block, blkno: BlockNo) {
        let incompat = (self.0.incompat.get() | INCOMPAT_REPLICA).into();
        Super(SuperBlock { incompat, ..self.0 }, self.1).seal(block, blkno);
    }

    /// This super block, in the same generation, with the size and the features in effect as its
    /// stored fields, and with another cluster key.
    #[must_use]
    pub fn with_key(&self, cluster_key: [u8; 32]) -> Super {
        let mark = self.0.incompat.get() & INCOMPAT_CLOSED;
        let (blocks, incompat) = (self.blocks().into(), (self.1.features | mark).into());
        Super::of(&SuperBlock { blocks, incompat, cluster_key, ..self.0 })
    }

    /// The raw on-disk fields, without the changes that the settings make.
    #[must_use]
    pub fn fields(&self) -> &SuperBlock {
        &self.0
    }

    /// The file system ID.
    #[must_use]
    pub fn fsid(&self) -> u64 {
        self.0.header.fsid.get()
    }

    /// The generation, which increases with every configuration change.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.0.header.seq.get()
    }

    /// The parameters for sealing and verifying the volume's other blocks.
    #[must_use]
    pub fn volume(&self) -> Volume {
        Volume {
            fsid: self.fsid(),
            crc_seed: self.0.crc_seed.get(),
            is_redundant: self.is_redundant(),
        }
    }

    /// Whether the volume has [`INCOMPAT_REDUNDANCY`].
    #[must_use]
    pub fn is_redundant(&self) -> bool {
        self.0.incompat.get() & INCOMPAT_REDUNDANCY != 0
    }

    /// Whether the volume has the mark [`INCOMPAT_CLOSED`].
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.0.incompat.get() & INCOMPAT_CLOSED != 0
    }

    /// The blocks of the mirror ring, if the volume has redundancy.
    #[must_use]
    pub fn mirror_ring(&self) -> Option<Extent> {
        self.is_redundant().then(|| Extent::new(BlockNo(self.0.mirror_ring.get()), RING_BLOCKS))
    }

    /// The addresses of all roots: the first ring, then the mirror ring if there is one.
    pub fn root_blknos(&self) -> impl Iterator<Item = BlockNo> + use<> {
        let rings = [Some(ROOT_BLKNO), self.mirror_ring().map(|ring| ring.start())];
        rings.into_iter().flatten().flat_map(|ring| (0..RING_BLOCKS).map(move |at| ring.plus(at)))
    }

    /// The block at the same position of the other ring. `None` if `blkno` is in neither ring, or
    /// there is only one.
    #[must_use]
    pub fn other_root_copy(&self, blkno: BlockNo) -> Option<BlockNo> {
        let (first, mirror) = (Extent::new(ROOT_BLKNO, RING_BLOCKS), self.mirror_ring()?);
        let (from, to) = if first.contains(blkno) { (first, mirror) } else { (mirror, first) };
        from.contains(blkno).then(|| to.start().plus(blkno.0 - from.start().0))
    }

    /// Size in blocks, according to the settings in effect.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.1.blocks
    }

    /// The endpoint of this slot's voter, if the slot is configured.
    #[must_use]
    pub fn voter(&self, slot: u8) -> Option<Endpoint> {
        self.0.voters.get(usize::from(slot))?.endpoint()
    }

    /// Whether the volume has [`INCOMPAT_QUOTAS`].
    #[must_use]
    pub fn has_quotas(&self) -> bool {
        self.has_feature(INCOMPAT_QUOTAS)
    }

    /// Whether [`INCOMPAT_METADATA_QUOTAS`] is in effect.
    #[must_use]
    pub fn has_metadata_quotas(&self) -> bool {
        self.has_quotas() && self.has_feature(INCOMPAT_METADATA_QUOTAS)
    }

    /// Whether files can share blocks.
    #[must_use]
    pub fn has_clones(&self) -> bool {
        self.has_feature(super::features::INCOMPAT_CLONES) || self.has_snapshots()
    }

    /// Whether the volume can have snapshots.
    #[must_use]
    pub fn has_snapshots(&self) -> bool {
        self.has_feature(super::features::INCOMPAT_SNAPSHOTS)
    }

    /// Whether snapshots can have holds.
    #[must_use]
    pub fn has_snapshot_holds(&self) -> bool {
        self.has_feature(super::features::INCOMPAT_SNAPSHOT_HOLDS)
    }

    /// Whether new files get checksums.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        self.has_feature(super::features::INCOMPAT_CHECKSUMS)
    }

    /// Whether the volume can hold journals.
    #[must_use]
    pub fn has_journals(&self) -> bool {
        self.has_feature(INCOMPAT_JOURNALS)
    }

    /// Whether overwrites are marked, and so keep checksums.
    #[must_use]
    pub fn has_marks(&self) -> bool {
        self.has_checksums() && self.has_feature(INCOMPAT_OVERWRITE_CHECKSUMS)
    }

    /// Whether the volume lacks some of [`INCOMPAT_REQUIRED`]. It can then be read, checked and
    /// repaired, but not served.
    #[must_use]
    pub fn needs_conversion(&self) -> bool {
        INCOMPAT_REQUIRED & !self.1.features != 0
    }

    /// Whether the volume may be written by this code.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.0.ro_compat.get() & !RO_COMPAT_KNOWN == 0
    }

    /// The volume's label; empty if none was set.
    #[must_use]
    pub fn label(&self) -> &str {
        let label = &self.0.label;
        let bytes = label.iter().position(|byte| *byte == 0).unwrap_or(label.len());
        core::str::from_utf8(&label[..bytes]).expect("verified")
    }

    /// A hash that is keyed by the volume. Computing it requires read access to the volume.
    #[must_use]
    pub fn digest(&self, purpose: &[u8], what: &[u8]) -> [u8; 16] {
        let mut hash = Blake2s256::new();
        hash.update(purpose);
        hash.update(self.fsid().to_le_bytes());
        hash.update(self.fields().cluster_key);
        hash.update(what);
        let digest = hash.finalize();
        core::array::from_fn(|at| digest[at])
    }
}

impl SuperBlock {
    fn check(&self) -> Result<(), Corruption> {
        let zeroes = |bytes: &[u8]| bytes.iter().all(|byte| *byte == 0);
        let has_switches = self.incompat.get() & INCOMPAT_SETTINGS != 0;
        if (self.switches.get() != 0 && !has_switches) || !zeroes(&self.reserved_end) {
            return Err(Corruption::Reserved);
        }
        let blocks = self.blocks.get();
        let label_bytes = self.label.iter().position(|byte| *byte == 0).unwrap_or(64);
        if !(BLOCKS_MIN..=BLOCKS_MAX).contains(&blocks)
            || self.crc_seed.get() == 0
            || !self.limits.is_sane()
            || core::str::from_utf8(&self.label[..label_bytes]).is_err()
            || !zeroes(&self.label[label_bytes..])
            || self.voters.iter().all(|slot| slot.endpoint().is_none())
        {
            return Err(Corruption::Value);
        }
        let ring = Extent::new(BlockNo(self.mirror_ring.get()), RING_BLOCKS);
        match self.incompat.get() & INCOMPAT_REDUNDANCY {
            0 if ring.start().0 != 0 => return Err(Corruption::Reserved),
            0 => {}
            _ if ring.start().0 < blocks && ring.is_inside(blocks) => {}
            _ => return Err(Corruption::Bounds),
        }
        self.voters.iter().try_for_each(VoterSlot::check)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::{
        CLIENTS_MAX, Changes, ClusterLimits, Identity, LEASE_MS_MAX, LEASE_MS_MIN, Super,
        SuperBlock, SuperError, Unverified, recovery_ms_min,
    };
    use crate::crc32c::crc32c;
    use crate::error::Corruption;
    use crate::format::layout::{SUPER_BLKNO, spare_blkno};
    use core::net::Ipv4Addr;
    use outrider_hal::{Block, BlockNo, Endpoint};
    use zerocopy::FromBytes;

    pub(crate) const BLOCKS: u64 = 1 << 20;

    pub(crate) fn identity() -> Identity {
        let mut label = [0; 64];
        label[..4].copy_from_slice(b"test");
        let addr = Ipv4Addr::LOCALHOST.to_ipv6_mapped();
        let mut voters = [None; 7];
        voters[2] = Some(Endpoint { addr, port: 12345 });
        Identity {
            fsid: 0x0123_4567_89ab_cdef,
            uuid: *b"0123456789abcdef",
            label,
            blocks: BLOCKS,
            crc_seed: 0xdead_beef,
            name_key: [7; 16],
            cluster_key: [9; 32],
            voters,
            limits: ClusterLimits::standard(),
        }
    }

    fn sealed() -> Block {
        let mut block = Block::ZERO;
        Super::new(&identity()).unwrap().seal(&mut block, SUPER_BLKNO);
        block
    }

    fn verify(block: &Block) -> Result<Super, SuperError> {
        Unverified::new(block).verify(SUPER_BLKNO, BLOCKS)
    }

    /// Changes a field and recomputes the checksum, as malicious or buggy code would.
    fn altered(change: impl FnOnce(&mut SuperBlock)) -> Result<Super, SuperError> {
        let mut block = sealed();
        let fields = SuperBlock::mut_from_bytes(&mut block.0).unwrap();
        change(fields);
        let crc = crc32c(&block.0[4..]);
        block.0[..4].copy_from_slice(&crc.to_le_bytes());
        verify(&block)
    }

    /// Hosts of different releases compare these. The value was computed with `blake2` 0.10.
    #[test]
    fn digest_has_a_fixed_value() {
        let digest = Super::new(&identity()).unwrap().digest(b"purpose", b"what");
        assert_eq!(u128::from_be_bytes(digest), 0x3cd116a5201370ba968a45d3341548ca);
    }

    #[test]
    fn sealed_super_block_verifies() {
        let read = verify(&sealed()).unwrap();
        assert_eq!(read.fsid(), identity().fsid);
        assert_eq!(read.label(), "test");
        assert_eq!(read.voter(2).unwrap().port, 12345);
        assert_eq!(read.voter(0), None);
        assert_eq!(read.voter(200), None);
        assert!(read.is_writable());
        let mut spare = Block::ZERO;
        read.seal(&mut spare, spare_blkno(BLOCKS));
        let spare_read = Unverified::new(&spare).verify(spare_blkno(BLOCKS), BLOCKS).unwrap();
        assert_eq!(spare_read.volume(), read.volume());
    }

    #[test]
    fn flipped_bit_is_detected() {
        for bit in 0..4096 * 8 {
            let mut block = sealed();
            block.0[bit / 8] ^= 1 << (bit % 8);
            let error = verify(&block).unwrap_err();
            let in_signature = (32..48).contains(&(bit / 8));
            let expected = match in_signature {
                true => SuperError::NoVolume,
                false => SuperError::Corrupt(Corruption::Checksum),
            };
            assert_eq!(error, expected, "bit {bit}");
        }
    }

    #[test]
    fn invalid_fields_are_rejected() {
        let corrupt = |what| Err(SuperError::Corrupt(what));
        assert_eq!(verify(&Block::ZERO), Err(SuperError::NoVolume));
        assert_eq!(altered(|s| s.incompat = 2.into()), Err(SuperError::UnknownFeatures(2)));
        assert!(altered(|s| s.compat = 2.into()).unwrap().is_writable());
        assert!(!altered(|s| s.ro_compat = 2.into()).unwrap().is_writable());
        assert_eq!(altered(|s| s.reserved_end[9] = 1), corrupt(Corruption::Reserved));
        assert_eq!(altered(|s| s.blocks = 9.into()), corrupt(Corruption::Value));
        assert_eq!(altered(|s| s.crc_seed = 0.into()), corrupt(Corruption::Value));
        assert_eq!(altered(|s| s.label[63] = 1), corrupt(Corruption::Value));
        for clients in [0, CLIENTS_MAX + 1] {
            let wrong = altered(|s| s.limits.clients = clients.into());
            assert_eq!(wrong, corrupt(Corruption::Value));
        }
        assert_eq!(altered(|s| s.voters[2].port = 0.into()), corrupt(Corruption::Value));
        assert_eq!(altered(|s| s.voters[2].addr[0] = 0xff), corrupt(Corruption::Value));
        assert_eq!(altered(|s| s.voters[1].reserved[0] = 1), corrupt(Corruption::Reserved));
        let (volume, device) = (BLOCKS + 1, BLOCKS);
        let truncated = Err(SuperError::Truncated { volume, device });
        assert_eq!(altered(|s| s.blocks = volume.into()), truncated);
        let mut misplaced = Block::ZERO;
        verify(&sealed()).unwrap().seal(&mut misplaced, SUPER_BLKNO.plus(1));
        assert_eq!(verify(&misplaced), corrupt(Corruption::Misdirected));
    }

    #[test]
    fn mirror_ring_goes_with_the_feature() {
        let corrupt = |what| Err(SuperError::Corrupt(what));
        let new = verify(&sealed()).unwrap();
        let ring = new.mirror_ring().unwrap();
        assert_eq!((ring.end(), new.root_blknos().count()), (spare_blkno(BLOCKS), 128));
        assert_eq!(new.other_root_copy(BlockNo(127)), Some(ring.last()));
        assert_eq!(new.other_root_copy(ring.start()), Some(BlockNo(64)));
        assert_eq!(new.other_root_copy(BlockNo(128)), None);
        let plain = new.without_redundancy();
        assert_eq!((plain.mirror_ring(), plain.root_blknos().count()), (None, 64));
        assert_eq!(plain.other_root_copy(BlockNo(64)), None);
        assert_eq!(plain.with_redundancy(ring.start()), Ok(new));
        for start in [0, 255, BLOCKS - 64, u64::MAX] {
            assert_eq!(plain.with_redundancy(BlockNo(start)), Err(Corruption::Bounds));
            assert_eq!(altered(|s| s.mirror_ring = start.into()), corrupt(Corruption::Bounds));
        }
        assert_eq!(altered(|s| s.incompat = 1.into()), corrupt(Corruption::Reserved));
    }

    /// Whether these timeouts are accepted. Asserts that creation, reconfiguration and verification
    /// agree.
    fn is_usable(lease_ms: u32, recovery_ms: u32, io_lifetime_ms: u32) -> bool {
        let mut new = identity();
        let limits = &mut new.limits;
        limits.lease_ms = lease_ms.into();
        limits.recovery_ms = recovery_ms.into();
        limits.io_lifetime_ms = io_lifetime_ms.into();
        let made = Super::new(&new).map(drop);
        let changes = Changes {
            lease_ms: Some(lease_ms),
            recovery_ms: Some(recovery_ms),
            io_lifetime_ms: Some(io_lifetime_ms),
            ..Changes::default()
        };
        let before = verify(&sealed()).unwrap();
        assert_eq!(before.changed(&changes, [1; 32]).map(drop), made);
        let read = altered(|s| s.limits = new.limits).map(drop);
        let times = SuperError::Times { lease_ms, recovery_ms, io_lifetime_ms };
        match made {
            Ok(()) => assert_eq!(read, Ok(())),
            Err(what) => assert_eq!((what, read), (Corruption::Value, Err(times))),
        }
        made.is_ok()
    }

    #[test]
    fn inconsistent_timeouts_are_rejected_everywhere() {
        for lease_ms in [LEASE_MS_MIN, 101, 1000, 40_000, LEASE_MS_MAX] {
            let least = recovery_ms_min(lease_ms);
            assert!(is_usable(lease_ms, least, 1));
            assert!(is_usable(lease_ms, u32::MAX, u32::MAX));
            for recovery_ms in [0, 1, lease_ms, least - 1] {
                assert!(!is_usable(lease_ms, recovery_ms, 60_000), "{lease_ms} {recovery_ms}");
            }
            assert!(!is_usable(lease_ms, least, 0));
        }
        for lease_ms in [0, LEASE_MS_MIN - 1, LEASE_MS_MAX + 1, u32::MAX / 2, u32::MAX] {
            assert!(!is_usable(lease_ms, u32::MAX, 60_000), "{lease_ms}");
        }
    }

    #[test]
    fn generation_overflow_is_rejected() {
        let mut block = Block::ZERO;
        let mut last = Super::new(&identity()).unwrap();
        last.0.header.seq = u64::MAX.into();
        last.seal(&mut block, SUPER_BLKNO);
        let last = verify(&block).unwrap();
        assert_eq!(last.changed(&Changes::default(), [1; 32]), Err(Corruption::Value));
    }
}
