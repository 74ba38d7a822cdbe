//! The items of one run or of the whole volume, as `outrider print` shows them.
//!
//! # Invariants
//!
//! * `items` holds one block of each run at a time, so its memory does not grow with the items.
//! * For each key, the item in the newest run is shown, unless it is a tombstone.

use crate::failure::Failure;
use crate::output;
use crate::volume::device::corruption_name;
use crate::volume::metadata::journals;
use crate::volume::metadata::reader::Volume;
use outrider_core::error::Corruption;
use outrider_core::format::Block;
use outrider_core::format::account::QuotaKey;
use outrider_core::format::checksums::{ChecksumItem, ITEM_UNITS, Unit};
use outrider_core::format::item::{Dirent, FileExtent, Inode, Mapping, Time, Written, XattrHead};
use outrider_core::format::key::{ItemKey, Key, KeyBytes};
use outrider_core::format::marks::Mark;
use outrider_core::format::quota::{Limits, Usage};
use outrider_core::format::run::{Items, Value as Stored};
use outrider_core::format::tag_key::TagKey;
use outrider_core::format::tags::Total;
use outrider_direct::read::merge::{Chains, Merge};
use outrider_direct::read::run_reader::{Fault, ItemBlock, RunReader};
use outrider_hosted::sys::escape::plain;
use outrider_util::command;
use serde_json::{Map, Value, json};
use std::rc::Rc;

/// The item blocks of a volume's runs. A lost block is an error.
struct Blocks<'v>(&'v Volume);

impl Chains<RunReader> for Blocks<'_> {
    type Error = Failure;

    fn next_block(&mut self, run: &mut RunReader) -> Result<Option<Rc<Block>>, Failure> {
        let Some((at, found)) = run.next_block(&|blkno| self.0.device.read(blkno)) else {
            return Ok(None);
        };
        let failure = |fault| match fault {
            Fault::Unreadable(failure) => failure,
            Fault::Corrupt(what) => self.0.corrupt(at.blkno, what),
        };
        match found {
            ItemBlock::Intact(block) => Ok(Some(block.into())),
            ItemBlock::Rebuilt(block, fault) => {
                eprintln!("outrider: {}; using the run's parity block", failure(fault).what);
                Ok(Some(block.into()))
            }
            ItemBlock::Lost(fault) => Err(failure(fault)),
        }
    }
}

/// Prints all items with keys in `from..=to`.
pub(in crate::cli) fn print(
    volume: &Volume,
    from: Key,
    to: Key,
    json: bool,
) -> Result<(), Failure> {
    let (first, last) = (KeyBytes::from(from), KeyBytes::from(to));
    let mut runs = volume.runs()?;
    runs.retain(|run| run.entry.range().is_some_and(|range| range.0 <= last && first <= range.1));
    // Newest first: lower levels, and within level 0 higher orders.
    runs.sort_by_key(|run| (run.key.level, std::cmp::Reverse(run.key.order.get())));
    let mut separator = "";
    if json {
        output::put(b"{\n  \"items\": [")?;
    }
    let (mut merge, mut blocks) = (Merge::new(from..=to), Blocks(volume));
    for run in &runs {
        merge.add(RunReader::new(volume.super_block.volume(), &run.entry), &mut blocks)?;
    }
    while let Some((key, newest)) = merge.pop(&mut blocks)? {
        let stored @ Stored::Bytes(_) = newest.value() else { continue };
        let value = show(&key, &stored);
        let text = match json {
            true => format!("{separator}\n    {value}"),
            false => format!("{}\n", plain(line(&value))),
        };
        separator = ",";
        output::put(text.as_bytes())?;
    }
    if json { output::put(b"\n  ]\n}\n") } else { Ok(()) }
}

/// The run with this number, and all its items.
pub(in crate::cli) fn segment(volume: &Volume, number: &str) -> Result<Value, Failure> {
    let mut runs = volume.runs()?;
    // The manifest's runs can be shown even if the journals are unreadable.
    for journal in journals::read(volume, &volume.newest_root()?).unwrap_or_default() {
        runs.extend(journal.runs().enumerate().map(|(order, run)| journals::as_run(order, &run)));
    }
    let found = number
        .parse()
        .ok()
        .and_then(|number: u64| runs.iter().find(|run| run.entry.run().0 == number));
    let Some(run) = found else {
        let name = volume.device.name();
        let what = format!(
            "{name} has no run {number}; {print} lists the runs",
            print = command!("outrider print {} manifest", volume.device.path())
        );
        return Err(Failure::new(what));
    };
    let mut value = run.show();
    let mut reader = RunReader::new(volume.super_block.volume(), &run.entry);
    let mut contents = Vec::new();
    while let Some(block) = Blocks(volume).next_block(&mut reader)? {
        let items = Items::opened(&block);
        for (key, stored) in (0..items.count()).map(|nth| items.get(nth)) {
            contents.push(show(&(*key).into(), &stored));
        }
    }
    value["contents"] = contents.into();
    Ok(value)
}

fn line(value: &Value) -> String {
    let Value::Object(fields) = value else { return value.to_string() };
    let mut words = Vec::new();
    for (name, value) in fields {
        match (name.as_str(), value) {
            ("key" | "item", Value::String(text)) => words.push(text.clone()),
            (_, Value::String(text)) => words.push(format!("{name} {text}")),
            _ => words.push(format!("{name} {value}")),
        }
    }
    words.join(" ")
}

fn show(key: &Key, stored: &Stored<'_>) -> Value {
    let mut fields = Map::new();
    fields.insert("key".to_owned(), key.to_string().into());
    let described = ItemKey::parse(key).and_then(|item| match stored {
        Stored::Tombstone => Ok((name(&item), json!({ "deleted": true }))),
        Stored::Bytes(bytes) => Ok((name(&item), describe(&item, bytes)?)),
    });
    match described {
        Ok((name, Value::Object(rest))) => {
            fields.insert("item".to_owned(), name.into());
            fields.extend(rest);
        }
        Ok((name, _)) => drop(fields.insert("item".to_owned(), name.into())),
        Err(what) => {
            fields.insert("damaged".to_owned(), corruption_name(what).into());
        }
    }
    Value::Object(fields)
}

/// The name of an item's type. It appears in JSON, so it must not change.
pub(in crate::cli) const fn name(item: &ItemKey) -> &'static str {
    match item {
        ItemKey::MetaSeq { .. } => "meta-seq",
        ItemKey::DataSeq { .. } => "data-seq",
        ItemKey::Orphan(_) => "orphan",
        ItemKey::Quota(QuotaKey::Complete) => "quota-complete",
        ItemKey::Quota(QuotaKey::Limits(_)) => "quota-limits",
        ItemKey::Quota(QuotaKey::Usage(..)) => "quota-usage",
        ItemKey::Tag(TagKey::Search { .. }) => "tag-search",
        ItemKey::Tag(TagKey::Index { .. }) => "tag-index",
        ItemKey::Tag(TagKey::Counter(..)) => "tag-total",
        ItemKey::Inode(_) => "inode",
        ItemKey::Xattr { .. } => "xattr",
        ItemKey::Dirent { .. } => "dirent",
        ItemKey::Readdir { .. } => "readdir",
        ItemKey::Backref { .. } => "backref",
        ItemKey::Symlink { .. } => "symlink",
        ItemKey::Extent { .. } => "extent",
        ItemKey::Checksums { single: None, .. } => "checksums",
        ItemKey::Checksums { single: Some(_), .. } => "single-sum",
        ItemKey::Mark(_) => "mark",
        ItemKey::Marked(_) => "marked",
    }
}

fn time(time: Time) -> String {
    format!("{}.{:09}", time.sec, time.nsec)
}

fn describe_tag(key: TagKey, bytes: &[u8]) -> Result<Value, Corruption> {
    Ok(match key {
        TagKey::Search { hash, ino, id } => {
            json!({ "hash": format!("{hash:016x}"), "ino": ino.0, "id": id })
        }
        TagKey::Index { entry, id } => {
            json!({ "major": entry.major, "minor": entry.minor, "ino": entry.ino.0, "id": id })
        }
        TagKey::Counter(name, shard) => {
            let Total { sum, count } = Total::parse(bytes)?;
            json!({ "name": name.to_string(), "shard": shard.0, "sum": sum, "count": count })
        }
    })
}

fn describe(item: &ItemKey, bytes: &[u8]) -> Result<Value, Corruption> {
    Ok(match item {
        ItemKey::MetaSeq { seq, ino } | ItemKey::DataSeq { seq, ino } => {
            json!({ "seq": seq.0, "ino": ino.0 })
        }
        ItemKey::Orphan(ino) | ItemKey::Marked(ino) => json!({ "ino": ino.0 }),
        ItemKey::Quota(QuotaKey::Complete) => json!({}),
        ItemKey::Quota(QuotaKey::Limits(account)) => {
            let Limits { blocks, inodes, top } = Limits::parse(bytes)?;
            let (kind, id) = (account.kind.name(), account.id);
            json!({ "kind": kind, "id": id, "blocks": blocks, "inodes": inodes, "top": top.0 })
        }
        ItemKey::Quota(QuotaKey::Usage(account, shard)) => {
            let Usage { inodes, blocks, offline_blocks } = Usage::parse(bytes)?;
            json!({
                "kind": account.kind.name(), "id": account.id, "shard": shard.0,
                "blocks": blocks, "inodes": inodes, "offline_blocks": offline_blocks,
            })
        }
        ItemKey::Tag(key) => describe_tag(*key, bytes)?,
        ItemKey::Inode(ino) => {
            let inode = Inode::parse(bytes)?;
            json!({
                "ino": ino.0,
                "mode": format!("{:06o}", inode.mode()),
                "nlink": inode.nlink,
                "uid": inode.uid,
                "gid": inode.gid,
                "project": inode.project,
                "counted": inode.counted,
                "metadata_sectors": inode.metadata_sectors,
                "sealed": inode.sealed,
                "checksums": inode.checksums.is_on,
                "checksums_excluded": inode.checksums.is_excluded,
                "checksum_removals": inode.checksums.removals,
                "checksum_unit": inode.checksums.unit.map_or(0, Unit::bytes),
                "size": inode.size,
                "rdev": inode.rdev,
                "meta_seq": inode.meta_seq.0,
                "data_seq": inode.data_seq.0,
                "data_version": inode.data_version,
                "online_blocks": inode.online_blocks,
                "offline_blocks": inode.offline_blocks,
                "next_readdir_pos": inode.next_readdir_pos,
                "next_xattr_id": inode.next_xattr_id,
                "truncating": inode.truncating,
                "preallocated": inode.preallocated,
                "allocated": inode.allocated,
                "unwritten_blocks": inode.unwritten_blocks,
                "immutable": inode.protection.immutable,
                "append_only": inode.protection.append_only,
                "atime": time(inode.atime),
                "mtime": time(inode.mtime),
                "ctime": time(inode.ctime),
                "crtime": time(inode.crtime),
            })
        }
        ItemKey::Xattr { ino, part: 0, .. } => {
            let head = XattrHead::parse(bytes)?;
            let name = String::from_utf8_lossy(head.name.bytes());
            json!({ "ino": ino.0, "name": name, "bytes": head.value_len })
        }
        ItemKey::Xattr { ino, part, .. } => {
            json!({ "ino": ino.0, "part": part, "bytes": bytes.len() })
        }
        ItemKey::Dirent { dir, .. }
        | ItemKey::Readdir { dir, .. }
        | ItemKey::Backref { dir, .. } => {
            let entry = Dirent::parse(bytes)?;
            let name = String::from_utf8_lossy(entry.name.bytes());
            json!({ "dir": dir.0, "name": name, "ino": entry.ino.0, "pos": entry.pos })
        }
        ItemKey::Symlink { ino, part } => {
            json!({ "ino": ino.0, "part": part, "target": String::from_utf8_lossy(bytes) })
        }
        ItemKey::Checksums { ino, index, single } => {
            let item = ChecksumItem::parse_part(*single, bytes)?;
            let first = index * ITEM_UNITS + u64::from(single.unwrap_or(0));
            let count = (0..ITEM_UNITS).filter_map(|number| item.get(number)).count();
            json!({ "ino": ino.0, "first_unit": first, "checksums": count })
        }
        ItemKey::Mark(ino) => {
            let Mark { shift, horizon, has_clones, settled, written, newest_written, doubted } =
                Mark::parse(bytes)?;
            json!({
                "ino": ino.0, "region_bytes": 1u64 << shift, "horizon": horizon.0,
                "has_clones": has_clones, "written": written.numbers().count(),
                "newest_written": newest_written.0, "doubted": doubted.regions().numbers().count(),
                "newest_doubted": doubted.newest().0, "settled": settled,
            })
        }
        ItemKey::Extent { ino, last } => {
            let file = FileExtent::parse(*last, bytes)?;
            let (kind, at) = match file.mapping {
                Mapping::Data(Written { at, .. }) => ("data", Some(at.0)),
                Mapping::Reserved(at, _) => ("reserved", Some(at.0)),
                Mapping::Offline => ("offline", None),
                Mapping::OfflineReserved(at) => ("offline-reserved", Some(at.0)),
            };
            json!({
                "ino": ino.0, "first": file.first().0, "blocks": file.len,
                "mapping": kind, "blkno": at,
                "cloned": matches!(file.mapping, Mapping::Data(written) if written.is_cloned),
                "birth": matches!(file.mapping, Mapping::Data(_) | Mapping::Reserved(..))
                    .then_some(file.mapping.birth().0),
            })
        }
    })
}
