//! The controller's enabling of `metadata-quotas`.

use crate::node::{Node, PROGRAM, in_pod};
use crate::plugin::Plugin;
use outrider_cluster::process::{copy_program, program, write_script};
use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;

const ADVICE: &str = "run outrider enable metadata-quotas";

/// A controller whose `outrider enable` runs this command instead.
fn controller_with(node: &Node, command: &str) -> Plugin {
    copy_program(PROGRAM.as_ref(), &node.path("outrider-csi"));
    let real = program().display();
    let script = format!("#!/bin/sh\n[ $1 = enable ] || exec {real} \"$@\"\n{command}\n");
    write_script(&node.path("outrider"), &script);
    let mut command = in_pod(&node.volume, node.path("outrider-csi"));
    Plugin::start(command.args(["controller", "--no-watch"]), node.path("o"))
}

#[test]
fn attributes_count_even_after_a_crash() {
    Node::test(|node| {
        controller_with(node, "kill -KILL $PPID").create("a").unwrap_err();
        node.controller.create("a").unwrap();
        let (data, value) = (node.data("a"), vec![1; 60_000]);
        let set = |n| setxattr(&data, format!("user.{n}"), &value, XattrFlags::empty());
        assert_eq!((0..40).try_for_each(set), Err(Errno::DQUOT));
    });
}

#[test]
fn refusal_does_not_block_claims() {
    Node::test(|node| {
        let mut controller = controller_with(node, "echo a refusal >&2; exit 1");
        controller.create("a").unwrap();
        assert!(controller.process.expect_line(ADVICE).contains("a refusal"));
    });
}

#[test]
fn volume_with_other_files_gets_the_feature_too() {
    Node::test(|node| {
        std::fs::write(node.path("mnt/file"), "").unwrap();
        node.controller.create("a").unwrap();
        node.controller.process.expect_line("enabled metadata-quotas");
    });
}
