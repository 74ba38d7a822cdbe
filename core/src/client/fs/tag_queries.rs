//! Queries about tagged attributes.
//!
//! Hidden names are read from the item cache, like any attribute. The other queries are *scans* of
//! one key range. Their attempt only prepares that: the mount then reads the range from its newest
//! root, a window at a time, and passes each to [`Fs::take_tag_items`].
//!
//! # Invariants
//!
//! * Before the first page of a scan, the task has held [`TAGS`](crate::lock::LockName::TAGS) for
//!   reading. Each writer, this client too, has then committed its changes, or its journal was
//!   replayed. The root of that grant contains them, and so does every later one.
//! * A scan holds no lock while it reads.
//! * Adjacent items with the same position make one element, and no page ends inside an element.

use super::read::value_buf;
use super::{Fs, OpAttempt, Stop, Task};
use crate::client::op::tags::{
    Cursor, IndexRecord, NamedTotalRecord, PAGE_BYTES_MIN, TagPageRecord, TagQuery,
};
use crate::client::op::{Capability, OpBuffer, OpError, Reply};
use crate::format::Ino;
use crate::format::counter::Figure;
use crate::format::item::XattrHead;
use crate::format::key::{ItemKey, Key, name_hash};
use crate::format::tag_key::{IndexEntry, TagKey, TotalName};
use crate::format::tags::{Tags, Total};
use crate::lock::Mode;
use crate::mutant;
use crate::node::More;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, IntoBytes};

const HEAD_BYTES: usize = size_of::<TagPageRecord>();

/// A page that is being written. It is the last one until [`Page::set_next`] is called.
struct Page<'a, 'b>(&'a mut OpBuffer<&'b mut [u8]>);

impl Page<'_, '_> {
    fn begin(&mut self) {
        self.0.buf[..HEAD_BYTES].fill(0);
        self.0.len = HEAD_BYTES;
    }

    fn set_next(&mut self, next: [u64; 3]) {
        let head = TagPageRecord { has_next: 1.into(), next: next.map(U64::new) };
        self.0.buf[..HEAD_BYTES].copy_from_slice(head.as_bytes());
    }

    /// Appends an element and `padding` zeroes. If they do not fit, it begins the next page, at the
    /// cursor `at`, and this returns false.
    fn push(&mut self, element: &[u8], padding: usize, at: [u64; 3]) -> bool {
        let end = self.0.len + element.len() + padding;
        let Some(room) = self.0.buf.get_mut(self.0.len..end) else {
            self.set_next(at);
            return false;
        };
        room.fill(0);
        room[..element.len()].copy_from_slice(element);
        self.0.len = end;
        true
    }

    fn body(&mut self) -> &mut [u8] {
        &mut self.0.buf[HEAD_BYTES..self.0.len]
    }

    /// Adds an item of a scan. Returns false if it begins the next page.
    fn add(&mut self, key: &Key, value: &[u8]) -> Result<bool, OpError> {
        let Ok(ItemKey::Tag(key)) = ItemKey::parse(key) else { return Err(OpError::Io) };
        let mut push_new =
            |element: &[u8], at| self.body().ends_with(element) || self.push(element, 0, at);
        Ok(match key {
            TagKey::Search { ino, .. } => push_new(U64::from(ino).as_bytes(), [ino.0, 0, 0]),
            TagKey::Index { entry: IndexEntry { major, minor, ino }, .. } => {
                let record = IndexRecord { major, minor: minor.into(), ino: ino.into() };
                push_new(record.as_bytes(), [major.into(), minor, ino.0])
            }
            TagKey::Counter(name, _) => {
                self.add_counter(name, Total::parse(value).map_err(|_| OpError::Io)?)
            }
        })
    }

    fn last_total(&mut self) -> Option<&mut NamedTotalRecord> {
        NamedTotalRecord::mut_from_suffix(self.body()).ok().map(|(_, last)| last)
    }

    fn add_counter(&mut self, TotalName(numbers): TotalName, counter: Total) -> bool {
        let name = numbers.map(U64::new);
        if let Some(last) = self.last_total().filter(|last| last.name == name) {
            last.sum.set(last.sum.get().wrapping_add(counter.sum));
            last.count.set(last.count.get().wrapping_add(counter.count));
            return true;
        }
        self.end_total();
        let record =
            NamedTotalRecord { name, sum: counter.sum.into(), count: counter.count.into() };
        self.push(record.as_bytes(), 0, numbers)
    }

    /// Removes the last total if it has no attributes: its counters cancel out.
    fn end_total(&mut self) {
        if self.last_total().is_some_and(|last| last.count.get() <= 0) {
            self.0.len -= size_of::<NamedTotalRecord>();
        }
    }
}

impl Fs<'_> {
    /// The first and the last key of a scan that begins at `from`. `None` if the query is invalid.
    fn tag_range(&self, query: &TagQuery, from: Option<Cursor>) -> Option<(Key, Key)> {
        let from = from.map(|from| from.0);
        let (first, last) = match query {
            TagQuery::Hidden(_) => return None,
            TagQuery::Search(name, first) => {
                Tags::parse(name.bytes()).filter(|tags| tags.is_searched)?;
                let hash = name_hash(&self.secret, name.bytes());
                let key = |ino, id| Key::tag(TagKey::Search { hash, ino: Ino(ino), id });
                (key(from.map_or(first.0, |from| from[0]), 0), key(u64::MAX, u64::MAX))
            }
            TagQuery::Index(first, last) => {
                let first = match from {
                    Some([major, minor, ino]) => {
                        IndexEntry { major: major.try_into().ok()?, minor, ino: Ino(ino) }
                    }
                    None => *first,
                };
                let key = |entry, id| Key::tag(TagKey::Index { entry, id });
                (key(first, 0), key(*last, u64::MAX))
            }
            TagQuery::Totals(first, last) => {
                let first = from.map_or(*first, TotalName);
                (Figure::Total(first).range().0, Figure::Total(*last).range().1)
            }
        };
        (first <= last).then_some((first, last))
    }

    /// The keys that a prepared scan has yet to read. `None` if the query is no scan.
    pub(in crate::client) fn next_tag_scan(
        &self,
        task: &mut Task,
        query: &TagQuery,
    ) -> Option<(Key, Key)> {
        Some(((*task.cursor())?, self.tag_range(query, None)?.1))
    }

    /// Adds the items that a scan has found, up to the key `through`, to its page.
    pub(in crate::client) fn take_tag_items<'v>(
        &self,
        task: &mut Task,
        query: &TagQuery,
        buffer: &mut OpBuffer<&mut [u8]>,
        items: impl Iterator<Item = (Key, &'v [u8])>,
        through: Key,
    ) -> Result<More, OpError> {
        let (_, last) = self.next_tag_scan(task, query).ok_or(OpError::Invalid)?;
        let mut page = Page(buffer);
        for (key, value) in items {
            if !page.add(&key, value)? {
                return Ok(More::No);
            }
        }
        *task.cursor() = through.next().filter(|next| *next <= last);
        if task.cursor().is_some() {
            return Ok(More::Yes);
        }
        if let TagQuery::Totals(..) = query {
            page.end_total();
        }
        Ok(More::No)
    }
}

impl OpAttempt<'_, '_, '_, '_> {
    /// Lists hidden names, or prepares a scan.
    pub(super) fn query_tags(
        &mut self,
        query: &TagQuery,
        from: Option<Cursor>,
    ) -> Result<Reply, Stop> {
        if !self.is_capable(Capability::SysAdmin)? {
            return Err(OpError::NotPermitted.into());
        }
        let buffer = self.buffer.take().ok_or(OpError::Invalid)?;
        if buffer.buf.len() < PAGE_BYTES_MIN {
            return Err(OpError::Range.into());
        }
        let mut page = Page(buffer);
        if let TagQuery::Hidden(ino) = query {
            return self.list_hidden(*ino, from, page);
        }
        self.fs.tag_range(query, None).ok_or(OpError::Invalid)?;
        let (first, _) = self.fs.tag_range(query, from).ok_or(OpError::Invalid)?;
        let needs_lock = from.is_none();
        mutant!(SearchWithoutLock => let needs_lock = false);
        if needs_lock {
            self.lock_tags(Mode::Read)?;
        }
        page.begin();
        *self.task.cursor() = Some(first);
        Ok(Reply::Bytes)
    }

    /// Lists an inode's hidden names, resuming after the last one after each wait.
    fn list_hidden(
        &mut self,
        ino: Ino,
        from: Option<Cursor>,
        mut page: Page<'_, '_>,
    ) -> Result<Reply, Stop> {
        self.lock_inodes(&[(ino, Mode::Read)])?;
        self.inode(ino)?;
        let [hash, id, _] = from.map_or([0; 3], |from| from.0);
        let mut first = self.task.cursor().unwrap_or_else(|| {
            page.begin();
            Key::xattr(ino, hash, id, 0)
        });
        let (last, mut value) = (Key::xattr(ino, u64::MAX, u64::MAX, u8::MAX), value_buf());
        while let Some(item) = self.next(first, last, &mut value)? {
            let ItemKey::Xattr { ino: _, hash, id, part: 0 } = item.key else {
                return Err(OpError::Io.into());
            };
            let name = XattrHead::parse(item.value)?.name.bytes();
            if Tags::hides(name) && !page.push(name, 1, [hash, id, 0]) {
                break;
            }
            first = Key::xattr(ino, hash, id, u8::MAX);
            *self.task.cursor() = Some(first);
        }
        Ok(Reply::Bytes)
    }
}
