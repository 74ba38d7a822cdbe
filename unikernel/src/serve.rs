//! The server: drives it, logs its events, and shuts it down on request.
//!
//! * Ctrl-D (byte 4) on the console requests a clean shutdown: the term ends, the slot is released,
//!   and the machine exits with success. The console is polled when the CPU wakes, which an
//!   idle server does twice a second.
//! * A server that is refused its slot prints the reason, and the machine exits with a failure.
//! * A pause of the machine counts as elapsed time. The clock detects it at its next RTC read;
//!   after a long pause the lease has then expired, and the server is suspended. The supervisor of
//!   QEMU must bound what the server does before that read. Durability does not depend on it.

mod address;
mod restores;
mod services;
mod setup;
mod volume;

use crate::event_loop::{MachinePump, advance, sleep};
use crate::machine::exit::{self, refuse};
use crate::machine::log::{self, info};
use crate::machine::serial::{self, say};
use crate::machine::{power, trace};
use crate::platform::Platform;
use core::time::Duration;
use outrider_core::format::quorum::Slot;
use outrider_core::pump::Wake;
use outrider_core::quorum::Refusal;
use outrider_core::server::{Server, ServerEvent};
use outrider_core::trace::Traced;
use outrider_hal::{Clock, Instant};
use services::Services;

/// The console byte that requests a clean shutdown.
const STOP: u8 = 4;
/// The least time between two polls of the console and the power button. Each leaves the guest.
const STOP_POLL: Duration = Duration::from_millis(10);
/// Turns of the event loop for sending the last messages before exit.
const LAST_TURNS: u32 = 64;

/// Serves until a shutdown is requested.
pub(crate) fn run(platform: Platform, slot: Option<Slot>) -> ! {
    setup::build(platform, slot, serve)
}

fn serve(pump: &mut MachinePump<Server<'static>>, services: &mut Services) -> ! {
    serial::stop_waiting();
    let (mut last, mut poll_at) = (None, Instant(0));
    loop {
        let wake = advance(pump, &mut |pump, now| services.step(pump, now));
        trace::drain(pump.node_mut().tracer());
        while let Some(event) = pump.node_mut().poll_event() {
            // A fatal event is printed once, as the last line.
            if !event.is_fatal() {
                log::line(event.level(), format_args!("{event}"));
            }
            last = Some(event);
        }
        if pump.node().is_over() {
            break;
        }
        let now = pump.clock_mut().now();
        if poll_at <= now {
            poll_at = now.plus(STOP_POLL);
            if is_stop_requested() {
                info!("shutdown requested");
                pump.node_mut().stop();
                continue;
            }
        }
        sleep(pump, wake);
    }
    // Send the last messages.
    for _ in 0..LAST_TURNS {
        if advance(pump, &mut |_, _| None) != Wake::Now {
            break;
        }
    }
    match last {
        Some(event @ ServerEvent::Refused(Refusal::Unfenced { incarnation, .. })) => {
            refuse!("{event} and boot with fenced={:032x}", u128::from_be_bytes(incarnation.0))
        }
        Some(event @ ServerEvent::Refused(Refusal::Corrupt)) => {
            refuse!("{event} and boot with fenced=any")
        }
        Some(event) if event.is_fatal() => {
            refuse!("{event}")
        }
        _ => {
            if let Some(why) = services.failure() {
                refuse!("{why}");
            }
            say!("outrider: stopped");
            exit::success()
        }
    }
}

fn is_stop_requested() -> bool {
    serial::CONSOLE.read() == Some(STOP) || power::is_pressed()
}
