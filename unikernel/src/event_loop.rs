//! The main loop's steps: poll the network, turn the pump, and halt when there is nothing to do.
//!
//! * The CPU halts only after every device interrupt has been acknowledged and all completions up
//!   to that point have been consumed. Any later completion ends the halt.

use crate::machine::clock::MachineClock;
use crate::machine::cpu::wait_for_interrupt;
use crate::machine::log::warning;
use crate::machine::{serial, trace};
use crate::virtio::{Disk, NetworkCard};
use core::time::Duration;
use outrider_core::node::Node;
use outrider_core::pump::{Pump, Wake};
use outrider_hal::{Clock, Instant};
use outrider_unikernel::net::Stack;

/// The wait for a console that takes no more. Its port does not interrupt.
const CONSOLE_POLL: Duration = Duration::from_millis(50);

/// A node on this machine.
pub(crate) type MachinePump<N> = Pump<'static, N, Disk, Stack<'static, NetworkCard>, MachineClock>;

/// Acknowledges device interrupts until none is pending. This terminates, because a device that
/// gets no new requests soon stops interrupting.
fn acknowledge<N: Node<'static>>(pump: &mut MachinePump<N>) {
    while pump.device_mut().channel_mut().acknowledge()
        | pump.network_mut().device_mut().acknowledge()
    {}
}

/// Runs one turn of the network and the pump, and then `beside`, which uses the same devices and
/// returns when it must run again. Returns what to wait for, or [`Wake::Now`] if work remains.
pub(crate) fn advance<N: Node<'static>>(
    pump: &mut MachinePump<N>,
    beside: &mut dyn FnMut(&mut MachinePump<N>, Instant) -> Option<Instant>,
) -> Wake {
    acknowledge(pump);
    let now = pump.clock_mut().now();
    let received = pump.network_mut().poll(now);
    pump.device_mut().step(now);
    let wake = pump.turn();
    let now = pump.clock_mut().now();
    let again = beside(pump, now);
    let sent = pump.network_mut().poll(now);
    pump.network_mut().device_mut().kick();
    let disk = pump.device_mut();
    disk.step(now);
    disk.channel_mut().kick();
    let node = match wake {
        _ if received || sent || disk.has_completion() || disk.channel_mut().ready() => {
            return Wake::Now;
        }
        Wake::Now => return Wake::Now,
        Wake::At(at) => Some(at),
        Wake::Event => None,
    };
    [node, again, disk.poll_timeout()].into_iter().flatten().min().map_or(Wake::Event, Wake::At)
}

/// Halts until an interrupt, or for a short time. For the waits before the node runs.
pub(crate) fn pause(clock: &MachineClock) {
    clock.arm(Duration::from_millis(10));
    wait_for_interrupt();
}

/// Sends the log and the trace, then halts until an interrupt, the wake time or the network's next
/// deadline.
pub(crate) fn sleep<N: Node<'static>>(pump: &mut MachinePump<N>, wake: Wake) {
    if let Some(lines) = serial::poll_dropped() {
        warning!("the console was not read, and has missed {lines} lines");
    }
    if serial::drain() | trace::stream() {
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
    let console = serial::has_backlog().then(|| now.plus(CONSOLE_POLL));
    let until = node.into_iter().chain(network).chain(console).fold(longest, Instant::min);
    let sleep = until.since(now);
    if sleep > Duration::ZERO {
        pump.clock_mut().arm(sleep);
        wait_for_interrupt();
    }
}
