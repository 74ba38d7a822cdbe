//! Catalogs: JSON lines that describe inodes, and the chains that they form.
//!
//! ```text
//!   base <- ... <- parent <- head          read from the head: an inode's first line is its newest
//! ```
//!
//! # Invariants
//!
//! * A catalog is parsed whole before any of it is used. An error names its line.
//! * No name in a parsed catalog is empty, `.` or `..`, or contains a slash or a zero byte.
//! * A parent's name is lower than its child's, so every chain ends.

use crate::error::{Error, Result};
use crate::names::{self, CATALOGS, CopyKey, Hash, Serial, Text};
use crate::objects::{self, FORMAT, OBJECT_BYTES_MAX};
use crate::record::{self, Access, RESTORED, Record};
use crate::store::Store;
use crate::volume::{Ino, LOCK_FILE, Limit, ROOT, Time};
use outrider_api::quota::{Account, LIMIT_MAX};
use rustix::fs::FileType;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The first line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) outrider_catalog: u32,
    pub(crate) archive: String,
    pub(crate) name: Serial,
    pub(crate) parent: Option<Serial>,
    /// The catalogs from this one back to the base describe the whole volume. `None` until the
    /// chain's first sweep is complete.
    pub(crate) base: Option<Serial>,
    pub(crate) time_ms: u64,
    /// The identity of the volume that wrote it, and its fsid. Format 1 has neither.
    #[serde(default)]
    pub(crate) volume: Option<String>,
    #[serde(default)]
    pub(crate) fsid: Option<String>,
    /// The time since the last stored catalog, by a monotonic clock. Early catalogs lack it.
    #[serde(default)]
    pub(crate) elapsed_ms: Option<u64>,
}

/// The second line, which format 1 lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Changes {
    /// The inodes that no longer have a name.
    pub(crate) removed: Vec<Ino>,
    /// The copies whose files a user has deleted or changed.
    pub(crate) retired: Vec<CopyKey>,
    /// Those that have lost their files in another way, or may have.
    pub(crate) lost: Vec<CopyKey>,
    /// All quota limits, if they have changed or a sweep begins. A chain without any has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) limits: Option<Vec<Limit>>,
}

/// The last line.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Trailer {
    /// Of all other lines.
    blake3: Hash,
}

/// The line of an inode.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    pub(crate) ino: Ino,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) project: u32,
    pub(crate) size: u64,
    pub(crate) atime: Time,
    pub(crate) mtime: Time,
    pub(crate) crtime: Time,
    pub(crate) links: Vec<(Ino, Text)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) rdev: (u32, u32),
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) immutable: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) append_only: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) target: Text,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) xattrs: Vec<(Text, Text)>,
    /// It has too many names or attributes. The line has only the first names, or of the attributes
    /// only the access control lists.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) incomplete: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) copy: Option<Record>,
    /// The file has changed since that copy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) outdated: bool,
    /// That change may be a repair's, or its restore is unfinished. The copy must not be retired.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) doubtful: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Entry {
    pub(crate) fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// The user and the group that the file had when its copy was last known to be current.
    pub(crate) fn owner_of_copy(&self) -> Option<(u32, u32)> {
        let recorded = self.copy.as_ref()?.access.map(|access| (access.uid, access.gid));
        if self.outdated { recorded } else { Some((self.uid, self.gid)) }
    }

    /// Makes it outdated, with a copy that had this owner last.
    pub(crate) fn outdate(&mut self, owner: Option<(u32, u32)>) {
        self.outdated = true;
        if let Some((copy, (uid, gid))) = self.copy.as_mut().zip(owner) {
            let old = copy.access.unwrap_or(Access { uid, gid, mode: self.mode, acl: None });
            copy.access = Some(Access { uid, gid, ..old });
        }
    }

    /// The value of its attribute [`RESTORED`].
    pub(crate) fn restored(&self) -> Option<&[u8]> {
        self.xattrs.iter().find(|(name, _)| name.0 == RESTORED.as_bytes()).map(|it| &it.1.0[..])
    }

    /// The first rule that it breaks.
    pub(crate) fn fault(&self) -> Option<&'static str> {
        let kind = self.kind();
        let is_string =
            |text: &Text, max| (1..=max).contains(&text.0.len()) && !text.0.contains(&0);
        let is_link = |(parent, name): &(Ino, Text)| {
            is_string(name, 255)
                && !name.0.contains(&b'/')
                && !matches!(&name.0[..], b"." | b"..")
                && (*parent != ROOT || name.0 != LOCK_FILE.as_bytes())
        };
        let is_xattr = |(name, value): &(Text, Text)| {
            is_string(name, 255) && !record::is_own(&name.0) && value.0.len() <= 1 << 16
        };
        let has_links = match (self.ino, kind) {
            (ROOT, _) => kind == FileType::Directory && self.links.is_empty(),
            (_, FileType::Directory) => self.links.len() == 1,
            _ => !self.links.is_empty(),
        };
        let has_target = match kind {
            FileType::Symlink => is_string(&self.target, 4095),
            _ => self.target.0.is_empty(),
        };
        let is_copy = |copy: &Record| kind == FileType::RegularFile && copy.is_valid();
        let times = [self.atime, self.mtime, self.crtime];
        let rules = [
            (self.ino != 0, "invalid inode number"),
            (kind != FileType::Unknown && self.mode <= 0xffff, "invalid mode"),
            (self.uid != u32::MAX && self.gid != u32::MAX, "invalid owner"),
            (times.iter().all(|time| time.1 < 1_000_000_000), "invalid time"),
            (self.links.iter().all(is_link), "invalid name"),
            (has_links, "wrong number of links"),
            (has_target, "invalid target of a symbolic link"),
            (self.xattrs.iter().all(is_xattr), "invalid extended attribute"),
            (self.copy.as_ref().is_none_or(is_copy), "invalid record of a copy"),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map(|(_, rule)| rule)
    }
}

#[derive(Debug)]
pub(crate) struct Catalog {
    pub(crate) header: Header,
    pub(crate) changes: Changes,
    /// In the order in which they were read from the volume.
    pub(crate) entries: Vec<Entry>,
    pub(crate) hash: Hash,
}

impl Catalog {
    pub(crate) fn emit<'e>(
        header: &Header,
        changes: &Changes,
        entries: impl Iterator<Item = &'e Entry>,
    ) -> Vec<u8> {
        let mut bytes = Vec::new();
        for line in
            [names::json(header), names::json(changes)].into_iter().chain(entries.map(names::json))
        {
            bytes.extend_from_slice(&line);
            bytes.push(b'\n');
        }
        let trailer = Trailer { blake3: Hash::of(&bytes) };
        bytes.extend(names::json(&trailer));
        bytes.push(b'\n');
        bytes
    }

    pub(crate) fn parse(name: Serial, bytes: &[u8]) -> Result<Catalog> {
        let at = |number: usize, what: &str| {
            Error::object(&name.object(), format!("line {number}: {what}"))
        };
        let mut lines = (1..).zip(bytes.split_inclusive(|byte| *byte == b'\n')).peekable();
        let first = lines.next().map_or(&[][..], |(_, line)| line);
        let header: Header = parse_line(first).map_err(|what| at(1, &what))?;
        if !(1..=FORMAT).contains(&header.outrider_catalog) {
            return Err(at(1, "another format; upgrade outrider-archive"));
        }
        let reaches = |base| base == name || header.parent.is_some_and(|parent| base <= parent);
        if header.name != name || header.parent >= Some(name) || !header.base.is_none_or(reaches) {
            return Err(at(1, "wrong name, parent or base"));
        }
        let changes: Changes = match lines.next_if(|_| header.outrider_catalog > 1) {
            Some((number, line)) => parse_line(line).map_err(|what| at(number, &what))?,
            None => Changes::default(),
        };
        if !changes.limits.as_deref().is_none_or(are_valid) {
            return Err(at(2, "invalid quota limits"));
        }
        let mut inos: std::collections::HashSet<Ino> = changes.removed.iter().copied().collect();
        let mut entries = Vec::new();
        while let Some((number, line)) = lines.next() {
            if lines.peek().is_none() {
                let trailer = parse_line::<Trailer>(line).ok();
                let hash = trailer.ok_or_else(|| at(number, TRUNCATED))?.blake3;
                return match hash == Hash::of(&bytes[..bytes.len() - line.len()]) {
                    true => Ok(Catalog { header, changes, entries, hash }),
                    false => Err(at(number, "the hash of the lines before it differs")),
                };
            }
            let entry: Entry = parse_line(line).map_err(|what| at(number, &what))?;
            if let Some(fault) = entry.fault() {
                return Err(at(number, fault));
            }
            if !inos.insert(entry.ino) {
                return Err(at(number, "a second line for this inode"));
            }
            entries.push(entry);
        }
        Err(at(bytes.split_inclusive(|byte| *byte == b'\n').count(), TRUNCATED))
    }

    pub(crate) fn read(store: &dyn Store, name: Serial) -> Result<Catalog> {
        let bytes = store.get(&name.object(), OBJECT_BYTES_MAX).transpose();
        let bytes = bytes.unwrap_or_else(|| Err(objects::missing(store, &name.object())));
        let catalog = bytes.and_then(|bytes| Catalog::parse(name, &bytes));
        catalog.map_err(|error| store.bad_catalogs().note(error))
    }
}

fn are_valid(limits: &[Limit]) -> bool {
    let is_valid = |(number, [blocks, inodes, _]): &Limit| {
        Account::parse(*number).is_ok_and(|it| it.id != 0 && it != Account::GENERATION)
            && *blocks.max(inodes) <= LIMIT_MAX
    };
    limits.iter().all(is_valid) && limits.is_sorted_by(|one, next| one.0 < next.0)
}

const TRUNCATED: &str = "the catalog is truncated here";

fn parse_line<T: DeserializeOwned>(line: &[u8]) -> std::result::Result<T, String> {
    serde_json::from_slice(line.strip_suffix(b"\n").ok_or(TRUNCATED)?).map_err(|error| {
        // The message can quote any amount of the line.
        error.to_string().replace(" at line 1 column", " at column").chars().take(200).collect()
    })
}

/// The stored catalogs in order, each with the time at which it was written.
pub(crate) fn list(store: &dyn Store) -> Result<Vec<(Serial, u64)>> {
    let mut found = Vec::new();
    store.list(CATALOGS, &mut |object| {
        found.extend(Serial::of_object(&object.name).map(|name| (name, object.time_ms)));
        Ok(())
    })?;
    found.sort_unstable();
    Ok(found)
}

/// The highest complete catalog below a name.
pub(crate) fn complete_below(store: &dyn Store, above: Serial) -> Result<Option<Header>> {
    for (name, _) in list(store)?.into_iter().rev().filter(|(name, _)| *name < above) {
        let read = store.bad_catalogs().unless_skipped(Catalog::read(store, name))?;
        if let Some(catalog) = read.filter(|it| it.header.base.is_some()) {
            return Ok(Some(catalog.header));
        }
    }
    Ok(None)
}

/// Calls `each` with the catalogs from `head` back to `first`. If one is skipped, the previous
/// chain follows, since a sweep describes each inode only once.
pub(crate) fn walk(
    store: &dyn Store,
    head: Serial,
    mut first: Serial,
    mut each: impl FnMut(Catalog) -> Result<()>,
) -> Result<()> {
    let (mut name, mut archive, mut fsid, bad) = (head, None, None, store.bad_catalogs());
    // After a skipped catalog, the next lower one of this volume is taken for its parent.
    let (mut is_guess, mut has_skipped) = (false, false);
    loop {
        let catalog = bad.unless_skipped(Catalog::read(store, name))?;
        let Some(catalog) = catalog.filter(|it| !is_guess || it.header.fsid == fsid) else {
            if !std::mem::replace(&mut has_skipped, true) {
                let previous = complete_below(store, first)?.filter(|it| it.fsid == fsid);
                first = previous.and_then(|it| it.base).unwrap_or(first);
            }
            let lower = list(store)?.into_iter().rfind(|(it, _)| (first..name).contains(it));
            let Some((lower, _)) = lower else { return Ok(()) };
            (name, is_guess) = (lower, true);
            continue;
        };
        if *archive.get_or_insert_with(|| catalog.header.archive.clone()) != catalog.header.archive
        {
            return Err(bad.note(bad_header(name, "it belongs to another archive")));
        }
        let parent = catalog.header.parent.filter(|parent| *parent >= first);
        (fsid, is_guess) = (catalog.header.fsid.clone(), false);
        each(catalog)?;
        if name == first || has_skipped && parent.is_none() {
            return Ok(());
        }
        let broken = || bad.note(bad_header(name, "its parent does not lead to the base"));
        name = parent.ok_or_else(broken)?;
    }
}

/// Calls `each` with the catalogs from `head` back to its base.
pub(crate) fn walk_chain(
    store: &dyn Store,
    head: &Header,
    each: impl FnMut(Catalog) -> Result<()>,
) -> Result<()> {
    let partial = || bad_header(head.name, "it describes only part of a volume");
    walk(store, head.name, head.base.ok_or_else(partial)?, each)
}

fn bad_header(name: Serial, what: &str) -> Error {
    Error::object(&name.object(), format!("line 1: {what}"))
}
