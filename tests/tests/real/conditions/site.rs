//! The cluster of a row, and the operator's view of it.
//!
//! The mount `one` suffers the fault, and `two` observes. `one` reaches the device by a path of its
//! own. So `status` takes it for a mount of another host, and learns of it only from the leader.

use super::alerts::Scrape;
use crate::faulty_device::{Fault, FaultyDevice};
use crate::namespace::Namespace;
use crate::needs::skip;
use crate::process::{Process, program, until};
use crate::volume::{Mount, Volume, mkfs};
use outrider_cluster::host::Network;
use outrider_cluster::machine::free_addresses;
use outrider_cluster::proxy::Proxy;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;

/// The pause between two polls, each of which starts a program.
const PAUSE: Duration = Duration::from_millis(300);

/// How a site differs from others.
#[derive(Clone, Copy)]
pub(super) struct Setup {
    pub(super) size: &'static str,
    /// Only the server of slot 0 is started.
    pub(super) slots: u8,
    pub(super) recovery_ms: &'static str,
    /// Further options of mkfs.
    pub(super) mkfs: &'static [&'static str],
    /// The mount options of `one`.
    pub(super) options: &'static str,
    /// The mount on which `status` and `metrics` run.
    pub(super) observer: &'static str,
    /// The node whose path to the device can fail.
    pub(super) faulty: Option<Node>,
    /// The server's address is on the interface `eth0`, whose other end is `port0`.
    pub(super) has_link: bool,
    /// Scripts run in a mount namespace, in which they may change `/etc`.
    pub(super) has_fstab: bool,
    pub(super) shifts_clocks: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Node {
    /// The mount `one`.
    Mount,
    /// The server of slot 0.
    Server,
    /// The server of slot 1, which the row starts.
    Standby,
}

/// No client is evicted, however slow the machine is.
pub(super) const PLAIN: Setup = Setup {
    size: "64M",
    slots: 1,
    recovery_ms: "300000",
    mkfs: &[],
    options: "rw",
    observer: "two",
    faulty: None,
    has_link: false,
    has_fstab: false,
    shifts_clocks: false,
};

/// A case of a condition, as `status` has printed it.
#[derive(Debug)]
pub(super) struct Finding {
    /// The state of the volume.
    pub(super) state: String,
    condition: String,
    pub(super) text: String,
}

impl Finding {
    /// The command in backticks that begins with these words.
    #[track_caller]
    pub(super) fn command(&self, start: &str) -> &str {
        let mut commands = self.text.split('`').skip(1).step_by(2);
        let found = commands.find(|command| command.starts_with(start));
        found.unwrap_or_else(|| panic!("no `{start}` is printed: {}", self.text))
    }
}

pub(super) struct Site {
    /// The conditions that [`Site::await_health`] ends with the command that accepts them.
    pub(super) accepted: &'static [&'static str],
    /// The alerts that tell of a past event, and so outlast the remedy.
    pub(super) lasting_alerts: &'static [&'static str],
    /// The offset of the clock of each program that starts from now on, such as `+2d`.
    pub(super) clock: Option<&'static str>,
    /// The processes that are stopped before the mounts.
    pub(super) others: Vec<Process>,
    /// The network path to a standby.
    pub(super) proxy: Option<Proxy>,
    namespace: Option<Namespace>,
    pub(super) one: Option<Mount>,
    two: Option<Mount>,
    pub(super) server: Option<Process>,
    device: Option<FaultyDevice>,
    pub(super) volume: Volume,
    faketime: Option<String>,
    setup: Setup,
}

impl Site {
    /// `None` if this machine lacks something.
    pub(super) fn new(setup: Setup) -> Option<Site> {
        let volume = Volume::empty()?;
        let faketime = if setup.shifts_clocks { Some(faketime_library()?) } else { None };
        format(&volume, &setup);
        fs::hard_link(volume.device(), volume.dir().join("path")).unwrap();

        let mut site = Site {
            accepted: &[],
            lasting_alerts: &[],
            clock: None,
            others: Vec::new(),
            proxy: None,
            namespace: None,
            one: None,
            two: None,
            server: None,
            device: setup.faulty.map(|_| FaultyDevice::thin(&volume.device())),
            volume,
            faketime,
            setup,
        };
        site.start();

        if setup.has_fstab {
            site.namespace = Some(Namespace::with_helpers(&site.volume)?);
            site.sh("mkdir etc work
                mount -t overlay -o lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/work none /etc");
        }
        Some(site)
    }

    /// Starts the server and both mounts.
    pub(super) fn start(&mut self) {
        self.start_server();
        self.two = Some(self.mount("two", self.volume.device(), "rw"));
        self.mount_one();
    }

    /// Like `start`, for a volume that is closed.
    pub(super) fn start_closed(&mut self) {
        self.start_server();
        self.two = Some(self.mount("two", self.volume.device(), "closed"));
        self.one = Some(self.mount("one", self.path("path"), "closed"));
    }

    pub(super) fn start_server(&mut self) {
        let device = self.faulty_path(Node::Server).unwrap_or(self.volume.device());
        let mut command = self.volume.command(&["server", "--slot", "0", "--courtesy-ms", "0"]);
        let mut server = Process::start(command.arg(device));
        server.expect_line("listens at");
        self.server = Some(server);
    }

    pub(super) fn mount_one(&mut self) {
        let device = self.faulty_path(Node::Mount).unwrap_or(self.path("path"));
        self.one = Some(self.mount("one", device, self.setup.options));
    }

    fn mount(&self, name: &str, device: PathBuf, options: &str) -> Mount {
        let at = self.volume.at(name);
        let mut command = self.volume.command(&["mount", "-f", "-o", options]);
        Mount::start(self.set_clock(&mut command).arg(device).arg(&at), &at)
    }

    pub(super) fn faulty_path(&self, node: Node) -> Option<PathBuf> {
        self.device.as_ref().filter(|_| self.setup.faulty == Some(node)).map(FaultyDevice::path)
    }

    /// Stops everything cleanly.
    pub(super) fn stop(&mut self) {
        self.others.drain(..).for_each(|mut process| process.stop());
        self.namespace = None;
        [self.one.take(), self.two.take()].into_iter().flatten().for_each(Mount::stop);
        self.stop_server();
    }

    pub(super) fn stop_server(&mut self) {
        self.server.take().unwrap().stop();
    }

    /// Ends the leader's process, and starts another.
    pub(super) fn replace_leader(&mut self) {
        self.stop_server();
        self.start_server();
        poll("the new leader serves", || (self.status()["state"] != "down").then_some(()));
    }

    /// Stops everything, and checks the volume.
    pub(super) fn finish(mut self) {
        self.stop();
        self.volume.check();
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.volume.dir().join(name)
    }

    /// The process of the mount `one`.
    pub(super) fn client(&mut self) -> &mut Process {
        &mut self.one.as_mut().unwrap().process
    }

    pub(super) fn device(&self) -> &FaultyDevice {
        self.device.as_ref().unwrap()
    }

    pub(super) fn repair_path(&self) {
        self.device().set_fault(Fault::None);
    }

    fn set_clock<'c>(&self, command: &'c mut Command) -> &'c mut Command {
        let Some(offset) = self.clock else { return command };
        command.env("LD_PRELOAD", self.faketime.as_ref().unwrap()).env("FAKETIME", offset);
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1").env("NO_FAKE_STAT", "1")
    }

    /// A shell in the directory of the mount points, which finds `outrider` by that name.
    fn shell(&self, launcher: &[&str], script: &str) -> Command {
        let mut command = match &self.namespace {
            Some(namespace) => namespace.command("env"),
            None => Command::new("env"),
        };
        let script = format!("cd \"$0\"; PATH=$1:$PATH; {script}");
        command.args(launcher).args(["sh", "-ec", &script]);
        command.arg(self.volume.dir()).arg(program().parent().unwrap());

        // A repair keeps its undo file in the temporary directory.
        self.set_clock(&mut command).env("TMPDIR", self.volume.dir());
        command
    }

    /// Starts a command in the background.
    pub(super) fn spawn(&self, command: &str) -> Process {
        Process::start(&mut self.shell(&[], &format!("exec {command}")))
    }

    pub(super) fn try_sh(&self, script: &str) -> Output {
        self.shell(&["timeout", "100"], script).output().unwrap()
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn sh(&self, script: &str) -> String {
        self.exits(script, 0)
    }

    /// Runs a script that must exit with this code, and returns its output.
    #[track_caller]
    pub(super) fn exits(&self, script: &str, code: i32) -> String {
        let output = self.try_sh(script);
        assert_eq!(output.status.code(), Some(code), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a script that must fail with this message.
    #[track_caller]
    pub(super) fn fails(&self, script: &str, message: &str) {
        let output = self.try_sh(script);
        let has_message = String::from_utf8_lossy(&output.stderr).contains(message);
        assert!(!output.status.success() && has_message, "{script}: {output:?}");
    }

    /// Runs a script whose clock has this offset.
    #[track_caller]
    pub(super) fn sh_at(&mut self, offset: &'static str, script: &str) {
        let before = self.clock.replace(offset);
        self.sh(script);
        self.clock = before;
    }

    pub(super) fn status(&self) -> Value {
        let output = self.try_sh(&format!("outrider status --json {}", self.setup.observer));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        let status = self.status();
        println!("{}: {}", status["state"], status["reasons"]);

        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let finding = |case: &Value| Finding {
            state: text(&status["state"]),
            condition: text(&case["name"]),
            text: text(&case["text"]),
        };
        let findings = Vec::from_iter(status["conditions"].as_array().unwrap().iter().map(finding));
        assert!(!findings.is_empty() || status["state"] == "healthy", "{status}");
        findings
    }

    /// The case of a condition whose text has these words.
    pub(super) fn finding(&self, condition: &str, words: &str) -> Option<Finding> {
        let mut findings = self.findings().into_iter();
        findings.find(|finding| finding.condition == condition && finding.text.contains(words))
    }

    pub(super) fn await_finding(&self, condition: &str, words: &str) -> Finding {
        poll(&format!("{condition} says {words:?}"), || self.finding(condition, words))
    }

    pub(super) fn scrape(&self) -> Scrape {
        self.scrape_of(self.setup.observer)
    }

    pub(super) fn scrape_of(&self, path: &str) -> Scrape {
        let printed = self.sh(&format!("date +%s; outrider metrics {path}"));
        let (clock_s, page) = printed.split_once('\n').unwrap();
        Scrape::parse(clock_s.parse().unwrap(), page)
    }

    /// Waits until neither `status` nor the gauge has any condition. Returns that scrape.
    ///
    /// The incidents of one fault arrive one by one, so they are accepted in this loop.
    pub(super) fn await_health(&self) -> Scrape {
        poll("the volume is healthy", || {
            let findings = self.findings();
            for finding in &findings {
                if self.accepted.contains(&finding.condition.as_str()) {
                    self.sh(finding.command("outrider incidents accept"));
                }
            }

            let scrape = findings.is_empty().then(|| self.scrape());
            scrape.filter(|scrape| scrape.conditions().is_empty())
        })
    }
}

/// Like [`until`], at a rate that leaves the CPU to other tests.
pub(super) fn poll<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    until(what, || {
        check().or_else(|| {
            thread::sleep(PAUSE);
            None
        })
    })
}

/// Creates the volume. With `has_link`, the calling thread moves to a network of its own.
fn format(volume: &Volume, setup: &Setup) {
    let mut slots = free_addresses(setup.slots).unwrap();
    if setup.has_link {
        let network = Network::new().unwrap();
        network.ip("link add eth0 up type veth peer port0").unwrap();
        network.ip("link set port0 up").unwrap();
        network.ip("address add 10.77.0.1/24 dev eth0").unwrap();
        network.enter().unwrap();
        slots[0].set_ip([10, 77, 0, 1].into());
    }

    // A busy machine can delay a server for longer than the default lease.
    let options = ["-s", setup.size, "--lease-ms", "3000", "--recovery-ms", setup.recovery_ms];
    mkfs(program(), &volume.device(), &slots, &[&options, setup.mkfs].concat()).unwrap();
}

/// The library that faketime preloads. faketime itself would not pass signals on to a mount.
fn faketime_library() -> Option<String> {
    let mut faketime = Command::new("faketime");
    let Ok(output) = faketime.args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"]).output() else {
        skip("faketime");
        return None;
    };

    assert!(output.status.success(), "{output:?}");
    Some(String::from_utf8(output.stdout).unwrap().trim().to_owned())
}
