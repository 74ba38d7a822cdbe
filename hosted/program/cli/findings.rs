//! Check findings, as text and as JSON.
//!
//! # Invariants
//!
//! * A finding is one line: its stable name, its location, its description and the kind of
//!   corruption.
//! * The JSON form is documented in `docs/reference/json.md`.

use super::print::items::name;
use crate::volume::device::corruption_name;
use outrider_core::check::{Finding, Id, Limit, Problem};
use outrider_core::format::account::QuotaKey;
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::tag_key::TagKey;
use outrider_hal::IoError;
use serde_json::{Value, json};

/// The description of a finding.
pub(super) const fn meaning(id: Id) -> &'static str {
    match id {
        Id::Super => "the super block is corrupt or does not match the spare",
        Id::Spare => "the spare super block is corrupt or does not match the primary",
        Id::Quorum => "a quorum block is corrupt",
        Id::Ring => "a root is corrupt; the newest valid root is used",
        Id::Root => "there is no valid root, or the newest is older than a confirmed commit",
        Id::Node => "a tree node is corrupt, and its subtree is lost",
        Id::RootCopy => {
            "one copy of the newest root is bad; the other is used, and nothing is lost"
        }
        Id::NodeCopy => "one copy of a tree node is bad; the other is used, and nothing is lost",
        Id::Record => "a tree record is malformed",
        Id::FreeTrees => "these blocks are in only one of the two free trees",
        Id::FreeBlocks => "the root's count of free blocks is wrong",
        Id::Levels => "the root's count of runs in a level is wrong",
        Id::LevelOrder => "runs of the same age overlap",
        Id::Next => "a number is in use that the root has not allocated",
        Id::Number => "a number was allocated twice",
        Id::Client => "a record belongs to an unknown client",
        Id::OpenSeq => "a client has too many or too few open transactions",
        Id::Answer => "a client's stored replies do not match its record",
        Id::Lists => "a client's loan lists are out of sequence",
        Id::Manifest => "a run's items do not match the manifest",
        Id::RunItems => "a run's items are corrupt or out of order",
        Id::RunIndex => "a run's index is corrupt or does not match its items",
        Id::RunFilter => "a run's filter is corrupt or excludes an existing item",
        Id::RunParity => "a run's parity block is corrupt or does not match its items",
        Id::RunRecovered => "an item block is bad; it is computed from parity, and nothing is lost",
        Id::Item => "an item is malformed",
        Id::Double => "these blocks have two owners",
        Id::Leak => "these blocks have no owner",
        Id::SharedCount => "the counts of shared blocks in this range do not match the extents",
        Id::SharedFlag => "this extent has shared blocks, but is not marked as cloned",
        Id::QueuedReferences => "the root's count of queued references is wrong",
        Id::SavedBlocks => "the root's count of the blocks that clones save is wrong",
        Id::HeldBlocks => "the root's count of the blocks that snapshots hold is wrong",
        Id::SnapshotCount => "a number in the root or in a record does not match the snapshots",
        Id::SnapshotBlocks => "these blocks of a snapshot can be overwritten or freed",
        Id::SnapshotCorrupt => "some files of a snapshot cannot be read",
        Id::Feature => "this needs the feature clones or snapshots, which the volume lacks",
        Id::RootDirectory => "there is no root directory",
        Id::InodeNone => "items belong to a missing inode",
        Id::InodeKind => "this item is invalid for the inode's type",
        Id::InodeSize => "a pipe, socket or device has a size",
        Id::MetaIndex => "the metadata change index does not match the inode",
        Id::DataIndex => "the data change index does not match the file",
        Id::Orphan => "the orphan index does not match the inode's link count",
        Id::LinkCount => "the link count is wrong",
        Id::Parent => "a directory has the wrong number of names",
        Id::DirLoop => "this directory is in a cycle",
        Id::DirRemoved => "a removed directory has entries",
        Id::DirSize => "the directory's size is not the sum of its names' lengths",
        Id::DirPos => "an entry has a position that was never allocated",
        Id::DirentTwin => "the entry's by-name and by-position items differ, or one is missing",
        Id::Backref => "the entry and its back reference differ, or one is missing",
        Id::DirentHash => "the entry's hash does not match its name",
        Id::DirentName => "the directory has two entries of this name",
        Id::DirentKind => "the entry's type does not match the inode",
        Id::XattrParts => "an extended attribute has missing or surplus parts",
        Id::XattrHash => "the attribute's hash does not match its name",
        Id::XattrName => "the inode has two attributes of this name",
        Id::XattrNumber => "an attribute has a number that was never allocated",
        Id::Symlink => "the target is invalid, or its length does not match the symlink's size",
        Id::ExtentOrder => "extents of the file overlap",
        Id::ExtentEnd => "the file has data past EOF",
        Id::FileBlocks => "the file's block count does not match its extents",
        Id::Unsealed => "the file has offline data, but is not sealed",
        Id::UsageInodes => "a quota account's counters do not match its number of inodes",
        Id::UsageBlocks => "a quota account's counters do not match the blocks of its inodes",
        Id::Uncounted => "the inode is not counted for quotas, although all are marked as counted",
        Id::TagEntry => "a search or index entry lacks its tagged attribute, or the reverse",
        Id::TagTotal => "the counters of a total do not match its attributes",
        Id::Unnamed => "entries or indices have too many differences to list",
    }
}

/// The description of this finding. It calls no block corrupt that could not be read.
const fn describe(finding: &Finding) -> &'static str {
    match (finding.id, finding.wrong) {
        (id, Problem::Corrupt(_) | Problem::Count { .. }) => meaning(id),
        (Id::Super, _) => "the super block cannot be read",
        (Id::Spare, _) => "the spare super block cannot be read",
        (Id::Quorum, _) => "a quorum block cannot be read",
        (Id::Ring, _) => "a block of the root ring cannot be read; the newest valid root is used",
        (Id::Node, _) => "a tree node cannot be read, so its subtree is not checked",
        (Id::RunItems, _) => "an item block of a run cannot be read",
        (Id::RunIndex, _) => "an index block of a run cannot be read",
        (Id::RunFilter, _) => "a filter block of a run cannot be read",
        (Id::RunParity, _) => "a run's parity block cannot be read",
        (id, _) => meaning(id),
    }
}

const fn wrong(wrong: &Problem) -> &'static str {
    match wrong {
        Problem::Corrupt(what) => corruption_name(*what),
        Problem::Io(IoError::OutOfRange) => "out-of-range",
        Problem::Io(IoError::Device | IoError::Mismatch | IoError::Unsupported) => "io",
        Problem::Count { .. } => "count",
    }
}

/// Describes the item with this key.
fn item(key: &Key) -> String {
    match ItemKey::parse(key) {
        Err(_) => "invalid key".to_owned(),
        Ok(
            ItemKey::Inode(ino) | ItemKey::Orphan(ino) | ItemKey::Mark(ino) | ItemKey::Marked(ino),
        ) => format!("inode {ino}"),
        Ok(
            ItemKey::MetaSeq { ino, .. }
            | ItemKey::DataSeq { ino, .. }
            | ItemKey::Xattr { ino, .. }
            | ItemKey::Symlink { ino, .. }
            | ItemKey::Checksums { ino, .. }
            | ItemKey::Extent { ino, .. },
        ) => format!("inode {ino}"),
        Ok(ItemKey::Dirent { dir, pos, .. } | ItemKey::Readdir { dir, pos }) => {
            format!("inode {dir} entry {pos}")
        }
        Ok(ItemKey::Tag(TagKey::Counter(name, _))) => format!("total {name}"),
        Ok(ItemKey::Tag(TagKey::Search { ino, .. })) => format!("search entry of inode {ino}"),
        Ok(ItemKey::Tag(TagKey::Index { entry, .. })) => {
            format!("index entry of inode {}", entry.ino)
        }
        Ok(ItemKey::Quota(QuotaKey::Complete)) => "the mark of complete counting".to_owned(),
        Ok(ItemKey::Quota(QuotaKey::Limits(account))) => format!("limits of {account}"),
        Ok(ItemKey::Quota(QuotaKey::Usage(account, _))) => format!("usage of {account}"),
        Ok(ItemKey::Backref { ino, dir, pos }) => {
            format!("inode {ino} named by inode {dir} entry {pos}")
        }
    }
}

/// A finding as a line of text.
pub(super) fn line(finding: &Finding) -> String {
    let (id, at) = (finding.id, finding.blkno);
    let mut place = match finding.blocks {
        0 => String::new(),
        1 => format!(" block {at}"),
        blocks => format!(" blocks {at}+{blocks}"),
    };
    if let Some(key) = &finding.key {
        place += &format!(" {} item {key}", item(key));
    }
    let what = match &finding.wrong {
        Problem::Count { stored: stored_count, expected: is } => {
            format!("found {stored_count}, expected {is}")
        }
        Problem::Io(IoError::Device) => "unreadable".to_owned(),
        other => wrong(other).to_owned(),
    };
    format!("{}{place}: {}: {what}\n", id.name(), describe(finding))
}

/// A finding as JSON.
pub(super) fn value(finding: &Finding) -> Value {
    let counted = match finding.wrong {
        Problem::Count { stored, expected } => Some((stored, expected)),
        Problem::Corrupt(_) | Problem::Io(_) => None,
    };
    json!({
        "id": finding.id.name(),
        "means": describe(finding),
        "blkno": finding.blkno.0,
        "blocks": finding.blocks,
        "key": finding.key.map(|key| key.to_string()),
        "item": finding.key.and_then(|key| ItemKey::parse(&key).ok().map(|item| name(&item))),
        "wrong": wrong(&finding.wrong),
        "says": counted.map(|(stored_count, _)| stored_count),
        "is": counted.map(|(_, is)| is),
    })
}

/// The name of an exceeded limit.
pub(super) const fn limit(limit: Limit) -> &'static str {
    match limit {
        Limit::Runs => "runs",
        Limit::Clients => "clients",
        Limit::Numbers => "numbers",
        Limit::Directories => "directories",
    }
}
