//! Snapshots: their eras, their records, and the inode numbers under which mounts show them.
//!
//! | tree | key | value |
//! |---|---|---|
//! | snapshots | [`SnapshotKey`] | [`SnapshotRecord`] |
//! | a snapshot's manifest, and working | as in the manifest | as in the manifest |
//!
//! # Invariants
//!
//! * Creating a snapshot raises the root's era by 1, and the snapshot has that era. The root's
//!   *horizon* is the era of the newest snapshot that is not being deleted, or 0.
//! * No snapshot up to the *birth* of some blocks maps them, and none after their *death*.
//! * The inode numbers of a [view](View) are never reused.

mod schedule;
mod table;
mod view;

pub use schedule::ScheduleRecord;
pub use table::SnapshotTable;
pub use view::{DIRECTORY_NAME, FIRST_VIEW_INO, InoKind, LIVE_INOS, VIEW_INOS_END, View};

use super::btree::{HEIGHT_MAX, TreeRoot};
use super::wire::message::RUNS_MAX;
use super::{Ino, RunId, Seq};
use crate::error::Corruption;
use crate::record;
use core::fmt;
use zerocopy::FromBytes;
use zerocopy::big_endian::U32 as BigU32;
use zerocopy::little_endian::{I64, U32, U64};

/// The most snapshots of a volume, including those that are being deleted.
pub const SNAPSHOTS_MAX: usize = 256;
/// The most views of a snapshot, including that of the root directory.
pub const VIEWS_MAX: usize = 32;
/// The longest name of a snapshot, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// The inode numbers of a view begin and end at multiples of this, as lock groups do.
pub const VIEW_ALIGNMENT: u64 = 1024;
/// The end of a hold that lasts until it is released.
pub const HOLD_FOREVER_S: u32 = u32::MAX;
/// The start of the names of the snapshots that a schedule creates, and lets expire.
pub const SCHEDULED_PREFIX: &str = "auto-";
/// The start of the names of the snapshots that the Kubernetes driver creates, and soon deletes.
pub const TEMPORARY_PREFIX: &str = "csi-";

const PRIVATE: u8 = 1;

record! {
    /// The key of a snapshot.
    pub struct SnapshotKey [4] {
        /// Its era.
        era: BigU32,
    }

    /// What the creator of a snapshot specifies.
    pub struct SnapshotSpecRecord [344] {
        /// Identifies the request that has created it.
        token: U64,
        /// The creator's time, in seconds since 1970.
        time_s: I64,
        /// Bit 0, PRIVATE: only the administrator may read it.
        flags: u8,
        /// Zero.
        reserved: [u8; 3],
        /// With the feature `snapshot-holds`: the end of its hold in seconds since 1970; 2^32 - 1
        /// for no end. Without a hold, 0.
        hold_until_s: U32,
        /// The name, followed by zeros.
        name: [u8; NAME_BYTES_MAX],
        /// The distinct directories that it has views of, followed by zeros. The first is 1.
        views: [U64; VIEWS_MAX],
    }

    /// A snapshot.
    pub struct SnapshotRecord [424] {
        /// Its era, from 1.
        era: U32,
        /// A [`SnapshotState`]: 1 creating, 2 ready, 3 closing, 4 deleting.
        state: u8,
        /// Zero.
        reserved: [u8; 3],
        /// The copy of the manifest. Empty while it is creating, and once its removal has begun.
        manifest: TreeRoot,
        /// It lists no run whose order is 8 times this, or more.
        next_seq: U64,
        /// It lists no run with this ID or a higher one.
        next_run: U64,
        /// It has all changes with this sequence number or a lower one.
        seq_stable: U64,
        /// The first inode number of its first view; a multiple of 1024.
        first_ino: U64,
        /// The inode numbers of each view; a multiple of 1024.
        view_inos: U64,
        /// The blocks of its runs.
        run_blocks: U64,
        /// What its creator has specified.
        spec: SnapshotSpecRecord,
    }
}

/// The number of a snapshot or an eviction, and of the time from then until the next. 24 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Era(pub u32);

impl Era {
    /// No snapshot reaches this era, so none holds blocks with this birth.
    pub const NEVER: Era = Era((1 << 24) - 1);

    /// Decodes three little-endian bytes.
    #[must_use]
    pub const fn from_bytes([low, middle, high]: [u8; 3]) -> Era {
        Era(u32::from_le_bytes([low, middle, high, 0]))
    }

    /// Encodes it as three little-endian bytes.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 3] {
        let [low, middle, high, _] = self.0.to_le_bytes();
        [low, middle, high]
    }

    /// The key of the snapshot with this era.
    #[must_use]
    pub fn key(self) -> SnapshotKey {
        SnapshotKey { era: self.0.into() }
    }
}

impl fmt::Display for Era {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The state of a snapshot. It only advances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum SnapshotState {
    /// Its manifest is being copied.
    Creating = 1,
    /// Mounts show it.
    Ready = 2,
    /// Mounts stop using it.
    Closing = 3,
    /// It holds no blocks any more, and those that it held are being freed.
    Deleting = 4,
}

impl SnapshotState {
    fn parse(number: u8) -> Result<SnapshotState, Corruption> {
        use SnapshotState::{Closing, Creating, Deleting, Ready};
        let mut all = [Creating, Ready, Closing, Deleting].into_iter();
        all.find(|state| *state as u8 == number).ok_or(Corruption::Value)
    }
}

/// The name of a snapshot: UTF-8 without a slash, a control character or two dots in a row, and not
/// a single dot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SnapshotName([u8; NAME_BYTES_MAX]);

impl SnapshotName {
    /// `None` if the name is invalid, empty or longer than [`NAME_BYTES_MAX`].
    #[must_use]
    pub fn new(name: &str) -> Option<SnapshotName> {
        let mut bytes = [0; NAME_BYTES_MAX];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        let is_bad = |it: char| it == '/' || it.is_control();
        let is_valid = !matches!(name, "" | ".") && !name.contains("..") && !name.contains(is_bad);
        is_valid.then_some(SnapshotName(bytes))
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        core::str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }

    /// Whether it is [`TEMPORARY_PREFIX`] and 32 hexadecimal digits, in lower case.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        let is_digit = |it: u8| matches!(it, b'0'..=b'9' | b'a'..=b'f');
        let digits = self.as_str().strip_prefix(TEMPORARY_PREFIX);
        digits.is_some_and(|it| it.len() == 32 && it.bytes().all(is_digit))
    }
}

impl fmt::Debug for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// What the creator of a snapshot specifies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotSpec {
    /// The name.
    pub name: SnapshotName,
    /// Identifies the request, so that it can be repeated.
    pub token: u64,
    /// The creator's time, in seconds since 1970.
    pub time_s: i64,
    /// Only the administrator may read it.
    pub is_private: bool,
    /// The end of its hold, in seconds since 1970; 0 without one.
    pub hold_until_s: u32,
    views: [Ino; VIEWS_MAX],
}

impl SnapshotSpec {
    /// A public snapshot with a view of the root directory.
    #[must_use]
    pub fn new(name: SnapshotName, token: u64, time_s: i64) -> SnapshotSpec {
        let views = core::array::from_fn(|at| Ino(u64::from(at == 0)));
        SnapshotSpec { name, token, time_s, is_private: false, hold_until_s: 0, views }
    }

    /// The same with a view of this live directory too. `None` if that is not possible.
    #[must_use]
    pub fn with_view(mut self, dir: Ino) -> Option<SnapshotSpec> {
        *self.views.iter_mut().find(|it| [dir, Ino(0)].contains(it))? = dir;
        (1..LIVE_INOS).contains(&dir.0).then_some(self)
    }

    /// The directories that it has views of.
    #[must_use]
    pub fn views(&self) -> &[Ino] {
        &self.views[..self.views.partition_point(|dir| *dir != Ino(0))]
    }

    /// Verifies a record.
    pub fn parse(record: &SnapshotSpecRecord) -> Result<SnapshotSpec, Corruption> {
        let name =
            SnapshotName::new(SnapshotName(record.name).as_str()).ok_or(Corruption::Value)?;
        let mut spec = SnapshotSpec::new(name, record.token.get(), record.time_s.get());
        spec.is_private = record.flags == PRIVATE;
        spec.hold_until_s = record.hold_until_s.get();
        let mut views = record.views.into_iter().filter(|dir| dir.get() != 0).map(Ino::from);
        let spec = views.try_fold(spec, SnapshotSpec::with_view);
        spec.filter(|spec| spec.emit() == *record).ok_or(Corruption::Value)
    }

    /// Its record.
    #[must_use]
    pub fn emit(&self) -> SnapshotSpecRecord {
        SnapshotSpecRecord {
            token: self.token.into(),
            time_s: self.time_s.into(),
            flags: if self.is_private { PRIVATE } else { 0 },
            reserved: [0; 3],
            hold_until_s: self.hold_until_s.into(),
            name: self.name.0,
            views: self.views.map(U64::from),
        }
    }
}

/// A verified [`SnapshotRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Snapshot {
    /// Its era.
    pub era: Era,
    /// Its state.
    pub state: SnapshotState,
    /// The copy of the manifest.
    pub manifest: TreeRoot,
    /// See [`may_list`](Self::may_list).
    pub next_seq: Seq,
    /// See [`may_list`](Self::may_list).
    pub next_run: RunId,
    /// It has all changes up to this sequence number.
    pub seq_stable: Seq,
    /// The first inode number of its first view.
    pub first_ino: Ino,
    /// The inode numbers of each view.
    pub view_inos: u64,
    /// The blocks of its runs.
    pub run_blocks: u64,
    /// What its creator has specified.
    pub spec: SnapshotSpec,
}

impl Snapshot {
    /// Parses an item of the tree of snapshots.
    pub fn parse_item(key: &[u8], value: &[u8]) -> Result<Snapshot, Corruption> {
        let record = SnapshotRecord::ref_from_bytes(value).map_err(|_| Corruption::Bounds)?;
        match key == record.era.get().to_be_bytes() {
            true => Snapshot::parse(record),
            false => Err(Corruption::Mismatch),
        }
    }

    /// Verifies a record. The address of its manifest is not compared with the volume's size.
    pub fn parse(record: &SnapshotRecord) -> Result<Snapshot, Corruption> {
        let (manifest, era) = (record.manifest, record.era.get());
        if record.reserved != [0; 3] || manifest.reserved != [0; 7] {
            return Err(Corruption::Reserved);
        }
        let (first_ino, view_inos) = (record.first_ino.get(), record.view_inos.get());
        let has_manifest =
            (1..=HEIGHT_MAX).contains(&manifest.height.into()) && manifest.node.blkno().0 != 0;
        let is_valid = (1..Era::NEVER.0).contains(&era)
            && (has_manifest || manifest == TreeRoot::EMPTY)
            && (FIRST_VIEW_INO..VIEW_INOS_END).contains(&first_ino)
            && (1..=LIVE_INOS).contains(&view_inos)
            && (first_ino | view_inos).is_multiple_of(VIEW_ALIGNMENT);
        let snapshot = Snapshot {
            era: Era(era),
            state: SnapshotState::parse(record.state)?,
            manifest,
            next_seq: record.next_seq.into(),
            next_run: record.next_run.into(),
            seq_stable: record.seq_stable.into(),
            first_ino: Ino(first_ino),
            view_inos,
            run_blocks: record.run_blocks.get(),
            spec: SnapshotSpec::parse(&record.spec)?,
        };
        let has_views = snapshot.spec.views().iter().all(|dir| dir.0 < view_inos);
        match is_valid && has_views && snapshot.end_ino().0 <= VIEW_INOS_END {
            true => Ok(snapshot),
            false => Err(Corruption::Value),
        }
    }

    /// Its record.
    #[must_use]
    pub fn emit(&self) -> SnapshotRecord {
        SnapshotRecord {
            era: self.era.0.into(),
            state: self.state as u8,
            reserved: [0; 3],
            manifest: self.manifest,
            next_seq: self.next_seq.into(),
            next_run: self.next_run.into(),
            seq_stable: self.seq_stable.into(),
            first_ino: self.first_ino.into(),
            view_inos: self.view_inos.into(),
            run_blocks: self.run_blocks.into(),
            spec: self.spec.emit(),
        }
    }

    /// Whether an operator's hold protects it from deletion at this time.
    #[must_use]
    pub fn has_hold(&self, now_s: u32) -> bool {
        now_s.min(HOLD_FOREVER_S - 1) < self.spec.hold_until_s
    }

    /// Whether it keeps blocks from being freed.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        self.state != SnapshotState::Deleting
    }

    /// Whether its manifest may have the run with this ID and order. That is true for each run that
    /// it has, and also for the outputs of compactions that were in progress at its creation.
    #[must_use]
    pub fn may_list(&self, run: RunId, order: u64) -> bool {
        run < self.next_run && order / (RUNS_MAX as u64) < self.next_seq.0
    }

    /// The inode number after those of its last view.
    #[must_use]
    pub fn end_ino(&self) -> Ino {
        Ino(self.first_ino.0 + self.view_inos * self.spec.views().len() as u64)
    }
}

#[cfg(test)]
pub(crate) mod tests;
