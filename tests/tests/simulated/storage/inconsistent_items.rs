//! Random inconsistencies among items with valid checksums: repair leaves none that `check` finds.
#![allow(clippy::unwrap_used)] // Tests fail by panicking.

use super::repair::disk::Disk;
use outrider_core::format::item::{FileExtent, Mapping, Written};
use outrider_core::format::key::{ItemKey, Key};
use outrider_tests::fixtures::volumes::{Draft, VOLUME_BLOCKS};
use outrider_tests::sim::rng::Rng;
use outrider_tests::trials::trials;

/// Whether a draft can be laid out with this item: the free trees are derived from its extents.
fn can_lay_out(key: &Key, value: &[u8]) -> bool {
    let Ok(ItemKey::Extent { last, .. }) = ItemKey::parse(key) else { return true };
    FileExtent::parse(last, value).ok().is_none_or(|extent| match extent.mapping {
        Mapping::Data(Written { at, .. })
        | Mapping::Reserved(at, _)
        | Mapping::OfflineReserved(at) => at.0 + extent.len < VOLUME_BLOCKS,
        Mapping::Offline => true,
    })
}

/// Removes an item, copies it to another key, or changes a byte of its value.
fn change_item(draft: &mut Draft, rng: &mut Rng) {
    let mut below = |end: usize| (rng.number() % end as u64) as usize;
    let keys: Vec<Key> = draft.items.keys().copied().collect();
    let (mut key, other) = (keys[below(keys.len())], keys[below(keys.len())]);
    let mut value = draft.items[&key].clone();
    match below(6) {
        _ if value.is_empty() => return drop(draft.items.remove(&key)),
        0 => return drop(draft.items.remove(&key)),
        1 => key.first = other.first,
        2 => key.second = other.second,
        _ => {
            let at = below(value.len().min(96));
            value[at] = [0, 255, value[at] ^ 1 << below(8), below(8) as u8][below(4)];
        }
    }
    if can_lay_out(&key, &value) {
        draft.items.insert(key, value);
    }
}

#[test]
fn randomly_changed_items_are_repaired() {
    let mut with_files = 0;
    for seed in 0..trials(90) {
        let (mut draft, mut rng) = (Draft::consistent(), Rng::new(seed));
        if seed % 3 == 2 {
            draft.add_clones();
        }
        for _ in 0..=seed % 8 {
            change_item(&mut draft, &mut rng);
        }
        let report = Disk::new(&draft.lay_out().image()).repair_cleanly();
        let report = report.unwrap_or_else(|what| panic!("seed {seed}: {what}"));
        with_files += u64::from(!report.files.is_empty());
    }
    assert!(with_files > trials(90) / 2, "only {with_files} volumes had affected files");
}
