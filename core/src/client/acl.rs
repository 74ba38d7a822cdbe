//! POSIX access control lists, as described in acl(5).
//!
//! # Invariants
//!
//! * An [`Acl`] is valid for Linux: it has one entry each for the owner, the owning group and
//!   others, in tag order, and a mask if it has a named user or group.
//! * An inode's mode bits agree with its ACL. The group bits equal the mask, if there is one.

use crate::client::op::Verdict;
use crate::format::item::XattrName;

/// The version header of the xattr value.
const VERSION: [u8; 4] = [2, 0, 0, 0];
const ENTRY_BYTES: usize = 8;
/// Maximum number of entries. A new directory gets two ACLs in the change that creates it.
const ENTRIES_MAX: usize = 500;

/// Entry tags, in the order in which entries are stored.
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;

const ACCESS: &[u8] = b"system.posix_acl_access";
const DEFAULT: &[u8] = b"system.posix_acl_default";

/// The type of an ACL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclKind {
    /// Controls access to the inode.
    Access,
    /// Inherited by inodes created in the directory.
    Default,
}

impl AclKind {
    /// The ACL type that an xattr name denotes, if any.
    #[must_use]
    pub fn of(name: XattrName<'_>) -> Option<AclKind> {
        match name.bytes() {
            ACCESS => Some(AclKind::Access),
            DEFAULT => Some(AclKind::Default),
            _ => None,
        }
    }

    /// The xattr name.
    #[must_use]
    pub fn name(self) -> XattrName<'static> {
        let name = match self {
            AclKind::Access => ACCESS,
            AclKind::Default => DEFAULT,
        };
        XattrName::parse(name).expect("the xattr name is valid")
    }
}

/// An ACL parse error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AclError {
    /// The bytes are not a valid ACL.
    Malformed,
    /// The ACL has too many entries.
    TooLong,
}

/// An ACL in its xattr encoding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Acl {
    bytes: [u8; Acl::BYTES_MAX],
    len: usize,
}

/// Decodes an entry's tag and permission bits.
fn entry(bytes: &[u8; ENTRY_BYTES]) -> (u16, u16) {
    let word = |at| u16::from_le_bytes([bytes[at], bytes[at + 1]]);
    (word(0), word(2))
}

/// Whether tag `next` may follow tag `before`.
fn follows(before: u16, next: u16) -> bool {
    next > before || next == before && matches!(next, USER | NAMED_GROUP)
}

impl Acl {
    /// Maximum encoded size.
    pub const BYTES_MAX: usize = VERSION.len() + ENTRIES_MAX * ENTRY_BYTES;

    /// Parses and validates an xattr value.
    pub fn parse(bytes: &[u8]) -> Result<Acl, AclError> {
        let entries = bytes.strip_prefix(&VERSION).ok_or(AclError::Malformed)?;
        if entries.len() % ENTRY_BYTES != 0 {
            return Err(AclError::Malformed);
        }
        if bytes.len() > Acl::BYTES_MAX {
            return Err(AclError::TooLong);
        }
        let (mut seen, mut last) = (0, 0);
        for (tag, may) in entries.as_chunks::<ENTRY_BYTES>().0.iter().map(entry) {
            if !tag.is_power_of_two() || tag > OTHERS || !follows(last, tag) || may > 7 {
                return Err(AclError::Malformed);
            }
            (seen, last) = (seen | tag, tag);
        }
        let always = OWNER | GROUP | OTHERS;
        if seen & always != always || seen & (USER | NAMED_GROUP) != 0 && seen & MASK == 0 {
            return Err(AclError::Malformed);
        }
        let mut list = Acl { bytes: [0; Acl::BYTES_MAX], len: bytes.len() };
        list.bytes[..bytes.len()].copy_from_slice(bytes);
        Ok(list)
    }

    /// The xattr value.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    fn entries(&self) -> impl Iterator<Item = (u16, u16)> {
        self.bytes()[VERSION.len()..].as_chunks::<ENTRY_BYTES>().0.iter().map(entry)
    }

    /// Whether the list grants all permissions in `want` to a user that does not own the inode, by
    /// the algorithm of acl(5). `is_member` is called only for groups that can change the result.
    pub fn grants<E>(
        &self,
        uid: u32,
        owning_gid: u32,
        want: u8,
        mut is_member: impl FnMut(u32) -> Result<Verdict, E>,
    ) -> Result<Verdict, E> {
        let covers = |may: u16| may & u16::from(want) == u16::from(want);
        let class =
            |class| self.entries().find(|(tag, _)| *tag == class).map(|(_, may)| covers(may));
        let masked = |may| covers(may) && class(MASK) != Some(false);
        let entries = || {
            self.bytes()[VERSION.len()..].as_chunks::<ENTRY_BYTES>().0.iter().map(|bytes| {
                (entry(bytes), u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]))
            })
        };
        if let Some(((_, may), _)) = entries().find(|((tag, _), id)| *tag == USER && *id == uid) {
            return Ok(masked(may).into());
        }
        // Whether the caller is in a group whose entry grants the access, or in one that does not.
        let mut is_in_any = |granting: bool| {
            let mut found = Verdict::No;
            for ((tag, may), id) in entries() {
                if found != Verdict::Yes
                    && matches!(tag, GROUP | NAMED_GROUP)
                    && masked(may) == granting
                {
                    found = found.max(is_member(if tag == GROUP { owning_gid } else { id })?);
                }
            }
            Ok(found)
        };
        let as_other = if class(OTHERS) == Some(true) { !is_in_any(false)? } else { Verdict::No };
        if as_other == Verdict::Yes { Ok(as_other) } else { Ok(as_other.max(is_in_any(true)?)) }
    }

    fn has_mask(&self) -> bool {
        self.entries().any(|(tag, _)| tag == MASK)
    }

    /// Whether the ACL is equivalent to mode bits, and so need not be stored.
    #[must_use]
    pub fn is_minimal(&self) -> bool {
        self.entries().all(|(tag, _)| matches!(tag, OWNER | GROUP | OTHERS))
    }

    /// The nine mode bits that correspond to the ACL.
    #[must_use]
    pub fn permissions(&self) -> u16 {
        let mask = self.has_mask();
        let bits = self.entries().map(|(tag, may)| shift(tag, mask).map_or(0, |by| may << by));
        bits.fold(0, |all, bits| all | bits)
    }

    /// Restricts the requested mode of a new inode that inherits this ACL. Bits above 0o777 are
    /// kept.
    #[must_use]
    pub fn allow(&self, asked: u16) -> u16 {
        asked & (!0o777 | self.permissions())
    }

    /// Updates the entries that correspond to the mode bits, as chmod(2) does.
    pub fn set_permissions(&mut self, permissions: u16) {
        self.change(|_, wanted| wanted, permissions);
    }

    /// Removes from those entries the permissions that these mode bits do not grant.
    pub fn narrow(&mut self, permissions: u16) {
        self.change(|may, asked| may & asked, permissions);
    }

    fn change(&mut self, new: impl Fn(u16, u16) -> u16, permissions: u16) {
        let mask = self.has_mask();
        for bytes in self.bytes[VERSION.len()..self.len].as_chunks_mut::<ENTRY_BYTES>().0 {
            let (tag, may) = entry(bytes);
            if let Some(by) = shift(tag, mask) {
                bytes[2..4].copy_from_slice(&new(may, permissions >> by & 7).to_le_bytes());
            }
        }
    }
}

/// The position of an entry's permissions in the mode, if it has one.
fn shift(tag: u16, mask: bool) -> Option<u32> {
    match tag {
        OWNER => Some(6),
        MASK => Some(3),
        GROUP if !mask => Some(3),
        OTHERS => Some(0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::{
        Acl, AclError, ENTRIES_MAX, GROUP, MASK, NAMED_GROUP, OTHERS, OWNER, USER, VERSION,
    };
    use std::vec::Vec;

    fn bytes(entries: &[(u16, u16)]) -> Vec<u8> {
        let entry = |(tag, may): &(u16, u16)| {
            let [a, b] = tag.to_le_bytes();
            let [c, d] = may.to_le_bytes();
            [a, b, c, d, 7, 0, 0, 0]
        };
        VERSION.into_iter().chain(entries.iter().flat_map(entry)).collect()
    }

    fn list(entries: &[(u16, u16)]) -> Acl {
        Acl::parse(&bytes(entries)).unwrap()
    }

    const NAMED: [(u16, u16); 6] =
        [(OWNER, 7), (USER, 6), (GROUP, 5), (NAMED_GROUP, 7), (MASK, 4), (OTHERS, 1)];

    #[test]
    fn malformed_acls_are_rejected() {
        let malformed = |entries: &[(u16, u16)]| {
            assert_eq!(Acl::parse(&bytes(entries)), Err(AclError::Malformed), "{entries:?}");
        };
        malformed(&[]);
        malformed(&[(OWNER, 7), (GROUP, 5)]);
        malformed(&[(GROUP, 5), (OWNER, 7), (OTHERS, 1)]);
        malformed(&[(OWNER, 7), (OWNER, 7), (GROUP, 5), (OTHERS, 1)]);
        malformed(&[(OWNER, 7), (USER, 6), (GROUP, 5), (OTHERS, 1)]);
        malformed(&[(OWNER, 8), (GROUP, 5), (OTHERS, 1)]);
        malformed(&[(OWNER, 7), (GROUP, 5), (OTHERS, 1), (0x40, 1)]);
        malformed(&[(OWNER, 7), (3, 1), (GROUP, 5), (OTHERS, 1)]);
        let whole = bytes(&NAMED);
        assert_eq!(Acl::parse(&whole[..whole.len() - 1]), Err(AclError::Malformed));
        assert_eq!(Acl::parse(&whole[1..]), Err(AclError::Malformed));
        assert_eq!(Acl::parse(&whole).unwrap().bytes(), whole);

        let many = |count| {
            let users = std::iter::repeat_n((USER, 6), count);
            let rest = [(GROUP, 5), (MASK, 4), (OTHERS, 1)];
            let all: Vec<_> = [(OWNER, 7)].into_iter().chain(users).chain(rest).collect();
            Acl::parse(&bytes(&all)).map(|list| list.is_minimal())
        };
        assert_eq!(many(ENTRIES_MAX - 4), Ok(false));
        assert_eq!(many(ENTRIES_MAX - 3), Err(AclError::TooLong));
    }

    #[test]
    fn access_follows_the_first_matching_class() {
        use crate::client::op::Verdict::{No, Unknown, Yes};
        // The named user and the named group are 7; the owning group is 5.
        let grants = |mask, uid, groups: Option<&[u32]>, want| {
            let acl = list(&[
                (OWNER, 0),
                (USER, 2),
                (GROUP, 0),
                (NAMED_GROUP, 6),
                (MASK, mask),
                (OTHERS, 4),
            ]);
            let is_member =
                |gid| Ok::<_, ()>(groups.map_or(Unknown, |all| all.contains(&gid).into()));
            acl.grants(uid, 5, want, is_member).unwrap()
        };
        assert_eq!([2, 4].map(|want| grants(7, 7, Some(&[7]), want)), [Yes, No], "named user");
        assert_eq!(grants(5, 7, None, 2), No, "masked user");
        assert_eq!(grants(7, 1, Some(&[5, 7]), 6), Yes, "one granting group is enough");
        assert_eq!(grants(7, 1, Some(&[5]), 4), No, "a group hides the others' entry");
        assert_eq!(grants(3, 1, Some(&[7]), 4), No, "masked group");
        assert_eq!([4, 2].map(|want| grants(3, 1, Some(&[]), want)), [Yes, No], "others");
        assert_eq!([4, 2, 1].map(|want| grants(7, 1, None, want)), [Unknown, Unknown, No]);
    }

    #[test]
    fn group_bits_follow_the_mask() {
        let plain = list(&[(OWNER, 7), (GROUP, 5), (OTHERS, 1)]);
        assert!(plain.is_minimal());
        assert_eq!(plain.permissions(), 0o751);
        let mut named = list(&NAMED);
        assert!(!named.is_minimal());
        assert_eq!(named.permissions(), 0o741);
        named.set_permissions(0o620);
        let entries = [(OWNER, 6), (USER, 6), (GROUP, 5), (NAMED_GROUP, 7), (MASK, 2), (OTHERS, 0)];
        assert_eq!(named, list(&entries));
    }

    #[test]
    fn inherited_acl_is_limited_by_the_requested_mode() {
        let mut named = list(&NAMED);
        named.narrow(0o666);
        assert_eq!(named.permissions(), 0o640);
        let mut plain = list(&[(OWNER, 7), (GROUP, 5), (OTHERS, 1)]);
        plain.narrow(0o666);
        assert_eq!(plain.permissions(), 0o640);
    }
}
