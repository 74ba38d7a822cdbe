//! The refusal of a second host on a device whose layers keep state.
//!
//! A thin volume, a cache or RAID keeps its own idea of the disk below it. That is harmless on one
//! host. If a second host runs such a [layer](outrider_hosted::platform::layers) on the same disk,
//! the two corrupt the volume. So a node that starts on such a layer first looks for other hosts in
//! the volume's records. See `docs/deploy/encryption.md`.
//!
//! # Invariants
//!
//! * Nodes of one kernel are one host, whatever their containers call it. So are its earlier boots.
//! * A node counts until it has shut down cleanly, or is evicted or declared fenced.

use crate::failure::Failure;
use crate::volume::device::{DeviceReader, system_error};
use crate::volume::exclusive::holders::device_number;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::metadata::reader::{Volume, whole};
use outrider_core::format::quorum::{BootId, HostId, Slot, State};
use outrider_core::format::records::{ClientKey, ClientPart, ClientRecord, ClientState};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_core::mutant;
use outrider_direct::read::walk::Tree;
use outrider_hosted::platform::layers::{Hazard, hazards};
use outrider_hosted::sys::host::machine;
use std::path::Path;

/// The node that is about to start.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Newcomer {
    Mount,
    Server {
        slot: Slot,
        /// The operator has confirmed that the slot's previous host no longer writes.
        is_predecessor_fenced: bool,
    },
}

/// A node that the volume records as running.
struct Node {
    /// What a message calls it.
    name: String,
    machine: Machine,
}

/// Fails if the device has a layer that keeps state, and another host uses the volume.
pub(crate) fn check_alone(
    device: &Path,
    volume: &Super,
    newcomer: Newcomer,
) -> Result<(), Failure> {
    let found = device_number(device).map(hazards).unwrap_or_default();
    let stateful = found.into_iter().find(|hazard| matches!(hazard, Hazard::Stateful(_)));
    let Some(Hazard::Stateful(why)) = stateful else { return Ok(()) };

    let here =
        machine(volume).map_err(|error| system_error(device, "identify this host for", &error))?;
    let volume = Volume { device: DeviceReader::open(device)?, super_block: *volume };
    let nodes = running_nodes(&volume, newcomer)?;
    let Some(other) = on_another_host(&nodes, &here) else { return Ok(()) };

    let option = match newcomer {
        Newcomer::Mount => "-o sharedlayers",
        Newcomer::Server { .. } => "--shared-layers",
    };
    Err(Failure::new(format!(
        "{why}, and {} runs on another host. Put the volume on the disk itself, or stop the other \
         hosts. If they all reach the volume through this host's device, add {option}",
        other.name
    )))
}

fn on_another_host<'a>(nodes: &'a [Node], here: &Machine) -> Option<&'a Node> {
    mutant!(SecondHostOnLayer => return None);
    nodes.iter().find(|node| node.machine.boot != here.boot && node.machine.host != here.host)
}

fn running_nodes(volume: &Volume, newcomer: Newcomer) -> Result<Vec<Node>, Failure> {
    let records = QuorumBlocks::read_or_zero(&volume.device).records(&volume.super_block);
    let mut nodes = mounts(volume)?;

    for record in records.iter().flatten().filter(|record| record.state != State::Stopped) {
        match newcomer {
            // A server has rules of its own for the host that it follows.
            Newcomer::Server { slot, is_predecessor_fenced } if slot == record.slot => {
                nodes.retain(|node| !(is_predecessor_fenced && node.machine.host == record.host));
            }
            Newcomer::Server { .. } | Newcomer::Mount => nodes.push(Node {
                name: format!("the server of slot {}", record.slot),
                machine: Machine { host: record.host, boot: record.boot },
            }),
        }
    }
    Ok(nodes)
}

fn mounts(volume: &Volume) -> Result<Vec<Node>, Failure> {
    let mut nodes = Vec::new();
    volume.each(&volume.newest_root()?, Tree::Clients, &mut |key, value| {
        let key = whole::<ClientKey>(key)?;
        if key.part != ClientPart::Client as u8 {
            return Ok(());
        }

        let record = whole::<ClientRecord>(value)?;
        if ClientState::parse(record.state)? == ClientState::Mounted {
            nodes.push(Node {
                name: format!("client {}", key.client.get()),
                machine: Machine { host: HostId(record.host_id), boot: BootId(record.boot_id) },
            });
        }
        Ok(())
    })?;
    Ok(nodes)
}

#[cfg(test)]
mod tests {
    use super::{BootId, HostId, Machine, Node, on_another_host};

    /// Whether a node with these ids counts as another host than that with the ids 1.
    fn is_other(host: u8, boot: u8) -> bool {
        let machine = |host, boot| Machine { host: HostId([host; 16]), boot: BootId([boot; 16]) };
        let nodes = [Node { name: String::new(), machine: machine(host, boot) }];
        on_another_host(&nodes, &machine(1, 1)).is_some()
    }

    #[test]
    fn container_and_earlier_boot_are_no_other_host() {
        assert!(!is_other(2, 1) && !is_other(1, 2));
        assert!(is_other(2, 2));
    }

    #[cfg(debug_assertions)]
    #[test]
    fn second_host_on_a_layer_is_caught() {
        outrider_core::mutant::activate(Some(outrider_core::mutant::Mutant::SecondHostOnLayer));
        assert!(!is_other(2, 2));
    }
}
