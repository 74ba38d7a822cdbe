//! A mount that syncs changes of metadata by itself loses none that it has answered.

use super::super::Script;
use super::super::calls::{File, call, create_named};
use super::stage::{WRITER, pair};
use super::syncfs::lose_power_and_audit;
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::faults::Fault;
use crate::sim::platform::Platform;
use outrider_core::client::fs::{ROOT, SyncPolicy};
use outrider_core::client::op::{Op, RenameMode, SetAttr};

/// The power fails just after each kind of change, with a journal and without. A mount has the
/// policy, or the change is that of an NFS server.
pub const THEN_POWER_LOSS: Script =
    Script { name: "a mount with dirsync loses power", run: then_power_loss };

/// Makes a change beside the synced file `old`, and tells the audit.
type Change = fn(&mut Cluster, File) -> Result<(), Violation>;

const CHANGES: [(SyncPolicy, Change); 4] = [
    (SyncPolicy::Directories, |stage, _| {
        stage.expect_file("new", b"");
        create_named(&mut stage.world, WRITER, "new").map(drop)
    }),
    (SyncPolicy::Directories, |stage, _| {
        stage.synced.insert("old".to_owned(), None);
        stage.expect_file("new", b"old");
        let (name, to_name, mode) = (name("old"), name("new"), RenameMode::Replace);
        let rename = Op::Rename { dir: ROOT, name, to_dir: ROOT, to_name, mode };
        call(&mut stage.world, WRITER, rename).map(drop)
    }),
    (SyncPolicy::Metadata, |stage, _| {
        stage.synced.insert("old".to_owned(), None);
        call(&mut stage.world, WRITER, Op::Unlink { dir: ROOT, name: name("old") }).map(drop)
    }),
    (SyncPolicy::Metadata, |stage, File { ino, .. }| {
        stage.expect_file("old", b"o");
        let set = SetAttr { size: Some(1), ..SetAttr::default() };
        call(&mut stage.world, WRITER, Op::Setattr { ino, handle: None, set }).map(drop)
    }),
];

fn then_power_loss() -> Result<(), Violation> {
    for has_journal in [true, false] {
        for (policy, change) in CHANGES {
            for by_nfs_server in [false, true] {
                let plan = pair(15).certain_faults(&[Fault::DiskLost]).each_mount(|mount| {
                    mount.sync_policy = if by_nfs_server { SyncPolicy::None } else { policy };
                    if !has_journal {
                        mount.limits.journal_blocks = 0;
                    }
                });
                let mut stage = plan.start()?;
                let file = stage.sync("old")?;
                stage.world.with(WRITER, |platform: &mut Platform, _| {
                    platform.plain_caller.is_nfs_server = by_nfs_server;
                });
                change(&mut stage, file)?;
                lose_power_and_audit(&mut stage)?;
            }
        }
    }
    Ok(())
}
