//! `outrider print`: dumps the metadata on a device.
//!
//! # Invariants
//!
//! * Nothing is written. Corrupt metadata is reported, never interpreted.
//! * If there is a leader, the state that is read is pinned.

pub(super) mod items;
pub(super) mod journal;

use crate::admin::pin::RootPin;
use crate::failure::{Failure, USAGE};
use crate::volume::device::{DeviceReader, corruption_name, uuid};
use crate::volume::features;
use crate::volume::metadata::declarations;
use crate::volume::metadata::journals;
use crate::volume::metadata::reader::{RingBlock, Run, Volume, whole};
use crate::{output, size};
use clap::{Args, ValueEnum};
use outrider_core::error::Corruption;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::extent::Extent;
use outrider_core::format::key::Key;
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{self, Slot, State};
use outrider_core::format::records::{
    BlockKey, ClientKey, ClientPart, ClientRecord, FreedKey, Length, LoanKey, OpenSeq, OpenSeqKey,
    OwnerKind, QuarantineKey, extent, list,
};
use outrider_core::format::references::{Hold, SharedExtent, queued};
use outrider_core::format::root::{Root, RootBlock};
use outrider_core::format::settings::Settings;
use outrider_core::format::snapshots::Snapshot;
use outrider_direct::read::walk::Tree;
use serde_json::{Map, Value, json};
use std::path::PathBuf;

/// Dump a volume's metadata without mounting it.
///
/// The volume may be in use. A key is six numbers, separated by dots. The section items leaves out
/// the runs of journals, which segment shows.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A directory in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    pub(crate) device: PathBuf,
    /// The section to show. Default: all except items and segment.
    section: Option<Section>,
    /// For `items`, the first and the last key; for `segment`, the run number.
    #[arg(num_args = 0..=2, value_name = "FROM TO | NR")]
    places: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Section {
    /// The super block.
    Super,
    /// The quorum blocks.
    Quorum,
    /// The ring of roots.
    Roots,
    /// The runs of the log-structured tree.
    Manifest,
    /// The newest item of each key, optionally from key FROM to key TO.
    Items,
    /// The run number NR, with all its items.
    Segment,
    /// Free, freed, quarantined, reserved and shared space, and the snapshots that hold some.
    Alloc,
    /// Clients and their preallocated space.
    Clients,
    /// Client journals and their uncommitted entries.
    Journals,
    /// Not available: locks exist only in the leader's memory.
    Locks,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let device = DeviceReader::open_with_retries(&options.device)?;
    let super_block = device.volume()?;
    let volume = Volume { device, super_block };
    volume.device.unless_failing(print(&volume, options))?;
    volume.device.warn_of_unreadable();
    Ok(())
}

fn print(volume: &Volume, options: &Options) -> Result<(), Failure> {
    let takes = match options.section {
        Some(Section::Items) => 0..=2,
        Some(Section::Segment) => 1..=1,
        Some(
            Section::Super
            | Section::Quorum
            | Section::Roots
            | Section::Manifest
            | Section::Alloc
            | Section::Clients
            | Section::Journals
            | Section::Locks,
        )
        | None => 0..=0,
    };
    if !takes.contains(&options.places.len()) {
        let what =
            "items takes [FROM [TO]], segment takes NR, and other sections take no arguments";
        return Err(Failure { status: USAGE, what: what.to_owned() });
    }
    let blocks_only = matches!(
        options.section,
        Some(Section::Super | Section::Quorum | Section::Roots | Section::Locks)
    );
    // While the pin is held, the blocks of every root that is read from here on stay unchanged.
    let _pin = match blocks_only {
        true => None,
        false => RootPin::begin(&volume.device, &volume.super_block),
    };
    let value = match options.section {
        Some(Section::Items) => return items(volume, options),
        Some(Section::Locks) => {
            let what = "locks exist only in the leader's memory; outrider status PATH shows \
                        waiting requests, and outrider locks PATH shows a mount's locks";
            return Err(Failure { status: USAGE, what: what.to_owned() });
        }
        Some(Section::Segment) => {
            json!({ "segment": items::segment(volume, &options.places[0])? })
        }
        Some(section) => volume.sections(&[section])?,
        None => volume.sections(&[
            Section::Super,
            Section::Quorum,
            Section::Roots,
            Section::Manifest,
            Section::Alloc,
            Section::Clients,
            Section::Journals,
        ])?,
    };
    volume.device.check_up()?;
    output::show(&value, options.json)
}

fn items(volume: &Volume, options: &Options) -> Result<(), Failure> {
    let key = |at: usize, default: Key| match options.places.get(at) {
        None => Ok(default),
        Some(text) => text.parse().map_err(|_| Failure {
            status: USAGE,
            what: format!("{text:?} is not a key; expected six numbers, as in 3.1.1.0.0.0"),
        }),
    };
    let (from, to) = (key(0, Key::MIN)?, key(1, Key::MAX)?);
    items::print(volume, from, to, options.json)
}

fn extents(extents: &[Extent]) -> Value {
    extents.iter().map(|extent| format!("{}+{}", extent.start(), extent.len())).collect()
}

impl Volume {
    fn sections(&self, sections: &[Section]) -> Result<Value, Failure> {
        let mut all = Map::new();
        for section in sections {
            let (name, value) = match section {
                Section::Super => ("super", self.show_super()),
                Section::Quorum => ("quorum", self.quorum()?),
                Section::Roots => ("roots", self.roots()?),
                Section::Manifest => ("manifest", self.manifest()?),
                Section::Alloc => ("alloc", self.alloc()?),
                Section::Clients => ("clients", self.clients()?),
                Section::Journals => (
                    "journals",
                    journals::read(self, &self.newest_root()?)?
                        .iter()
                        .map(journal::details)
                        .collect(),
                ),
                Section::Items | Section::Segment | Section::Locks => continue,
            };
            all.insert(name.to_owned(), value);
        }
        Ok(Value::Object(all))
    }

    fn show_super(&self) -> Value {
        let fields = self.super_block.fields();
        let voters: Map<String, Value> = (0..7u8)
            .filter_map(|slot| {
                Some((slot.to_string(), self.super_block.voter(slot)?.to_string().into()))
            })
            .collect();
        let limits = &fields.limits;
        json!({
            "fsid": format!("{:016x}", self.super_block.fsid()),
            "uuid": uuid(&self.super_block).to_string(),
            "label": self.super_block.label(),
            "generation": self.super_block.generation(),
            "blocks": self.super_block.blocks(),
            "size": size::show(self.super_block.blocks().saturating_mul(BLOCK_BYTES as u64)),
            "closed": self.super_block.is_closed(),
            "features": {
                "compat": fields.compat.get(),
                "ro_compat": fields.ro_compat.get(),
                "incompat": self.super_block.settings().features,
            },
            "limits": {
                "clients": limits.clients.get(),
                "locks_per_client": limits.locks_per_client.get(),
                "locks": limits.locks.get(),
                "lease_ms": limits.lease_ms.get(),
                "recovery_ms": limits.recovery_ms.get(),
                "io_lifetime_ms": limits.io_lifetime_ms.get(),
            },
            "voters": voters,
        })
    }

    pub(super) fn quorum(&self) -> Result<Value, Failure> {
        let volume = self.super_block.volume();
        let show = |slot: Slot| {
            let block = self.device.read(slot.blkno(QUORUM_BLKNO))?;
            let record = match quorum::parse(&block, &volume, QUORUM_BLKNO, slot) {
                Ok(Some(record)) => record,
                Ok(None) => return Ok(json!({ "slot": slot.number(), "state": "blank" })),
                Err(what) => {
                    let slot = slot.number();
                    return Ok(json!({ "slot": slot, "damaged": corruption_name(what) }));
                }
            };
            Ok(json!({
                "slot": slot.number(),
                "state": state(record.state),
                "writes": record.seq,
                "term": record.term.to_string(),
                "held": record.held.to_string(),
                "highest_round": record.highest_round,
                "mounts": record.mounts,
                "leaving": record.leaving,
                "lease_ms": record.lease_ms,
                "config_gen": record.config_gen,
                "settings": record.published.map(|published| show_settings(&published.settings)),
                "device_blocks": record.published.and_then(|published| published.device_blocks),
                "features_known": record.published.map(|it| features::names(it.features_known)),
                "confirmed": record.confirmed.1.0,
                "confirmed_term": record.confirmed.0.to_string(),
                "endpoint": record.endpoint.map(|at| at.to_string()),
                "host": hex::encode(record.host.0),
                "boot": hex::encode(record.boot.0),
            }))
        };
        Slot::ALL.into_iter().map(show).collect()
    }

    fn roots(&self) -> Result<Value, Failure> {
        let ring = self.ring()?;
        let newest = ring.iter().filter_map(|(_, root)| Some(root.ok()??.rank())).max();
        let show = |(blkno, root): RingBlock| match root {
            Ok(None) => None,
            Err(what) => Some(json!({ "blkno": blkno.0, "damaged": corruption_name(what) })),
            Ok(Some(root)) => {
                let mut value = show_root(&root);
                value["blkno"] = blkno.0.into();
                value["newest"] = (newest == Some(root.rank())).into();
                Some(value)
            }
        };
        Ok(ring.into_iter().filter_map(show).collect())
    }

    fn manifest(&self) -> Result<Value, Failure> {
        Ok(self.runs()?.iter().map(Run::show).collect())
    }

    fn lists(&self, root: &Root, tree: Tree, show: Show) -> Result<Value, Failure> {
        let mut values = Vec::new();
        self.each(root, tree, &mut |key, value| {
            let mut shown = show(key)?;
            shown["extents"] = extents(list(value)?);
            values.push(shown);
            Ok(())
        })?;
        Ok(values.into())
    }

    fn alloc(&self) -> Result<Value, Failure> {
        let (root, blocks) = (self.newest_root()?, self.super_block.blocks());
        let fields = root.fields();
        let mut free = Vec::new();
        self.each(&root, Tree::FreeByBlock, &mut |key, value| {
            free.push(extent(whole::<BlockKey>(key)?.last, whole::<Length>(value)?, blocks)?);
            Ok(())
        })?;
        let freed = self.lists(&root, Tree::Freed, |key| {
            Ok(json!({ "commit": whole::<FreedKey>(key)?.commit.get() }))
        })?;
        let quarantine =
            self.lists(&root, Tree::Quarantine, |key| show_owner(whole::<QuarantineKey>(key)?))?;
        let rounds = root.term().round() + 1..;
        let takeover = rounds.zip(&fields.takeover).filter(|(_, start)| start.get() != 0);
        let takeover: Map<String, Value> =
            takeover.map(|(round, start)| (round.to_string(), start.get().into())).collect();
        Ok(json!({
            "free_blocks": fields.free_blocks.get(),
            "cursor": fields.cursor.get(),
            "free": extents(&free),
            "freed": freed,
            "quarantine": quarantine,
            "reserve": extents(root.reserve()),
            "takeover": takeover,
            "references": self.references(&root)?,
            "shared": self.shared(&root)?,
            "snapshots": self.snapshots(&root)?.iter().map(show_snapshot).collect::<Value>(),
        }))
    }

    fn references(&self, root: &Root) -> Result<Value, Failure> {
        let mut lists = Vec::new();
        self.each(root, Tree::References, &mut |key, value| {
            let commit = whole::<FreedKey>(key)?.commit.get();
            let entries = journal::references(queued(value, self.super_block.blocks())?);
            lists.push(json!({ "commit": commit, "entries": entries }));
            Ok(())
        })?;
        Ok(lists.into())
    }

    fn shared(&self, root: &Root) -> Result<Value, Failure> {
        let (mut records, blocks) = (Vec::new(), self.super_block.blocks());
        self.each(root, Tree::Shared, &mut |key, value| {
            let SharedExtent { extent, count, hold } = SharedExtent::parse(key, value, blocks)?;
            let blkno = extent.start().0;
            let mut record = json!({ "blkno": blkno, "blocks": extent.len(), "count": count });
            if let Some(Hold { birth, death, is_run }) = hold {
                record["held"] = json!({ "birth": birth.0, "death": death.0, "run": is_run });
            }
            records.push(record);
            Ok(())
        })?;
        Ok(records.into())
    }

    fn clients(&self) -> Result<Value, Failure> {
        let root = self.newest_root()?;
        let mut clients = Vec::new();
        let declared = declarations::read(self, &root)?;
        self.each(&root, Tree::Clients, &mut |key, value| {
            let key = whole::<ClientKey>(key)?;
            if key.part == ClientPart::Client as u8 {
                let mut client = show_client(key, whole::<ClientRecord>(value)?);
                client["declared"] = json!(declared.get(&key.client.get()));
                clients.push(client);
            }
            Ok(())
        })?;
        let loans = self.lists(&root, Tree::Loans, |key| {
            let key = whole::<LoanKey>(key)?;
            let pools = ["data", "runs", "inodes", "run-ids", "compaction", "journal", "trim"];
            let pool = usize::from(key.pool).checked_sub(1).and_then(|pool| pools.get(pool));
            let pool = pool.ok_or(Corruption::Value)?;
            Ok(json!({ "client": key.client.get(), "pool": pool }))
        })?;
        let mut open_seqs = Vec::new();
        self.each(&root, Tree::OpenSeqs, &mut |key, value| {
            let (key, open) = (whole::<OpenSeqKey>(key)?, whole::<OpenSeq>(value)?);
            let (seq, client) = (key.seq.get(), key.client.get());
            open_seqs.push(json!({ "seq": seq, "client": client, "floor": open.floor.get() }));
            Ok(())
        })?;
        Ok(json!({ "mounted": clients, "loans": loans, "open_seqs": open_seqs }))
    }
}

/// A function that converts a list's key to JSON.
type Show = fn(&[u8]) -> Result<Value, Corruption>;

impl Run {
    /// The run's manifest entry as JSON.
    fn show(&self) -> Value {
        let entry = &self.entry;
        let range = entry.range().map(|(first, last)| (Key::from(first), Key::from(last)));
        json!({
            "run": entry.run().0,
            "level": self.key.level,
            "order": self.key.order.get(),
            "blkno": entry.extent().start().0,
            "item_blocks": entry.item_blocks.get(),
            "index_blocks": entry.index_blocks.get(),
            "filter_blocks": entry.filter_blocks.get(),
            "items": entry.items.get(),
            "tombstones": entry.tombstones.get(),
            "first": range.map(|(first, _)| first.to_string()),
            "last": range.map(|(_, last)| last.to_string()),
            "parity_blocks": entry.parity_blocks.get(),
        })
    }
}

const fn state(state: State) -> &'static str {
    match state {
        State::Idle => "idle",
        State::Claiming => "claiming",
        State::Elected => "elected",
        State::Listening => "listening",
        State::Resigned => "resigned",
        State::Stopped => "stopped",
    }
}

fn show_settings(settings: &Settings) -> Value {
    let Settings { sequence, generation, blocks, features, switches, voters } = *settings;
    json!({
        "sequence": sequence,
        "generation": generation,
        "blocks": blocks,
        "features": features,
        "switches": switches,
        "voters": voters,
    })
}

fn show_root(root: &Root) -> Value {
    let RootBlock { next_client, next_ino, next_seq, next_run, next_job, .. } = *root.fields();
    let fields = root.fields();
    let trees = [
        ("free_by_block", &fields.free_by_block),
        ("free_by_length", &fields.free_by_length),
        ("manifest", &fields.manifest),
        ("clients", &fields.clients),
        ("loans", &fields.loans),
        ("open_seqs", &fields.open_seqs),
        ("freed", &fields.freed),
        ("quarantine", &fields.quarantine),
        ("references", &fields.references),
        ("shared", &fields.shared),
        ("snapshots", &fields.snapshots),
        ("working", &fields.working),
    ];
    let trees: Map<String, Value> = trees
        .iter()
        .filter(|(_, tree)| tree.height > 0)
        .map(|(name, tree)| {
            let place = json!({ "blkno": tree.node.blkno().0, "height": tree.height });
            ((*name).to_owned(), place)
        })
        .collect();
    json!({
        "blkno": null,
        "newest": null,
        "term": root.term().to_string(),
        "commit": root.commit().0,
        "settings": root.settings().as_ref().map(show_settings),
        "free_blocks": fields.free_blocks.get(),
        "queued_references": fields.queued_references.get(),
        "saved_blocks": fields.saved_blocks.get(),
        "held_blocks": fields.held_blocks.get(),
        "snapshot_run_blocks": fields.snapshot_run_blocks.get(),
        "era": fields.era.get(),
        "horizon": fields.horizon.get(),
        "next_view_ino": fields.next_view_ino.get(),
        "next_client": next_client.get(),
        "next_ino": next_ino.get(),
        "next_seq": next_seq.get(),
        "next_run": next_run.get(),
        "next_job": next_job.get(),
        "level_runs": fields.level_runs.map(|runs| runs.get()),
        "trees": trees,
    })
}

fn show_snapshot(snapshot: &Snapshot) -> Value {
    let Snapshot { spec, manifest, .. } = snapshot;
    json!({
        "era": snapshot.era.0,
        "name": spec.name.as_str(),
        "state": format!("{:?}", snapshot.state).to_lowercase(),
        "private": spec.is_private,
        "time_s": spec.time_s,
        "views": spec.views().iter().map(|dir| dir.0).collect::<Value>(),
        "first_ino": snapshot.first_ino.0,
        "view_inos": snapshot.view_inos,
        "next_seq": snapshot.next_seq.0,
        "next_run": snapshot.next_run.0,
        "seq_stable": snapshot.seq_stable.0,
        "run_blocks": snapshot.run_blocks,
        "manifest": { "blkno": manifest.node.blkno().0, "height": manifest.height },
    })
}

/// The owner of a quarantined list. For exposed blocks, that is the era of an eviction.
fn show_owner(key: &QuarantineKey) -> Result<Value, Corruption> {
    let kind = match OwnerKind::parse(key.kind)? {
        OwnerKind::Round => "round",
        OwnerKind::Client => "client",
        OwnerKind::Spare => "spare",
        OwnerKind::Exposed => "exposed",
    };
    let owner = key.exposed().map_or(key.owner.get(), |(era, _)| era.0.into());
    Ok(json!({ kind: owner }))
}

fn show_client(key: &ClientKey, record: &ClientRecord) -> Value {
    let name = record.name.split(|byte| *byte == 0).next().unwrap_or_default();
    let states = ["mounted", "leaving", "evicted"];
    let state = usize::from(record.state).checked_sub(1).and_then(|state| states.get(state));
    json!({
        "client": key.client.get(),
        "name": String::from_utf8_lossy(name),
        "state": state,
        "read_only": record.flags & 1 != 0,
        "voter": record.flags & 2 != 0,
        "preemptible": record.flags & ClientRecord::PREEMPTIBLE != 0,
        "marks": record.flags & ClientRecord::MARKS != 0,
        "eviction_era": record.era().0,
        "relocated": record.flags & ClientRecord::RELOCATED != 0,
        "host": hex::encode(record.host_id),
        "boot": hex::encode(record.boot_id),
        "transaction": record.transaction.get(),
        "loan": record.loan.get(),
        "snapshot": record.snapshot.get(),
    })
}

#[cfg(test)]
mod tests {
    use super::{QuarantineKey, json, show_owner};
    use outrider_core::format::BlockNo;
    use outrider_core::format::snapshots::Era;

    #[test]
    fn exposed_list_is_shown_with_its_era() {
        let key = QuarantineKey::of_exposed(Era(3), BlockNo(1 << 20));
        assert_eq!(show_owner(&key), Ok(json!({ "exposed": 3 })));
    }
}
