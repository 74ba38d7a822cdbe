//! Scripts in which files are released and staged without room.

use super::super::calls::call;
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::{blocks, content};
use super::super::{Script, run};
use super::{allocate, chown};
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::BLOCKS;
use crate::sim::time::SECOND;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::ByteRange;
use outrider_core::client::op::{Op, OpError};
use outrider_core::format::account::Account;
use outrider_core::format::quota::Usage;

/// A file's owner is over the limit, and the volume is full. Seal and release still work, and so
/// does a stage whose data has been written. Offline blocks stay charged.
pub const NO_ROOM: Script = Script { name: "a file is staged on a full volume", run: no_room };

fn no_room() -> Result<(), Violation> {
    let (mut cluster, data, user) = (Cluster::for_quotas(2, true)?, content(10), Account::user(7));
    let file = cluster.file_with(WRITER, "file", &data)?;
    chown(&mut cluster, file, user.id)?;
    cluster.close_file(file)?;
    cluster.limit(user, 1, 1)?;
    let (source, filler) =
        (cluster.source(WRITER, &data)?, cluster.create(WRITER, ROOT, "filler")?);
    let (mut filled, mut refused) = (0, None);
    for step in [BLOCKS / 8, BLOCKS / 128, 16] {
        refused = None;
        while refused.is_none() {
            refused = cluster.attempt(WRITER, allocate(filler, filled, step), &[])?.err();
            filled += step;
        }
    }
    cluster.require("the volume is full", refused == Some(OpError::NoSpace))?;
    let sealed = cluster.seal(OTHER, file.ino)?;
    cluster.changes(OTHER, &sealed.release(ByteRange::ALL), 4)?;
    cluster.changes(WRITER, &sealed.stage(source, blocks(1, 1)), 1)?;
    let usage = cluster.usage(user)?;
    let wanted = Usage { inodes: 1, blocks: 4, offline_blocks: 3 };
    cluster.require(&format!("the charge stays, not {usage:?}"), usage == wanted)?;
    cluster.changes(WRITER, &sealed.stage(source, ByteRange::ALL), 3)?;
    cluster.expect(user, 1, 4)?;
    cluster.expect_file("file", &data);
    cluster.audit_files()?;
    cluster.changes(WRITER, &sealed.release(ByteRange::ALL), 4)?;
    call(&mut cluster.world, OTHER, Op::Unlink { dir: ROOT, name: name("file") })?;
    run(&mut cluster.world, 25 * SECOND)?;
    cluster.expect(user, 0, 0)?;
    cluster.verify()
}
