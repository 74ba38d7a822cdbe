//! The server's address, from its options or from DHCP, and the slot that has it.

use super::is_stop_requested;
use super::volume::Addresses;
use crate::event_loop::pause;
use crate::machine::clock::MachineClock;
use crate::machine::exit::{self, refuse};
use crate::machine::log::info;
use crate::machine::serial::say;
use crate::virtio::NetworkCard;
use core::net::SocketAddr;
use core::time::Duration;
use outrider_core::format::address::Address;
use outrider_core::format::quorum::Slot;
use outrider_hal::{Clock, Endpoint};
use outrider_unikernel::net::{Lease, LeaseEvent, Stack};
use outrider_unikernel::options::Options;

/// Twice the time for which a bridge with the spanning tree protocol blocks a new port.
const DHCP_TIMEOUT_S: u16 = 60;

/// Waits for the first lease.
pub(super) fn ask_dhcp(
    options: &Options,
    stack: &mut Stack<'static, NetworkCard>,
    clock: &mut MachineClock,
) -> Lease {
    let seconds = options.dhcp_timeout_s.unwrap_or(DHCP_TIMEOUT_S);
    let deadline = clock.now().plus(Duration::from_secs(seconds.into()));
    stack.ip().start_dhcp(clock.now());
    info!("net: asking DHCP for an address");
    loop {
        while stack.device_mut().acknowledge() {}
        stack.poll(clock.now());
        stack.device_mut().kick();
        match stack.ip().poll_lease() {
            Some(LeaseEvent::Bound(lease)) => {
                info!("net: DHCP has leased {lease}");
                return lease;
            }
            Some(LeaseEvent::Invalid) => {
                refuse!("DHCP has leased an address that no host can have");
            }
            Some(LeaseEvent::Lost | LeaseEvent::Moved(_)) | None => {}
        }
        if clock.now() > deadline {
            let mac = stack.device_mut().mac();
            refuse!("no DHCP answer for {mac} in {seconds} s; check the network, or give ip=");
        }
        if is_stop_requested() {
            say!("outrider: stopped");
            exit::success();
        }
        pause(clock);
    }
}

/// The slot, and its address from now on.
pub(super) fn choose(
    options: &Options,
    given: Option<Slot>,
    lease: Option<Lease>,
    addresses: &Addresses,
) -> (Slot, Address) {
    let own =
        || options.addresses.iter().copied().chain(lease.map(|it| it.address)).map(|it| it.addr);
    let is_own = |address: Address| own().any(|own| own == SocketAddr::from(address.endpoint).ip());
    let first = own().next().expect("without ip= there is a lease");
    let mut matching = Slot::ALL.into_iter().filter(|it| addresses[it.index()].is_some_and(is_own));
    let slot = match (given, matching.next(), matching.next()) {
        (Some(slot), ..) | (None, Some(slot), None) => slot,
        (None, None, _) => {
            refuse!("no slot has the address {first}; outrider servers lists their addresses")
        }
        (None, Some(a), Some(b)) => {
            refuse!("slots {a} and {b} both have this machine's address; give slot=")
        }
    };
    let last = addresses[slot.index()];
    let moved = options.address.map(Endpoint::from);
    let Some(address) = moved.map(Address::from).or(last) else {
        refuse!("the volume has no server in slot {slot}; address= gives a new one its address")
    };
    let at = address.endpoint;
    if options.listen.is_none() && !is_own(address) {
        refuse!("slot {slot} has the address {at}, but this machine has {first}");
    }
    if options.metrics == Some(options.listen.unwrap_or(at.port)) {
        refuse!("metrics= has the server's own port; choose another");
    }
    (slot, address)
}
