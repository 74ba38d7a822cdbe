//! Tests of the copy of a manifest.

use super::*;
use crate::format::snapshots::{Snapshot, tests::sample};
use crate::mutant::{Mutant, activate};
use crate::server::snapshots::manifests::{ManifestCopy, remove_entry};

/// Whether a copy of several leaves has the items of its start, although runs are added meanwhile.
fn is_copy_of_its_instant() -> bool {
    let mut rig = Rig::new(3);
    rig.holds_compactions = true;
    (0..40).for_each(|_| rig.record());
    let (model, trees) = (rig.model.clone(), &rig.store.trees);
    // Clients borrow their run IDs in advance.
    let mut copy = ManifestCopy::new(&Snapshot {
        next_seq: trees.next_seq,
        next_run: RunId(1000),
        ..sample()
    });
    while !copy.is_complete() {
        rig.record();
        rig.holds_compactions = copy.holds_manifest();
        if !rig.holds_compactions {
            rig.compact_all();
        }
        rig.run(|cx| copy.step(cx)).unwrap();
    }
    rig.holds_compactions = true;
    let live = core::mem::replace(&mut rig.store.trees.manifest, rig.store.trees.working);
    let found = rig.read();
    rig.store.trees.manifest = live;
    while !rig.store.trees.working.is_empty() {
        rig.run(remove_entry).unwrap();
    }
    found == model
}

#[test]
fn copy_of_a_manifest_skips_later_runs() {
    assert!(is_copy_of_its_instant());
    for mutant in [Mutant::LaterRunCopied, Mutant::CompactionDuringCopy] {
        activate(Some(mutant));
        let is_missed = is_copy_of_its_instant();
        activate(None);
        assert!(!is_missed, "{mutant:?}");
    }
}
