//! The main loop's steps: poll the network, turn the pump, and halt when there is nothing to do.
//!
//! * The CPU halts only after every device interrupt has been acknowledged and all completions up
//!   to that point have been consumed. Any later completion ends the halt.

use crate::machine::clock::MachineClock;
use crate::machine::cpu::wait_for_interrupt;
use crate::machine::trace;
use crate::virtio::{Disk, NetworkCard};
use core::time::Duration;
use outrider_core::node::Node;
use outrider_core::pump::{Pump, Wake};
use outrider_hal::{Clock, Instant};
use outrider_unikernel::net::Stack;

/// A node on this machine.
pub(crate) type MachinePump<N> = Pump<'static, N, Disk, Stack<'static, NetworkCard>, MachineClock>;

/// Acknowledges device interrupts until none is pending. This terminates, because a device that
/// gets no new requests soon stops interrupting.
fn acknowledge<N: Node<'static>>(pump: &mut MachinePump<N>) {
    while pump.device_mut().acknowledge() | pump.network_mut().device_mut().acknowledge() {}
}

/// Runs one turn of the network and the pump. Returns what to wait for, or [`Wake::Now`] if work
/// remains.
pub(crate) fn advance<N: Node<'static>>(pump: &mut MachinePump<N>) -> Wake {
    acknowledge(pump);
    let now = pump.clock_mut().now();
    let received = pump.network_mut().poll(now);
    let wake = pump.turn();
    let now = pump.clock_mut().now();
    let sent = pump.network_mut().poll(now);
    pump.device_mut().kick();
    pump.network_mut().device_mut().kick();
    if received || sent || pump.device_mut().ready() { Wake::Now } else { wake }
}

/// Streams the trace, then halts until an interrupt, the wake time or the network's next deadline.
pub(crate) fn sleep<N: Node<'static>>(pump: &mut MachinePump<N>, wake: Wake) {
    if trace::stream() {
        return;
    }
    let node = match wake {
        Wake::Now => return,
        Wake::At(at) => Some(at),
        Wake::Event => None,
    };
    let network = pump.network_mut().poll_timeout();
    let now = pump.clock_mut().now();
    let longest = now.plus(pump.clock_mut().longest_sleep());
    let until = node.into_iter().chain(network).fold(longest, Instant::min);
    let sleep = until.since(now);
    if sleep > Duration::ZERO {
        pump.clock_mut().arm(sleep);
        wait_for_interrupt();
    }
}
