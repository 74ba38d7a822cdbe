//! ReadWriteOnce claims, which one node writes at a time.

use crate::node::{Node, check_rule, driver, supervisor};
use crate::plugin::{Plugin, Socket, capability};
use outrider_api::xattr::{PID_XATTR, value};
use outrider_cluster::process::{Process, until};
use outrider_csi::messages::access_mode::SINGLE_NODE_MULTI_WRITER;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::{Path, PathBuf};
use tonic::{Code, Status};

/// A second node, whose name is `other`.
struct Other {
    dir: PathBuf,
    mutant: String,
    plugin: Plugin,
    supervisor: Process,
}

impl Other {
    fn start(node: &Node, name: &str, mutant: &str) -> Other {
        let dir = node.path(&format!("state-{name}"));
        fs::create_dir(&dir).unwrap();
        let mut command = supervisor(&node.volume);
        command.env("OUTRIDER_STATE", &dir).env("OUTRIDER_CSI_MUTANT", mutant);
        let mut supervisor = Process::start(&mut command);
        supervisor.expect_line("the mount is ready");
        let plugin = Other::start_plugin(node, &dir, mutant);
        Other { dir, mutant: mutant.to_owned(), plugin, supervisor }
    }

    fn start_plugin(node: &Node, dir: &Path, mutant: &str) -> Plugin {
        let mut command = driver(&node.volume, "node --node other");
        command.env("OUTRIDER_STATE", dir).env("OUTRIDER_CSI_MUTANT", mutant);
        Plugin::start(&mut command, dir.join("n"))
    }

    fn restart_plugin(&mut self, node: &Node) {
        self.plugin.process.kill();
        self.plugin = Other::start_plugin(node, &self.dir, &self.mutant);
    }

    /// Kills the mount's process. Its successor is a new client, and keeps the targets.
    fn crash_mount(&self) {
        let pid = || String::from_utf8(value(&self.dir.join("mnt"), PID_XATTR).ok()?).ok();
        let old = pid().unwrap();
        kill_process(Pid::from_raw(old.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
        until("the next mount", || pid().filter(|new| *new != old));
    }

    fn stop(mut self) {
        self.plugin.process.kill();
        // After a crash, its exit code reports that changes may be lost.
        self.supervisor.signal(Signal::TERM);
        self.supervisor.wait();
    }
}

fn publish_once(plugin: &Socket, id: &str, target: &Path) -> Result<(), Status> {
    plugin.publish_as(id, target, capability(SINGLE_NODE_MULTI_WRITER, "", ""), false)
}

#[test]
fn second_node_is_refused_until_the_last_target_of_the_first_is_gone() {
    check_rule("SecondWriterAdmitted", |node, mutant, name| {
        let other = Other::start(node, name, mutant);
        let id = node.controller.create(name).unwrap();
        let [first, second, there] = ["first", "second", "there"].map(|dir| node.path(dir));
        publish_once(&node.plugin, &id, &first).unwrap();
        publish_once(&node.plugin, &id, &second).unwrap();
        node.plugin.unpublish(&id, &first).unwrap();

        let refusal = publish_once(&other.plugin, &id, &there).err();
        if let Some(refusal) = &refusal {
            assert_eq!(refusal.code(), Code::FailedPrecondition);
            assert!(refusal.message().starts_with("node n writes this"), "{refusal}");

            // A reader needs no turn.
            let reads = capability(SINGLE_NODE_MULTI_WRITER, "", "");
            other.plugin.publish_as(&id, &there, reads, true).unwrap();
            other.plugin.unpublish(&id, &there).unwrap();
        }
        node.plugin.unpublish(&id, &second).unwrap();
        until("the release", || publish_once(&other.plugin, &id, &there).ok());
        fs::write(there.join("file"), "there").unwrap();
        other.plugin.unpublish(&id, &there).unwrap();
        other.stop();
        refusal.is_some()
    });
}

#[test]
fn writer_keeps_its_claim_through_restarts_of_its_plugin_and_its_mount() {
    Node::test(|node| {
        let mut other = Other::start(node, "a", "");
        let id = node.controller.create("a").unwrap();
        let [here, there] = ["here", "there"].map(|dir| node.path(dir));
        publish_once(&other.plugin, &id, &there).unwrap();

        other.plugin.process.kill();
        assert_eq!(
            publish_once(&node.plugin, &id, &here).unwrap_err().code(),
            Code::FailedPrecondition
        );
        other.restart_plugin(node);
        await_guards(node, "a");
        other.crash_mount();
        until("a write", || fs::write(there.join("file"), "again").ok());
        assert_eq!(
            publish_once(&node.plugin, &id, &here).unwrap_err().code(),
            Code::FailedPrecondition
        );
        other.plugin.unpublish(&id, &there).unwrap();
        other.stop();
    });
}

/// Waits until the plugin and the supervisor both guard a claim.
fn await_guards(node: &Node, name: &str) {
    let holders = format!("$O locks --holders mnt/kubernetes/claims/{name}/writer.lock");
    until("two guards", || (node.sh(&holders).matches("shared").count() == 2).then_some(()));
}

#[test]
fn evicted_writer_cannot_change_a_claim_that_another_node_has_taken() {
    check_rule("FormerWriterUnguarded", |node, mutant, name| {
        let mut other = Other::start(node, name, mutant);
        let id = node.controller.create(name).unwrap();
        let shared = node.controller.create(&format!("{name}-shared")).unwrap();
        let [here, there, beside] = ["here", "there", "beside"].map(|dir| node.path(dir));
        publish_once(&other.plugin, &id, &there).unwrap();
        other.plugin.publish(&shared, &beside).unwrap();
        if mutant.is_empty() {
            await_guards(node, name);
        }

        // Without its plugin, the node does not take the claim back.
        other.plugin.process.kill();
        other.crash_mount();
        until("the takeover", || publish_once(&node.plugin, &id, &here).ok());
        fs::write(here.join("file"), "new").unwrap();
        other.restart_plugin(node);
        std::thread::sleep(std::time::Duration::from_millis(1500));
        let is_refused = fs::write(there.join("file"), "stale").is_err();
        fs::write(beside.join("file"), "other claims go on").unwrap();

        other.plugin.unpublish(&id, &there).unwrap();
        other.plugin.unpublish(&shared, &beside).unwrap();
        node.plugin.unpublish(&id, &here).unwrap();
        other.stop();
        is_refused
    });
}

#[test]
fn class_can_opt_out_and_earlier_claims_are_not_restricted() {
    Node::test(|node| {
        let other = Other::start(node, "a", "");
        let opted_out = node.controller.create_with("a", |request| {
            request.parameters.insert("enforceReadWriteOnce".into(), "false".into());
        });
        let earlier = node.controller.create("b").unwrap();
        rustix::fs::removexattr(node.path("mnt/kubernetes/claims/b"), "trusted.csi.writer")
            .unwrap();

        let [here, there] = ["here", "there"].map(|dir| node.path(dir));
        for id in [opted_out.unwrap().volume_id, earlier] {
            publish_once(&node.plugin, &id, &here).unwrap();
            publish_once(&other.plugin, &id, &there).unwrap();
            node.plugin.unpublish(&id, &here).unwrap();
            other.plugin.unpublish(&id, &there).unwrap();
        }
        other.stop();
    });
}
