//! Scripts for what users can do in snapshots.

use super::super::Script;
use super::super::calls::{call, create_named, outcome};
use super::super::clones::start;
use super::super::journals::stage::{OTHER, WRITER};
use super::super::offline::agent::{Sealed, blocks, content, read_op};
use super::super::offline::resize;
use super::{
    compare_old, create, delete, expect_creation, found, lookup, open_old, plan, walk,
    with_snapshot,
};
use crate::check::Violation;
use crate::model::{User, name};
use crate::scenario::events::snapshots::spec;
use crate::sim::cluster::Cluster;
use crate::sim::platform::{Call, Platform};
use crate::sim::time::SECOND;
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::archive::{ArchiveOp, ByteRange};
use outrider_core::client::op::{NewMode, Op, OpError, OpenAccess, OpenHow, Reply, SetAttr};
use outrider_core::format::Ino;
use outrider_core::format::wire::message::FreezeResult;

fn open_op(ino: Ino, access: OpenAccess) -> Op {
    Op::Open { ino, how: OpenHow::new(access) }
}

fn chmod(ino: Ino, permissions: u16) -> Op {
    let set = SetAttr { permissions: Some(permissions), ..SetAttr::default() };
    Op::Setattr { ino, handle: None, set }
}

fn user_gets(stage: &mut Cluster, op: &Op, wanted: Option<OpError>) -> Result<(), Violation> {
    let user = User { uid: 7, gid: 7, groups: Vec::new() };
    let call = Call { user, now: Default::default(), op: op.clone(), data: Vec::new() };
    let id = stage.world.with(OTHER, |at: &mut Platform, _| at.call(call)).expect("it runs");
    let error = outcome(&mut stage.world, OTHER, id, SECOND)?.map(Result::err);
    stage.require(&format!("{op:?} gives a user {wanted:?}, not {error:?}"), error == Some(wanted))
}

/// Compares the mode that root sees.
fn expect_mode(stage: &mut Cluster, path: &str, wanted: u16) -> Result<(), Violation> {
    let ino = walk(stage, OTHER, path)?;
    let reply = call(&mut stage.world, OTHER, Op::Getattr { ino })?.reply;
    let has_mode = matches!(reply, Reply::Attr(attr) if attr.permissions == wanted);
    stage.require(&format!("{path} has the mode {wanted:o}: {reply:?}"), has_mode)
}

/// Nothing changes a snapshot. It has the permissions of its time, and grants no privileges.
pub const RULES: Script = Script { name: "users try to change and enter snapshots", run: rules };

fn rules() -> Result<(), Violation> {
    let (mut pair, _) = with_snapshot(plan())?;
    let (stage, live, mut private) = (&mut pair.stage, pair.files[0].ino, spec("private"));
    call(&mut stage.world, WRITER, chmod(live, 0o4755))?;
    let snapshot = create(stage, "t")?;
    expect_mode(stage, ".snapshots", 0o700)?;
    private.is_private = true;
    expect_creation(stage, &private, Ok(FreezeResult::Done))?;
    expect_mode(stage, ".snapshots", 0o700)?;
    call(&mut stage.world, WRITER, chmod(live, 0o600))?;
    let (views, top) = (walk(stage, OTHER, ".snapshots")?, walk(stage, OTHER, ".snapshots/t")?);
    let (file, hidden) = (open_old(stage, OTHER, "t/one")?, open_old(stage, OTHER, "private/one")?);
    for op in [
        chmod(file.ino, 0o777),
        resize(file.ino, 0),
        open_op(file.ino, OpenAccess::Append),
        Op::Unlink { dir: top, name: name("one") },
        Op::Link { ino: file.ino, dir: ROOT, name: name("link") },
        Op::Rmdir { dir: views, name: name("t") },
        Op::Rmdir { dir: ROOT, name: name(".snapshots") },
    ] {
        stage.answers(OTHER, &op, Err(OpError::ReadOnly))?;
    }
    stage.answers(OTHER, &Op::UpdateAtime { ino: file.ino }, Ok(Reply::Empty))?;
    user_gets(stage, &open_op(file.ino, OpenAccess::Read), None)?;
    for op in [
        open_op(file.ino, OpenAccess::Execute),
        open_op(hidden.ino, OpenAccess::Read),
        Op::Find { ino: hidden.ino, parent: false },
        lookup(views, "private"),
    ] {
        user_gets(stage, &op, Some(OpError::AccessDenied))?;
    }
    delete(stage, &snapshot)?;
    stage.answers(OTHER, &read_op(file, blocks(0, 1)), Err(OpError::Stale))?;
    stage.answers(OTHER, &lookup(views, "t"), Err(OpError::NotFound))?;
    stage.answers(OTHER, &Op::Release { ino: file.ino, handle: file.handle }, Ok(Reply::Empty))
}

/// A view leads back to its own directory. A real entry hides the views.
pub const VIEWS: Script = Script { name: "a snapshot has a view of a directory", run: views };

fn views() -> Result<(), Violation> {
    let (stage, mode) = (&mut start(plan())?, NewMode { permissions: 0o755, umask: 0 });
    let home = found(stage, WRITER, &Op::Mkdir { dir: ROOT, name: name("home"), mode })?;
    found(stage, WRITER, &Op::Mkdir { dir: home, name: name("a"), mode })?;
    let real = create_named(&mut stage.world, WRITER, ".snapshots")?.ino;
    create(stage, "s")?;
    stage.answers(OTHER, &lookup(home, ".snapshots"), Err(OpError::NotFound))?;
    expect_creation(stage, &spec("t").with_view(home).expect("room"), Ok(FreezeResult::Done))?;
    let mut ino = walk(stage, OTHER, "home/.snapshots/t/a")?;
    for path in ["home/.snapshots/t", "home/.snapshots", "home"] {
        ino = found(stage, OTHER, &Op::Find { ino, parent: true })?;
        let is_parent = ino == walk(stage, WRITER, path)?;
        stage.require(&format!("the parent is {path}"), is_parent)?;
    }
    let is_real = walk(stage, OTHER, ".snapshots")? == real;
    stage.require("the real entry wins", is_real)
}

/// Data that was offline at the instant is not waited for, even after it is staged.
pub const OFFLINE: Script = Script { name: "a snapshot has an offline file", run: offline };

fn offline() -> Result<(), Violation> {
    let (stage, data) = (&mut start(plan())?, content(1));
    let file = stage.file_with(WRITER, "one", &data)?;
    call(&mut stage.world, WRITER, chmod(file.ino, 0o755))?;
    let sealed = stage.seal(WRITER, file.ino)?;
    stage.close_file(file)?;
    stage.changes(WRITER, &sealed.release(blocks(2, 2)), 2)?;
    create(stage, "s")?;
    let source = stage.source(WRITER, &data)?;
    stage.changes(WRITER, &sealed.stage(source, ByteRange::ALL), 2)?;
    create(stage, "t")?;
    let ino = walk(stage, OTHER, ".snapshots/s/one")?;
    let plain = OpenHow::new(OpenAccess::Read);
    for how in [plain, OpenHow { nonblocking: true, ..plain }, OpenHow::new(OpenAccess::Execute)] {
        stage.answers(OTHER, &Op::Open { ino, how }, Err(OpError::NoData))?;
    }
    compare_old(stage, "t/one", &data)?;
    stage.audit_volume()
}

/// The release of an older archiver is refused while it would free nothing.
pub const HELD: Script = Script { name: "an old archiver releases held data", run: held };

fn held() -> Result<(), Violation> {
    let stage = &mut start(plan())?;
    let file = stage.file_with(WRITER, "one", &content(1))?;
    let Sealed { ino, version } = stage.seal(WRITER, file.ino)?;
    stage.close_file(file)?;
    let snapshot = create(stage, "s")?;
    let release = Op::Archive(ArchiveOp::ReleaseUnheld { ino, range: blocks(2, 2), version });
    stage.answers(WRITER, &release, Err(OpError::Busy))?;
    delete(stage, &snapshot)?;
    stage.changes(WRITER, &release, 2)?;
    stage.audit_volume()
}
