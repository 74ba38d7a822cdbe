//! The Node service, and what a pod can do with its target.

use crate::node::{Node, UUID, driver, metric};
use crate::plugin::{MIB, Plugin, capability, fails};
use outrider_cluster::process::{until, unused_port};
use outrider_csi::messages::access_mode::*;
use rustix::process::Signal;
use tonic::Code;

#[test]
fn target_is_published_measured_and_unpublished_twice() {
    Node::test(|node| {
        let ((id, target), plugin) = (node.published("a"), &node.plugin);
        plugin.publish(&id, &target).unwrap();
        assert_eq!(node.sh("head -c 8192 /dev/zero >a/f; sync a/f; findmnt -n a | wc -l"), "1");
        let usage = plugin.usage(&id, &target);
        assert_eq!((usage[0].total, usage[0].used, usage[1].used), (MIB, 8192, 2));
        fails(plugin.publish(&node.controller.create("b").unwrap(), &target), Code::AlreadyExists);
        fails(plugin.publish_as(&id, &target, capability(5, "", ""), true), Code::AlreadyExists);
        let alone = capability(SINGLE_NODE_SINGLE_WRITER, "", "");
        fails(plugin.publish_as(&id, &node.path("x"), alone, false), Code::FailedPrecondition);
        node.controller.delete(&id).unwrap();
        assert!(plugin.problem(&id, &target).unwrap().contains("does not exist"));
        for _ in 0..2 {
            plugin.unpublish(&id, &target).unwrap();
            assert!(!target.exists());
        }
        fails(plugin.stats(&id, &target), Code::NotFound);
        fails(plugin.publish(&id, &target), Code::NotFound);
        node.sh("test -s mnt/kubernetes/trash/a@*/data/f");
    });
}

#[test]
fn flags_apply_and_the_first_writable_group_stays() {
    Node::test(|node| {
        let (id, target) = (node.controller.create("a").unwrap(), node.path("odd \n name"));
        for (capability, readonly, expected) in [
            (capability(5, "", "7"), true, "ro,nosuid,nodev 777 0"),
            (capability(MULTI_NODE_READER_ONLY, "", "7"), false, "ro,nosuid,nodev 777 0"),
            (capability(5, "ro noexec", ""), false, "ro,nosuid,nodev,noexec 777 0"),
            (capability(5, "", "8"), false, "rw,nosuid,nodev 2777 8"),
            (capability(5, "", "9"), false, "rw,nosuid,nodev 2777 8"),
        ] {
            node.plugin.publish_as(&id, &target, capability, readonly).unwrap();
            let found = node.sh("echo $(findmnt -no VFS-OPTIONS odd*; stat -c '%a %g' odd*)");
            assert_eq!(found.replace(",noatime", ""), expected);
            node.plugin.unpublish(&id, &target).unwrap();
        }
    });
}

#[test]
fn static_volume_is_a_plain_directory_that_never_changes() {
    Node::test(|node| {
        node.sh("cd mnt; mkdir -p srv; mkdir -m 755 srv/data; ln -s ../kubernetes srv/link");
        let (id, target) = (|path| format!("{UUID}:/{path}"), node.path("t"));
        for path in ["", "/", ".", "..", "srv/..", "kubernetes", "./kubernetes/claims", "/etc"] {
            fails(node.plugin.publish(&id(path), &target), Code::InvalidArgument);
        }
        fails(node.plugin.publish(&id("missing"), &target), Code::NotFound);
        node.plugin.publish(&id("srv/link"), &target).unwrap_err();
        let id = id("srv/data");
        node.plugin.publish_as(&id, &target, capability(5, "", "8"), false).unwrap();
        fails(node.controller.delete(&id), Code::InvalidArgument);
        fails(node.controller.expand(&id, MIB), Code::InvalidArgument);
        assert_eq!(node.sh("touch t/f; ls mnt/srv/data; stat -c '%a %g' t"), "f\n755 0");
        // Kubelet repeats the call, also after the directory has been replaced.
        node.sh("mv mnt/srv/data mnt/srv/old; mkdir mnt/srv/data");
        node.plugin.publish(&id, &target).unwrap();
        assert_eq!(node.sh("ls t"), "f");
        node.plugin.unpublish(&id, &target).unwrap();
    });
}

#[test]
fn wrong_target_paths_lose_nothing() {
    Node::test(|node| {
        let id = node.controller.create("a").unwrap();
        node.sh("mkdir full; touch full/f; ln -s mnt link");
        let inside = ["mnt", "ro", "link/kubernetes", "full/../x", ""].map(|it| node.path(it));
        for path in inside.into_iter().chain(["".into(), "relative".into()]) {
            fails(node.plugin.publish(&id, &path), Code::InvalidArgument);
            fails(node.plugin.unpublish(&id, &path), Code::InvalidArgument);
        }
        for id in [&id, "unknown"] {
            fails(node.plugin.stats(id, "some/path".as_ref()), Code::NotFound);
        }
        fails(node.plugin.stats("", "some/path".as_ref()), Code::InvalidArgument);
        fails(node.plugin.stats(&id, "".as_ref()), Code::InvalidArgument);
        node.plugin.publish(&id, &node.path("link")).unwrap_err();
        node.plugin.unpublish(&id, &node.path("link")).unwrap_err();
        node.plugin.unpublish(&id, &node.path("full")).unwrap_err();
        node.sh("test -f full/f; $CSI mount-ready");
    });
}

#[test]
fn root_of_a_container_stays_in_its_claim() {
    const CONTAINER: &str = "setpriv --bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,\
        +kill,+setgid,+setuid,+setpcap,+net_bind_service,+net_raw,+sys_chroot,+mknod,+setfcap";
    Node::test(|node| {
        let (id, target) = node.published("a");
        node.sh(&format!("{CONTAINER} mkdir a/d"));
        // Each command works with all capabilities, so it fails for the lack of them.
        for command in [
            "$O walk-inodes meta_seq 0 -1 a",
            "$O ino-path $(stat -c %i a/d) a",
            "$O search-xattrs -p a scoutfs.srch.x",
            "$O locks a",
            "$O quota list a",
            "$O quota set --bytes 9M a",
            "chattr -p 0 a/d",
        ] {
            node.sh(&format!("if {CONTAINER} {command}; then exit 1; fi; {command}"));
        }
        node.sh(&format!("{CONTAINER} mknod a/null c 1 3; ! cat a/null"));
        node.plugin.unpublish(&id, &target).unwrap();
    });
}

#[test]
fn read_only_target_stays_so_when_its_flags_are_cleared() {
    Node::test(|node| {
        let ((id, writable), target) = (node.published("a"), node.path("t"));
        let plugin = &node.plugin;
        plugin.publish_as(&id, &target, capability(5, "ro noatime", ""), true).unwrap();
        node.sh("test ! -e ro");
        plugin.unpublish(&id, &target).unwrap();
        for _ in 0..2 {
            plugin.publish_read_only(&id, &target);
        }
        let found = node.sh("for text in one two; do echo $text >a/f; cat t/f; done");
        assert_eq!((&*found, plugin.usage(&id, &target)[0].total), ("one\ntwo", MIB));
        // As runc does.
        let found = node.sh("mount -io remount,bind,rw t; ! LC_ALL=C rm t/f 2>&1");
        assert!(found.contains("Read-only file system"), "{found}");
        plugin.unpublish(&id, &writable).unwrap();
        node.supervisor.signal(Signal::TERM);
        node.supervisor.expect_line("drain the node");
        node.sh("cat t/f; $CSI mount-ready");
        plugin.unpublish(&id, &target).unwrap();
        assert!(node.supervisor.wait().success());
        node.sh("test ! -e ro");
    });
}

#[test]
fn stopped_plugin_removes_its_socket() {
    Node::test(|node| {
        node.plugin.process.stop();
        assert!(!node.plugin.socket.0.exists());
    });
}

#[test]
fn read_only_target_becomes_writable_with_its_volume() {
    Node::test(|node| {
        let (id, target) = (node.controller.create("a").unwrap(), node.path("t"));
        node.plugin.publish_read_only(&id, &target);
        for _ in 0..2 {
            node.plugin.publish(&id, &target).unwrap();
            assert_eq!(node.sh("touch t/f; findmnt -n t | wc -l"), "2");
        }
        node.plugin.unpublish(&id, &target).unwrap();
    });
}

#[test]
fn static_volume_shows_no_claims_of_a_snapshot() {
    Node::test(|node| {
        node.controller.create("a").unwrap();
        node.sh("mkdir mnt/set; $O enable snapshots mnt
            $O snapshot create --timeout 60 mnt s --public --at mnt/set");
        let (id, target) = (|path: &str| format!("{UUID}:/{path}"), node.path("t"));
        for below in ["", "/", "/s", "/s/kubernetes", "/s/kubernetes/claims/a/data"] {
            let id = id(&format!(".snapshots{below}"));
            fails(node.plugin.publish(&id, &target), Code::InvalidArgument);
        }
        for path in [".snapshots/s/set", "set/.snapshots"] {
            node.plugin.publish(&id(path), &target).unwrap();
            node.plugin.unpublish(&id(path), &target).unwrap();
        }
        // Kubelet must keep its record of a target that exists.
        node.sh("mkdir t; mount --bind mnt/.snapshots t");
        fails(node.plugin.publish(&id(".snapshots"), &target), Code::Unavailable);
        node.plugin.unpublish(&id(".snapshots"), &target).unwrap();
    });
}

#[test]
fn plugin_reports_the_checksum_errors_of_the_read_only_mount() {
    const ERRORS: &str = r#"outrider_mount_events_total{event="checksum_errors""#;
    Node::test(|node| {
        let (port, target) = (unused_port(), node.path("t"));
        let mut command = driver(&node.volume, &format!("node --node n --metrics {port}"));
        let plugin = Plugin::start(&mut command, node.path("m"));
        assert_eq!(metric(port, "outrider_mount_"), None);
        let (writer, _) = node.volume.mount("writer");
        node.sh("mkdir writer/set; yes pattern | head -c 1M >writer/set/f");
        writer.stop();
        node.sh("at=$(grep -abom 20000 pattern volume | tail -1 | cut -d: -f1)
            printf bad | dd of=volume bs=1 seek=$at conv=notrunc,fsync");
        let id = format!("{UUID}:/set");
        plugin.publish_read_only(&id, &target);
        node.sh("! cat t/f >/dev/null");
        assert!(until("the counter", || metric(port, ERRORS)) > 0);
        assert_eq!(metric(port, "outrider_up"), None);
        plugin.unpublish(&id, &target).unwrap();
        node.sh("rm mnt/set/f");
    });
}
