//! Tests of names, records and inode numbers.

use super::*;
use zerocopy::IntoBytes;

pub(crate) fn sample() -> Snapshot {
    let spec = SnapshotSpec::new(SnapshotName::new("monday").unwrap(), 0x1122, 1 << 31);
    Snapshot {
        era: Era(7),
        state: SnapshotState::Ready,
        manifest: TreeRoot::EMPTY,
        next_seq: Seq(10),
        next_run: RunId(20),
        seq_stable: Seq(5),
        first_ino: Ino(FIRST_VIEW_INO),
        view_inos: 2048,
        run_blocks: 30,
        spec: spec.with_view(Ino(1500)).unwrap(),
    }
}

#[test]
fn names_are_single_components() {
    for name in ["", ".", "..", "a..b", "a/b", "a\n", "a\0", "\u{85}", &"x".repeat(65)] {
        assert_eq!(SnapshotName::new(name), None, "{name:?}");
    }
    for name in ["a", "@GMT-2027.01.01-00.00.00", "two w\u{f6}rds", &"x".repeat(64)] {
        assert_eq!(SnapshotName::new(name).unwrap().as_str(), name);
    }
}

#[test]
fn changed_record_is_refused_or_kept_exactly() {
    assert_eq!(Snapshot::parse(&sample().emit()), Ok(sample()));
    for bit in 0..8 * size_of::<SnapshotRecord>() {
        let mut record = sample().emit();
        record.as_mut_bytes()[bit / 8] ^= 1 << (bit % 8);
        assert!(Snapshot::parse(&record).ok().is_none_or(|it| it.emit() == record), "bit {bit}");
    }
}

#[test]
fn each_view_has_its_own_numbers() {
    let snapshot = sample();
    let view = snapshot.view_of(Ino(1500)).unwrap();
    assert_eq!(view.top(), Ino(FIRST_VIEW_INO + 2048 + 1500));
    assert_eq!(snapshot.view_with(view.top()), Some(view));
    assert_eq!(view.shown(Ino(2048)), None);
    assert_eq!(snapshot.view_with(snapshot.end_ino()), None);
    assert_eq!((2..34).map(Ino).try_fold(snapshot.spec, SnapshotSpec::with_view), None);
}
