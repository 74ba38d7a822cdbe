//! Killed calls, outages, and the life of a mount.

use crate::node::{Node, OTHER_UUID, PROGRAM, UUID, driver, in_pod, size, supervisor};
use crate::plugin::{MIB, Plugin, Socket, capability, fails};
use outrider_api::xattr::{self, PID_XATTR};
use outrider_cluster::process::{Process, until};
use outrider_cluster::volume::await_restartable;
use outrider_hosted::platform::async_writes::AsyncWriter;
use rustix::process::Signal;
use std::io::Write;
use std::{fs, thread};
use tonic::{Code, Status};

/// Makes a call to a plugin that is killed when a thread enters a system call for the nth time.
/// Returns whether that interrupted the call.
fn is_killed(
    node: &Node,
    role: &str,
    (syscall, nth): (&str, u32),
    call: impl Fn(&Socket) -> Result<(), Status>,
) -> bool {
    // The removal of an old socket would count as a step.
    node.sh("rm -f k");
    let mut strace = in_pod(&node.volume, "strace");
    strace.args([
        "-Dfqq",
        "-bexecve",
        "-o/dev/null",
        &format!("--inject={syscall}:signal=KILL:when={nth}"),
    ]);
    let mut plugin = Plugin::start(strace.arg(PROGRAM).args(role.split(' ')), node.path("k"));
    let is_killed = call(&plugin).is_err();
    assert!(!is_killed || plugin.process.wait().code().is_none());
    is_killed
}

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn call_that_is_killed_before_any_step_can_be_repeated() {
    const CONTROLLER: &str = "controller --no-watch";
    const NODE: &str = "node --node n";
    Node::test(|node| {
        node.sh("$CSI trash list");
        let steps = "mkdirat fchown fsync fsetxattr open_tree mount_setattr move_mount umount2 \
                     unlinkat renameat2";
        for syscall in steps.split(' ') {
            for nth in 1.. {
                let (name, at) = (format!("{syscall}-{nth}"), (syscall, nth));
                let (id, target) = (format!("{UUID}/{name}"), node.path("t"));
                let mut kills = 0;
                let mut repeat = |role, call: &dyn Fn(&Socket) -> Result<(), Status>| {
                    kills += u32::from(is_killed(node, role, at, call));
                    // No state in between gives a pod a directory without limits.
                    if node.plugin.publish(&id, &node.path("early")).is_ok() {
                        assert!(size(&node.path("early")) <= 2 * MIB);
                        node.plugin.unpublish(&id, &node.path("early")).unwrap();
                    }
                    call(if role == NODE { &node.plugin } else { &node.controller }).unwrap();
                };
                repeat(CONTROLLER, &|it| it.create(&name).map(drop));
                repeat(NODE, &|it| {
                    it.publish_as(&id, &target, capability(5, "noexec", "8"), false)
                });
                repeat(CONTROLLER, &|it| it.expand(&id, 2 * MIB).map(drop));
                assert_eq!(size(&target), 2 * MIB);
                let found = node.sh("touch t/f; stat -c '%a %g' t; findmnt t | grep -c noexec");
                assert_eq!(found, "2777 8\n1");
                repeat(NODE, &|it| it.unpublish(&id, &target));
                repeat(CONTROLLER, &|it| it.delete(&id));
                node.sh("test ! -e t; cd mnt/kubernetes/trash; rm */data/f; $CSI trash delete *");
                if kills == 0 {
                    assert!(nth > 1, "no call uses {syscall}");
                    break;
                }
            }
        }
    });
}

#[test]
fn without_the_right_mount_no_call_succeeds_or_writes_to_the_node() {
    Node::test(|node| {
        let id = node.controller.create("a").unwrap();
        let mut wrong = driver(&node.volume, &format!("controller --no-watch --uuid {OTHER_UUID}"));
        fails(Plugin::start(&mut wrong, node.path("w")).create("b"), Code::Unavailable);
        node.supervisor.stop();
        let mut wrong = Process::start(supervisor(&node.volume).args(["--uuid", OTHER_UUID]));
        wrong.expect_line("attach the right disk");
        fails(node.controller.create("b"), Code::Unavailable);
        fails(node.controller.delete(&id), Code::Unavailable);
        fails(node.controller.expand(&id, MIB), Code::Unavailable);
        fails(node.plugin.publish(&id, &node.path("t")), Code::Unavailable);
        assert_eq!(node.sh("ls -A mnt; test ! -e t; ! $CSI mount-ready"), "");
        wrong.stop();
    });
}

#[test]
fn without_a_server_calls_wait_once_and_targets_are_unpublished() {
    Node::test(|node| {
        let (id, target) = node.published("a");
        node.server.stop();
        assert!(until("a problem", || node.plugin.problem(&id, &target)).contains("not respond"));
        node.plugin.publish(&id, &target).unwrap();
        let calls = [(); 2].map(|()| {
            let socket = node.controller.socket.clone();
            thread::spawn(move || socket.create("b").map_err(|error| error.code()))
        });
        until("a refused call", || calls.iter().find(|call| call.is_finished()));
        node.plugin.unpublish(&id, &target).unwrap();
        node.server = node.volume.serve();
        let results = calls.map(|call| call.join().unwrap());
        assert!(results.contains(&Err(Code::Aborted)) && results.iter().any(Result::is_ok));
    });
}

#[test]
fn target_survives_a_crash_of_the_mount() {
    Node::test(|node| {
        let (id, target) = node.published("a");
        node.sh("echo text >a/f; sync a/f");
        await_restartable(node.mount_pid());
        node.signal_mount(Signal::KILL);
        node.supervisor.expect_line("the mount's process has exited");
        assert_eq!(until("the restart", || fs::read(target.join("f")).ok()), b"text\n");
        assert_eq!(node.plugin.usage(&id, &target)[0].unit, 1);
        node.controller.create("b").unwrap();
        node.plugin.unpublish(&id, &target).unwrap();
        // The exit code reports that the crash may have lost changes.
        node.supervisor.signal(Signal::TERM);
        node.supervisor.wait();
        node.sh("! findmnt mnt");
    });
}

#[test]
fn lost_mount_is_replaced_beside_its_dead_targets() {
    Node::test(|node| {
        node.supervisor.stop();
        node.supervisor = Process::start(supervisor(&node.volume).arg("--options=nowatchdog"));
        node.supervisor.expect_line("the mount is ready");
        let [(a, a_target), (b, b_target)] = ["a", "b"].map(|name| node.published(name));
        let (moved, moved_target) = (format!("{UUID}:/set"), node.path("moved"));
        node.sh("mkdir mnt/set");
        node.plugin.publish(&moved, &moved_target).unwrap();
        node.sh("mv mnt/set mnt/old; mkdir -p mnt/set/new; echo text >a/f; sync a/f");
        node.supervisor.signal(Signal::STOP);
        node.signal_mount(Signal::KILL);
        until("a dead mount", || node.plugin.problem(&a, &a_target));
        fails(node.controller.delete(&a), Code::Unavailable);
        node.supervisor.signal(Signal::CONT);
        node.supervisor.expect_line("the mount is ready");
        assert!(node.plugin.problem(&a, &a_target).unwrap().contains("delete the pod"));
        node.plugin.unpublish(&b, &b_target).unwrap();
        node.plugin.publish(&moved, &moved_target).unwrap();
        assert_eq!(node.sh("ls moved"), "new");
        node.plugin.unpublish(&moved, &moved_target).unwrap();
        node.plugin.publish(&a, &a_target).unwrap();
        assert_eq!(node.sh("cat a/f; findmnt -n a | wc -l"), "text\n2");
        node.plugin.unpublish(&a, &a_target).unwrap();
    });
}

#[test]
fn supervisor_stops_only_after_the_last_target() {
    Node::test(|node| {
        let (id, target) = node.published("a");
        node.supervisor.signal(Signal::TERM);
        node.supervisor.expect_line("drain the node");
        node.supervisor.signal(Signal::TERM);
        node.sh("echo text >a/f; $CSI mount-ready");
        node.plugin.unpublish(&id, &target).unwrap();
        assert!(node.supervisor.wait().success());
        node.supervisor = Process::start(&mut supervisor(&node.volume));
        node.supervisor.expect_line("the mount is ready");
        assert_eq!(fs::read(node.data("a").join("f")).unwrap(), b"text\n");
    });
}

#[test]
fn new_plugin_reloads_the_mount_unless_its_program_cannot_start() {
    Node::test(|node| {
        let (id, target) = node.published("a");
        let (mut open, pid) = (fs::File::create(target.join("f")).unwrap(), node.mount_pid());
        node.plugin.publish_read_only(&id, &node.path("t"));
        node.plugin.process.kill();
        node.sh("mkdir new; cp $CSI new; cp /bin/false new/outrider");
        let mut plugin = in_pod(&node.volume, node.path("new/outrider-csi"));
        plugin.args(["node", "--node", "n", "--socket"]).arg(node.path("n"));
        Process::start(&mut plugin).expect_line("does not start in the mount's container");
        node.sh("cmp $O bin/outrider; cp /bin/true new/outrider; ! new/outrider-csi node-ready");
        Process::start(&mut plugin).expect_line("the mount does not run the program");
        node.sh("cmp $O bin/outrider; cp $O new; echo >>new/outrider");
        node.plugin.process = Process::start(&mut plugin);
        node.plugin.process.expect_line("the mount runs the program of this image");
        node.sh(&format!("cmp new/outrider /proc/{pid}/exe"));
        let reader = String::from_utf8(xattr::value(&node.path("t"), PID_XATTR).unwrap()).unwrap();
        node.sh(&format!("test {reader} != {pid}; cmp new/outrider /proc/{reader}/exe"));
        node.plugin.unpublish(&id, &node.path("t")).unwrap();
        open.write_all(b"text").and_then(|()| open.sync_all()).unwrap();
        drop(open);
        node.plugin.unpublish(&id, &target).unwrap();
        // A mount pod of the old image keeps the new program.
        node.supervisor.stop();
        node.supervisor = Process::start(&mut supervisor(&node.volume));
        node.sh(&format!("cmp new/outrider /proc/{}/exe", node.mount_pid()));
    });
}

#[test]
fn copy_in_another_namespace_does_not_keep_the_mount() {
    Node::test(|node| {
        let _container = outrider_cluster::namespace::Namespace::new(&node.volume);
        node.sh("echo text >mnt/f");
        node.supervisor.signal(Signal::TERM);
        node.supervisor.wait();
        node.supervisor = Process::start(&mut supervisor(&node.volume));
        node.supervisor.expect_line("the mount is ready");
        assert_eq!(node.sh("cat mnt/f"), "text");
    });
}

#[test]
fn mount_point_that_an_operator_unmounts_returns_after_a_drain() {
    Node::test(|node| {
        let (id, target) = node.published("a");
        node.sh("$O umount -l mnt");
        node.supervisor.expect_line("drain the node");
        node.sh("echo text >a/f");
        node.plugin.unpublish(&id, &target).unwrap();
        node.supervisor.expect_line("the mount is ready");
        assert_eq!(fs::read(node.data("a").join("f")).unwrap(), b"text\n");
    });
}

#[test]
fn killed_mount_is_fenced_only_after_its_writes_have_ended() {
    Node::test(|node| {
        node.supervisor.stop();
        node.sh("rm -rf clients");
        node.supervisor = Process::start(supervisor(&node.volume).arg("--options=nowatchdog"));
        node.supervisor.expect_line("the mount is ready");
        until("a record", || (!node.sh("cat clients/* || true").is_empty()).then_some(()));
        let client = node.volume.leader()["mounts"][0]["client"].as_u64().unwrap();
        let is_listed = |node: &Node| {
            node.volume.leader()["mounts"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["client"] == client)
        };
        // Stands for a write that outlives the process.
        let device = fs::File::open(node.volume.device()).unwrap();
        let writer = AsyncWriter::open(&device, std::sync::Arc::default()).unwrap();
        node.signal_mount(Signal::KILL);
        node.supervisor.expect_line(&format!("client {client}: its writes have not ended"));
        assert!(is_listed(node));
        drop(writer);
        node.supervisor.expect_line(&format!("reported the exit of the earlier client {client}"));
        assert!(!is_listed(node));
    });
}
