//! The mode `selftest`: drives [`SelfTest`] on this machine and reports the result.

use crate::acceptance::accept_machine;
use crate::disks::DiskSearch;
use crate::event_loop::{MachinePump, advance, sleep};
use crate::machine::exit::{self, refuse};
use crate::machine::log::info;
use crate::machine::serial::say;
use crate::platform::{Platform, open_card, open_network, settle_clock, take_arena};
use crate::virtio::QueueSizes;
use core::time::Duration;
use outrider_core::pump::{Pump, PumpLimits, Wake};
use outrider_hal::{BlockDevice, Clock, Entropy};
use outrider_unikernel::net::NetLimits;
use outrider_unikernel::selftest::{Note, Plan, SelfTest, Verdict};

/// Runs the self-test, and exits with its result.
pub(crate) fn run(mut platform: Platform) -> ! {
    accept_machine(&mut platform);
    let mut arena = take_arena(&mut platform);
    let mut search = DiskSearch::new(&mut arena);
    if !search.select_next(&mut platform, &mut arena) {
        search.refuse();
    }
    let disk = search.finish(&mut platform);
    let card = open_card(&mut platform, QueueSizes::LARGE, &mut arena);
    let network = open_network(&mut platform, card, NetLimits::DEFAULT, &mut arena);
    let mut seed = [0; 8];
    platform.entropy.fill(&mut seed);
    let plan = Plan {
        disk_blocks: Some(disk.blocks()),
        echo: platform.options.echo,
        connect: platform.options.connect,
        linger: Duration::from_secs(platform.options.linger_s.unwrap_or(0).into()),
        seed: u64::from_le_bytes(seed),
    };
    let Ok(test) = SelfTest::new(plan, &mut arena) else {
        refuse!("not enough memory for the self-test");
    };
    let limits = PumpLimits::DEFAULT;
    let clock = settle_clock(platform.clock);
    let pump = Pump::new(test, disk, network, clock, limits, &mut arena);
    let Ok(pump) = pump else {
        refuse!("not enough memory for the pump");
    };
    info!("memory: {} KiB of the node's region in use", arena.bytes_used() / 1024);
    self_test(pump)
}

fn self_test(mut pump: MachinePump<SelfTest<'static>>) -> ! {
    let verdict = loop {
        let wake = advance(&mut pump, &mut |_, _| None);
        while let Some(note) = pump.node_mut().poll_note() {
            log(note);
        }
        match pump.node().verdict() {
            Verdict::Running => sleep(&mut pump, wake),
            verdict @ (Verdict::Passed | Verdict::Failed(_)) => break verdict,
        }
    };
    // Send what the last turn has queued.
    while advance(&mut pump, &mut |_, _| None) == Wake::Now {}
    let (now, missed) = (pump.clock_mut().now(), pump.clock_mut().missed());
    let agrees = pump.clock_mut().agrees_with_rtc();
    let counts = pump.network_mut().slot_counts();
    info!(
        "net: {} listening, {} half open, {} accepted, {} lingering",
        counts.listening, counts.half_open, counts.accepted, counts.lingering
    );
    say!(
        "selftest: clock {} ms, of which {} ms not counted",
        now.0 / 1_000_000,
        missed.as_millis()
    );
    match verdict {
        Verdict::Failed(failure) => refuse!("selftest failed: {failure:?}"),
        Verdict::Running | Verdict::Passed if !agrees => {
            refuse!("selftest failed: the clock and the real-time clock disagree")
        }
        Verdict::Running | Verdict::Passed => {
            say!("selftest: passed");
            exit::success()
        }
    }
}

fn log(note: Note) {
    match note {
        Note::Disk(phase, requests, micros) => {
            info!("disk: {}: {} requests in {} us", phase, requests, micros);
        }
        Note::Depth(requests) => info!("disk: up to {} requests at a time", requests),
        Note::Echoed(bytes) => {
            info!("net: echoed {} bytes", bytes);
            say!("selftest: echoed {bytes} bytes");
        }
        Note::Client(bytes, micros) => {
            info!("net: client got {} bytes back in {} us", bytes, micros);
        }
        Note::Lingered => info!("lingered"),
    }
}
