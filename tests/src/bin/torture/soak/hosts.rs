//! What the soak needs of its hosts, of either kind.
//!
//! Host N has a mount, and the server of slot N. The image has the next slot, or with
//! `--images` all of them.

use super::symptoms::NodeLog;
use outrider_cluster::Failure;
use serde_json::Value;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The size of a new volume. It is small, so that its blocks are reused often.
pub(super) const VOLUME_MIB: u64 = 256;
/// The same with `--unfenced`, where the quarantine grows throughout.
pub(super) const UNFENCED_VOLUME_MIB: u64 = 4096;
/// The features that mkfs does not enable by default.
pub(super) const FEATURES: &str = "quotas,wire-encryption,clones,snapshots,metadata-quotas";

/// Starts a program on a host, and returns a socket with its input and output.
pub(super) type Connector = Box<dyn Fn(usize) -> io::Result<OwnedFd> + Send + Sync>;

/// A state of one machine that can be begun and ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outage {
    Power,
    Network,
    Pause,
    /// Its server is killed.
    ServerKilled,
    /// Its server is shut down.
    ServerStopped,
    /// One of its two paths to the disk fails.
    OnePath,
    AllPaths,
    /// Its writes fail.
    Writes,
}

/// How the disk treats the writes of all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Writes {
    Normal,
    Slow,
    Failing,
}

/// Running hosts with a mounted volume. Dropping them ends all their processes.
pub(super) trait Hosts {
    /// For the agents.
    fn connector(&self) -> Connector;

    /// For a script as in [`sh`](Self::sh), which another thread runs.
    fn script_connector(&self, script: &str) -> Connector;

    /// Runs a bash script, each command of which must succeed. It has the variables `DEVICE`,
    /// `MOUNT`, `SOCKETS` for the directory of the exports, and `REPLICA` for a local file.
    fn sh(&self, host: usize, script: &str) -> Result<String, Failure>;

    /// Begins or ends an outage of the machine with this slot.
    fn set_outage(&mut self, slot: usize, outage: Outage, begins: bool) -> Result<(), Failure>;

    fn set_writes(&mut self, writes: Writes) -> Result<(), Failure>;

    /// Cuts the power of a host while the disk keeps its writes back. Returns their offsets and
    /// their data. The end of an [`Outage::Power`] starts it again.
    fn cut_power_in_writes(&mut self, _host: usize) -> Result<Vec<(u64, Vec<u8>)>, Failure> {
        Err(Failure::new("the disk of these hosts keeps no writes back"))
    }

    /// Grows the disk, and rescans it on all machines.
    fn grow(&mut self, mib: u64) -> Result<(), Failure>;

    /// The file that holds the disk's bytes.
    fn disk(&self) -> PathBuf;

    /// Shuts the servers down, after the unmounts.
    fn stop(&mut self) -> Result<(), Failure>;

    /// The name and the text of each log.
    fn logs(&self) -> Vec<(String, String)>;

    /// The logs whose errors can be told from warnings while they are written.
    fn node_logs(&self) -> Vec<NodeLog>;

    /// The report of an `outrider` command, whatever its exit status.
    fn ask(&self, host: usize, command: &str) -> Result<Value, Failure> {
        let text = self.sh(host, &format!("outrider {command} --json 2>&1 || true"))?;
        report_in(&text).ok_or_else(|| Failure(format!("{command}: {text}")))
    }
}

/// The JSON in a command's output.
pub(super) fn report_in(text: &str) -> Option<Value> {
    serde_json::Deserializer::from_str(&text[text.find('{').unwrap_or(0)..])
        .into_iter()
        .next()?
        .ok()
}
