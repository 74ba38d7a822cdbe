//! One node with a server, a supervised mount, and both plugins.

use crate::plugin::Plugin;
use outrider_cluster::process::{Process, program, until};
use outrider_cluster::volume::Volume;
use rustix::process::{Pid, Signal};
use std::io::{Write, read_to_string};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_outrider-csi");
pub(crate) const DRIVER: &str = "test.outrider";
pub(crate) const UUID: &str = "11111111-2222-4333-8444-555555555555";
pub(crate) const OTHER_UUID: &str = "99999999-2222-4333-8444-555555555555";

pub(crate) struct Node {
    pub(crate) controller: Plugin,
    pub(crate) plugin: Plugin,
    pub(crate) supervisor: Process,
    pub(crate) server: Process,
    pub(crate) volume: Volume,
}

/// A command that runs `program` with the environment of the node's pods.
pub(crate) fn in_pod(volume: &Volume, program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    command.env("OUTRIDER_STATE", volume.dir()).env("OUTRIDER_UUID", UUID);
    command.env("OUTRIDER_DRIVER", DRIVER).env_remove("KUBERNETES_SERVICE_HOST");
    command
}

pub(crate) fn driver(volume: &Volume, words: &str) -> Command {
    let mut command = in_pod(volume, PROGRAM);
    command.args(words.split(' '));
    command
}

pub(crate) fn supervisor(volume: &Volume) -> Command {
    driver(volume, &format!("mount --device {}", volume.device().display()))
}

pub(crate) fn has_machine_id() -> bool {
    let has = std::fs::read("/etc/machine-id").is_ok_and(|id| id.len() >= 32);
    if !has {
        outrider_cluster::needs::skip("a machine id");
    }
    has
}

impl Node {
    /// Runs a test, stops the node, and checks the volume.
    pub(crate) fn test(test: impl FnOnce(&mut Node)) {
        let options = ["-O", "quotas,^metadata-quotas", "-U", UUID, "--recovery-ms", "11000"];
        if let Some(volume) = Volume::with("256M", 1, &options).filter(|_| has_machine_id()) {
            Node::test_on(volume, test);
        }
    }

    /// The same on a volume that has [`UUID`].
    pub(crate) fn test_on(volume: Volume, test: impl FnOnce(&mut Node)) {
        let server = volume.serve();
        let mut supervisor = Process::start(&mut supervisor(&volume));
        supervisor.expect_line("the mount is ready");
        let start =
            |words, name| Plugin::start(&mut driver(&volume, words), volume.dir().join(name));
        let (controller, plugin) =
            (start("controller --no-watch", "c"), start("node --node n", "n"));
        let mut node = Node { controller, plugin, supervisor, server, volume };
        test(&mut node);
        node.controller.process.kill();
        node.plugin.process.kill();
        if node.supervisor.is_running() {
            node.supervisor.stop();
        }
        node.server.stop();
        node.volume.check();
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.volume.dir().join(name)
    }

    /// The directory that the pods of a claim see.
    pub(crate) fn data(&self, name: &str) -> PathBuf {
        self.path(&format!("mnt/kubernetes/claims/{name}/data"))
    }

    /// Creates a claim, and publishes it at the path with its name.
    pub(crate) fn published(&self, name: &str) -> (String, PathBuf) {
        let id = self.controller.create(name).unwrap();
        self.plugin.publish(&id, &self.path(name)).unwrap();
        (id, self.path(name))
    }

    pub(crate) fn restart_controller(&mut self, options: &str) {
        self.controller.process.kill();
        let mut command = driver(&self.volume, &format!("controller {options}"));
        self.controller = Plugin::start(&mut command, self.path("c"));
    }

    /// Restarts the controller with snapshots, and with a mutant unless that is empty.
    ///
    /// Its `outrider` first runs the script `hook`, if that exists. The walk for a tree NAME then
    /// waits while the file `gate-NAME` exists. It runs at the priority of the tests, which would
    /// otherwise starve it.
    pub(crate) fn restart_for_snapshots(&mut self, options: &str, mutant: &str) {
        self.controller.process.kill();
        self.sh(r#"[ ! -e hooked ] || exit 0; mkdir hooked; cp $CSI hooked
            cat >hooked/outrider <<'END'
#!/bin/sh
cd -P .; S=$OUTRIDER_STATE
renice 0 $$ >/dev/null 2>&1
[ ! -e $S/hook ] || . $S/hook
while [ $1 = clone ] && [ -e $S/gate-${PWD##*/} ]; do sleep 0.1; done
exec $O "$@"
END
            chmod +x hooked/outrider"#);
        let mut command = in_pod(&self.volume, self.path("hooked/outrider-csi"));
        command.args(["controller", "--volume-snapshots"]).args(options.split(' '));
        command.env("O", program()).env("OUTRIDER_CSI_MUTANT", mutant);
        self.controller = Plugin::start(&mut command, self.path("c"));
    }

    /// Waits until no job, no temporary snapshot and no deleted file is left.
    pub(crate) fn await_tidy(&self) {
        let list = "ls -A mnt/.snapshots/ mnt/kubernetes/building/*/ mnt/kubernetes/expired/ \
                    2>/dev/null | grep -v -e :$ -e ^$ || :";
        until("the clean-up", || self.sh(list).is_empty().then_some(()));
    }

    pub(crate) fn mount_pid(&self) -> Pid {
        let read = || outrider_api::xattr::value(&self.path("mnt"), outrider_api::xattr::PID_XATTR);
        let text = String::from_utf8(until("a mount", || read().ok())).unwrap();
        Pid::from_raw(text.parse().unwrap()).unwrap()
    }

    pub(crate) fn signal_mount(&self, signal: Signal) {
        rustix::process::kill_process(self.mount_pid(), signal).unwrap();
    }

    /// Runs a script in the node's directory, and returns its output.
    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> String {
        let mut sh = in_pod(&self.volume, "timeout");
        sh.args(["120", "sh", "-ec", script]).env("O", program()).env("CSI", PROGRAM);
        let output = sh.current_dir(self.volume.dir()).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }
}

/// Asserts that a rule holds, and that it does not with the mutant. `holds` gets the mutant, and a
/// name for its objects.
pub(crate) fn check_rule(mutant: &str, holds: impl Fn(&mut Node, &str, &str) -> bool) {
    Node::test(|node| {
        assert!(holds(node, "", "right"));
        assert!(!cfg!(debug_assertions) || !holds(node, mutant, "wrong"), "{mutant} is not caught");
    });
}

/// The size that `df` shows.
pub(crate) fn size(path: &Path) -> i64 {
    rustix::fs::statvfs(path).map(|it| it.f_blocks * it.f_frsize).unwrap().cast_signed()
}

/// The value of the first sample that begins with this text, in the metrics at a local port.
pub(crate) fn metric(port: u16, start: &str) -> Option<u64> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    let page = read_to_string(stream).unwrap();
    page.lines().find(|line| line.starts_with(start))?.rsplit(' ').next()?.parse().ok()
}
