//! The claims that the driver of each release has stored.

use crate::node::{Node, UUID, has_machine_id};
use crate::plugin::MIB;
use crate::provisioner::{request, start};
use crate::retained::restore;
use outrider_cluster::samples::{RELEASES, Sample};
use std::fs;

#[test]
fn claims_of_each_release_are_published_expanded_and_restored() {
    for release in RELEASES {
        let sample = Sample::unpack(release, "at-rest").filter(|_| has_machine_id());
        let Some(sample) = sample else { return };

        Node::test_on(sample.volume, |node| {
            let kept = format!("{UUID}/kept");
            node.plugin.publish(&kept, &node.path("kept")).unwrap();
            assert_eq!(fs::read(node.path("kept/file")).unwrap(), b"of the claim kept\n");

            node.sh("! fallocate -l 5M kept/large");
            assert_eq!(node.controller.expand(&kept, 8 * MIB).unwrap(), 8 * MIB);
            node.sh("fallocate -l 5M kept/large");
            node.plugin.unpublish(&kept, &node.path("kept")).unwrap();

            if release.is_since(5) {
                node.restart_for_snapshots("--no-watch", "");
                node.controller.copy("copy", &format!("{UUID}@earlier"), 4 * MIB).unwrap();
                let copied = fs::read(node.data("copy").join("file")).unwrap();
                assert_eq!(copied, b"of the claim kept\n");
            }

            let api = start(node, &request("1Mi"));
            node.sh(&restore(&api));
            let restored = fs::read(node.data("deleted").join("file")).unwrap();
            assert_eq!(restored, b"of the claim deleted\n");
        });
    }
}
