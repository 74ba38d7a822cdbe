//! Replacement of a machine's process without a reboot, as by execve(2).

use super::World;
use crate::sim::net::Net;
use crate::sim::node::Program;
use crate::sim::rng::Rng;
use crate::sim::trace::HostId;
use outrider_hal::Endpoint;

impl World {
    /// Replaces a running node by one of `program`. Its memory, connections and requests in flight
    /// are lost, but the machine keeps its clock and its boot. A reboot runs the usual program.
    pub fn replace_process(&mut self, host: HostId, program: impl Program + 'static) {
        if !self.is_running(host) {
            return;
        }
        self.crash(host);
        self.stats.crashes -= 1;
        let (entropy, blocks) = (Rng::new(self.rng.number()), self.disk.blocks());
        let machine = &mut self.machines[usize::from(host.0)];
        let usual = std::mem::replace(&mut machine.program, Box::new(program));
        let (clock, addr) = (machine.clock.clone(), Endpoint { addr: Net::addr(host), port: 0 });
        machine.boots -= 1;
        machine.boot(self.now, clock, addr, blocks, entropy);
        machine.program = usual;
        self.net.host_up(host);
        self.update_impaired(host);
        self.wake_soon(host);
    }
}
