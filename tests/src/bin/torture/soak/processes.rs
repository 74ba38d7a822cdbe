//! Hosts that are network namespaces of this machine. Each has a loop device over a
//! [`FaultyDevice`] as its one path to the disk, which has no reservations.

#[path = "../../../../tests/common/faulty_device.rs"]
mod faulty_device;

use super::Options;
use super::hosts::{Connector, Hosts, Outage, Writes};
use super::symptoms::NodeLog;
use faulty_device::{Fault, FaultyDevice};
use outrider_cluster::guest::{self, Machine, Setup};
use outrider_cluster::host::{Host, Switch};
use outrider_cluster::image::Image;
use outrider_cluster::interrupt::Interrupt;
use outrider_cluster::machine::Scratch;
use outrider_cluster::process::{Log, write_script};
use outrider_cluster::volume::{Volume, mkfs};
use outrider_cluster::{Cluster, Failure, Node, output};
use outrider_hosted::fuse::abort_connection;
use outrider_hosted::sys::mountinfo::mounts;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::process::Signal;
use serde_json::json;
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use std::{env, thread};

/// The delay of each slow write. A path carries out one request at a time.
const WRITE_DELAY: Duration = Duration::from_millis(20);
/// The time for a busy host to submit a write, for a signal to stop it, or for its queue to drain.
const SETTLING_TIME: Duration = Duration::from_millis(300);
/// Starts a node that takes its log for the journal, and so gives each line its priority.
const START_NODE: &str = r#"#!/bin/sh
export JOURNAL_STREAM=$(stat -L -c %d:%i /proc/$$/fd/2)
exec "${0%/*}/outrider" "$@"
"#;

pub(super) struct Processes {
    cluster: Cluster,
    /// By slot.
    paths: Vec<FaultyDevice>,
    /// `PATH`, with the program's directory first.
    search_path: String,
}

fn resize(disk: &Path, mib: u64) -> Result<(), Failure> {
    let file = File::options().create(true).append(true).open(disk);
    file.and_then(|it| it.set_len(mib << 20)).map_err(|error| Failure::at(disk, error))
}

/// Makes the kernel cache a FUSE file's new size, which limits a loop device's reads. It discards
/// attributes that arrive during a write.
fn refresh_size(file: &Path) -> rustix::io::Result<()> {
    let size = |flags| statx(CWD, file, flags, StatxFlags::SIZE).map(|it| it.stx_size);
    while size(AtFlags::STATX_FORCE_SYNC)? != size(AtFlags::STATX_DONT_SYNC)? {}
    Ok(())
}

impl Processes {
    pub(super) fn start(options: &Options) -> Result<Processes, Failure> {
        let dir = Scratch::new("torture").map_err(Failure)?;
        let search_path = format!("{}:{}", dir.0.display(), env::var("PATH").unwrap_or_default());
        // A build during the run does not change this copy.
        let program = dir.0.join("outrider");
        fs::copy(&options.program, &program).map_err(|it| Failure::at(&options.program, it))?;
        let start_node = dir.0.join("start-node");
        write_script(&start_node, START_NODE);
        if let Some(fsx) = &options.fsx {
            fs::copy(fsx, dir.0.join("fsx")).map_err(|it| Failure::at(fsx, it))?;
        }
        let (volume, hosts) = (Volume::new(&program, dir), options.mounts);
        let cluster = Cluster::new(volume, hosts + 1, hosts.into(), Interrupt::default());
        let mut this = Processes { cluster, paths: Vec::new(), search_path };
        let (disk, mut switch) = (this.disk(), Switch::new()?);
        resize(&disk, options.volume_mib())?;
        let Cluster { servers, mounts, volume, .. } = &mut this.cluster;
        for server in servers.iter_mut() {
            server.device = this.paths.push_mut(FaultyDevice::thin(&disk)).path();
            switch.connect(server)?;
        }
        for (host, (mount, server)) in mounts.iter_mut().zip(servers.iter()).enumerate() {
            (mount.host, mount.device) = (server.host.clone(), server.device.clone());
            mount.options = vec!["-o".into(), options.mount_options(host)];
        }
        let slots: Vec<_> = servers.iter().flat_map(|it| &it.host).map(|it| it.address).collect();
        mkfs(&program, &disk, &slots, &options.mkfs().split(' ').collect::<Vec<_>>())?;
        let (image, setup) = (options.server_image.clone(), Setup::new(Machine::Q35, ""));
        let image = Image::new(image, setup, None, volume)?;
        for server in servers.iter_mut().skip(if options.images { 0 } else { hosts.into() }) {
            server.image = Some(image.clone());
        }
        for node in servers.iter_mut().chain(mounts) {
            node.log = Log::File(node.at.with_extension("log"));
            node.program.clone_from(&start_node);
        }
        servers.iter_mut().try_for_each(Node::start)?;
        this.cluster.start_mounts().map_err(|it| Failure(format!("{it}: {:#?}", this.logs())))?;
        Ok(this)
    }

    fn host(&self, slot: usize) -> &Host {
        self.cluster.servers[slot].host.as_ref().expect("it was connected")
    }

    fn bash(&self, host: usize, script: &str) -> Command {
        let mount = &self.cluster.mounts[host];
        let mut bash = mount.command("timeout");
        bash.args(["--signal=KILL", "120", "bash", "-e", "-o", "pipefail", "-c", script]);
        bash.env("DEVICE", &mount.device).env("MOUNT", &mount.at).env("PATH", &self.search_path);
        bash.env("SOCKETS", mount.at.with_extension("sockets"));
        bash.env("REPLICA", mount.at.with_extension("replica"));
        bash
    }

    fn nodes(&mut self, slot: usize) -> impl Iterator<Item = &mut Node> {
        [&mut self.cluster.servers[slot]].into_iter().chain(self.cluster.mounts.get_mut(slot))
    }

    fn lose_power(&mut self, slot: usize) -> Result<(), Failure> {
        self.cluster.servers[slot].host.iter().for_each(Host::lose_power);
        // The kernel survives this power cut, and so would a thread in a notification.
        let at = self.cluster.mounts.get(slot).map(|mount| &mount.at);
        for mount in mounts().map_err(Failure::new)?.iter().filter(|it| Some(&it.path) == at) {
            abort_connection(&mount.device).map_err(|error| Failure::at(&mount.path, error))?;
        }
        self.nodes(slot).for_each(Node::kill);
        Ok(())
    }
}

impl Hosts for Processes {
    fn connector(&self) -> Connector {
        let mounts: Vec<PathBuf> = self.cluster.mounts.iter().map(|it| it.at.clone()).collect();
        let search_path = self.search_path.clone();
        Box::new(move |host| {
            let (ours, theirs) = UnixStream::pair()?;
            let (theirs, at) = (OwnedFd::from(theirs), &mounts[host]);
            let mut agent = Command::new("/proc/self/exe");
            agent.arg("agent").args([at.join("load"), at.with_extension("sockets")]);
            agent.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(theirs);
            let mut child = agent.env("PATH", &search_path).process_group(0).spawn()?;
            thread::spawn(move || child.wait());
            Ok(ours.into())
        })
    }

    fn script_connector(&self, script: &str) -> Connector {
        let hosts = 0..self.cluster.mounts.len();
        let commands: Vec<_> = hosts.map(|host| Mutex::new(self.bash(host, script))).collect();
        Box::new(move |host| {
            let (ours, theirs) = UnixStream::pair()?;
            let mut bash = commands[host].lock().expect("a panic aborts");
            let mut child = bash.stdout(OwnedFd::from(theirs)).spawn()?;
            // The command would keep the socket open.
            bash.stdout(Stdio::null());
            thread::spawn(move || child.wait());
            Ok(ours.into())
        })
    }

    fn sh(&self, host: usize, script: &str) -> Result<String, Failure> {
        output(&format!("host {host}: {script}"), &mut self.bash(host, script))
    }

    fn set_outage(&mut self, slot: usize, outage: Outage, begins: bool) -> Result<(), Failure> {
        let server = &mut self.cluster.servers[slot];
        match (outage, begins) {
            (Outage::Power, true) => self.lose_power(slot)?,
            (Outage::Power, false) => {
                self.nodes(slot).try_for_each(Node::start)?;
                self.nodes(slot).skip(1).try_for_each(Node::wait_mounted)?;
            }
            (Outage::Network, _) => self.host(slot).plug(!begins)?,
            (Outage::Pause, _) if server.image.is_some() => server.set_paused(begins)?,
            (Outage::Pause, true) => self.host(slot).signal(Signal::STOP),
            (Outage::Pause, false) => self.host(slot).signal(Signal::CONT),
            (Outage::ServerKilled, true) => server.kill(),
            (Outage::ServerStopped, true) => server.stop()?,
            (Outage::ServerKilled | Outage::ServerStopped, false) => server.start()?,
            (Outage::OnePath, _) => return Err(Failure::new("these hosts have only one path")),
            (Outage::AllPaths, true) => self.paths[slot].set_fault(Fault::Outage(0..usize::MAX)),
            (Outage::Writes, true) => self.paths[slot].set_fault(Fault::NoWrites),
            (Outage::AllPaths | Outage::Writes, false) => self.paths[slot].set_fault(Fault::None),
        }
        Ok(())
    }

    fn set_writes(&mut self, writes: Writes) -> Result<(), Failure> {
        for path in &self.paths {
            path.set_fault(match writes {
                Writes::Normal => Fault::None,
                Writes::Slow => Fault::SlowWrites(WRITE_DELAY),
                Writes::Failing => Fault::NoWrites,
            });
        }
        Ok(())
    }

    fn cut_power_in_writes(&mut self, host: usize) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
        self.paths[host].keep_writes();
        thread::sleep(SETTLING_TIME);

        // A process cannot end during a write, and this one must not see it fail.
        self.host(host).signal(Signal::STOP);
        thread::sleep(SETTLING_TIME);
        self.paths[host].fail_kept_writes();
        let lost = self.lose_power(host);

        thread::sleep(SETTLING_TIME);
        let writes = self.paths[host].take_kept_writes();
        lost.map(|()| writes)
    }

    fn grow(&mut self, mib: u64) -> Result<(), Failure> {
        resize(&self.disk(), mib)?;
        for (server, path) in self.cluster.servers.iter().zip(&self.paths) {
            refresh_size(&path.path()).map_err(Failure::new)?;
            output("losetup", Command::new("losetup").arg("--set-capacity").arg(&server.device))?;
            if server.image.is_some() {
                let arguments = json!({ "node-name": "d0", "size": mib << 20 });
                let command = json!({ "execute": "block_resize", "arguments": arguments });
                guest::control(&server.monitor(), &[&command.to_string()]).map_err(Failure)?;
            }
        }
        Ok(())
    }

    fn disk(&self) -> PathBuf {
        self.cluster.volume.device()
    }

    fn stop(&mut self) -> Result<(), Failure> {
        self.cluster.servers.iter_mut().try_for_each(Node::stop)
    }

    /// The image's console has one label for errors and warnings.
    fn node_logs(&self) -> Vec<NodeLog> {
        let hosts = self.cluster.mounts.iter().zip(&self.cluster.servers).enumerate();
        let nodes = hosts.flat_map(|(host, (mount, server))| [(host, mount), (host, server)]);
        let nodes = nodes.filter(|(_, node)| node.image.is_none());
        nodes.map(|(host, node)| NodeLog::new(host, node.at.with_extension("log"))).collect()
    }

    fn logs(&self) -> Vec<(String, String)> {
        let nodes = self.cluster.servers.iter().chain(&self.cluster.mounts);
        nodes
            .map(|it| (it.name.replace(' ', ""), super::text_of(&it.at.with_extension("log"))))
            .collect()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        for slot in 0..self.paths.len() {
            if let Err(failure) = self.lose_power(slot) {
                eprintln!("torture: {failure}");
            }
        }
    }
}
