//! The expiry and the removal of deleted claims.

use crate::node::Node;
use crate::plugin::{MIB, range};
use outrider_cluster::process::until;

#[test]
fn hostile_tree_is_removed_with_its_limit_and_nothing_else() {
    Node::test(|node| {
        let claim = node.controller.create_with("a", |it| it.capacity_range = range(99 * MIB, 0));
        node.sh(
            r#"mkdir mnt/kept; touch mnt/kept/f; K=$PWD/mnt/kept; cd mnt/kubernetes/claims/a/data
            ln -s $K link; mkfifo fifo; mkdir d; touch d/f $(seq 600) "$(printf '\377\nx')"
            perl -e 'for (1..2500) { mkdir "n" or die; chdir "n" }'
            chattr +a d/f; chattr +i d ."#,
        );
        node.controller.delete(&claim.unwrap().volume_id).unwrap();
        node.sh("$O quota list mnt | grep '^project .*99'");
        node.sh("ulimit -n 32; $CSI trash delete $($CSI trash list | awk 'NR > 1 { print $1 }')");
        assert_eq!(node.sh("cd mnt; find kept kubernetes/*/ -mindepth 1"), "kept/f");
        let limits = || node.sh("$O quota list mnt | grep '^project .*99' || :");
        until("the end of the limit", || limits().is_empty().then_some(()));
    });
}

#[test]
fn entry_expires_only_by_both_the_clock_and_its_counted_age() {
    Node::test(|node| {
        node.controller.process.kill();
        node.sh("$CSI trash list; cd mnt/kubernetes; mkdir -p expired/begun@1/data
            cd trash; mkdir a-new@1 b-future@4000000000 c-old@1 unknown");
        for name in ["b-future@4000000000", "c-old@1"] {
            let path = node.path("mnt/kubernetes/trash").join(name);
            rustix::fs::setxattr(
                path,
                "trusted.csi.age",
                b"86400",
                rustix::fs::XattrFlags::empty(),
            )
            .unwrap();
        }
        for (option, left) in
            [("24h", "a-new@1 b-future@4000000000 unknown"), ("2s", "b-future@4000000000 unknown")]
        {
            node.restart_controller(&format!("--no-watch --trash-time {option}"));
            let list = || node.sh("cd mnt/kubernetes; echo $(ls trash; ls expired)");
            until(left, || (list() == left).then_some(()));
        }
    });
}

#[test]
fn claim_that_has_filled_the_volume_can_be_deleted() {
    Node::test(|node| {
        let large = node.controller.create_with("a", |it| it.capacity_range = range(256 * MIB, 0));
        let ids = [large.unwrap().volume_id, node.controller.create("b").unwrap()];
        node.sh("$CSI trash list; cd mnt/kubernetes/claims/a/data
            for n in 1 2 3; do cat /dev/zero >big$n || :; sync .; done
            n=0; while true >$(printf %0200d $n); do n=$((n + 1)); done");
        ids.iter().for_each(|id| node.controller.delete(id).unwrap());
        node.sh("cd mnt/kubernetes/trash; $CSI trash delete a*");
        node.restart_controller("--no-watch --trash-time 1s");
        until("expiry", || node.sh("ls mnt/kubernetes/trash").is_empty().then_some(()));
    });
}
