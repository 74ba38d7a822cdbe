//! The CSI calls for snapshots, restores and clones.

use crate::api_server::ApiServer;
use crate::node::{Node, OTHER_UUID, UUID, check_rule, size};
use crate::plugin::{MIB, fails, range};
use outrider_api::xattr;
use outrider_cluster::process::until;
use outrider_csi::messages::{
    Capabilities, CreateSnapshotRequest, CreateVolumeRequest, ListSnapshotsRequest,
    ListSnapshotsResponse, SnapshotEntry,
};
use rustix::fs::{XattrFlags, setxattr};
use tonic::Code;

/// Describes the current directory.
const DIGEST: &str = "find . -printf '%p %y %U %G %m %n %T@ %l\\n' | sort
    find . -type f -exec cksum {} + | sort";

pub(crate) fn digest(node: &Node, dir: &str) -> String {
    node.sh(&format!("cd mnt/kubernetes/{dir}/data; {DIGEST}"))
}

pub(crate) fn write(node: &Node, claim: &str, script: &str) {
    node.sh(&format!("cd mnt/kubernetes/claims/{claim}/data; {script}"));
}

#[test]
fn full_claim_is_restored_and_cloned_with_its_files_and_its_limit() {
    const BYTES: i64 = 50_000_000;
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let change = |it: &mut CreateVolumeRequest| it.capacity_range = range(BYTES, 0);
        let source = node.controller.create_with("a", change).unwrap();
        let fill = "mkdir -p d/e; echo text >d/f; ln d/f g; ln -s /etc s; mkfifo p
            chown -hR 5:6 .; chmod 2750 . d; ! cat /dev/urandom >large";
        setxattr(node.data("a"), "user.key", b"value", XattrFlags::empty()).unwrap();
        write(node, "a", fill);
        let wanted = digest(node, "claims/a");
        let snapshot = node.controller.snapshot("s", &source.volume_id).unwrap();
        assert_eq!(snapshot.snapshot_id, format!("{UUID}@s"));
        assert_eq!(snapshot.size_bytes, source.capacity_bytes);
        node.controller.copy("clone", &source.volume_id, BYTES).unwrap();
        node.controller.delete(&source.volume_id).unwrap();
        node.sh("cd mnt/kubernetes/trash; $CSI trash delete *");
        assert_eq!(node.controller.snapshot("s", &source.volume_id).unwrap(), snapshot);
        fails(node.controller.copy("small", &snapshot.snapshot_id, BYTES - 4096), Code::OutOfRange);
        for (name, bytes) in [("restored", BYTES), ("unsized", 0), ("larger", 60 * MIB)] {
            node.controller.copy(name, &snapshot.snapshot_id, bytes).unwrap();
        }
        node.controller.delete_snapshot(&snapshot.snapshot_id).unwrap();
        // Five copies of the data would not fit in the volume.
        for name in ["clone", "restored", "unsized"] {
            assert_eq!(digest(node, &format!("claims/{name}")), wanted);
            assert_eq!(xattr::value(&node.data(name), "user.key").unwrap(), b"value");
            assert_eq!(size(&node.data(name)), source.capacity_bytes);
            write(node, name, "head -c 2M /dev/zero 2>&1 >more | grep quota");
        }
        assert_eq!(size(&node.data("larger")), 60 * MIB);
        write(node, "larger", "head -c 2M /dev/zero >more");
        node.await_tidy();
    });
}

#[test]
fn wrong_requests_are_refused() {
    Node::test(|node| {
        let capabilities = |node: &Node| {
            let reply = node.controller.call("/csi.v1.Controller/ControllerGetCapabilities", ());
            reply.map(|it: Capabilities| it.capabilities.len()).unwrap()
        };
        let [a, b] = ["a", "b"].map(|name| node.controller.create(name).unwrap());
        fails(node.controller.try_snapshot("s", &a), Code::Unimplemented);
        fails(node.controller.try_copy("c", &a, MIB), Code::InvalidArgument);
        assert_eq!(capabilities(node), 3);
        node.restart_for_snapshots("--no-watch --snapshots-per-claim 1", "");
        assert_eq!(capabilities(node), 6);
        let it = &node.controller;
        let id = it.snapshot("s", &a).unwrap().snapshot_id;
        it.copy("c", &id, MIB).unwrap();
        fails(it.snapshot("s", &b), Code::AlreadyExists);
        fails(it.snapshot("t", &a), Code::ResourceExhausted);
        fails(it.snapshot("", &a), Code::InvalidArgument);
        fails(it.snapshot("t", &format!("{UUID}/none")), Code::NotFound);
        fails(it.snapshot("t", &format!("{UUID}:/static")), Code::InvalidArgument);
        fails(it.copy("c", &a, MIB), Code::AlreadyExists);
        fails(it.copy("c", &id, 2 * MIB), Code::AlreadyExists);
        fails(it.copy("b", &id, MIB), Code::AlreadyExists);
        fails(it.create("c"), Code::AlreadyExists);
        fails(it.copy("d", &id, 1 << 40), Code::OutOfRange);
        for source in ["@none", "@../claims/a"] {
            fails(it.copy("d", &format!("{UUID}{source}"), MIB), Code::NotFound);
            it.delete_snapshot(&format!("{UUID}{source}")).unwrap();
        }
        fails(it.delete_snapshot(&format!("{OTHER_UUID}@s")), Code::FailedPrecondition);
        node.sh("cat /dev/zero >mnt/fill || sync mnt");
        assert!(it.snapshot("t", &b).unwrap_err().message().contains("5 %"));
        fails(it.copy("d", &b, MIB), Code::ResourceExhausted);
        it.delete_snapshot(&id).unwrap();
        node.await_tidy();
        let left = node.sh("cd mnt/kubernetes; echo claims/* snapshots/*");
        assert_eq!(left, "claims/a claims/b claims/c snapshots/*");
    });
}

#[test]
fn snapshots_are_listed_in_pages_and_by_id() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch", "");
        let [a, b] = ["a", "b"].map(|name| node.controller.create(name).unwrap());
        let all = [("x", &a), ("y", &b), ("z", &a)].map(|it| node.controller.snapshot(it.0, it.1));
        let [x, y, z] = all.map(Result::unwrap);
        let list = |max_entries, [starting_token, source_volume_id, snapshot_id]: [&str; 3]| {
            let request = ListSnapshotsRequest {
                max_entries,
                starting_token: starting_token.into(),
                source_volume_id: source_volume_id.into(),
                snapshot_id: snapshot_id.into(),
            };
            let reply = node.controller.call("/csi.v1.Controller/ListSnapshots", request);
            reply.map(|it: ListSnapshotsResponse| {
                (Vec::from_iter(it.entries.into_iter().flat_map(|it| it.snapshot)), it.next_token)
            })
        };
        let (page, token) = list(2, [""; 3]).unwrap();
        assert_eq!(page, [x.clone(), y.clone()]);
        assert_eq!(list(2, [&token, "", ""]).unwrap(), (vec![z.clone()], String::new()));
        assert_eq!(list(2, ["", &a, ""]).unwrap(), (vec![x, z], String::new()));
        assert_eq!(list(0, ["", "", &y.snapshot_id]).unwrap().0, [y]);
        assert_eq!(list(0, ["", "", "none"]).unwrap().0, []);
        fails(list(0, ["7", "", ""]), Code::Aborted);
    });
}

#[test]
fn clone_that_its_caller_has_abandoned_is_listed_and_deleted() {
    Node::test(|node| {
        let api = ApiServer::start(node.volume.dir());
        node.restart_for_snapshots("--no-watch", "");
        let source = node.controller.create("a").unwrap();
        node.sh("touch gate-b");
        fails(node.controller.try_copy("b", &source, MIB), Code::Aborted);
        let claims = format!("$CSI claims {}", api.options);
        node.sh(&format!("{claims} list | grep '^b .* 0 '; {claims} delete b"));
        node.await_tidy();
    });
}

#[test]
fn tree_stays_during_its_restore() {
    check_rule("DeletionIgnoresRestores", |node, mutant, name| {
        node.restart_for_snapshots("--no-watch", mutant);
        let source = node.controller.create("a").unwrap();
        let id = node.controller.snapshot(name, &source).unwrap().snapshot_id;
        node.sh(&format!("touch gate-{name}"));
        fails(node.controller.try_copy(name, &id, MIB), Code::Aborted);
        let deleted = node.controller.delete_snapshot(&id).map_err(|it| it.code());
        // That cancels the restore.
        node.controller.delete(&format!("{UUID}/{name}")).unwrap();
        node.controller.delete_snapshot(&id).unwrap();
        node.await_tidy();
        deleted == Err(Code::FailedPrecondition)
    });
}

#[test]
fn claim_stays_until_its_accepted_clone_has_an_instant() {
    check_rule("DeletionIgnoresWaitingJobs", |node, mutant, name| {
        let api = ApiServer::start(node.volume.dir());
        node.restart_for_snapshots("--no-watch", mutant);
        let [source, other] = ["a", "b"].map(|claim| node.controller.create(claim).unwrap());
        write(node, "a", "echo rows >f");
        node.sh("echo '[ $2 != create ] || exit 1' >hook");
        node.controller.try_copy(name, &source, MIB).unwrap_err();

        node.controller.delete(&other).unwrap();
        node.sh(&format!("$CSI claims {} delete a 2>&1 | grep 'stays until'", api.options));
        if let Err(refusal) = node.controller.delete(&source) {
            assert_eq!(refusal.code(), Code::FailedPrecondition, "{refusal}");
        }

        node.sh("rm hook");
        until("the deletion", || node.controller.delete(&source).ok());
        node.controller.copy(name, &source, MIB).is_ok() && node.data(name).join("f").exists()
    });
}

#[test]
fn sidecar_names_the_namespace_whose_limit_applies() {
    Node::test(|node| {
        node.restart_for_snapshots("--no-watch --snapshots-per-claim 1", "");
        let owned = |request: &mut CreateVolumeRequest| {
            for (key, value) in [("namespace", "owner"), ("name", "files")] {
                request.parameters.insert(format!("csi.storage.k8s.io/pvc/{key}"), value.into());
            }
        };
        let source = node.controller.create_with("a", owned).unwrap().volume_id;
        let ask = |name: &str, namespace: &str| {
            let key = "csi.storage.k8s.io/volumesnapshot/namespace";
            let request = CreateSnapshotRequest {
                name: name.into(),
                source_volume_id: source.clone(),
                parameters: [(key.into(), namespace.into())].into(),
            };
            node.controller.call::<SnapshotEntry>("/csi.v1.Controller/CreateSnapshot", request)
        };

        // Its record has no namespace, like those of version 0.5.
        node.controller.snapshot("s", &source).unwrap();
        fails(ask("t", "owner"), Code::ResourceExhausted);
        ask("t", "reader").unwrap();
        fails(ask("u", "reader"), Code::ResourceExhausted);
        fails(ask("u", &"n".repeat(5000)), Code::InvalidArgument);
    });
}
