//! A script for the snapshots that a volume keeps for its replicas.

use super::super::Script;
use super::super::calls::{call, create_named, write};
use super::super::checksums::fill_volume;
use super::super::checksums::pair::Pair;
use super::super::checksums::pair::Step::Write;
use super::super::clones::start;
use super::super::journals::stage::WRITER;
use super::super::offline::resize;
use super::{delete, expect_creation, finish, listed, plan};
use crate::check::Violation;
use crate::scenario::events::snapshots::spec;
use crate::sim::time::SECOND;
use outrider_core::client::op::Op;
use outrider_core::format::checksums::Unit;
use outrider_core::format::replica::snapshot_name;
use outrider_core::format::snapshots::SnapshotSpec;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::message::FreezeResult;

fn for_replica(name: &str, token: u64) -> SnapshotSpec {
    let mut spec = spec("replica");
    spec.name = snapshot_name(name, token).expect("the name is valid");
    spec.token = token;
    spec
}

/// Users fill the volume, and delete a file that the base still has. Only the snapshot that lets
/// the replica give up that base finds room.
pub const BASE_REPLACED: Script =
    Script { name: "a replica's base is replaced on a full volume", run: base_replaced };

fn base_replaced() -> Result<(), Violation> {
    let mut pair = Pair::on(start(plan().blocks(1 << 14))?, Unit::Small)?;
    pair.run(&[Write(0, 4096)])?;
    let stage = &mut pair.stage;
    let large = create_named(&mut stage.world, WRITER, "large")?;
    for mib in 0..16 {
        write(&mut stage.world, large, mib << 20, &vec![1; 1 << 20])?;
    }
    expect_creation(stage, &for_replica("main", 1), Ok(FreezeResult::Done))?;
    let base = listed(stage)[0];

    for number in 0..1500 {
        let file = stage.file_with(WRITER, &format!("{number:0200}"), b"x")?;
        stage.close_file(file)?;
        call(&mut stage.world, WRITER, Op::Forget { ino: file.ino, lookups: 1 })?;
    }
    let filler = create_named(&mut stage.world, WRITER, "filler")?;
    fill_volume(stage, filler)?;
    call(&mut stage.world, WRITER, resize(large.ino, 0))?;

    for (spec, wanted) in [
        (spec("ordinary"), Err(ErrorCode::NoSpace)),
        (for_replica("other", 2), Err(ErrorCode::NoSpace)),
        (for_replica("main", 3), Ok(FreezeResult::Done)),
        (for_replica("main", 4), Err(ErrorCode::NoSpace)),
    ] {
        // The leader is busy until it has undone a refused creation.
        stage.wait(SECOND * 10)?;
        expect_creation(stage, &spec, wanted)?;
    }

    delete(stage, &base)?;
    pair.run(&[Write(0, 1 << 19)])?;
    finish(pair)
}
