//! The `image` benchmark: the server image against `outrider server` in a minimal Debian guest.
//!
//! * Both run on the same emulated machine, in turns, each time on a new volume.
//! * The least memory is that with which a guest answers one client. The image has then reserved
//!   the memory of all clients, and Linux has not.
//! * CPU time is QEMU's, without its idle use. Nothing is asserted.

use super::boot::{self, ALONE, Client, median};
use crate::guest::{Guest, Machine, SHARED_BUFFERED, Setup};
use crate::interrupt::Interrupt;
use crate::tools::{
    Failure, GETFATTR, PYTHON, Profile, Tools, build_program, build_test_program, free_ports,
    output, root, succeed, target,
};
use crate::{guests, image};
use clap::Parser;
use outrider_cluster::Cluster;
use outrider_cluster::machine::Scratch;
use outrider_cluster::volume::{Volume, mkfs};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const ROUNDS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(120);
const CLIENTS: u32 = 64;
/// What makes Linux boot quickly, and end QEMU when it fails.
const KERNEL_OPTIONS: &str = "console=ttyS0 quiet panic=-1 no_timer_check tsc=reliable \
                              mitigations=off cryptomgr.notests nokaslr";
/// The line of `server.sh` that is used. Its transactions are too few to measure.
const REQUESTS: &str = "messages about contended locks";

/// Compare the server image with `outrider server` in a minimal Debian guest; needs root.
#[derive(Parser)]
#[command(name = "cargo xtask bench image", no_binary_name = true)]
struct Options {
    /// Use this `outrider` instead of a release build.
    #[arg(long)]
    program: Option<PathBuf>,
}

#[derive(Clone, Copy)]
enum Server {
    Image,
    /// The image with its launcher's guarantee, which spares it the watch of its slot.
    ImageAlone,
    Linux,
}

impl Server {
    fn ample_mib(self) -> u32 {
        match self {
            Server::Image | Server::ImageAlone => 64,
            Server::Linux => 256,
        }
    }
}

/// Runs the `boot` benchmark and this one.
pub(crate) fn run(tools: &Tools, options: &[String]) -> Result<(), Failure> {
    let Options { program } = Options::parse_from(options);
    tools.need_mounts()?;
    tools.need_all(guests::TOOLS.iter().chain(&[PYTHON, GETFATTR]))?;
    let program = program.map_or_else(|| build_program(Profile::Dist), Ok)?;
    let (scratch, debian) =
        (Scratch::new("bench").map_err(Failure)?, target().join("guests/image"));
    let mut python = Command::new(PYTHON.program);
    python.arg("-B").arg(root().join("tests/guests/minimal.py")).args([&debian, &program]);
    succeed("building the Debian guest", python.arg(scratch.0.join("initramfs")))?;
    let (visit, kernel) = (build_test_program("visit")?, debian.join("stable.vmlinuz"));
    boot::run(tools)?;
    Fixture { program, visit, kernel, scratch }.compare().map_err(Failure)
}

struct Fixture {
    program: PathBuf,
    visit: PathBuf,
    kernel: PathBuf,
    scratch: Scratch,
}

impl Fixture {
    fn compare(&self) -> Result<(), String> {
        let row = |what: &str, image: f64, linux: f64| {
            println!("  {what:<48} {image:>7.0} {linux:>7.0} {:>7.2}", linux / image);
        };
        println!("{:<50} {:>7} {:>7} {:>7}", "image: q35, TCG", "image", "Linux", "ratio");
        let servers = [Server::Image, Server::ImageAlone, Server::Linux];
        let mut times = servers.map(|_| Vec::new());
        for _ in 0..ROUNDS {
            for (server, times) in servers.into_iter().zip(&mut times) {
                times.push(self.boot(server, CLIENTS, server.ample_mib(), TIMEOUT)?.2);
            }
        }
        let [image, alone, linux] = times.map(median);
        let millis = |time: Duration| time.as_secs_f64() * 1e3;
        row("time to serve, ms", millis(image), millis(linux));
        row("the same, the image with `alone`", millis(alone), millis(linux));
        for clients in [4, CLIENTS] {
            // With too little memory, a guest may hang.
            let least = |server| self.least_mib(server, clients, 2 * linux).into();
            let what = format!("least memory for {clients} clients, MiB");
            row(&what, least(Server::ImageAlone), least(Server::Linux));
        }
        let interrupt = Interrupt::catch()?;
        let image = self.cpu_micros(Server::Image, &interrupt)?;
        let linux = self.cpu_micros(Server::Linux, &interrupt)?;
        row(&format!("{REQUESTS}, us of CPU each"), image, linux);
        println!("  {:<48} {:>7.0} {:>7.0}", "  for each CPU second", 1e6 / image, 1e6 / linux);
        Ok(())
    }

    /// Returns a guest that has served a client, its volume, and the time until the greeting.
    fn boot(
        &self,
        server: Server,
        clients: u32,
        mib: u32,
        timeout: Duration,
    ) -> Result<(Guest, Volume, Duration), String> {
        let volume = Volume::new(&self.program, Scratch::in_memory("bench")?);
        let (device, port) = (volume.device(), free_ports(1)?[0]);
        let options = ["-s", "1G", "--clients", &clients.to_string()];
        mkfs(&self.program, &device, &[([127, 0, 0, 1], port).into()], &options)?;
        let mut setup = Setup::new(Machine::Q35, &format!("slot=0 ip=10.0.2.15/24 listen={port}"));
        (setup.memory, setup.blockdev, setup.quiet) = (format!("{mib}M"), SHARED_BUFFERED, true);
        // Linux would use features of `max` that are slow to emulate.
        setup.cpu = "Westmere,+rdrand";
        setup.forward = ",restrict=on".into();
        setup.forward_port(port, port);
        let mut file = image::path();
        match server {
            Server::Image => {}
            Server::ImageAlone => setup.append.push_str(&format!(" {ALONE}")),
            Server::Linux => {
                file.clone_from(&self.kernel);
                setup.append = format!("{KERNEL_OPTIONS} PORT={port}");
                let initramfs = self.scratch.0.join("initramfs").display().to_string();
                setup.others[0] = vec!["-initrd".into(), initramfs];
            }
        }
        let mut client = Client::start(&self.visit, &device, port)?;
        let mut guest = Guest::start(&setup, &file, &device, &self.scratch, timeout)?;
        guest.wait_for("listens at")?;
        client.visit()?;
        let greeted = guest.age();
        client.end()?;
        Ok((guest, volume, greeted))
    }

    /// Bisects to 1 MiB, or to 3 percent if that is more.
    fn least_mib(&self, server: Server, clients: u32, timeout: Duration) -> u32 {
        let (mut fails, mut serves) = (0, server.ample_mib());
        while serves - fails > (serves / 32).max(1) {
            let mib = serves.midpoint(fails);
            match self.boot(server, clients, mib, timeout) {
                Ok(_) => serves = mib,
                Err(_) => fails = mib,
            }
        }
        serves
    }

    /// The CPU time for one of the [`REQUESTS`], from two mounts.
    fn cpu_micros(&self, server: Server, interrupt: &Interrupt) -> Result<f64, String> {
        let (guest, volume, _) = self.boot(server, CLIENTS, server.ample_mib(), TIMEOUT)?;
        let mut cluster = Cluster::new(volume, 0, 2, interrupt.clone());
        cluster.start_mounts()?;
        let mut script = Command::new("timeout");
        script.args(["600", "sh"]).arg(root().join("tests/scripts/server.sh"));
        script.envs([("FILES", "1000"), ("ROUNDS", "500"), ("NODE0", &guest.pid().to_string())]);
        script.env("MNT0", &cluster.mounts[0].at).env("MNT1", &cluster.mounts[1].at);
        let printed = output("server.sh", &mut script)?;
        cluster.stop()?;
        let line = printed.lines().find(|line| line.contains(REQUESTS));
        let micros = line.and_then(|line| line.split_once(", ")?.1.split(' ').next()?.parse().ok());
        micros.ok_or_else(|| format!("server.sh printed:\n{printed}"))
    }
}
