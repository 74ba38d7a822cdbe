//! Scripts in which extended attributes and hard links fill a project.

use super::super::Script;
use super::super::calls::{call, fsync};
use super::super::journals::stage::{OTHER, WRITER};
use crate::check::Violation;
use crate::model::name;
use crate::sim::cluster::Cluster;
use crate::sim::time::SECOND;
use outrider_core::client::op::{Op, OpError, XattrMode, XattrNameBuf};
use outrider_core::format::Ino;
use outrider_core::format::account::Account;
use outrider_core::format::features::INCOMPAT_METADATA_QUOTAS;

/// The feature is enabled in use. The charge follows each change, and survives a replay.
pub const LIMITED: Script = Script { name: "attributes and links reach a limit", run: limited };

fn set(
    cluster: &mut Cluster,
    ino: Ino,
    name: &str,
    len: usize,
) -> Result<Option<OpError>, Violation> {
    let name = XattrNameBuf::parse(name.as_bytes()).expect("it is valid");
    let set = Op::Setxattr { ino, name, mode: XattrMode::Any };
    Ok(cluster.attempt(WRITER, set, &vec![1; len])?.err())
}

fn limited() -> Result<(), Violation> {
    let (mut cluster, project) = (Cluster::for_quotas(2, true)?, Account::project(3));
    let dir = cluster.project(project)?;
    cluster.limit(project, 20, 0)?;
    let file = cluster.create(WRITER, dir, "file")?;
    let ino = file.ino;
    let old = set(&mut cluster, ino, "user.old", 60_000)?;
    cluster.expect(project, 2, 0)?;
    cluster.begin_enabling_feature(INCOMPAT_METADATA_QUOTAS);
    cluster.wait(10 * SECOND)?;

    // The largest change: 129 parts, and three counters.
    let largest = format!("user.{:250}", "");
    let results = [
        old,
        set(&mut cluster, ino, &largest, 1 << 16)?,
        set(&mut cluster, ino, "user.more", 30_000)?,
        set(&mut cluster, ino, "trusted.free", 30_000)?,
    ];
    let wanted = [None, None, Some(OpError::Quota), None];
    cluster.require(&format!("only the third is refused: {results:?}"), results == wanted)?;
    cluster.expect(project, 2, 16)?;
    for number in 0..20 {
        let link = Op::Link { ino, dir, name: name(&number.to_string()) };
        let error = cluster.attempt(OTHER, link, &[])?.err();
        cluster.require("19 links fit", error == (number == 19).then_some(OpError::Quota))?;
    }
    let refused = cluster.append(file, 1)?;
    cluster.require("they take the room of data", refused == Some(OpError::Quota))?;
    for number in 0..8 {
        call(&mut cluster.world, WRITER, Op::Unlink { dir, name: name(&number.to_string()) })?;
    }
    cluster.expect(project, 2, 18)?;
    set(&mut cluster, ino, &largest, 0)?;
    cluster.expect(project, 2, 2)?;
    set(&mut cluster, ino, "user.old", 0)?;
    cluster.expect(project, 2, 0)?;

    set(&mut cluster, ino, "user.more", 30_000)?;
    call(&mut cluster.world, WRITER, fsync(file))?;
    cluster.world.restart_after(WRITER, 30 * SECOND);
    cluster.wait(40 * SECOND)?;
    cluster.expect(project, 2, 7)?;
    cluster.verify()
}
