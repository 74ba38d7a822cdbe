//! Entries and totals follow the attributes that a repair keeps.

use super::sample;
use super::volume::Volume;
use outrider_core::format::account::Shard;
use outrider_core::format::counter::Figure;
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::tag_key::TotalName;
use outrider_core::format::tags::{Implied, Total};

const TOTAL: Figure = Figure::Total(TotalName([1, 2, 3]));

fn counter(shard: u16, sum: u64, count: i64) -> (Key, Vec<u8>) {
    (TOTAL.key(Shard(shard)), TOTAL.emit(Total { sum, count }.into()).to_vec())
}

/// The search entry of the attribute with this first part.
fn entry(volume: &Volume, head: Key) -> (Key, Vec<u8>) {
    let implied = Implied::by(&ItemKey::parse(&head).unwrap(), &volume.items[&head]).unwrap();
    (implied.entries[0].unwrap(), Vec::new())
}

fn derived(volume: &Volume) -> Vec<(Key, Vec<u8>)> {
    volume.items.clone().into_iter().filter(|(key, _)| key.is_tag()).collect()
}

#[test]
fn lost_entries_return_and_those_of_lost_attributes_go() {
    let (mut volume, dir, file) = sample();
    let kept = volume.setxattr(dir, "scoutfs.srch.totl.1.2.3", b"5");
    let lost = volume.setxattr(file, "scoutfs.srch.totl.1.2.3", b"7");
    let entries = [kept, lost].map(|head| entry(&volume, head));
    volume.items.extend(entries.iter().cloned().chain([counter(2, 5, 1), counter(3, 7, 1)]));
    let run = volume.commit();
    assert!(volume.plan().corrections.is_empty());

    volume.lose_keys(run, [lost, entries[0].0]);
    let repaired = volume.repair();
    assert_eq!(derived(&repaired.volume), [entries[0].clone(), counter(1, 5, 1)]);
}
