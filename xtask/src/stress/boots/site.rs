//! The network of one case, in namespaces of its own.
//!
//! ```text
//!   guests -- bridge0: the router, dnsmasq, and the case itself -- far0 -- a distant host
//!     10.77.0.0/24, fd77::/64                                 10.78.0.0/24, fd78::/64
//! ```

use crate::guest::{Guest, Medium, SHARED_BUFFERED, Setup};
use crate::interrupt::Interrupt;
use crate::tools::{Failure, Tool, output};
use outrider_cluster::Cluster;
use outrider_cluster::host::{Network, Switch};
use outrider_cluster::machine::Scratch;
use outrider_cluster::process::{Log, Process};
use outrider_cluster::volume::{Volume, mkfs};
use outrider_cluster::wait::until;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, thread};

pub(super) const DNSMASQ: Tool = Tool { program: "dnsmasq", package: "dnsmasq-base" };
pub(super) const SOCAT: Tool = Tool { program: "socat", package: "socat" };
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);

/// The addresses, cards and tap devices of the two guests. DHCP serves the first.
pub(super) const SERVERS: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(10, 77, 0, 201)), IpAddr::V4(Ipv4Addr::new(10, 77, 0, 202))];
pub(super) const MACS: [&str; 2] = ["02:00:00:00:00:01", "02:00:00:00:00:02"];
const TAPS: [&str; 2] = ["tap0", "tap1"];

/// The network, and what runs on it.
pub(super) struct Site<'a> {
    image: &'a Path,
    program: &'a Path,
    interrupt: &'a Interrupt,
    pub(super) switch: Switch,
    distant: Network,
    dnsmasq: Option<Process>,
    scratch: [Scratch; 2],
}

impl Site<'_> {
    /// Runs a case on the router of a new site.
    pub(super) fn run(
        image: &Path,
        program: &Path,
        interrupt: &Interrupt,
        case: impl FnOnce(&mut Site<'_>) -> Result<(), String> + Send,
    ) -> Result<(), String> {
        let on_router = || {
            let (switch, distant) = (Switch::new()?, Network::new()?);
            let scratch = [Scratch::new("boots-0")?, Scratch::new("boots-1")?];
            let mut site =
                Site { image, program, interrupt, switch, distant, dnsmasq: None, scratch };
            site.become_router()?;
            case(&mut site)
        };
        thread::scope(|scope| scope.spawn(on_router).join()).map_err(|_| "the case has panicked")?
    }

    fn become_router(&self) -> Result<(), Failure> {
        self.switch.network().enter()?;
        // These settings are those of the new namespace.
        for setting in ["ipv4/ip_forward", "ipv6/conf/all/forwarding"] {
            fs::write(Path::new("/proc/sys/net").join(setting), "1").map_err(Failure::new)?;
        }
        self.ip("link set bridge0 address 02:00:00:00:00:fe")?;
        for tap in TAPS {
            self.ip(&format!("tuntap add {tap} mode tap"))?;
            self.ip(&format!("link set {tap} master bridge0 up"))?;
        }
        self.ip(&format!("link add far0 up type veth peer eth0 netns {}", self.distant.path()))?;
        self.distant.ip("link set eth0 up")?;
        let router = self.switch.network();
        for (host, link, net, own) in [
            (router, "bridge0", 77, 254),
            (router, "far0", 78, 254),
            (&self.distant, "eth0", 78, 1),
        ] {
            host.ip(&format!("address add 10.{net}.0.{own}/24 dev {link}"))?;
            host.ip(&format!("address add fd{net}::{own}/64 dev {link} nodad"))?;
        }
        self.distant.ip("route add default via 10.78.0.254")?;
        self.distant.ip("route add default via fd78::254")
    }

    /// Runs ip(8) on the router.
    pub(super) fn ip(&self, words: &str) -> Result<(), Failure> {
        self.switch.network().ip(words)
    }

    /// Starts DHCP, with these further options.
    pub(super) fn start_dnsmasq(&mut self, options: &str) -> Result<(), Failure> {
        let mut command = Command::new(DNSMASQ.program);
        command.args(["--no-daemon", "--conf-file=/dev/null", "--port=0", "--leasefile-ro"]);
        command.args(["--log-facility=/dev/null", "--dhcp-range=10.77.0.0,static,2m"]);
        command.arg(format!("--dhcp-host={},{}", MACS[0], SERVERS[0]));
        command.args(options.split_whitespace());
        self.dnsmasq = Some(Process::supervise("dnsmasq", &command, &Log::Printed)?);
        Ok(())
    }

    /// A volume with these slots and options of mkfs, and its mounts, which are not started.
    pub(super) fn cluster(
        &self,
        slots: &[IpAddr],
        mounts: u16,
        options: &str,
    ) -> Result<Cluster, String> {
        let volume = Volume::new(self.program, Scratch::in_memory("boots")?);
        let slots: Vec<_> = slots.iter().map(|addr| SocketAddr::new(*addr, 7000)).collect();
        let options: Vec<_> = options.split_whitespace().chain(["-s", "16G"]).collect();
        mkfs(self.program, &volume.device(), &slots, &options)?;
        Ok(Cluster::new(volume, 0, mounts, self.interrupt.clone()))
    }

    /// Boots one of the two guests.
    pub(super) fn boot(
        &self,
        nth: usize,
        setup: Setup,
        cluster: &Cluster,
    ) -> Result<Guest, String> {
        let mut setup = setup.with(&format!("-global virtio-net-device.mac={}", MACS[nth]));
        (setup.tap, setup.blockdev) = (Some(TAPS[nth]), SHARED_BUFFERED);
        let file =
            self.image.with_extension(if setup.medium == Medium::Kernel { "" } else { "iso" });
        Guest::start(&setup, &file, &cluster.volume.device(), &self.scratch[nth], 2 * TIMEOUT)
    }

    /// Waits until a script on the router succeeds.
    pub(super) fn await_success(&self, script: &str) -> Result<(), String> {
        self.repeat(self.switch.network(), script)
    }

    /// Waits until the distant host gets more than two full packets of a guest's metrics.
    pub(super) fn scrape_from_afar(&self, server: IpAddr) -> Result<(), String> {
        let (request, at) = (r"GET /metrics HTTP/1.1\r\n\r\n", SocketAddr::new(server, 9100));
        let get = format!("printf '{request}' | timeout 5 socat -t5 - 'TCP:{at},shut-none'");
        self.repeat(&self.distant, &format!("[ $({get} | wc -c) -gt 3000 ]"))
    }

    fn repeat(&self, host: &Network, script: &str) -> Result<(), String> {
        let attempt = || {
            let is_done = output("sh", host.command("sh").args(["-c", script])).is_ok();
            (is_done || self.interrupt.is_requested()).then_some(is_done)
        };
        (until(TIMEOUT, attempt) == Some(true)).ok_or(format!("this fails: {script}"))
    }

    /// Checks the volume.
    pub(super) fn check(&self, cluster: &Cluster) -> Result<(), String> {
        let mut command = Command::new(self.program);
        Ok(output("outrider check", command.arg("check").arg(cluster.volume.device())).map(drop)?)
    }
}

/// Each mount reads what the other has appended to a new file, many times. That takes too long if
/// the guest gets no interrupts from its devices.
pub(super) fn exchange(cluster: &Cluster, name: &str) -> Result<(), Failure> {
    const SCRIPT: &str = r#"for n in $(seq 1 2 99); do echo $n >>"$0"; echo $((n + 1)) >>"$1"; done
        seq 100 | cmp - "$0""#;
    let mut command = Command::new("timeout");
    command.args(["-sKILL", "90", "sh", "-ec", SCRIPT]);
    command.args(cluster.mounts.iter().map(|mount| mount.at.join(name)));
    output("appending from two mounts", &mut command).map(drop)
}
