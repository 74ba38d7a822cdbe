//! The Identity and Controller services.

use crate::node::{DRIVER, Node, OTHER_UUID, UUID, driver, size};
use crate::plugin::{MIB, Plugin, capability, fails, range};
use outrider_cluster::process::until;
use outrider_csi::messages::*;
use std::assert_matches;
use std::{fs, io, thread};
use tonic::Code;

#[test]
fn plugins_describe_themselves_to_root_alone() {
    Node::test(|node| {
        let info: PluginInfo =
            node.plugin.call("/pluginregistration.Registration/GetInfo", ()).unwrap();
        assert_eq!((&*info.name, info.endpoint.into()), (DRIVER, node.path("n")));
        let info: GetPluginInfoResponse =
            node.controller.call("/csi.v1.Identity/GetPluginInfo", ()).unwrap();
        assert_eq!(info.name, DRIVER);
        fails(node.plugin.create("a"), Code::Unimplemented);
        assert_eq!(node.sh("stat -c %a c n"), "600\n600");
    });
}

#[test]
fn claim_is_created_limited_expanded_and_deleted_twice() {
    Node::test(|node| {
        let (controller, id, data) = (&node.controller, format!("{UUID}/a"), node.data("a"));
        let fill = || fs::write(data.join("file"), vec![1; 2 << 20]).map_err(|it| it.kind());
        for _ in 0..2 {
            assert_eq!(controller.create("a").unwrap(), id);
            assert_eq!(fill(), Err(io::ErrorKind::QuotaExceeded));
        }
        assert_eq!(rustix::fs::statvfs(&data).unwrap().f_files, 1024);
        for bytes in [32 * MIB - 1, 32 * MIB, MIB] {
            assert_eq!(controller.expand(&id, bytes).unwrap(), 32 * MIB);
            assert_eq!((fill(), size(&data)), (Ok(()), 32 * MIB));
        }
        assert_eq!(rustix::fs::statvfs(&data).unwrap().f_files, 2048);
        fails(controller.expand(&id, 1 << 40), Code::OutOfRange);
        for _ in 0..2 {
            controller.delete(&id).unwrap();
            assert!(!data.exists());
        }
        fails(controller.expand(&id, MIB), Code::NotFound);
        controller.create("a").unwrap();
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
        controller.delete(&id).unwrap();
        assert_eq!(node.sh("ls mnt/kubernetes/trash | wc -l"), "2");
    });
}

#[test]
fn bad_requests_get_their_codes_and_change_nothing() {
    Node::test(|node| {
        let controller = &node.controller;
        let id = controller.create("a").unwrap();
        let sized = |name, least, most| {
            controller.create_with(name, |it| it.capacity_range = range(least, most))
        };
        let with = |name, key: &str, value: &str| {
            controller.create_with(name, |it| it.parameters = [(key.into(), value.into())].into())
        };
        let using = |all: &[VolumeCapability]| {
            controller.create_with("b", |it| it.volume_capabilities = all.to_vec())
        };
        let block =
            VolumeCapability { block: Some(Empty {}), mount: None, ..capability(5, "", "") };
        for result in [sized("a", 2 * MIB, 0), sized("a", 0, MIB / 2), with("a", "mode", "700")] {
            fails(result, Code::AlreadyExists);
        }
        for result in [sized("b", 1 << 40, 0), sized("b", i64::MAX, 0), sized("b", 5, 6)] {
            fails(result, Code::OutOfRange);
        }
        let long = "x".repeat(300);
        for result in [
            sized("", MIB, 0),
            sized(&long, MIB, 0),
            sized("b", -1, 0),
            sized("b", MIB, 1),
            with("b", "mode", "../7\n"),
            with("b", "bytesPerInode", "0"),
            with("b", "path", "/"),
            using(&[]),
            using(std::slice::from_ref(&block)),
            using(&[capability(0, "", "")]),
            using(&[capability(5, "ro,suid", "")]),
            controller.create_with("b", |it| it.volume_content_source = Some(Default::default())),
        ] {
            fails(result, Code::InvalidArgument);
        }
        fails(controller.delete(""), Code::InvalidArgument);
        fails(controller.delete(&format!("{OTHER_UUID}/a")), Code::FailedPrecondition);
        for name in ["", ".", "..", "a/data", "../claims/a", "a\n"] {
            controller.delete(&format!("{UUID}/{name}")).unwrap();
        }
        assert_eq!(
            node.sh("cd mnt/kubernetes/claims; find | LC_ALL=C sort"),
            ".\n./a\n./a/data\n./a/writer.lock"
        );

        let is_confirmed = |id: &str, capability| {
            let request = ValidateVolumeCapabilitiesRequest {
                volume_id: id.into(),
                volume_capabilities: vec![capability],
            };
            let reply = controller.call("/csi.v1.Controller/ValidateVolumeCapabilities", request);
            reply.map(|it: ValidateVolumeCapabilitiesResponse| it.confirmed.is_some())
        };
        assert!(is_confirmed(&id, capability(6, "", "")).unwrap());
        assert!(!is_confirmed(&id, block).unwrap());
        fails(is_confirmed(&format!("{UUID}/b"), capability(5, "", "")), Code::NotFound);
    });
}

#[test]
fn odd_names_stay_text() {
    Node::test(|node| {
        for name in ["..", "%2E%2E", "a/b\n", "--force"] {
            node.controller.create(name).unwrap();
        }
        assert_eq!(
            node.sh("LC_ALL=C ls -Am mnt/kubernetes/claims"),
            "%252E%252E, %2E%2E, --force, a%2Fb%0A"
        );
    });
}

#[test]
fn one_of_several_sizes_wins_among_two_controllers() {
    Node::test(|node| {
        let other =
            Plugin::start(&mut driver(&node.volume, "controller --no-watch"), node.path("o"));
        let calls = [1, 2, 3, 4, 5, 6].map(|n| {
            let socket = [&other, &node.controller][n as usize % 2].socket.clone();
            thread::spawn(move || {
                socket.create_with("a", |it| it.capacity_range = range(n * MIB, n * MIB))
            })
        });
        let mut sizes = Vec::new();
        for call in calls {
            match call.join().unwrap() {
                Ok(volume) => sizes.push(volume.capacity_bytes),
                Err(it) => {
                    assert_matches!(it.code(), Code::Aborted | Code::AlreadyExists, "{it}");
                }
            }
        }
        assert_eq!(sizes, [size(&node.data("a"))]);
    });
}

#[test]
fn directory_of_a_user_is_not_taken_for_the_drivers() {
    Node::test(|node| {
        node.controller.process.kill();
        node.sh("cd mnt; rm -rf kubernetes; mkdir -p kubernetes/expired/a@1");
        node.restart_controller("--no-watch --trash-time 0s");
        fails(node.controller.create("a"), Code::FailedPrecondition);
        node.sh(
            "$CSI trash delete a@1 2>&1 | grep 'rename it'; test -d mnt/kubernetes/expired/a@1",
        );
    });
}

#[test]
fn claims_fit_a_quota_on_the_root_and_inherit_no_acl() {
    // Entries for the owner, the group and the others.
    const ACL: [u32; 7] = [2, 0x7_0001, u32::MAX, 0x5_0004, u32::MAX, 0x20, u32::MAX];
    const DEFAULT: &str = "system.posix_acl_default";
    Node::test(|node| {
        node.sh("$CSI trash list; $O quota set --bytes 100M mnt");
        let (acl, flags) = (ACL.map(u32::to_le_bytes).concat(), rustix::fs::XattrFlags::empty());
        rustix::fs::setxattr(node.path("mnt/kubernetes/claims"), DEFAULT, &acl, flags).unwrap();
        let id = node.controller.create("a").unwrap();
        for bytes in [60 * MIB, 70 * MIB] {
            assert_eq!(node.controller.expand(&id, bytes).unwrap(), size(&node.data("a")));
        }
        node.controller.expand(&id, 101 * MIB).unwrap_err();
        assert_eq!(
            rustix::fs::getxattr(node.data("a"), DEFAULT, &mut [0; 99]),
            Err(rustix::io::Errno::NODATA)
        );
    });
}

#[test]
fn copy_of_a_claim_gets_its_limits_or_is_not_published() {
    Node::test(|node| {
        node.controller.create("a").unwrap();
        node.controller.process.kill();
        node.sh("cd mnt/kubernetes/claims; mkdir a/data/sub
            for copy in b c; do cp -a a $copy; done; $O quota set --bytes 2M a/data");
        let (id, target) = (format!("{UUID}/b"), node.path("t"));
        node.sh("$O quota set --bytes 2500K mnt");
        node.plugin.publish(&id, &target).unwrap_err();
        node.plugin.publish_read_only(&id, &target);
        node.plugin.unpublish(&id, &target).unwrap();
        node.sh("$O quota set --bytes 100M mnt");
        node.plugin.publish(&id, &target).unwrap();
        let error = fs::write(target.join("sub/file"), vec![1; 2 << 20]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::QuotaExceeded);
        node.plugin.unpublish(&id, &target).unwrap();

        // The controller finds one that is not published again, and keeps an operator's limit.
        node.restart_controller("--no-watch");
        until("the limit", || (size(&node.data("c")) == MIB).then_some(()));
        assert_eq!(size(&node.data("a")), 2 * MIB);
    });
}

#[test]
fn common_project_and_limit_of_inodes_alone_stay() {
    Node::test(|node| {
        let ids = ["a", "b", "c"].map(|name| node.controller.create(name).unwrap());
        node.controller.process.kill();
        node.sh("cd mnt/kubernetes/claims; for it in a b; do $O quota project $it/data 500; done
            $O quota set --project 500 --bytes 9M .; $O quota set --bytes none c/data");
        for id in &ids {
            node.plugin.publish(id, &node.path("t")).unwrap();
            assert!(size(&node.path("t")) >= 9 * MIB, "{id}");
            node.plugin.unpublish(id, &node.path("t")).unwrap();
        }
        node.restart_controller("--no-watch");
    });
}
