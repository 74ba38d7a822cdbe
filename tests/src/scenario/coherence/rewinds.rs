//! An old handle rewinds in the listing that a newer one has cached, and then loses its pages.
//!
//! The mount sees no request at position 0. Yet the rest of the listing must have the names that
//! were created since the old handle was opened.

use super::SCENARIO;
use super::files::Files;
use super::hosts::{Hosts, Thread};
use crate::check::Violation;
use crate::model::kernel::Failure;
use crate::model::kernel::calls::{OpenDir, path};
use crate::sim::time::SECOND;
use outrider_core::format::Ino;

/// Runs the script.
pub(in crate::scenario) fn run() -> Result<(), Violation> {
    let (cluster, files) = Files::make(0, 1, 0);
    let dir = files.of("listed").dir;
    let hosts = Hosts::new(0, 2 * SECOND, move |boot| {
        boot.spawn(1, async move |thread| rewind(thread, dir).await.expect("nothing fails"));
    });
    SCENARIO.run(&mut hosts.run_on(cluster.mounts(1).build())).violation.map_or(Ok(()), Err)
}

async fn rewind(Thread { kernel, process, log, .. }: Thread, dir: Ino) -> Result<(), Failure> {
    let count_rest = async |open: &mut OpenDir| {
        let mut count = 0;
        while !process.getdents(open, 1).await?.is_empty() {
            count += 1;
        }
        Ok::<u32, Failure>(count)
    };
    let dir = kernel.pin(dir);
    for round in 0..4 {
        let mut old = process.opendir(&dir).await?;
        process.link(&path("listed/file"), &path(&format!("listed/{round}"))).await?;
        let mut new = process.opendir(&dir).await?;
        let all = count_rest(&mut new).await?;
        old.pos = 0;
        process.getdents(&mut old, 1).await?;
        process.reclaim_pages(&dir);
        let seen = 1 + count_rest(&mut old).await?;
        if seen != all {
            log.fail(format!("a rewound handle lists {seen} of {all} entries"));
        }
        process.closedir(old);
        process.closedir(new);
    }
    Ok(())
}
