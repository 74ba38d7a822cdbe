//! Updates that are abandoned because the replica's storage takes no further write.

use super::super::repair::disk::{Fault, Request, spoiled};
use super::site::{Outcome, Site, require};
use outrider_core::format::extent::Extent;
use outrider_direct::replica::SyncOptions;
use std::collections::BTreeSet;

/// The storage fills at each write of an update in turn, and stays full while that is abandoned.
pub(super) fn abandoned_update_leaves_a_whole_replica() -> Outcome {
    let (mut history, mut before) = Site::start(0);
    let expired = before.snapshot(&mut history, "expired");
    history.change(4).unwrap();
    before.update(&mut history)?;

    before.source.shown.retain(|snapshot| *snapshot != expired);
    history.change(4).unwrap();
    history.put("large", 40, 1).unwrap();
    before.publish(&mut history);
    let truth = before.truth.values().flat_map(|blocks| blocks.iter());
    let blocks = BTreeSet::from_iter(truth.map(|(blkno, _)| *blkno));

    let mut abandoned = 0;
    for write in 0.. {
        let mut site = before.clone();
        let synced = site.with_disk(|site, disk| {
            disk.planned = Some((Request::Write, write, Fault::Burst(u64::MAX)));
            site.sync_on(disk, SyncOptions::default(), &mut |_, _, _| ())
        });
        if synced.is_ok() {
            break;
        }

        let (discarded, _) = site.with_disk(|site, disk| {
            disk.planned = Some((Request::Write, 0, Fault::Burst(u64::MAX)));
            site.abandon_on(disk)
        });
        abandoned += u64::from(!discarded.is_empty());
        let known = |extent: &Extent| blocks.range(extent.start().0..extent.end().0).copied();
        site.replica = spoiled(&site.replica, discarded.iter().flat_map(known));

        let check = site.complete(&site.replica).and_then(|_| site.follows());
        check.map_err(|why| format!("after write {write}, {why}"))?;
    }
    require(abandoned > 10, format!("only {abandoned} updates are abandoned"))
}

#[test]
fn update_is_abandoned_without_a_write() {
    abandoned_update_leaves_a_whole_replica().unwrap();
}
