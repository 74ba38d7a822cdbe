//! Detection that the machine's state has been loaded: by a migration, or by a revert to a memory
//! snapshot. The two look alike, until the server has read its quorum block.
//!
//! There are two signs, and neither depends on a clock. QEMU asks the network card's driver for an
//! announcement after each load. And a manager that reverts a machine changes its VM generation id.
//!
//! # Invariants
//!
//! * Both are checked just before writes go into the disk's queue. Only a snapshot between that
//!   check and the notification of the disk has writes that escape.
//! * After a sign, the writes that the server had made fail.

use crate::event_loop::MachinePump;
use crate::machine::generation::GenerationId;
use crate::machine::log::{info, warning};
use crate::virtio::{Disk, NetworkCard};
use core::time::Duration;
use outrider_core::server::Server;
use outrider_hal::Instant;

/// The time between two checks without writes. Each leaves the guest.
const POLL: Duration = Duration::from_millis(10);
/// QEMU repeats its request four times within a second of one load.
const REPEATS: Duration = Duration::from_secs(2);

/// The watch for both signs.
pub(super) struct Restores {
    generation: Option<GenerationId>,
    poll_at: Instant,
    repeats_until: Instant,
    has_carrier: bool,
}

impl Restores {
    /// From now on, only [`step`](Self::step) lets the disk write.
    pub(super) fn start(card: &NetworkCard, disk: &mut Disk) -> Restores {
        disk.send_writes();
        let generation = GenerationId::find();
        if generation.is_none() && !card.reports_restores() {
            warning!("a revert to a memory snapshot would go unnoticed; add -device vmgenid");
        }
        Restores { generation, poll_at: Instant(0), repeats_until: Instant(0), has_carrier: true }
    }

    /// Whether the card had a carrier at the last check.
    pub(super) fn has_carrier(&self) -> bool {
        self.has_carrier
    }

    /// Checks the machine, and then sends or fails the server's writes. Returns whether it has told
    /// the server something.
    pub(super) fn step(&mut self, pump: &mut MachinePump<Server<'static>>, now: Instant) -> bool {
        if now < self.poll_at && !pump.device_mut().has_writes() {
            return false;
        }
        self.poll_at = now.plus(POLL);
        let status = pump.network_mut().device_mut().poll_status();
        let is_restored = self.generation.as_mut().is_some_and(GenerationId::poll_change)
            || status.wants_announcement;
        if is_restored {
            // Also for a repetition, which cannot be told from a revert to that moment.
            pump.node_mut().on_restored(now);
        }
        if is_restored && self.repeats_until <= now {
            info!("the machine was migrated or restored; comparing its memory with the volume");
            self.repeats_until = now.plus(REPEATS);
            pump.clock_mut().measure_again();
        }
        match pump.node().voter().is_memory_current() {
            true => pump.device_mut().send_writes(),
            false => pump.device_mut().fail_writes(),
        }
        pump.device_mut().channel_mut().kick();
        let had_carrier = core::mem::replace(&mut self.has_carrier, status.has_carrier);
        if status.wants_announcement || status.has_carrier && !had_carrier {
            pump.network_mut().ip().announce(now);
        }
        is_restored || had_carrier != status.has_carrier
    }
}
