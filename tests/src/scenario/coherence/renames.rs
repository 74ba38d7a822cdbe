//! A rename moves a cached entry into a directory that another host keeps changing.
//!
//! Lookups in such a directory get no TTL, and so leave no record in the mount. Only the rename
//! tells the mount that the kernel caches the new name.

use super::SCENARIO;
use super::files::Files;
use super::hosts::{Hosts, Thread};
use crate::check::Violation;
use crate::model::kernel::Failure;
use crate::model::kernel::calls::path;
use crate::sim::time::{MILLI, SECOND};
use outrider_core::client::op::RenameMode;

/// Runs the script.
pub(in crate::scenario) fn run() -> Result<(), Violation> {
    let (cluster, _) = Files::make(0, 1, 0);
    let hosts = Hosts::new(0, 4 * SECOND, |boot| match boot.index {
        0 => boot.spawn(1, async |thread| rename(thread).await.expect("nothing fails")),
        _ => boot.spawn(2, async |thread| contend(thread).await.expect("nothing fails")),
    });
    SCENARIO.run(&mut hosts.run_on(cluster.mounts(2).build())).violation.map_or(Ok(()), Err)
}

async fn rename(mut thread: Thread) -> Result<(), Failure> {
    let (mut from, mut to) = (path("one/file"), path("two/moved"));
    while thread.log.goes_on() {
        thread.process.rename(&from, &to, RenameMode::NoReplace).await?;
        thread.pause(200 * MILLI).await;
        (from, to) = (to, from);
    }
    Ok(())
}

async fn contend(mut thread: Thread) -> Result<(), Failure> {
    while thread.log.goes_on() {
        thread.process.link(&path("two/file"), &path("two/link")).await?;
        thread.process.remove(&path("two/link"), false).await?;
        thread.pause(50 * MILLI).await;
    }
    Ok(())
}
