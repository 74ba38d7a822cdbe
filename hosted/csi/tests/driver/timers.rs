//! The controller's scrubs and snapshots.

use crate::node::{Node, metric, supervisor};
use outrider_cluster::process::{Process, until, unused_port};

/// Restarts the controller with a task, and returns whether its first run fails.
fn fails(node: &mut Node, task: &str, arguments: &str) -> bool {
    let port = unused_port();
    node.restart_controller(&format!("--no-watch --metrics {port} --{task} {arguments}"));
    until("a run", || metric(port, &format!(r#"outrider_csi_task_failing{{task="{task}"}}"#))) == 1
}

#[test]
fn metadata_and_data_are_scrubbed() {
    Node::test(|node| {
        assert!(fails(node, "scrub", r#"["--typo"]"#));
        assert!(!fails(node, "scrub", r#"["--min-age=7"]"#));
        assert_eq!(node.sh("$O scrub --min-age 1 --data mnt | grep -c skipped"), "2");
    });
}

#[test]
fn scrub_ends_with_its_controller_and_for_an_unmount() {
    const SLOW: &str = r#"--no-watch --scrub ["--rate=64K"]"#;
    Node::test(|node| {
        // The metadata is then skipped, and the data takes a quarter of an hour.
        node.sh("head -c 60M /dev/urandom >mnt/f; sync mnt/f; $O scrub mnt");
        let command = format!("outrider [s]crub .*{}", node.path("mnt").display());
        let expect_scrubs = |node: &Node, count: &str| {
            until(count, || {
                (node.sh(&format!("pgrep -fc '{command}' || :")) == count).then_some(())
            });
        };
        node.restart_controller(SLOW);
        expect_scrubs(node, "1");
        node.supervisor.stop();
        expect_scrubs(node, "0");

        node.controller.process.kill();
        node.supervisor = Process::start(&mut supervisor(&node.volume));
        node.supervisor.expect_line("the mount is ready");
        // The interrupted scrub would count as running for an hour.
        let (name, flags) = ("scoutfs.hide.outrider.data_scrub", outrider_api::XattrMode::Any);
        let calls = outrider_api::Volume::open(node.path("mnt")).unwrap();
        calls.setxattr(outrider_api::ROOT, name, b"0", flags).unwrap();
        node.restart_controller(SLOW);
        expect_scrubs(node, "1");
        node.controller.process.signal(rustix::process::Signal::TERM);
        expect_scrubs(node, "0");
    });
}

#[test]
fn snapshots_follow_their_options_and_need_the_feature() {
    const OPTIONS: &str = r#"["--hourly=37","--timeout=60"]"#;
    Node::test(|node| {
        assert!(fails(node, "snapshots", OPTIONS));
        node.controller.process.kill();
        node.sh("$O enable snapshots mnt");
        assert!(!fails(node, "snapshots", OPTIONS));
        node.sh("ls -d mnt/.snapshots/auto-*; $O snapshot list mnt | grep 'hourly 37'");
    });
}
