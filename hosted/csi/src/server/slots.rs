//! The slots of a server pod: that of its ordinal, and spares while that one is refused.
//!
//! A slot whose server has crashed on another node needs an operator's confirmation. A slot that
//! the volume does not use needs none, only a leader that adds it.
//!
//! # Invariants
//!
//! * A pod uses only slots in `held`. A conditional update of the volume's ConfigMap gives each
//!   slot to at most one ordinal.
//! * A spare leaves `held` only after it has left the volume.
//! * The pod keeps its port, which a firewall may know. Two slots of a volume cannot have one
//!   address, so the pod gives up such a slot only while another server can remove it.

use super::pod::Pod;
use super::{Options, unfenced, unfenced_id};
use crate::error::{Context, ErrorLog, Result};
use crate::process::output;
use crate::reports::Server;
use outrider_core::format::quorum::SLOTS;
use outrider_hosted::sys::log;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tonic::Status;

/// The value of a key `slot-N`, as JSON.
#[derive(Serialize, Deserialize)]
struct Holder {
    ordinal: u8,
    refusal: Option<Refusal>,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Refusal {
    /// The node on which the slot was refused.
    node: IpAddr,
    /// The id of the slot's unfenced server.
    id: String,
}

pub(super) struct Slots {
    options: Arc<Options>,
    pod: Pod,
    held: BTreeMap<u8, Option<Refusal>>,
    /// The slot that was chosen last.
    current: Option<u8>,
}

fn key(slot: u8) -> String {
    format!("slot-{slot}")
}

impl Slots {
    /// Reads the pod's slots, and takes that of its ordinal unless it is another pod's spare.
    pub(super) fn load(options: Arc<Options>, pod: Pod) -> Result<Slots> {
        let (record, own) = (pod.record()?, options.slot.number);
        let mut slots = Slots { options, pod, held: BTreeMap::new(), current: None };
        for slot in 0..SLOTS as u8 {
            let Some(text) = record.object["data"][key(slot)].as_str() else { continue };
            let holder: Holder =
                serde_json::from_str(text).cannot(format!("parse {}", key(slot)))?;
            slots.held.extend((holder.ordinal == own).then_some((slot, holder.refusal)));
        }
        slots.take([own]).map(|_| slots)
    }

    /// The slot in which to start the next server.
    pub(super) fn choose(&mut self) -> Result<u8> {
        self.current = None;
        let slot = if self.is_plain() { self.own() } else { self.prepare()? };
        Ok(*self.current.insert(slot))
    }

    fn prepare(&mut self) -> Result<u8> {
        let servers = self.options.slot.servers()?;
        match (self.best(&servers), self.at_address(&servers)) {
            (Some(best), Some(other)) if best != other => {
                Ok(ErrorLog::default().check(self.remove(other)).map_or(other, |()| best))
            }
            (Some(best), _) => Ok(best),
            (None, _) => {
                let is_unused = |slot: &u8| servers.iter().all(|it| it.slot != *slot);
                let spare = self.take((0..SLOTS as u8).rev().filter(is_unused))?;
                spare.or(self.held.keys().next().copied()).ok_or_else(|| {
                    Status::failed_precondition("no slot is free; see the other servers' events")
                })
            }
        }
    }

    /// Records that the server with this id keeps the pod out of a slot.
    pub(super) fn on_refusal(&mut self, slot: u8, id: &str) -> Result<()> {
        let refusal = Some(Refusal { node: self.options.ip, id: id.to_owned() });
        if self.held.get(&slot) != Some(&refusal) {
            self.pod.record()?.write(&json!({ key(slot): self.holder(refusal.clone()) }))?;
            self.held.insert(slot, refusal);
        }
        Ok(())
    }

    /// Frees unused spares, and returns whether the server should restart in a better slot. Fails
    /// while a slot waits for an operator.
    pub(super) fn review(&mut self) -> Result<bool> {
        let Some(current) = self.current else { return Ok(false) };
        let servers = self.options.slot.servers()?;
        if self.best(&servers).is_some_and(|best| best != current) {
            return Ok(true);
        }
        let serves = servers.iter().any(|it| it.slot == current && it.is_serving());
        if serves && self.held.get(&current) != Some(&None) {
            self.pod.record()?.write(&json!({ key(current): self.holder(None) }))?;
            self.held.insert(current, None);
        }
        let mut result = Ok(());
        for slot in Vec::from_iter(self.held.keys().copied().filter(|it| *it != current)) {
            result = result.and(match self.obstacle(slot, &servers) {
                Some(id) => Err(unfenced(slot, id)),
                None if serves && slot != self.own() => self.remove(slot),
                None => Ok(()),
            });
        }
        result.map(|()| false)
    }

    fn own(&self) -> u8 {
        self.options.slot.number
    }

    /// Whether the pod has only its own slot, and that was not refused.
    pub(super) fn is_plain(&self) -> bool {
        self.held.len() == 1 && self.held.get(&self.own()) == Some(&None)
    }

    /// The held slot in which the pod should serve. `None` if it needs another spare.
    fn best(&self, servers: &[Server]) -> Option<u8> {
        let is_usable = |slot: u8| self.obstacle(slot, servers).is_none();
        let usable = self.held.keys().copied().filter(|it| is_usable(*it));
        // Without a leader, only a slot that the volume has can serve.
        let is_added = |slot| servers.iter().any(|it| it.slot == slot && it.state != "waiting");
        let here = self.at_address(servers);
        let best = usable.max_by_key(|&it| (it == self.own(), Some(it) == here, is_added(it), it));
        let is_removable =
            |slot| is_usable(slot) && servers.iter().any(|it| it.slot != slot && it.is_serving());
        here.filter(|slot| !is_removable(*slot)).or(best)
    }

    /// The held slot that has the pod's address in the volume.
    fn at_address(&self, servers: &[Server]) -> Option<u8> {
        let address = Some(self.options.address());
        let found = servers.iter().find(|it| it.endpoint == address && it.state != "waiting");
        found.map(|it| it.slot).filter(|slot| self.held.contains_key(slot))
    }

    /// The id of the unfenced server that keeps this node out of a slot.
    fn obstacle(&self, slot: u8, servers: &[Server]) -> Option<&str> {
        let Refusal { node, id } = self.held.get(&slot)?.as_ref()?;
        let is_confirmed = self.options.fenced(slot).is_ok_and(|it| it.as_ref() == Some(id));
        let has_changed = servers.iter().any(|it| it.slot == slot && it.state != "down");
        (*node == self.options.ip && !is_confirmed && !has_changed).then_some(id)
    }

    /// Takes the first of these slots that no pod holds.
    fn take(&mut self, among: impl IntoIterator<Item = u8>) -> Result<Option<u8>> {
        let mut record = self.pod.record()?;
        let free = among.into_iter().find(|slot| record.object["data"][key(*slot)].is_null());
        if let Some(slot) = free {
            record.write(&json!({ key(slot): self.holder(None) }))?;
            self.held.insert(slot, None);
        }
        Ok(free)
    }

    /// Removes a spare from the volume, and gives it up.
    fn remove(&mut self, slot: u8) -> Result<()> {
        let mut remove = self.options.slot.command(&["servers", "remove", &slot.to_string()])?;
        remove.args(self.options.fenced(slot)?.map(|id| format!("--fenced={id}")));
        log::notice(&output(&mut remove).map_err(|error| {
            unfenced_id(error.message()).map(|id| unfenced(slot, id)).unwrap_or(error)
        })?);
        // The update may take effect although it fails.
        self.held.remove(&slot);
        self.pod.record()?.write(&json!({ key(slot): null }))
    }

    fn holder(&self, refusal: Option<Refusal>) -> String {
        json!(Holder { ordinal: self.own(), refusal }).to_string()
    }
}
