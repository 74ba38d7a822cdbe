//! The requests of a replica, and the answers of its source. Each is the body of one frame, and
//! begins with a byte for its kind. `docs/internals/format/replicas.md` has the bytes.
//!
//! # Invariants
//!
//! * A parsed message has been verified, except for what depends on its request or on the volume.
//! * The form of `List` and of a refusal is the same in every version.

use super::annex::SourceAdmin;
use super::error::Error;
use super::report::Report;
use crate::read::device::REQUEST_BLOCKS;
use outrider_core::format::bad_data::{BadRange, BadRangeRecord, ENTRIES_MAX};
use outrider_core::format::extent::Extent;
use outrider_core::format::incident::IncidentList;
use outrider_core::format::layout::{BLOCKS_MAX, SUPER_BLKNO};
use outrider_core::format::replica::{CountersRecord, is_replica_name};
use outrider_core::format::root::Root;
use outrider_core::format::snapshots::{
    Era, SNAPSHOTS_MAX, Snapshot, SnapshotRecord, SnapshotState,
};
use outrider_core::format::super_block::{Super, Unverified};
use outrider_core::format::{Block, BlockNo};
use outrider_core::mutant;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// The version of the protocol.
pub(super) const VERSION: u32 = 3;
/// That of the release before, which lacks `Report`, `Suspect` and `Incidents`.
pub(super) const PREVIOUS_VERSION: u32 = 2;
/// That release names this one in its first request.
pub(super) const FIRST_NAMED_VERSION: u32 = 1;

const LIST: u8 = 1;
const CREATE: u8 = 2;
const DELETE: u8 = 3;
const COMPARE: u8 = 4;
const CONFIRM: u8 = 5;
const MISS_BASE: u8 = 6;
const ADMIN: u8 = 7;
const REPORT: u8 = 8;
const SUSPECT: u8 = 9;
const INCIDENTS: u8 = 10;
const REFUSED: u8 = 128;
const LISTING: u8 = 129;
const DONE: u8 = 130;
const BLOCKS: u8 = 131;
const ADMIN_BLOCK: u8 = 132;
const INCIDENT_LIST: u8 = 133;

/// The longest reason of a refusal that is sent or shown.
const REASON_BYTES_MAX: usize = 2048;
/// The part of a super block that has all its fields.
const SUPER_BYTES: usize = 512;

const INVALID: Error = Error::Malformed("a message is invalid");

/// What the replica has in some blocks.
pub(super) type Digest = [u8; 16];
/// The digest of blocks that are all zero, as on a new replica. It spares both sides the hash.
pub(super) const ZEROS: Digest = [0; 16];
/// The digest that no blocks have.
pub(super) const UNKNOWN: Digest = [0xff; 16];

pub(super) fn is_zero(blocks: &[Block]) -> bool {
    blocks.iter().all(|block| block.0 == Block::ZERO.0)
}

/// The digest of blocks. They are hashed in `scratch`, because one long input is much faster.
pub(super) fn digest(blocks: &[Block], scratch: &mut Vec<u8>) -> Digest {
    let mut digest = ZEROS;
    if !is_zero(blocks) {
        scratch.clear();
        for block in blocks {
            scratch.extend_from_slice(&block.0);
        }
        digest.copy_from_slice(&blake3::hash(scratch).as_bytes()[..size_of::<Digest>()]);
    }
    digest
}

/// Consecutive blocks to compare.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(super) struct Piece {
    start: U64,
    blocks: U16,
    pub(super) digest: Digest,
}

impl Piece {
    pub(super) fn new(extent: Extent, digest: Digest) -> Piece {
        Piece { start: extent.start().0.into(), blocks: (extent.len() as u16).into(), digest }
    }

    pub(super) fn extent(&self) -> Extent {
        Extent::new(BlockNo(self.start.get()), self.blocks.get().into())
    }
}

#[derive(Debug)]
pub(super) enum Request<'a> {
    /// Asks for the [`Listing`].
    List { version: u32, nonce: [u8; 16] },
    /// Creates the replica's snapshot with this token.
    Create(u64),
    /// Deletes the replica's snapshot of this era.
    Delete(Era),
    /// Asks for those of at most [`REQUEST_BLOCKS`] blocks that have other digests.
    Compare(&'a [Piece]),
    /// Says that the replica durably has its snapshot of this era.
    Confirm(Era),
    /// Says that an update has failed because the source lacks the replica's base.
    MissBase,
    /// Asks for the source's schedule and its list of bad data.
    Admin,
    /// Tells the replica's state.
    Report(Report),
    /// Asks the source to read these blocks of its snapshot of this era, and to list the bad ones.
    Suspect(Era, Vec<BadRange>),
    /// Asks for the source's incidents.
    Incidents,
}

impl<'a> Request<'a> {
    pub(super) fn emit(&self, body: &mut Vec<u8>) {
        match self {
            Request::List { version, nonce } => {
                body.extend([&[LIST][..], &version.to_le_bytes(), nonce].concat());
            }
            Request::Create(token) => body.extend([&[CREATE][..], &token.to_le_bytes()].concat()),
            Request::Delete(era) => body.extend([&[DELETE][..], &era.0.to_le_bytes()].concat()),
            Request::Confirm(era) => body.extend([&[CONFIRM][..], &era.0.to_le_bytes()].concat()),
            Request::MissBase => body.push(MISS_BASE),
            Request::Admin => body.push(ADMIN),
            Request::Incidents => body.push(INCIDENTS),
            Request::Report(report) => {
                body.push(REPORT);
                report.emit(body);
            }
            Request::Suspect(era, ranges) => {
                body.extend([&[SUSPECT][..], &era.0.to_le_bytes()].concat());
                for range in ranges {
                    body.extend(range.emit().as_bytes());
                }
            }
            Request::Compare(pieces) => body.extend([&[COMPARE], pieces.as_bytes()].concat()),
        }
    }

    pub(super) fn parse(body: &'a [u8]) -> Result<Request<'a>, Error> {
        let parsed = match body.split_first().ok_or(INVALID)? {
            (&LIST, rest) => U32::read_from_prefix(rest).ok().and_then(|(version, nonce)| {
                Some(Request::List { version: version.get(), nonce: nonce.try_into().ok()? })
            }),
            (&CREATE, rest) => {
                U64::read_from_bytes(rest).ok().map(|token| Request::Create(token.get()))
            }
            (&DELETE, rest) => {
                U32::read_from_bytes(rest).ok().map(|era| Request::Delete(Era(era.get())))
            }
            (&CONFIRM, rest) => {
                U32::read_from_bytes(rest).ok().map(|era| Request::Confirm(Era(era.get())))
            }
            (&MISS_BASE, []) => Some(Request::MissBase),
            (&ADMIN, []) => Some(Request::Admin),
            (&INCIDENTS, []) => Some(Request::Incidents),
            (&REPORT, rest) => Report::parse(rest).map(Request::Report),
            (&SUSPECT, rest) => parse_suspects(rest),
            (&COMPARE, rest) => <[Piece]>::ref_from_bytes(rest).ok().and_then(|pieces| {
                let lengths = || pieces.iter().map(|piece| piece.extent().len());
                let fits =
                    lengths().all(|length| length > 0) && lengths().sum::<u64>() <= REQUEST_BLOCKS;
                fits.then_some(Request::Compare(pieces))
            }),
            _ => None,
        };
        parsed.ok_or(INVALID)
    }
}

fn parse_suspects(bytes: &[u8]) -> Option<Request<'static>> {
    let (era, rest) = U32::read_from_prefix(bytes).ok()?;
    let records = <[BadRangeRecord]>::ref_from_bytes(rest).ok()?;
    let ranges =
        records.iter().map(|record| BadRange::parse(record).ok()).collect::<Option<_>>()?;
    (records.len() <= ENTRIES_MAX).then_some(Request::Suspect(Era(era.get()), ranges))
}

/// What a source has at one instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listing {
    /// Its super block with the size and features in effect, and without the cluster key.
    pub(super) volume: Super,
    /// A hash of the volume's cluster key.
    pub(super) key: [u8; 16],
    /// A hash of the key on the served device. A replica has its own.
    pub(super) device_key: [u8; 16],
    pub(super) counters: CountersRecord,
    /// The source is a replica itself, so it neither creates nor deletes snapshots.
    pub(super) is_replica: bool,
    /// No higher numbers than `counters` were used.
    pub(super) is_final: bool,
    /// The name that the source has for the replica.
    pub(super) name: String,
    /// The snapshots that are ready, oldest first.
    pub(super) snapshots: Vec<Snapshot>,
}

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct ListingHeader {
    volume: [u8; SUPER_BYTES],
    key: [u8; 16],
    device_key: [u8; 16],
    counters: CountersRecord,
    is_replica: u8,
    is_final: u8,
    name_bytes: u8,
}

/// What a listing shows of a cluster key.
pub(super) fn key_hash(volume: &Super) -> [u8; 16] {
    volume.digest(b"outrider source of a replica", &[])
}

/// Whether two records are of one snapshot, wherever a repair has put its manifest.
pub(super) fn has_same_origin(a: &Snapshot, b: &Snapshot) -> bool {
    let origin = |Snapshot { era, spec, .. }: &Snapshot| (*era, spec.token, spec.time_s, spec.name);
    origin(a) == origin(b)
}

/// Parses the records of ready snapshots, which ascend by era.
pub(super) fn parse_snapshots(records: &[SnapshotRecord]) -> Option<Vec<Snapshot>> {
    let mut all = Vec::new();
    for record in records {
        all.push(Snapshot::parse(record).ok()?);
    }

    let is_ready = |snapshot: &Snapshot| {
        snapshot.state == SnapshotState::Ready && snapshot.manifest.height > 0
    };
    let ascends = |older: &Snapshot, newer: &Snapshot| {
        older.era < newer.era && older.end_ino() <= newer.first_ino
    };
    let is_valid =
        all.len() <= SNAPSHOTS_MAX && all.iter().all(is_ready) && all.is_sorted_by(ascends);
    is_valid.then_some(all)
}

impl Listing {
    /// The listing of a volume with this root, which has these snapshots.
    #[must_use]
    pub fn of_volume(volume: &Super, root: &Root, mut snapshots: Vec<Snapshot>) -> Listing {
        snapshots.retain(|snapshot| snapshot.state == SnapshotState::Ready);

        let fields = root.fields();
        let counters = CountersRecord {
            round: root.term().round().into(),
            commit: root.commit().0.into(),
            next_client: fields.next_client,
            next_ino: fields.next_ino,
            next_seq: fields.next_seq,
            next_run: fields.next_run,
            next_job: fields.next_job,
            next_view_ino: fields.next_view_ino,
            era: u64::from(fields.era.get()).into(),
        };
        Listing {
            volume: volume.with_key([0; 32]),
            key: key_hash(volume),
            device_key: key_hash(volume),
            counters,
            is_replica: false,
            is_final: false,
            name: String::new(),
            snapshots,
        }
    }

    /// The source's super block, without the cluster key.
    #[must_use]
    pub fn volume(&self) -> &Super {
        &self.volume
    }

    /// The snapshots that are ready, oldest first.
    #[must_use]
    pub fn snapshots(&self) -> &[Snapshot] {
        &self.snapshots
    }

    /// Whether the source is a replica or a demoted volume, and so not in use.
    #[must_use]
    pub fn is_passive(&self) -> bool {
        self.is_replica
    }

    /// Whether this is the listing of the volume or replica with that very super block.
    #[must_use]
    pub fn is_of(&self, volume: &Super) -> bool {
        self.device_key == key_hash(volume)
    }

    /// The source's record of a snapshot, if it still has the same blocks.
    pub(super) fn find(&self, snapshot: &Snapshot) -> Option<Snapshot> {
        let found = self.snapshots.iter().copied().find(|own| has_same_origin(own, snapshot));
        mutant!(ReplicaIgnoresMovedManifest => return found.map(|_| *snapshot));
        found.filter(|own| own.manifest == snapshot.manifest)
    }

    /// The source's records of those of these snapshots that it still has.
    pub(super) fn remaining(&self, snapshots: &[Snapshot]) -> Vec<Snapshot> {
        snapshots.iter().filter_map(|snapshot| self.find(snapshot)).collect()
    }

    /// The snapshots that the source keeps under the replica's name.
    pub(super) fn named(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().filter(|own| !self.is_replica && own.spec.is_of_replica(&self.name))
    }

    fn emit(&self, body: &mut Vec<u8>) {
        let mut block = Block::ZERO;
        self.volume.seal(&mut block, SUPER_BLKNO);
        let header = ListingHeader {
            volume: *block.0.first_chunk().expect("a block is longer"),
            key: self.key,
            device_key: self.device_key,
            counters: self.counters,
            is_replica: self.is_replica.into(),
            is_final: self.is_final.into(),
            name_bytes: self.name.len() as u8,
        };

        body.extend([&[LISTING], header.as_bytes(), self.name.as_bytes()].concat());
        for snapshot in &self.snapshots {
            body.extend(snapshot.emit().as_bytes());
        }
    }

    fn parse(bytes: &[u8]) -> Result<Listing, Error> {
        let (header, rest) = ListingHeader::ref_from_prefix(bytes).map_err(|_| INVALID)?;
        let (name, records) = rest.split_at_checked(header.name_bytes.into()).ok_or(INVALID)?;
        let name = str::from_utf8(name).ok().filter(|name| is_replica_name(name)).ok_or(INVALID)?;

        let mut block = Block::ZERO;
        block.0[..SUPER_BYTES].copy_from_slice(&header.volume);
        let volume = Unverified::new(&block).verify(SUPER_BLKNO, BLOCKS_MAX);
        let volume = volume.map_err(crate::Error::Super)?;
        if !volume.is_writable() {
            return Err(crate::Error::ReadOnly.into());
        }

        let records = <[SnapshotRecord]>::ref_from_bytes(records).map_err(|_| INVALID)?;
        Ok(Listing {
            volume,
            key: header.key,
            device_key: header.device_key,
            counters: header.counters,
            is_replica: header.is_replica != 0,
            is_final: header.is_final != 0,
            name: name.to_owned(),
            snapshots: parse_snapshots(records).ok_or(INVALID)?,
        })
    }
}

#[derive(Debug)]
pub(super) enum Answer<'a> {
    Refused(String),
    Listing(Box<Listing>),
    Done,
    /// For each piece, a byte that is 0 if it has the digest. Otherwise it is 1, and is followed by
    /// one byte for each block, 1 if it is unreadable, and by the blocks.
    Blocks(&'a [u8]),
    Admin(Box<SourceAdmin>),
    Incidents(Box<IncidentList>),
}

impl<'a> Answer<'a> {
    pub(super) fn emit(&self, body: &mut Vec<u8>) {
        match self {
            Answer::Refused(why) => {
                body.push(REFUSED);
                body.extend(why[..why.floor_char_boundary(REASON_BYTES_MAX)].bytes());
            }
            Answer::Listing(listing) => listing.emit(body),
            Answer::Done => body.push(DONE),
            Answer::Admin(admin) => {
                body.push(ADMIN_BLOCK);
                admin.emit(body);
            }
            Answer::Incidents(list) => body.extend([&[INCIDENT_LIST], list.as_bytes()].concat()),
            Answer::Blocks(bytes) => {
                body.push(BLOCKS);
                body.extend_from_slice(bytes);
            }
        }
    }

    pub(super) fn parse(body: &'a [u8]) -> Result<Answer<'a>, Error> {
        match body.split_first().ok_or(INVALID)? {
            (&REFUSED, why) if why.len() <= REASON_BYTES_MAX => {
                Ok(Answer::Refused(String::from_utf8_lossy(why).into_owned()))
            }
            (&LISTING, rest) => Ok(Answer::Listing(Box::new(Listing::parse(rest)?))),
            (&DONE, []) => Ok(Answer::Done),
            (&ADMIN_BLOCK, rest) => {
                Ok(Answer::Admin(Box::new(SourceAdmin::parse(rest).ok_or(INVALID)?)))
            }
            (&INCIDENT_LIST, rest) => {
                let list = IncidentList::read_from_bytes(rest).map_err(|_| INVALID)?;
                Ok(Answer::Incidents(Box::new(list)))
            }
            (&BLOCKS, rest) => Ok(Answer::Blocks(rest)),
            _ => Err(INVALID),
        }
    }
}

/// Appends the part of an answer for a piece that differs. `unreadable` has indexes of its blocks.
pub(super) fn emit_difference(bytes: &mut Vec<u8>, blocks: &[Block], unreadable: &[usize]) {
    bytes.push(1);
    bytes.extend((0..blocks.len()).map(|at| u8::from(unreadable.contains(&at))));
    for block in blocks {
        bytes.extend_from_slice(&block.0);
    }
}

/// Takes the part of an answer for one piece. If that differs, fills `blocks`, and returns the
/// indexes of the unreadable ones.
pub(super) fn take_piece(
    bytes: &mut &[u8],
    blocks: &mut [Block],
) -> Result<Option<Vec<usize>>, Error> {
    match bytes.split_off_first() {
        Some(0) => return Ok(None),
        Some(1) => {}
        Some(_) | None => return Err(INVALID),
    }

    let marks = bytes.split_off(..blocks.len()).ok_or(INVALID)?;
    for block in blocks {
        block.0.copy_from_slice(bytes.split_off(..size_of::<Block>()).ok_or(INVALID)?);
    }
    Ok(Some((0..marks.len()).filter(|at| marks[*at] != 0).collect()))
}
