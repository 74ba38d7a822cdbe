//! `outrider reserve prune`: removes the keys of hosts that no longer use the volume.
//!
//! # Invariants
//!
//! * The key of an evicted client, or of a server that has not shut down, stays: only a preempt
//!   that the leader has asked for fences it, and that needs the key.
//! * A host that is starting may lose its key. It registers again, as after any preempt.

use super::nodes::{self, Node};
use crate::admin::settings::unstopped;
use crate::failure::Failure;
use crate::output;
use crate::volume::device::DeviceReader;
use crate::volume::device::reservation::{device_error, open_host};
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::reservation::Host;
use std::collections::BTreeSet;
use std::path::Path;

pub(crate) fn run(path: &Path, force: bool) -> Result<(), Failure> {
    let reader = DeviceReader::open(path)?;
    let (volume, name) = (reader.volume_to_use()?, reader.name());
    let failed = |error| device_error(path, "remove keys from", &error);
    let mut host = open_host(path, &volume).map_err(failed)?;
    let keys = host.device().state().map_err(failed)?.keys();
    let leader = nodes::enforcing_leader(&reader, &volume)?;
    let nodes = nodes::list(&reader, &volume, &leader)?;
    let guests = nodes.iter().filter(|node| !node.is_evicted && !node.is_listed_in(&keys));
    let guests: Vec<_> = guests.map(Node::describe).collect();
    if !guests.is_empty() && !force {
        return Err(Failure::new(format!(
            "{} did not register with {name}, and may write under the key of a hypervisor, which \
             would be removed; if their writes may fail for a second, use --force",
            guests.join(", ")
        )));
    }
    let servers = unstopped(&reader, &volume).into_iter().map(|it| ReservationKey::of(it.host));
    let used = nodes.iter().map(|node| node.key).chain(servers).flatten().chain([host.key()]);
    let unused = &BTreeSet::from_iter(keys) - &used.collect();
    if unused.is_empty() {
        return output::put(format!("{name}: no key is unused\n").as_bytes());
    }
    host.register_once().map_err(failed)?;
    for key in unused {
        if host.preempt(key, true).map_err(failed)? {
            output::put(format!("{name}: removed key {key}\n").as_bytes())?;
        }
    }
    Ok(())
}
