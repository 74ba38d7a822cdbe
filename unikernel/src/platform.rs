//! Setup of the network, clock and memory that the server and the self-test run on.
//!
//! Each function exits with a one-line error if the machine lacks what it needs.

use crate::machine::clock::MachineClock;
use crate::machine::entropy::Source;
use crate::machine::exit::refuse;
use crate::machine::log::{info, warning};
use crate::virtio::{Device, Devices, NetworkCard, QueueSizes};
use core::mem::MaybeUninit;
use outrider_core::arena::Arena;
use outrider_hal::{Clock, Entropy};
use outrider_unikernel::net::{NetLimits, Stack, StackError};
use outrider_unikernel::options::Options;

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

/// Initialises the first network card, or the one that the options name.
pub(crate) fn open_card(
    platform: &mut Platform,
    queues: QueueSizes,
    arena: &mut Arena<'static>,
) -> NetworkCard {
    let (wanted, mut chosen) = (platform.options.mac, None);
    for place in &platform.devices.cards {
        let opened = Device::open(*place)
            .and_then(|mut device| Ok((NetworkCard::mac_of(&mut device)?, device)));
        match opened {
            Ok((mac, device)) if chosen.is_none() && wanted.is_none_or(|it| it == mac) => {
                chosen = Some(NetworkCard::new(device, mac, queues, arena));
            }
            Ok((mac, _)) => info!("net: not using the card {place}; mac={mac} would choose it"),
            Err(why) => warning!("net: skipping {place}: {why}"),
        }
    }
    match (chosen, wanted) {
        (Some(Ok(card)), _) => card,
        (Some(Err(why)), _) => refuse!("the network card can't be used: {why}"),
        (None, Some(mac)) => refuse!("no virtio network card has the address {mac}; change mac="),
        (None, None) => refuse!("no virtio network card; attach one of the model virtio"),
    }
}

/// Builds the TCP stack.
pub(crate) fn open_network(
    platform: &mut Platform,
    card: NetworkCard,
    limits: NetLimits,
    arena: &mut Arena<'static>,
) -> Stack<'static, NetworkCard> {
    let (mac, interrupts) = (card.mac(), if card.has_msix() { "MSI-X" } else { "a pin" });
    let mut seed = [0; 8];
    platform.entropy.fill(&mut seed);
    let seed = u64::from_le_bytes(seed);
    let now = platform.clock.now();
    let mut stack = match Stack::new(limits, &platform.options, mac, seed, card, arena, now) {
        Ok(stack) => stack,
        Err(StackError::Memory) => {
            refuse!("not enough memory for the network; give the machine 32 MiB")
        }
        Err(StackError::Limits) => refuse!("the network can't be set up: inconsistent limits"),
        Err(StackError::Addresses) => {
            refuse!("the network can't be set up: the card has a multicast address")
        }
    };
    stack.set_entropy(platform.entropy.without_waiting());
    info!("net: {mac}, {} sockets, interrupts by {interrupts}", limits.slots());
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
