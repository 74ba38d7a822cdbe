//! Hosts on one machine: each has a network namespace, and a loop device as its path to the volume.
//!
//! A namespace has no name and no route out. It ends with its value and its last process.

use crate::loop_device::LoopDevice;
use crate::machine::processes;
use crate::{Failure, Node, output};
use rustix::process::{Signal, kill_process};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;
use std::sync::Arc;
use std::thread;

/// The network between hosts.
pub struct Switch {
    network: Arc<Network>,
    hosts: u8,
}

/// The host of a node. A clone puts another node on it.
#[derive(Clone)]
pub struct Host {
    /// The address for its server.
    pub address: SocketAddr,
    network: Arc<Network>,
    switch: Arc<Network>,
    port: String,
    _device: Arc<LoopDevice>,
}

impl Switch {
    /// A switch without hosts. Needs root.
    pub fn new() -> Result<Switch, Failure> {
        let network = Arc::new(Network::new()?);
        network.ip("link add bridge0 up type bridge")?;
        Ok(Switch { network, hosts: 0 })
    }

    /// The namespace that has the bridge, `bridge0`.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Moves a node that is not running to a new host.
    pub fn connect(&mut self, node: &mut Node) -> Result<(), Failure> {
        self.hosts += 1;
        let address = SocketAddr::from(([10, 77, 0, self.hosts], 7000));
        let (network, port) = (Arc::new(Network::new()?), format!("port{}", self.hosts));
        let peer = format!("peer eth0 netns {}", network.path());
        self.network.ip(&format!("link add {port} master bridge0 up type veth {peer}"))?;
        network.ip(&format!("address add {}/24 dev eth0", address.ip()))?;
        network.ip("link set eth0 up")?;
        let device = LoopDevice::attach(&node.device, &["--direct-io=on"])?;
        node.device.clone_from(&device.0);
        let switch = Arc::clone(&self.network);
        node.host = Some(Host { address, network, switch, port, _device: Arc::new(device) });
        Ok(())
    }
}

impl Host {
    /// A command that runs on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.network.command(program)
    }

    /// Signals all its processes, also those that a watchdog has started.
    pub fn signal(&self, signal: Signal) {
        let own = fs::read_link(self.network.path()).expect("the descriptor is open");
        for pid in processes() {
            if fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|it| it == own) {
                // Fails only if the process has already exited.
                let _ = kill_process(pid, signal);
            }
        }
    }

    /// Kills all its processes at once, so that no exit is reported.
    pub fn lose_power(&self) {
        self.signal(Signal::STOP);
        self.signal(Signal::KILL);
    }

    /// Disconnects or reconnects its network.
    pub fn plug(&self, is_plugged: bool) -> Result<(), Failure> {
        self.switch.ip(&format!(
            "link set {} {}",
            self.port,
            if is_plugged { "up" } else { "down" }
        ))
    }
}

/// A network namespace.
pub struct Network(File);

impl Network {
    /// A namespace with only a loopback interface. Needs root.
    pub fn new() -> Result<Network, Failure> {
        let creator = thread::spawn(|| {
            #[expect(deprecated, reason = "only unsharing the descriptor table is unsound")]
            rustix::thread::unshare(rustix::thread::UnshareFlags::NEWNET)?;
            File::open("/proc/thread-self/ns/net").map(Network)
        });
        let network = creator.join().expect("the thread does not panic");
        let network = network.map_err(|error| Failure(format!("no network namespace: {error}")))?;
        network.ip("link set lo up")?;
        Ok(network)
    }

    /// Moves the calling thread into it.
    pub fn enter(&self) -> Result<(), Failure> {
        rustix::thread::move_into_link_name_space(self.0.as_fd(), None).map_err(Failure::new)
    }

    /// The file by which other programs name it.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// A command that runs in it.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut nsenter = Command::new("nsenter");
        nsenter.arg(format!("--net={}", self.path())).arg(program);
        nsenter
    }

    /// Runs ip(8) in it.
    pub fn ip(&self, words: &str) -> Result<(), Failure> {
        output(&format!("ip {words}"), self.command("ip").args(words.split(' '))).map(drop)
    }
}
