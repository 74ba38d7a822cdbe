//! The address that a server publishes.
//!
//! # Invariants
//!
//! * A server whose stored name does not resolve starts with its last number.
//! * The node never waits for the resolver.

use super::{Config, Node};
use crate::failure::Failure;
use crate::volume::device::DeviceReader;
use crate::volume::exclusive::in_use::QuorumBlocks;
use crate::volume::servers::address::GivenAddress;
use outrider_core::format::address::Address;
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_core::quorum::Slots;
use outrider_hal::Endpoint;
use outrider_hosted::platform::node::Handle;
use outrider_hosted::sys::log::{notice, warn};
use std::io;
use std::path::Path;
use std::time::Duration;

/// Interval at which a server that cannot listen resolves its name again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);

/// The last address of a slot. Fails if it has none.
pub(crate) fn check_slot(device: &Path, volume: &Super, slot: Slot) -> Result<Address, Failure> {
    let blocks = QuorumBlocks::read_or_zero(&DeviceReader::open(device)?);
    blocks.address(volume, slot).ok_or_else(|| {
        let slots: Vec<_> = Slots::of(volume).iter().map(|slot| slot.to_string()).collect();
        Failure::new(format!(
            "{} has no server in slot {slot}; configured slots: {}; outrider server --address \
             starts a new one",
            device.display(),
            slots.join(", ")
        ))
    })
}

/// The address that was given, or else the slot's last one, or else the one to listen on.
pub(super) fn choose(config: &Config<'_>, volume: &Super) -> Result<Address, Failure> {
    let Config { device, slot, .. } = *config;
    let last = check_slot(device, volume, slot);
    let listen =
        config.listen.map(|at| Address::from(Endpoint::from(at))).filter(Address::is_valid);
    let address = match (config.address, &last, listen) {
        (Some(given), ..) => given.resolve(last.as_ref().ok().map(|last| last.endpoint))?,
        (None, Ok(last), _) => {
            GivenAddress::of(*last).resolve(Some(last.endpoint)).unwrap_or_else(|failure| {
                warn(&format!("slot {slot}: keeping {}: {}", last.endpoint, failure.what));
                *last
            })
        }
        (None, Err(_), Some(listen)) => listen,
        (None, Err(_), None) => return last,
    };
    if last.is_ok_and(|last| last == address) {
        return Ok(address);
    }
    let name = device.display();
    let blocks = QuorumBlocks::read_or_zero(&DeviceReader::open(device)?);
    let has_it = |other: &Slot| {
        blocks.address(volume, *other).is_some_and(|it| it.endpoint == address.endpoint)
    };
    match Slots::of(volume).without(slot).iter().find(has_it) {
        None => Ok(address),
        Some(other) => Err(Failure::new(format!(
            "slot {other} of {name} has the address {address}; use that slot, or another port"
        ))),
    }
}

/// Starts a thread that resolves the server's name again for as long as the server cannot listen.
pub(super) fn follow_name(node: Handle<Node>, slot: Slot, mut address: Address) -> io::Result<()> {
    if address.name.is_none() {
        return Ok(());
    }
    let follow = move || {
        loop {
            std::thread::sleep(RESOLVE_INTERVAL);
            let fails = |server: &mut Node, _| {
                !server.is_listening() && server.counters().listen_failures > 0
            };
            if node.with(fails)
                && let Ok(found) = GivenAddress::of(address).resolve(Some(address.endpoint))
                && found != address
            {
                notice(&format!("slot {slot}: moving to {found}"));
                node.with(|server, _| server.set_address(found));
                address = found;
            }
        }
    };
    std::thread::Builder::new().name("address".to_owned()).spawn(follow).map(drop)
}
