//! Requests that reach the core after another host has outdated the kernel's permission check.
//!
//! Each case sends what a kernel would send after it checked another inode, or none.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::client::acl::AclKind;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::MountLimits;
use outrider_core::client::op::OpError::{self, AccessDenied, IsDirectory, NotPermitted, Stale};
use outrider_core::client::op::{
    Attr, NewMode, NewNode, Op, OpenAccess, OpenHow, RenameMode, Reply, SetAttr, XattrMode,
    XattrNameBuf,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{Protection, Time};
use outrider_tests::model::{User, name};
use outrider_tests::sim::cluster::fault_free;
use outrider_tests::sim::platform::{Call, Platform, Visibility};
use outrider_tests::sim::time::MINUTE;
use outrider_tests::sim::trace::HostId;
use outrider_tests::sim::world::World;

const HERE: HostId = HostId(1);
const THERE: HostId = HostId(2);
const UID: u32 = 1234;
const GROUP: u32 = 50;

/// Two mounts, and a directory like `/tmp`.
struct Hosts {
    world: World,
    tmp: Ino,
    clock: i64,
    /// The thread and user of the calls on `HERE`.
    pid: u32,
    user: User,
}

fn mode(permissions: u16) -> NewMode {
    NewMode { permissions, umask: 0 }
}

fn create(dir: Ino, text: &str) -> Op {
    let how = OpenHow {
        access: OpenAccess::Write,
        truncate: true,
        clear_setid: true,
        nonblocking: false,
    };
    Op::Create { dir, name: name(text), mode: mode(0o644), how, exclusive: false }
}

fn rename((dir, from): (Ino, &str), (to_dir, to): (Ino, &str), mode: RenameMode) -> Op {
    Op::Rename { dir, name: name(from), to_dir, to_name: name(to), mode }
}

impl Hosts {
    fn new(visibility: Visibility) -> Hosts {
        let mut world = fault_free(1, 2, MountLimits::small());
        let is_up =
            |world: &World| [HERE, THERE].iter().all(|at| world.guest::<Platform>(*at).is_some());
        assert!(world.run_until(MINUTE, is_up).unwrap());
        world.with(HERE, |at: &mut Platform, _| at.visibility = visibility).unwrap();
        let user = User { uid: UID, gid: UID, groups: vec![GROUP] };
        let mut hosts = Hosts { world, tmp: ROOT, clock: 0, pid: 1, user };
        hosts.tmp = hosts.mkdir(ROOT, "tmp", 0o1777);
        hosts
    }

    fn call(&mut self, host: HostId, op: Op, data: &[u8]) -> Result<Reply, OpError> {
        self.clock += 1;
        let user = if host == HERE { self.user.clone() } else { User::ROOT };
        let call = Call { user, now: Time { sec: self.clock, nsec: 0 }, op, data: data.to_vec() };
        let id =
            self.world.with(host, |at: &mut Platform, _| at.call_checked(call, self.pid)).unwrap();
        let ended = |world: &World| world.guest(host).is_some_and(|at: &Platform| at.has_ended(id));
        assert!(self.world.run_until(MINUTE, ended).unwrap());
        let result = self.world.with(host, |at: &mut Platform, _| at.take(id)).flatten();
        result.unwrap().map(|done| done.reply)
    }

    /// A request of the user, whose kernel has allowed it.
    fn here(&mut self, op: &Op) -> Result<(), OpError> {
        self.call(HERE, op.clone(), &[]).map(drop)
    }

    /// A new thread's request that fails with ESTALE, and the result of the same request again.
    fn retried(&mut self, op: &Op) -> Result<(), OpError> {
        self.pid += 1;
        assert_eq!(self.here(op), Err(Stale));
        self.here(op)
    }

    /// A request of root on the other host.
    fn there(&mut self, op: Op) -> Attr {
        match self.call(THERE, op, &[]).unwrap() {
            Reply::Entry(attr) | Reply::Attr(attr) => attr,
            other => panic!("{other:?}"),
        }
    }

    fn mkdir(&mut self, dir: Ino, text: &str, permissions: u16) -> Ino {
        self.there(Op::Mkdir { dir, name: name(text), mode: mode(permissions) }).ino
    }

    fn file(&mut self, dir: Ino, text: &str, permissions: u16) -> Ino {
        let node = NewNode::Regular;
        self.there(Op::Mknod { dir, name: name(text), mode: mode(permissions), node }).ino
    }

    fn set(&mut self, ino: Ino, set: SetAttr) {
        self.there(Op::Setattr { ino, handle: None, set });
    }

    /// Sets an ACL that gives these groups `may`, and other users nothing.
    fn set_acl(&mut self, ino: Ino, groups: &[u32], may: u16) {
        let named = groups.iter().map(|gid| (8, may, *gid));
        let entries =
            [(1, 7, 0), (4, 0, 0)].into_iter().chain(named).chain([(16, 7, 0), (32, 0, 0)]);
        let mut value = vec![2, 0, 0, 0];
        for (tag, may, id) in entries {
            value.extend([u16::to_le_bytes(tag), may.to_le_bytes()].concat());
            value.extend(id.to_le_bytes());
        }
        let name = XattrNameBuf::parse(AclKind::Access.name().bytes()).unwrap();
        self.call(THERE, Op::Setxattr { ino, name, mode: XattrMode::Any }, &value).unwrap();
    }
}

#[test]
fn create_of_a_taken_name_is_retried_then_checked() {
    let mut hosts = Hosts::new(Visibility::Full);
    let tmp = hosts.tmp;
    let secret = hosts.file(tmp, "secret", 0o644);
    hosts.set(secret, SetAttr { size: Some(7), ..SetAttr::default() });
    assert_eq!(hosts.retried(&create(tmp, "secret")), Err(AccessDenied));
    assert_eq!(hosts.there(Op::Getattr { ino: secret }).size, 7, "it was not truncated");
    hosts.set(secret, SetAttr { gid: Some(GROUP), permissions: Some(0o660), ..SetAttr::default() });
    assert_eq!(hosts.retried(&create(tmp, "secret")), Ok(()), "by a supplementary group");
    assert_eq!(hosts.there(Op::Getattr { ino: secret }).size, 0);
    hosts.world.with(HERE, |at: &mut Platform, _| at.protected_regular = 1).unwrap();
    assert_eq!(hosts.retried(&create(tmp, "secret")), Ok(()), "the directory's owner owns it");
    hosts.set(secret, SetAttr { uid: Some(77), ..SetAttr::default() });
    assert_eq!(hosts.retried(&create(tmp, "secret")), Err(AccessDenied));
}

#[test]
fn repeated_create_follows_acls() {
    let mut hosts = Hosts::new(Visibility::Full);
    let (file, op) = (hosts.file(hosts.tmp, "f", 0o666), create(hosts.tmp, "f"));
    hosts.set_acl(file, &[GROUP], 6);
    assert_eq!(hosts.retried(&op), Ok(()));
    hosts.set_acl(file, &[GROUP], 4);
    assert_eq!(hosts.retried(&op), Err(AccessDenied));
    hosts.set_acl(file, &(100..400).collect::<Vec<_>>(), 6);
    assert_eq!(hosts.retried(&op), Err(Stale), "too many groups to ask about");
}

#[test]
fn repeated_create_opens_only_unprotected_regular_files() {
    let mut hosts = Hosts::new(Visibility::Full);
    let dir = hosts.tmp;
    hosts.there(Op::Mknod { dir, name: name("fifo"), mode: mode(0o666), node: NewNode::Fifo });
    hosts.call(THERE, Op::Symlink { dir, name: name("link") }, b"target").unwrap();
    hosts.mkdir(dir, "dir", 0o777);
    let log = hosts.file(dir, "log", 0o666);
    let protection = Some(Protection { immutable: false, append_only: true });
    hosts.set(log, SetAttr { protection, ..SetAttr::default() });
    for (text, error) in
        [("fifo", Stale), ("link", Stale), ("dir", IsDirectory), ("log", NotPermitted)]
    {
        assert_eq!(hosts.retried(&create(dir, text)), Err(error), "{text}");
    }
}

#[test]
fn sticky_bit_protects_an_entry_that_the_kernel_did_not_see() {
    let mut hosts = Hosts::new(Visibility::Full);
    let dir = hosts.tmp;
    hosts.here(&create(dir, "own")).unwrap();
    hosts.file(dir, "file", 0o666);
    hosts.mkdir(dir, "dir", 0o777);
    let ops = [
        Op::Unlink { dir, name: name("file") },
        Op::Rmdir { dir, name: name("dir") },
        rename((dir, "file"), (dir, "new"), RenameMode::Replace),
        rename((dir, "own"), (dir, "file"), RenameMode::Replace),
        rename((dir, "own"), (dir, "dir"), RenameMode::Exchange),
    ];
    for op in ops {
        assert_eq!(hosts.here(&op), Err(NotPermitted), "{op:?}");
    }
    assert_eq!(hosts.here(&Op::Unlink { dir, name: name("own") }), Ok(()));
}

#[test]
fn directory_moves_only_with_write_access_to_it() {
    let mut hosts = Hosts::new(Visibility::Full);
    let (from, to) = (hosts.mkdir(ROOT, "from", 0o777), hosts.mkdir(ROOT, "to", 0o777));
    hosts.here(&create(to, "file")).unwrap();
    let moved = hosts.mkdir(from, "dir", 0o755);
    let op = rename((from, "dir"), (to, "dir"), RenameMode::Replace);
    let exchange = rename((to, "file"), (from, "dir"), RenameMode::Exchange);
    for op in [&op, &exchange] {
        hosts.pid += 1;
        // The second attempt races too.
        for error in [Stale, AccessDenied] {
            hosts.set(moved, SetAttr { permissions: Some(0o755), ..SetAttr::default() });
            assert_eq!(hosts.here(op), Err(error), "{op:?}");
        }
    }
    hosts.set_acl(moved, &[GROUP], 7);
    assert_eq!(hosts.here(&op), Ok(()));
}

#[test]
fn directory_closed_by_another_host_takes_no_changes() {
    let mut hosts = Hosts::new(Visibility::Full);
    let dir = hosts.mkdir(ROOT, "dir", 0o777);
    hosts.here(&create(dir, "own")).unwrap();
    let close = SetAttr { permissions: Some(0o755), ..SetAttr::default() };
    let ops = [
        create(dir, "new"),
        Op::Mkdir { dir, name: name("new"), mode: mode(0o777) },
        Op::Unlink { dir, name: name("own") },
        rename((dir, "own"), (hosts.tmp, "own"), RenameMode::Replace),
    ];
    for op in ops {
        hosts.pid += 1;
        for error in [Stale, AccessDenied] {
            hosts.set(dir, close);
            assert_eq!(hosts.here(&op), Err(error), "{op:?}");
        }
    }
}

#[test]
fn caller_with_unknown_credentials_removes_only_what_the_kernel_saw() {
    for visibility in [Visibility::NoThread, Visibility::Mapped] {
        let mut hosts = Hosts::new(visibility);
        let dir = hosts.tmp;
        let (lookup, unlink) =
            (Op::Lookup { dir, name: name("f") }, Op::Unlink { dir, name: name("f") });
        hosts.file(dir, "f", 0o600);
        assert_eq!(hosts.here(&unlink), Err(Stale));
        hosts.here(&lookup).unwrap();
        hosts.file(dir, "g", 0o600);
        hosts.call(THERE, rename((dir, "g"), (dir, "f"), RenameMode::Replace), &[]).unwrap();
        assert_eq!(hosts.here(&unlink), Err(Stale), "it was replaced again");
        hosts.here(&lookup).unwrap();
        hosts.file(dir, "unrelated", 0o600);
        assert_eq!(hosts.here(&unlink), Ok(()), "the kernel has seen it, and found a capability");
    }
}

#[test]
fn unidentified_thread_opens_a_taken_name_only_by_its_own_ids() {
    let mut hosts = Hosts::new(Visibility::NoThread);
    let dir = hosts.tmp;
    hosts.file(dir, "public", 0o666);
    hosts.file(dir, "secret", 0o600);
    assert_eq!(hosts.here(&create(dir, "public")), Ok(()));
    assert_eq!(hosts.retried(&create(dir, "secret")), Err(Stale));
}

#[cfg(debug_assertions)]
#[test]
fn permission_mutants_are_caught() {
    use outrider_core::mutant::{Mutant, activate};
    let cases: [(Mutant, fn()); 7] = [
        (Mutant::CreateOpensUnchecked, create_of_a_taken_name_is_retried_then_checked),
        (Mutant::CreateRetryUnchecked, create_of_a_taken_name_is_retried_then_checked),
        (Mutant::StickyLeftToKernel, sticky_bit_protects_an_entry_that_the_kernel_did_not_see),
        (Mutant::ReparentLeftToKernel, directory_moves_only_with_write_access_to_it),
        (Mutant::DirectoryLeftToKernel, directory_closed_by_another_host_takes_no_changes),
        (Mutant::BarrierOutlivesLock, directory_closed_by_another_host_takes_no_changes),
        (
            Mutant::UnknownCallerTrusted,
            caller_with_unknown_credentials_removes_only_what_the_kernel_saw,
        ),
    ];
    for (mutant, case) in cases {
        activate(Some(mutant));
        let result = std::panic::catch_unwind(case);
        activate(None);
        assert!(result.is_err(), "{mutant:?}");
    }
}
