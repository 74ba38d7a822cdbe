//! Decides which extended attributes an inode keeps, and what the loss of an ACL implies.
//!
//! # Invariants
//!
//! * An attribute is kept only if all its parts are certain.
//! * Each attribute that an inode ever had took one ID. If all IDs below `next_xattr_id` are seen,
//!   as values or as tombstones, no hole hides another.
//! * If an attribute that restricts access may be lost, the group and others lose all permissions.
//! * A private inode has no access ACL and no capabilities.

use super::holes::{Holes, of_hash, of_kind};
use super::inodes::COUNTER_MARGIN;
use super::input::{ROOT, check_limit};
use super::view::Item;
use super::work::Work;
use crate::repair::error::Error;
use crate::repair::report::{Change, Note, NoteKind};
use outrider_core::client::acl::Acl;
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Inode, XattrHead};
use outrider_core::format::key::{FsKind, Key, NameSecret, name_hash};
use outrider_core::mutant;

const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";
const CAPABILITY: &[u8] = b"security.capability";

/// The attributes that can deny what the mode grants, on the inode or on files created in it.
const RESTRICTING: [&[u8]; 3] = [ACCESS_ACL, DEFAULT_ACL, b"security.selinux"];

/// The verdict on an inode's attributes, built from their items in key order.
#[derive(Default)]
pub(super) struct Attributes {
    /// The items of the attribute that is being read.
    parts: Vec<Item>,
    /// The name of the last attribute that was kept.
    last_name: Vec<u8>,
    /// The number of IDs whose fate is known.
    ids: u64,
    /// One more than the highest ID that is kept, and than the highest that was seen.
    kept_end: u64,
    seen_end: u64,
    /// Which of [`RESTRICTING`] are kept.
    has_restricting: [bool; RESTRICTING.len()],
    /// The items of the access ACL, and the mode bits that it implies.
    acl: Option<(Vec<Key>, u16)>,
    /// The items of the file capabilities.
    capability: Vec<Key>,
    /// The items to delete.
    removed: Vec<Key>,
    /// Some of them are certain, but belong to no attribute.
    has_stray_parts: bool,
    is_lost: bool,
    is_restriction_lost: bool,
}

impl Attributes {
    /// Takes the next item, which may be a tombstone.
    pub(super) fn take(&mut self, item: &Item, secret: &NameSecret) -> Result<(), Error> {
        let attribute = |key: &Key| (key.second, key.third);
        if self.parts.first().is_some_and(|first| attribute(&first.key) != attribute(&item.key)) {
            self.end_attribute(secret);
        }
        self.parts.push(item.clone());
        check_limit(self.removed.len())
    }

    fn end_attribute(&mut self, secret: &NameSecret) {
        let mut parts = std::mem::take(&mut self.parts);
        let Some(first) = parts.first() else { return };
        let (hash, id) = (first.key.second, first.key.third);
        self.ids += 1;
        self.seen_end = self.seen_end.max(id.saturating_add(1));
        // An ID is not used again, so the tombstone of a first part is final.
        let is_deleted = first.key.fourth == 0 && first.version.is_tombstone();
        parts.retain(|part| part.version.is_live());
        let head = parts.first().and_then(|part| XattrHead::parse(part.version.bytes()?).ok());
        let kept = head.filter(|head| self.keep(head, &parts, secret));
        let count = kept.map_or(0, |head| usize::from(head.parts()));
        self.removed.extend(parts[count..].iter().map(|part| part.key));
        self.has_stray_parts |= (kept.is_some() || is_deleted)
            && parts[count..].iter().any(|part| part.version.is_certain);
        if kept.is_some() {
            self.kept_end = self.kept_end.max(id + 1);
        } else if !is_deleted {
            let is_it = |name: &&[u8]| {
                name_hash(secret, name) == hash || head.is_some_and(|it| it.name.bytes() == *name)
            };
            self.is_lost = true;
            self.is_restriction_lost |= RESTRICTING.iter().any(is_it);
        }
    }

    /// Keeps the attribute with these live parts if it is certain, complete and valid.
    fn keep(&mut self, head: &XattrHead<'_>, parts: &[Item], secret: &NameSecret) -> bool {
        let (name, key) = (head.name.bytes(), parts[0].key);
        let Some(parts) = parts.get(..head.parts().into()) else { return false };
        let is_valid = |(number, part): (u8, &Item)| {
            let value = part.version.bytes().unwrap_or_default();
            part.version.is_certain
                && part.key.fourth == number
                && (number == 0 || head.parse_part(number, value).is_ok())
        };
        if !(0..).zip(parts).all(is_valid)
            || name_hash(secret, name) != key.second
            || key.third == u64::MAX
            || self.last_name == name
        {
            return false;
        }
        let keys = || parts.iter().map(|part| part.key).collect();
        if name == ACCESS_ACL || name == DEFAULT_ACL {
            let rest = parts[1..].iter().filter_map(|part| part.version.bytes());
            let value: Vec<&[u8]> = [head.start].into_iter().chain(rest).collect();
            let Ok(acl) = Acl::parse(&value.concat()) else { return false };
            if name == ACCESS_ACL {
                self.acl = Some((keys(), acl.permissions()));
            }
        } else if name == CAPABILITY {
            self.capability = keys();
        }
        if let Some(at) = RESTRICTING.iter().position(|restricting| *restricting == name) {
            self.has_restricting[at] = true;
        }
        self.last_name = name.to_vec();
        true
    }

    /// Completes the verdict after the last item.
    pub(super) fn end(&mut self, ino: Ino, inode: &Inode, holes: &Holes<'_>, secret: &NameSecret) {
        self.end_attribute(secret);
        if self.ids >= inode.next_xattr_id || !holes.overlaps(of_kind(ino, FsKind::Xattr)) {
            return;
        }
        self.is_lost = true;
        for (name, is_kept) in RESTRICTING.into_iter().zip(self.has_restricting) {
            self.is_restriction_lost |= !is_kept
                && (name != DEFAULT_ACL || inode.kind == FileKind::Directory)
                && holes.may_hold(of_hash(ino, FsKind::Xattr, name_hash(secret, name)));
        }
    }

    fn has_other_mode(&self, inode: &Inode) -> bool {
        self.acl.as_ref().is_some_and(|(_, mode)| *mode != inode.permissions & 0o777)
    }

    /// Whether the attributes are all there, and agree with the inode.
    pub(super) fn fit(&self, inode: &Inode) -> bool {
        self.removed.is_empty()
            && !self.is_lost
            && self.kept_end <= inode.next_xattr_id
            && !self.has_other_mode(inode)
    }
}

pub(super) fn decide(work: &mut Work<'_>) -> Result<(), Error> {
    for ino in work.inos() {
        let Some(mut inode) = work.case(ino)?.inode else { continue };
        let mut attributes = Attributes::default();
        let mut scan = work.view.scan(of_kind(ino, FsKind::Xattr))?;
        while let Some(item) = scan.next(&mut work.view)? {
            attributes.take(&item, &work.secret)?;
        }
        attributes.end(ino, &inode, &work.view.holes, &work.secret);
        let case = work.case(ino)?;
        let is_restricted = attributes.is_restriction_lost || attributes.has_other_mode(&inode);
        mutant!(PermissionsOutliveAcl => let is_restricted = false);
        let mut revoked = Vec::new();
        if (case.is_private || is_restricted)
            && let Some((keys, _)) = attributes.acl.take()
        {
            revoked = keys;
        }
        if case.is_private || case.changes.contains(&Change::DataLost) {
            revoked.append(&mut attributes.capability);
        }
        if is_restricted && inode.kind != FileKind::Symlink {
            inode.permissions &= !0o077;
            case.changes.insert(Change::AccessRestricted);
        }
        if attributes.is_lost || !revoked.is_empty() {
            case.changes.insert(Change::XattrsLost);
            case.is_changed |= !revoked.is_empty() || !attributes.removed.is_empty();
        }
        if attributes.has_stray_parts {
            case.changes.insert(Change::ItemsRemoved);
            case.is_changed = true;
        }
        inode.next_xattr_id = match case.is_certain {
            true => inode.next_xattr_id.max(attributes.kept_end),
            false => inode.next_xattr_id.max(attributes.seen_end).saturating_add(COUNTER_MARGIN),
        };
        case.inode = Some(inode);
        for key in revoked.into_iter().chain(attributes.removed) {
            work.view.set(key, None)?;
        }
    }
    Ok(())
}

/// Lets only root enter the root directory. The note tells what it was like.
pub(super) fn close_root(work: &mut Work<'_>) -> Result<Note, Error> {
    let acl = of_hash(ROOT, FsKind::Xattr, name_hash(&work.secret, ACCESS_ACL));
    let and_acl = if work.delete(acl)? { ", and an ACL" } else { "" };
    let case = work.case(ROOT)?;
    let root = case.inode.as_mut().expect("the root directory is always kept");
    let text = format!(
        "the root directory is closed to all but root. It had owner {}:{} and mode {:04o}{and_acl}",
        root.uid, root.gid, root.permissions
    );
    (root.uid, root.gid, root.permissions) = (0, 0, 0o700);
    case.is_changed = true;
    case.changes.insert(Change::Closed);
    Ok(Note { kind: NoteKind::Root, blkno: None, text, may_lose_data: false })
}
