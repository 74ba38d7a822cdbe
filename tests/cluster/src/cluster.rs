//! A volume with its servers and mounts.

use crate::interrupt::Interrupt;
use crate::process::TIMEOUT;
use crate::volume::Volume;
use crate::wait::until;
use crate::{Failure, Node};

/// The nodes of a volume. Dropping it [stops](Cluster::stop) them.
pub struct Cluster {
    /// The servers, running or not.
    pub servers: Vec<Node>,
    /// The mounts, running or not.
    pub mounts: Vec<Node>,
    /// Ends its waits.
    pub interrupt: Interrupt,
    /// Their volume.
    pub volume: Volume,
}

impl Cluster {
    /// Servers in the first `slots` slots, and `mounts` mounts. None is started yet.
    pub fn new(volume: Volume, slots: u8, mounts: u16, interrupt: Interrupt) -> Cluster {
        let mut cluster = Cluster { servers: Vec::new(), mounts: Vec::new(), interrupt, volume };
        for slot in (0..slots).map(Some).chain((0..mounts).map(|_| None)) {
            cluster.add(slot);
        }
        cluster
    }

    /// Adds a server for this slot, or else a mount. It is not started yet.
    pub fn add(&mut self, slot: Option<u8>) -> &mut Node {
        let nodes = if slot.is_some() { &mut self.servers } else { &mut self.mounts };
        nodes.push_mut(Node::new(&self.volume, nodes.len(), slot, &self.interrupt))
    }

    /// Starts the servers, waits until one prints that it listens, and starts the mounts.
    pub fn start(&mut self) -> Result<(), Failure> {
        self.servers.iter_mut().try_for_each(Node::start)?;
        let elected = until(TIMEOUT, || {
            let trouble = self.servers.iter_mut().find_map(Node::trouble);
            trouble.map(Err).or_else(|| self.leader().map(Ok))
        });
        elected.ok_or_else(|| Failure(format!("no server listened within {TIMEOUT:?}")))??;
        self.start_mounts()
    }

    /// Starts the mounts, and waits until all are usable.
    pub fn start_mounts(&mut self) -> Result<(), Failure> {
        self.mounts.iter_mut().try_for_each(Node::start)?;
        self.mounts.iter_mut().try_for_each(Node::wait_mounted)
    }

    /// The index of the running server that last printed that it listens.
    pub fn leader(&self) -> Option<usize> {
        let listening = self.servers.iter().map(Node::listening).zip(0..);
        listening.filter(|(position, _)| *position > 0).max().map(|(_, index)| index)
    }

    /// Unmounts the mounts, the last one first. A failure does not stop the remaining steps.
    pub fn stop_mounts(&mut self) -> Result<(), Failure> {
        self.mounts.iter_mut().rev().map(Node::stop).fold(Ok(()), Result::and)
    }

    /// The same, and then shuts the servers down.
    pub fn stop(&mut self) -> Result<(), Failure> {
        let unmounted = self.stop_mounts();
        self.servers.iter_mut().map(Node::stop).fold(unmounted, Result::and)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Err(failure) = self.stop() {
            eprintln!("cluster: {failure}");
        }
    }
}
