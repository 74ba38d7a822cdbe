//! The pass over all items, which finds the inodes and entries that need a decision.
//!
//! An inode's items are adjacent, so they are compared with each other as they pass. Items that
//! must have a counterpart elsewhere go into [`Differences`], where matching ones cancel out.
//!
//! # Invariants
//!
//! * An inode that is not in `suspects` is certain, and agrees with its items and its index
//!   entries.
//! * An entry that is not in `positions` has three equal items, and one of them is certain.
//! * An uncertain item that a certain counterpart confirms takes no memory.

use super::checksums;
use super::differences::{Differences, Element, Side, mix};
use super::extents::{Sums, device_blocks, has_foreign_data};
use super::input::{CAPACITIES, Input, LIMIT, ROOT, check_limit, is_usable};
use super::marks;
use super::sharing::Sharing;
use super::tags::Balance;
use super::usage::Charges;
use super::view::{Item, View};
use super::work::{index_keys, position};
use super::xattrs::Attributes;
use crate::repair::block_map::BlockMap;
use crate::repair::error::Error;
use crate::repair::report::Note;
use outrider_core::format::account::QuotaKey;
use outrider_core::format::item::{Dirent, FileExtent, FileKind, Inode, parse_symlink_part};
use outrider_core::format::key::{ItemKey, Key, KeyRange, NameSecret, name_hash};
use outrider_core::format::marks::Mark;
use outrider_core::format::{BLOCK_BYTES, Ino};
use std::collections::{BTreeMap, BTreeSet};

/// The first word of an element: an index entry and its inode, an entry by name and by position, or
/// an entry by position and its back reference.
const INDEX: u64 = 1;
const BY_NAME: u64 = 2;
const BACKREF: u64 = 3;

/// Entries by directory and position, with keys at which their items may be.
pub(super) type Positions = BTreeMap<(Ino, u64), Vec<Key>>;

/// The result of the pass.
pub(super) struct Survey {
    pub(super) suspects: BTreeSet<Ino>,
    pub(super) positions: Positions,
    /// Directories, and hashes that several of their entries have.
    pub(super) name_hashes: BTreeSet<(Ino, u64)>,
    /// Index entries that no inode accounts for.
    pub(super) unmatched_index: Vec<(Ino, Key)>,
    /// Each directory and its parent, or 0, in ascending order.
    pub(super) directories: Vec<(Ino, Ino)>,
    /// The blocks of all certain extents.
    pub(super) data: BlockMap,
    /// Their overlaps. The inodes of disputed extents are all suspects.
    pub(super) sharing: Sharing,
    pub(super) counts_note: Option<Note>,
    /// Whether an inode has the flag `allocated`.
    pub(super) has_allocated: bool,
    /// Whether a certain extent could write to the blocks of a snapshot.
    pub(super) has_exposed_snapshots: bool,
    pub(super) highest_ino: u64,
    pub(super) highest_seq: u64,
    /// The number of valid inode items.
    pub(super) inodes: u64,
    /// What those inodes are charged.
    pub(super) charges: Charges,
    pub(super) tags: Balance,
}

pub(super) fn run(view: &mut View<'_>, input: &Input<'_>) -> Result<Survey, Error> {
    for capacity in CAPACITIES {
        let mut pass = Pass::new(input, capacity);
        let mut scan = view.scan(KeyRange::ALL)?;
        while let Some(item) = scan.next(view)? {
            pass.take(&item, view)?;
        }
        pass.end_inode(view)?;
        let Pass { mut survey, differences, .. } = pass;
        let Some(unmatched) = differences.decode() else { continue };
        unmatched.into_iter().for_each(|(element, side)| survey.add_unmatched(element, side));
        survey.counts_note = survey.sharing.compare(input);
        survey.find_disputed(view)?;
        return Ok(survey);
    }
    Err(Error::TooCorrupt { limit: LIMIT })
}

fn index_element(key: &Key, ino: Ino) -> Element {
    [INDEX, key.kind.into(), key.second, key.third, ino.0]
}

impl Survey {
    fn add_position(&mut self, dir: Ino, pos: u64, key: Key) {
        self.positions.entry((dir, pos)).or_default().push(key);
    }

    fn add_unmatched(&mut self, element: Element, side: Side) {
        match element {
            [BY_NAME, dir, pos, hash, _] => {
                self.add_position(Ino(dir), pos, Key::dirent(Ino(dir), hash, pos));
            }
            [BACKREF, dir, pos, ino, _] => {
                self.add_position(Ino(dir), pos, Key::backref(Ino(ino), Ino(dir), pos));
            }
            [_, kind, second, third, ino] => {
                self.suspects.insert(Ino(ino));
                if side == Side::Left {
                    let key = Key { kind: kind as u8, second, third, ..Key::orphan(ROOT) };
                    self.unmatched_index.push((Ino(ino), key));
                }
            }
        }
    }

    /// Finds the inodes of disputed extents. That takes a second pass, but no hole causes it.
    fn find_disputed(&mut self, view: &mut View<'_>) -> Result<(), Error> {
        if !self.sharing.has_disputes() {
            return Ok(());
        }
        let mut scan = view.scan(KeyRange::ALL)?;
        while let Some(item) = scan.next(view)? {
            if let (ItemKey::Extent { ino, last }, Some(value)) =
                (item.parsed, item.version.bytes())
                && let Ok(extent) = FileExtent::parse(last, value)
                && device_blocks(&extent).is_some_and(|it| self.sharing.is_disputed(&extent, it))
            {
                self.suspects.insert(ino);
                check_limit(self.suspects.len())?;
            }
        }
        Ok(())
    }
}

/// What has passed of one inode.
#[derive(Default)]
struct Current {
    ino: Ino,
    inode: Option<Inode>,
    has_items: bool,
    is_suspect: bool,
    names: u64,
    parent: Ino,
    subdirs: u64,
    name_bytes: u64,
    last_hash: Option<u64>,
    target_bytes: u64,
    sums: Sums,
    /// The file block after the last extent.
    extent_end: u64,
    attributes: Attributes,
}

impl Current {
    fn require(&mut self, kind: FileKind) {
        self.is_suspect |= self.inode.is_none_or(|inode| inode.kind != kind);
    }

    fn agrees_with(&self, inode: &Inode) -> bool {
        let links = u64::from(inode.nlink);
        if self.ino == ROOT && (inode.kind != FileKind::Directory || links == 0) {
            return false;
        }
        match inode.kind {
            FileKind::Directory if links == 0 => inode.size + self.name_bytes + self.names == 0,
            FileKind::Directory => {
                (inode.size, links) == (self.name_bytes, 2 + self.subdirs)
                    && self.names == u64::from(self.ino != ROOT)
            }
            FileKind::Regular => {
                let Sums { online, offline, reserved, data_end } = self.sums;
                (inode.online_blocks, inode.offline_blocks, links) == (online, offline, self.names)
                    && u64::from(inode.unwritten_blocks) <= reserved
                    && (inode.sealed || !inode.is_offline())
                    && (inode.truncating || data_end <= inode.size.div_ceil(BLOCK_BYTES as u64))
            }
            FileKind::Symlink => (inode.size, links) == (self.target_bytes, self.names),
            FileKind::Fifo | FileKind::CharDevice | FileKind::BlockDevice | FileKind::Socket => {
                (inode.size, links) == (0, self.names)
            }
        }
    }
}

struct Pass<'a> {
    input: &'a Input<'a>,
    secret: NameSecret,
    survey: Survey,
    differences: Differences,
    current: Current,
}

impl<'a> Pass<'a> {
    fn new(input: &'a Input<'a>, capacity: usize) -> Pass<'a> {
        let secret = NameSecret(input.name_key);
        let survey = Survey {
            suspects: BTreeSet::new(),
            positions: BTreeMap::new(),
            name_hashes: BTreeSet::new(),
            unmatched_index: Vec::new(),
            directories: Vec::new(),
            data: BlockMap::new(input.volume_blocks),
            sharing: Sharing::new(input.volume_blocks),
            counts_note: None,
            has_allocated: false,
            has_exposed_snapshots: false,
            highest_ino: ROOT.0,
            highest_seq: 0,
            inodes: 0,
            charges: Charges::default(),
            tags: Balance::new(name_hash(&secret, b"tags")),
        };
        let differences = Differences::new(capacity, name_hash(&secret, &capacity.to_le_bytes()));
        // The root directory is examined even if it has no item.
        let current = Current { ino: ROOT, has_items: true, ..Current::default() };
        Pass { input, secret, survey, differences, current }
    }

    fn take(&mut self, item: &Item, view: &View<'_>) -> Result<(), Error> {
        self.survey.tags.take(item);
        match item.parsed {
            ItemKey::Tag(key) => {
                key.ino().into_iter().for_each(|ino| self.note_ino(ino));
                Ok(())
            }
            ItemKey::MetaSeq { seq, ino } | ItemKey::DataSeq { seq, ino } => {
                self.note_seq(seq.0);
                self.take_index(item, ino)
            }
            ItemKey::Orphan(ino) => self.take_index(item, ino),
            // It is only a hint.
            ItemKey::Marked(_) => Ok(()),
            ItemKey::Quota(key) => {
                self.survey.charges.is_complete |=
                    key == QuotaKey::Complete && item.version.is_live();
                Ok(())
            }
            ItemKey::Inode(ino)
            | ItemKey::Xattr { ino, .. }
            | ItemKey::Dirent { dir: ino, .. }
            | ItemKey::Readdir { dir: ino, .. }
            | ItemKey::Backref { ino, .. }
            | ItemKey::Symlink { ino, .. }
            | ItemKey::Checksums { ino, .. }
            | ItemKey::Mark(ino)
            | ItemKey::Extent { ino, .. } => {
                if ino != self.current.ino {
                    self.end_inode(view)?;
                    self.current.ino = ino;
                    self.note_ino(ino);
                }
                self.take_own(item, view)
            }
        }
    }

    fn note_ino(&mut self, ino: Ino) {
        if is_usable(ino.0) {
            self.survey.highest_ino = self.survey.highest_ino.max(ino.0);
        }
    }

    fn note_seq(&mut self, seq: u64) {
        if is_usable(seq) {
            self.survey.highest_seq = self.survey.highest_seq.max(seq);
        }
    }

    fn take_index(&mut self, item: &Item, ino: Ino) -> Result<(), Error> {
        self.note_ino(ino);
        let Some(value) = item.version.bytes() else { return Ok(()) };
        self.differences.add(index_element(&item.key, ino), Side::Left);
        if !value.is_empty() {
            self.survey.suspects.insert(ino);
        }
        check_limit(self.survey.suspects.len())
    }

    /// Takes an item of the current inode.
    fn take_own(&mut self, item: &Item, view: &View<'_>) -> Result<(), Error> {
        if let ItemKey::Xattr { .. } = item.parsed {
            self.current.attributes.take(item, &self.secret)?;
        }
        let Some(value) = item.version.bytes() else { return Ok(()) };
        self.current.has_items = true;
        match item.parsed {
            ItemKey::Inode(_) => self.take_inode(value, item.version.is_certain),
            ItemKey::Dirent { .. } | ItemKey::Readdir { .. } | ItemKey::Backref { .. } => {
                self.take_entry(item, value, view);
                check_limit(self.survey.positions.len() + self.survey.name_hashes.len())?;
            }
            // A target never changes, so an uncertain part is as good as a certain one.
            ItemKey::Symlink { part, .. } => {
                let current = &mut self.current;
                current.require(FileKind::Symlink);
                let size = current.inode.map_or(0, |inode| inode.size);
                current.is_suspect |= parse_symlink_part(value, part, size).is_err();
                current.target_bytes += value.len() as u64;
            }
            ItemKey::Checksums { .. } => {
                let stays = |inode| checksums::may_stay(view, &inode, item);
                self.current.is_suspect |= !self.current.inode.is_some_and(stays);
                self.current.is_suspect |= marks::may_be_lost(view, self.current.ino);
            }
            ItemKey::Mark(_) => {
                self.current.require(FileKind::Regular);
                self.current.is_suspect |= !item.version.is_certain || Mark::parse(value).is_err();
            }
            ItemKey::Extent { last, .. } => match FileExtent::parse(last, value) {
                Ok(extent) if item.version.is_certain => self.take_extent(&extent),
                Ok(_) | Err(_) => self.current.is_suspect = true,
            },
            ItemKey::Xattr { .. }
            | ItemKey::MetaSeq { .. }
            | ItemKey::DataSeq { .. }
            | ItemKey::Orphan(_)
            | ItemKey::Marked(_)
            | ItemKey::Tag(_)
            | ItemKey::Quota(_) => {}
        }
        Ok(())
    }

    fn take_inode(&mut self, value: &[u8], is_certain: bool) {
        let Ok(inode) = Inode::parse(value) else { return };
        let ino = self.current.ino;
        self.survey.inodes += 1;
        self.survey.has_allocated |= inode.allocated;
        self.survey.charges.add(&inode);
        self.current.inode = Some(inode);
        self.current.is_suspect |= !is_certain || !is_usable(ino.0);
        for key in index_keys(ino, &inode) {
            self.differences.add(index_element(&key, ino), Side::Right);
            if key != Key::orphan(ino) {
                self.note_seq(key.second);
                self.current.is_suspect |= !is_usable(key.second);
            }
        }
    }

    fn take_entry(&mut self, item: &Item, value: &[u8], view: &View<'_>) {
        let Some((dir, pos)) = position(&item.parsed) else { return };
        let Some(entry) = Dirent::parse(value).ok().filter(|entry| entry.agrees(&item.parsed))
        else {
            self.survey.add_position(dir, pos, item.key);
            return;
        };
        let hash = name_hash(&self.secret, entry.name.bytes());
        let digest = mix(mix(hash ^ entry.ino.0) ^ entry.hash) ^ entry.kind as u64;
        let by_name = [BY_NAME, dir.0, pos, entry.hash, digest];
        let backref = [BACKREF, dir.0, pos, entry.ino.0, digest];
        let mut needs_decision = hash != entry.hash;
        let current = &mut self.current;
        if let ItemKey::Dirent { .. } = item.parsed {
            self.differences.add(by_name, Side::Left);
            current.require(FileKind::Directory);
            if current.last_hash.replace(entry.hash) == Some(entry.hash) {
                self.survey.name_hashes.insert((dir, entry.hash));
            }
        } else if let ItemKey::Readdir { .. } = item.parsed {
            self.differences.add(by_name, Side::Right);
            self.differences.add(backref, Side::Left);
            current.require(FileKind::Directory);
            current.is_suspect |= current.inode.is_some_and(|inode| pos >= inode.next_readdir_pos);
            current.subdirs += u64::from(entry.kind == FileKind::Directory);
            current.name_bytes += entry.name.bytes().len() as u64;
        } else {
            self.differences.add(backref, Side::Right);
            current.require(entry.kind);
            (current.names, current.parent) = (current.names + 1, dir);
            let twins = [Key::dirent(dir, entry.hash, pos), Key::readdir(dir, pos)];
            needs_decision |= !item.version.is_certain
                && twins.iter().all(|twin| view.holes.is_uncertain(twin, None));
        }
        if needs_decision {
            self.survey.add_position(dir, pos, item.key);
        }
    }

    fn take_extent(&mut self, extent: &FileExtent) {
        let (current, volume_blocks) = (&mut self.current, self.input.volume_blocks);
        current.require(FileKind::Regular);
        current.is_suspect |= extent.first().0 < current.extent_end;
        current.extent_end = extent.last.0 + 1;
        current.sums.add(extent);
        let Some(blocks) = device_blocks(extent) else { return };
        if !blocks.is_inside(volume_blocks) {
            current.is_suspect = true;
            return;
        }
        current.is_suspect |=
            self.input.metadata.overlaps(blocks) || has_foreign_data(extent, self.input.not_data);
        if self.input.snapshots.is_some_and(|it| it.is_exposed_by(extent)) {
            (current.is_suspect, self.survey.has_exposed_snapshots) = (true, true);
        }
        current.is_suspect |= self.input.snapshots.is_some_and(|it| it.lacks_flag(extent));
        self.survey.sharing.take(extent, blocks, &self.survey.data);
        self.survey.data.insert(blocks);
    }

    fn end_inode(&mut self, view: &View<'_>) -> Result<(), Error> {
        let mut current = std::mem::take(&mut self.current);
        let is_sound = current.inode.is_some_and(|inode| {
            current.attributes.end(current.ino, &inode, &view.holes, &self.secret);
            !current.is_suspect && current.agrees_with(&inode) && current.attributes.fit(&inode)
        });
        if current.has_items && !is_sound {
            self.survey.suspects.insert(current.ino);
        }
        if current.inode.is_some_and(|inode| inode.kind == FileKind::Directory) {
            self.survey.directories.push((current.ino, current.parent));
        }
        check_limit(self.survey.suspects.len())
    }
}
