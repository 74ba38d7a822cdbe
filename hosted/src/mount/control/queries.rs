//! Inode queries as extended attributes. The name encodes the query, and the client supplies the
//! value. [`outrider_api::xattr`] lists the names.
//!
//! # Invariants
//!
//! * An attribute that reveals other inodes than the one it is read from (feeds, paths and lock
//!   lists) needs `CAP_DAC_READ_SEARCH` in the mount's user namespace, or the prefix [`TRUSTED`].
//!   User ID 0 alone is not enough.

use super::status::{FILE_LOCKS_XATTR, LOCKS_XATTR};
use crate::fuse::verdict;
use outrider_api::xattr::{
    PATH, STAT_XATTR, TRUSTED, UNCHECKED_XATTR_PREFIX, UNSTABLE, WALK, feed_name,
};
use outrider_core::client::op::query::{Feed, Link, Position, Query};
use outrider_core::client::op::{
    Capability, Op, OpError, Question, Request, Verdict, XattrNameBuf,
};
use outrider_core::format::{Ino, Seq};

/// Authorizes a request for an attribute that reveals other inodes. An allowed request continues as
/// root's, without the prefix [`TRUSTED`]. Other requests are unchanged.
pub(in crate::mount) fn authorize<B>(request: &mut Request<B>) -> Result<(), OpError> {
    let Op::Getxattr { name, .. } = &mut request.op else { return Ok(()) };
    let trusted = name.bytes().strip_prefix(TRUSTED.as_bytes());
    let readable = name.bytes().strip_prefix(UNCHECKED_XATTR_PREFIX.as_bytes());
    let bare = trusted.or(readable).unwrap_or(name.bytes());
    let restricted = [WALK, PATH, LOCKS_XATTR, FILE_LOCKS_XATTR];
    if !restricted.iter().any(|prefix| bare.starts_with(prefix.as_bytes())) {
        return Ok(());
    }
    let question = Question::Capable(Capability::DacReadSearch);
    if trusted.is_some() {
        *name = XattrNameBuf::parse(bare).map_err(|_| OpError::Range)?;
    } else if verdict(&request.caller, question) != Verdict::Yes {
        return Err(OpError::NotPermitted);
    }
    request.caller.uid = 0;
    Ok(())
}

/// The query that an operation encodes, if any.
pub(in crate::mount) fn parse(op: &Op) -> Option<Query> {
    let Op::Getxattr { ino, name } = op else { return None };
    let name = std::str::from_utf8(name.bytes()).ok()?;
    if name == STAT_XATTR {
        return Some(Query::Stat { ino: *ino });
    }
    if let Some(numbers) = name.strip_prefix(PATH) {
        let [ino, dir, pos] = parse_numbers(numbers)?;
        return Some(Query::Path { ino: Ino(ino), from: Link { dir: Ino(dir), pos } });
    }
    let (feed, numbers) = name.strip_prefix(WALK)?.split_once('.')?;
    let feed = [Feed::Meta, Feed::Data].into_iter().find(|known| feed_name(*known) == feed)?;
    let (numbers, is_stable) =
        numbers.strip_suffix(UNSTABLE).map_or((numbers, true), |it| (it, false));
    let [first_seq, first_ino, last_seq, last_ino] = parse_numbers(numbers)?;
    let first = Position { seq: Seq(first_seq), ino: Ino(first_ino) };
    let last = Position { seq: Seq(last_seq), ino: Ino(last_ino) };
    Some(Query::Walk { feed, first, last, is_stable })
}

pub(super) fn parse_numbers<const COUNT: usize>(text: &str) -> Option<[u64; COUNT]> {
    let numbers: Option<Vec<u64>> = text.split('.').map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_api::xattr::{path_xattr, walk_xattr};
    use outrider_core::client::op::Caller;
    use outrider_core::format::item::Time;

    fn parsed(name: &str) -> Option<Query> {
        let name = XattrNameBuf::parse(name.as_bytes()).expect("a name");
        parse(&Op::Getxattr { ino: Ino(9), name })
    }

    #[test]
    fn query_names_round_trip() {
        let (first, last) = (Position { seq: Seq(3), ino: Ino(4) }, Position::LAST);
        for feed in [Feed::Meta, Feed::Data] {
            let name = walk_xattr(feed, first, last);
            assert_eq!(
                parsed(&name),
                Some(Query::Walk { feed, first, last, is_stable: true }),
                "{name}"
            );
        }
        let from = Link { dir: Ino(5), pos: u64::MAX };
        assert_eq!(parsed(&path_xattr(Ino(7), from)), Some(Query::Path { ino: Ino(7), from }));
        assert_eq!(parsed(STAT_XATTR), Some(Query::Stat { ino: Ino(9) }));
    }

    #[test]
    fn hidden_root_needs_the_trusted_prefix() {
        let authorized = |name: &str| {
            let name = XattrNameBuf::parse(name.as_bytes()).expect("a name");
            let (caller, op) = (Caller::checked(0, 0, 0), Op::Getxattr { ino: Ino(9), name });
            let mut request = Request::<()> { caller, now: Time::default(), op, buffer: None };
            authorize(&mut request).map(|()| parse(&request.op))
        };
        let path = path_xattr(Ino(7), Link::FIRST);
        let walk = walk_xattr(Feed::Meta, Position::FIRST, Position::LAST);
        for name in [&path, &walk, "system.outrider.locks.0", "outrider.file_locks.0"] {
            assert_eq!(authorized(name), Err(OpError::NotPermitted), "{name}");
        }
        assert_eq!(authorized(&format!("{TRUSTED}{path}")), Ok(parsed(&path)));
        assert_eq!(authorized(STAT_XATTR), Ok(parsed(STAT_XATTR)));
    }

    #[test]
    fn malformed_names_are_not_queries() {
        let walk = "outrider.walk.meta_seq.1.2.3";
        for name in [walk, "outrider.walk.orphan.1.2.3.4", "outrider.path.1.2.x", "user.stat"] {
            assert_eq!(parsed(name), None, "{name}");
        }
        assert_eq!(parsed("outrider.walk.meta_seq.1.2.3.4.5"), None);
        assert_eq!(parsed("outrider.path.1.2.18446744073709551616"), None);
    }
}
