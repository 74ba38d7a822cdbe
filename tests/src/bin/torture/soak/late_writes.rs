//! Hosts that die with writes in flight, and are not fenced.
//!
//! The disk keeps those writes back until the survivors have recovered, and have read and written
//! all files. The host itself returns as a new client.
//!
//! # Invariants
//!
//! * After each event, all writes of unfenced clients land, also those that have landed before.
//! * The fence follows the next audit, or with `--unfenced` the last event. No block then stays in
//!   the quarantine.

use super::hosts::Outage;
use super::{Soak, number};
use outrider_cluster::Failure;
use std::fs::File;
use std::os::unix::fs::FileExt;

/// A dead client.
pub(super) struct Unfenced {
    pub(super) client: u64,
    /// The offsets and the data of its writes in flight.
    writes: Vec<(u64, Vec<u8>)>,
}

impl Soak<'_> {
    /// Cuts the power of a host in its writes, and starts it again.
    pub(super) fn die_writing(&mut self, host: usize) -> Result<(), Failure> {
        // Its server will use the same slot again, which only a reboot would allow.
        self.hosts.set_outage(host, Outage::ServerStopped, true)?;
        self.leader()?;

        self.work.absent[host].set(true);
        self.work.note_power_cut(host);
        let writes = self.hosts.cut_power_in_writes(host)?;
        self.say(&format!("  of host {host}, with {} writes in flight", writes.len()));
        *self.counts.entry("(writes in flight at a death)".into()).or_default() +=
            writes.len() as u64;
        self.unfenced.push(Unfenced { client: self.clients[host], writes });

        self.work.hang_up(host);
        self.restarts[host] = 0;
        self.hosts.set_outage(host, Outage::Power, false)
    }

    /// Lets the writes of all unfenced clients land.
    pub(super) fn land_late_writes(&mut self) -> Result<(), Failure> {
        let path = self.hosts.disk();
        let landed = File::options().write(true).open(&path).and_then(|disk| {
            let mut writes = self.unfenced.iter().flat_map(|dead| &dead.writes);
            writes.try_for_each(|(at, data)| disk.write_all_at(data, *at))
        });
        landed.map_err(|error| Failure::at(&path, error))?;

        if self.options.unfenced { Ok(()) } else { self.fence_dead_hosts() }
    }

    /// Audits all files, fences the dead clients, and waits until the quarantine is empty.
    pub(super) fn fence_dead_hosts(&mut self) -> Result<(), Failure> {
        if self.unfenced.is_empty() {
            return Ok(());
        }
        self.recover()?;

        let blocks = number(&self.hosts.ask(0, "status $DEVICE")?["leader"]["blocks_quarantined"])?;
        self.say(&format!("fencing {} clients, with {blocks} blocks", self.unfenced.len()));
        for dead in std::mem::take(&mut self.unfenced) {
            self.run(0, &format!("outrider fenced $DEVICE {}", dead.client))?;
        }
        self.wait_whole()
    }
}
