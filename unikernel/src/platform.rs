//! Setup of the network, clock and memory that the server and the self-test run on.
//!
//! Each function exits with a one-line error if the machine lacks what it needs.

use crate::machine::clock::MachineClock;
use crate::machine::entropy::Source;
use crate::machine::exit::refuse;
use crate::machine::log::info;
use crate::virtio::{CardError, Devices, NetworkCard};
use core::mem::MaybeUninit;
use outrider_core::arena::Arena;
use outrider_hal::{Clock, Entropy};
use outrider_unikernel::net::{NetLimits, Stack, StackError};
use outrider_unikernel::options::Options;
use smoltcp::wire::EthernetAddress;

/// The machine's resources after boot.
pub(crate) struct Platform {
    pub(crate) options: Options,
    pub(crate) clock: MachineClock,
    pub(crate) entropy: Source,
    /// The machine's UUID, if the firmware has one.
    pub(crate) uuid: Option<[u8; 16]>,
    pub(crate) devices: Devices,
    pub(crate) region: &'static mut [MaybeUninit<u8>],
}

/// Initialises the network card.
pub(crate) fn open_card(platform: &mut Platform, arena: &mut Arena<'static>) -> NetworkCard {
    let Some(transport) = platform.devices.card.take() else {
        refuse!("no virtio network card; attach one of the model virtio");
    };
    match NetworkCard::new(transport, arena) {
        Ok(card) => card,
        Err(CardError::Memory) => {
            refuse!("not enough memory for the network; give the machine 32 MiB")
        }
        Err(CardError::Features) => refuse!("the network card lacks a feature or a MAC address"),
        Err(CardError::Ring) => refuse!("the network card's rings can't be set up"),
        Err(CardError::Config) => refuse!("the network card's configuration can't be read"),
    }
}

/// Builds the TCP stack.
pub(crate) fn open_network(
    platform: &mut Platform,
    card: NetworkCard,
    limits: NetLimits,
    arena: &mut Arena<'static>,
) -> Stack<'static, NetworkCard> {
    let mac = card.mac();
    let mut seed = [0; 8];
    platform.entropy.fill(&mut seed);
    let seed = u64::from_le_bytes(seed);
    let now = platform.clock.now();
    let stack = match Stack::new(limits, &platform.options, mac, seed, card, arena, now) {
        Ok(stack) => stack,
        Err(StackError::Memory) => {
            refuse!("not enough memory for the network; give the machine 32 MiB")
        }
        Err(StackError::Limits) => refuse!("the network can't be set up: inconsistent limits"),
        Err(StackError::Addresses) => {
            refuse!("the network can't be set up: too many addresses, or a multicast MAC address")
        }
    };
    info!("net: {}, {} sockets", EthernetAddress(mac), limits.slots());
    stack
}

/// Finishes the calibration of the clock.
pub(crate) fn settle_clock(mut clock: MachineClock) -> MachineClock {
    let Some(rates) = clock.settle() else {
        refuse!("no clock: repeated measurements of the TSC frequency disagree");
    };
    let (kilohertz, timer) = (rates.counter_hertz / 1000, rates.timer_hertz / 1000);
    info!("clock: {} kHz ({}), timer {} kHz", kilohertz, rates.source, timer);
    clock
}

/// The arena for the node: all remaining memory.
pub(crate) fn take_arena(platform: &mut Platform) -> Arena<'static> {
    match Arena::new(core::mem::take(&mut platform.region)) {
        Ok(arena) => arena,
        Err(_) => refuse!("the memory region is not aligned"),
    }
}
