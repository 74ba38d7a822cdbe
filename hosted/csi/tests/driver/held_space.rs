//! Temporary snapshots on a nearly full volume.

use crate::jobs::unfinished;
use crate::node::{Node, UUID, check_rule};
use crate::plugin::{MIB, fails};
use crate::snapshots::write;
use outrider_cluster::process::until;
use serde_json::Value;
use tonic::Code;

/// Writes a file in place, as a database of another tenant does.
fn overwrite(node: &Node, file: &str, mib: u32) {
    node.sh(&format!("dd if=/dev/zero of=mnt/{file} bs=1M count={mib} conv=notrunc,fsync"));
}

fn mib_free(node: &Node) -> u32 {
    node.sh("df -m --output=avail mnt | tail -n 1").parse().unwrap()
}

/// Waits until the mount has committed its overwrites, so that their old blocks count as held.
fn await_held(node: &Node, mib: u64) {
    until("the snapshots hold the old data", || {
        let list: Value = serde_json::from_str(&node.sh("$O snapshot list --json mnt")).unwrap();
        (list["bytes_held"].as_u64()? >= mib << 20).then_some(())
    });
}

/// Leaves 3 % of the volume free, and returns when the controller has seen that.
fn nearly_fill(node: &Node, name: &str) {
    node.sh(&format!("fallocate -l {}M mnt/fill; sync mnt", mib_free(node) - 8));

    // The controller looks at the space before it starts a walk.
    node.controller.copy(&format!("restored-{name}"), &format!("{UUID}@finished"), MIB).unwrap();
}

/// Starts a controller on a volume with the snapshot `finished`. Returns the id of an empty claim.
fn start(node: &mut Node, mutant: &str) -> String {
    node.restart_for_snapshots("--no-watch", mutant);

    // Its restores have a lane of their own.
    let other = node.controller.create("other").unwrap();
    node.controller.snapshot("finished", &other).unwrap();
    node.await_tidy();
    until("the space of earlier files", || (mib_free(node) > 185).then_some(()));
    node.controller.create("a").unwrap()
}

#[test]
fn request_whose_snapshot_holds_the_most_fails_before_a_write_does() {
    check_rule("HeldSpaceUnlimited", |node, mutant, name| {
        let source = start(node, mutant);
        let [early, holding, late] =
            ["early", "holding", "late"].map(|job| format!("{job}-{name}"));
        unfinished(node, &early, &source);
        overwrite(node, "database", 60);
        let id = unfinished(node, &holding, &source).snapshot_id;
        overwrite(node, "database", 60);
        unfinished(node, &late, &source);
        await_held(node, 60);

        nearly_fill(node, name);
        let has_made_room = node.sh("$O snapshot list mnt | grep -c '^csi-.* ready'") != "3";
        if has_made_room {
            until("the held space", || (mib_free(node) > 60).then_some(()));
            overwrite(node, "database", 30);
            let error = node.controller.snapshot(&holding, &source).unwrap_err();
            assert!(error.message().contains("nearly full"), "{error}");
        }

        node.controller.delete_snapshot(&id).unwrap();
        node.sh("rm gate-* mnt/fill mnt/database");
        for spared in [early, late] {
            node.controller.snapshot(&spared, &source).unwrap();
        }
        has_made_room
    });
}

#[test]
fn snapshot_with_the_only_copy_of_a_claim_stays() {
    check_rule("OnlyCopyNotSpared", |node, mutant, name| {
        let source = start(node, mutant);
        overwrite(node, "small", 30);
        let id = unfinished(node, &format!("other-{name}"), &source).snapshot_id;
        overwrite(node, "small", 30);

        // A claim is renamed. The snapshot of its clone comes to hold more than the first.
        let old = node.controller.create("old").unwrap();
        write(node, "old", "echo rows >f");
        overwrite(node, "large", 45);
        node.sh(&format!("touch gate-{name}"));
        fails(node.controller.try_copy(name, &old, MIB), Code::Aborted);
        until("the deletion", || node.controller.delete(&old).ok());
        overwrite(node, "large", 45);
        await_held(node, 75);

        nearly_fill(node, name);
        node.sh("rm gate-* mnt/fill mnt/small mnt/large");
        node.controller.delete_snapshot(&id).unwrap();
        node.controller.copy(name, &old, MIB).is_ok() && node.data(name).join("f").exists()
    });
}

#[test]
fn mounted_snapshot_stays_on_a_nearly_full_volume() {
    Node::test(|node| {
        let source = start(node, "");
        overwrite(node, "database", 30);
        unfinished(node, "s", &source);
        node.sh("mkdir view; $O snapshot mount mnt $(ls mnt/.snapshots) view >log 2>&1");
        overwrite(node, "database", 30);

        nearly_fill(node, "s");
        node.sh("test -s view/database; rm mnt/fill; $O umount view");
    });
}
