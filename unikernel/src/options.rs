//! The options of the image, parsed strictly.
//!
//! ```text
//! ip=ADDR/PREFIX      an address of this node; up to three. Without one, or with ip=dhcp, a server
//!                     asks DHCP
//! mtu=BYTES           a limit for the size of packets
//! mac=ADDR            the network card, instead of the first
//! volume=DISK|LABEL=NAME|UUID=ID
//!                     server: the disk, instead of the first with a volume
//! dhcp_timeout=SECONDS
//!                     server: how long to wait for the first lease; 60 by default
//! gw=ADDR             the default gateway; one for each address family
//! disk=flush|writethrough
//!                     what makes a write durable: the disk's FLUSH (default), or the write itself,
//!                     on a disk without a volatile cache
//! slot=NR             serve the volume on the disk, in this quorum slot. By default it is the one
//!                     that has an address of this node
//! metrics=PORT        server: serve /metrics and /health at this port
//! address=ADDR:PORT   server: the slot's address from now on, if it is new or has moved
//! listen=PORT         server: listen at this port on all addresses instead of the slot's address
//!                     in the volume; for when connections to that address are forwarded
//! host=ID             server: the id of the host, 32 hexadecimal digits. The launcher guarantees
//!                     that no other server of this slot was running under this id at launch, so
//!                     the slot of a killed server is free at once. Without it the id derives from
//!                     the machine's UUID. If there is none, such a slot needs fenced=
//! boot=ID             server: the boot id of that host, in the same form. The launcher guarantees
//!                     that no other server of this slot runs in that boot, so one that was killed
//!                     in it is replaced at once, without watching the slot first
//! alone               server: the launcher guarantees that no other server of this slot runs
//!                     anywhere, because it holds a lock that any other would need
//! fenced=ID|any       server: the operator confirms that the slot's previous server, with this
//!                     incarnation id or any, is fenced
//! courtesy_ms=MS      server: evict an unresponsive client after this time even without a conflict
//! trace=FILTER        what goes into the trace ring; applied on top of the default, debug
//! trace_stream        also send the trace to the second serial port
//! selftest[=NAME]     run the acceptance test, or inject one fault: panic, wx, nx, null, stack,
//!                     divide, double
//! echo=PORT           selftest: serve one TCP echo connection at this port
//! connect=ADDR:PORT   selftest: connect there, send, expect an echo
//! linger=SECONDS      selftest: idle this long before exiting
//! ```
//!
//! * An unknown, malformed, repeated or inapplicable option is an error, so that a typo does not
//!   start a server with defaults.
//! * A comma separates options too, and `ip6=` and `gw6=` are accepted, as in Proxmox's `ipconfig`.
//! * QEMU's microvm appends `virtio_mmio.device=...`. It is ignored, since devices are probed.

mod error;

pub use error::OptionsError;

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, SocketAddr};
use heapless::{String, Vec};
use outrider_core::format::address::Address;
use outrider_core::format::quorum::{BootId, HostId, Incarnation, Slot};
use outrider_core::quorum::{Exclusion, ManualFence};
use outrider_core::trace::{Directives, Filter, Level};
use outrider_hal::Endpoint;

/// The maximum number of addresses.
pub const ADDRESSES_MAX: usize = 3;
/// The least MTU: the size that every IPv4 host accepts.
pub const MTU_MIN: u16 = 576;

/// An address with the length of its network's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prefixed {
    /// The address.
    pub addr: IpAddr,
    /// Bits of the network part.
    pub prefix: u8,
}

impl Prefixed {
    /// `None` unless a host can have this address and prefix.
    #[must_use]
    pub fn new(addr: IpAddr, prefix: u8) -> Option<Prefixed> {
        let most = if addr.is_ipv4() { 32 } else { 128 };
        let is_group = addr.is_multicast() || addr == Ipv4Addr::BROADCAST;
        let usable = !addr.is_unspecified() && !is_group && !addr.is_loopback();
        (usable && (1..=most).contains(&prefix)).then_some(Prefixed { addr, prefix })
    }
}

/// An Ethernet address. It is shown with colons, as by QEMU and libvirt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Whether a card can have it.
    #[must_use]
    pub fn is_unicast(self) -> bool {
        self.0[0] & 1 == 0
    }

    fn parse(text: &str) -> Option<Mac> {
        let (mut parts, mut bytes) = (text.split([':', '-']), [0; 6]);
        for byte in &mut bytes {
            *byte = u8::from_str_radix(parts.next()?, 16).ok()?;
        }
        parts.next().is_none().then_some(Mac(bytes))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:02x}", self.0[0])?;
        self.0[1..].iter().try_for_each(|byte| write!(out, ":{byte:02x}"))
    }
}

/// The choice of the volume among several disks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VolumeChoice {
    /// The disk with this name.
    Disk(String<64>),
    /// The volume with this label.
    Label(String<64>),
    /// The volume with this UUID.
    Uuid([u8; 16]),
}

impl VolumeChoice {
    fn parse(text: &str) -> Option<VolumeChoice> {
        let copy = |text: &str| String::try_from(text).ok().filter(|it| !it.is_empty());
        match text.split_once('=') {
            None => copy(text).map(VolumeChoice::Disk),
            Some(("LABEL", label)) => copy(label).map(VolumeChoice::Label),
            Some(("UUID", id)) => parse_id(id).map(VolumeChoice::Uuid),
            Some(_) => None,
        }
    }
}

/// A fault that the self-test injects. The image must report it and exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A panic.
    Panic,
    /// Write to code.
    WriteText,
    /// Execute data.
    ExecuteData,
    /// Read address 0.
    Null,
    /// Recurse until the stack ends.
    Stack,
    /// Divide by zero.
    Divide,
    /// Cause a fault that cannot be delivered.
    DoubleFault,
}

/// The image's mode of operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Serve in this quorum slot, or in the one that has the node's address.
    Server(Option<Slot>),
    /// Run the acceptance test.
    SelfTest,
    /// Cause this fault.
    Fault(Fault),
}

/// The parsed command line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// The image's mode of operation.
    pub mode: Mode,
    /// The node's addresses.
    pub addresses: Vec<Prefixed, ADDRESSES_MAX>,
    /// Default gateway of each family.
    pub gateways: Vec<IpAddr, 2>,
    /// A limit for the size of packets.
    pub mtu: Option<u16>,
    /// The network card to use.
    pub mac: Option<Mac>,
    /// The volume to serve.
    pub volume: Option<VolumeChoice>,
    /// The disk needs no flush.
    pub write_through: bool,
    /// The new address of the slot.
    pub address: Option<SocketAddr>,
    /// Port the server listens at, on every own address.
    pub listen: Option<u16>,
    /// Port of the metrics and the health check.
    pub metrics: Option<u16>,
    /// Seconds to wait for the first DHCP lease.
    pub dhcp_timeout_s: Option<u16>,
    /// The id of the host.
    pub host: Option<HostId>,
    /// The boot id of the host.
    pub boot: Option<BootId>,
    /// No other server uses the slot, on any host.
    pub alone: Option<Exclusion>,
    /// The previous server that the operator confirms as fenced.
    pub manual_fence: Option<ManualFence>,
    /// The limit for a courtesy client, in milliseconds.
    pub courtesy_ms: Option<u32>,
    /// Changes to the default trace filter.
    pub trace: Option<Directives>,
    /// Present if the trace is streamed on COM2.
    pub trace_stream: Option<()>,
    /// Port of the self-test's echo.
    pub echo: Option<u16>,
    /// Peer of the self-test's client.
    pub connect: Option<SocketAddr>,
    /// Seconds the self-test idles.
    pub linger_s: Option<u16>,
}

impl Options {
    /// Parses a command line: words separated by blanks.
    pub fn parse(line: &str) -> Result<Options, OptionsError<'_>> {
        let mut options = Options {
            mode: Mode::SelfTest,
            addresses: Vec::new(),
            gateways: Vec::new(),
            mtu: None,
            mac: None,
            volume: None,
            write_through: false,
            listen: None,
            metrics: None,
            dhcp_timeout_s: None,
            address: None,
            host: None,
            boot: None,
            alone: None,
            manual_fence: None,
            courtesy_ms: None,
            trace: None,
            trace_stream: None,
            echo: None,
            connect: None,
            linger_s: None,
        };
        let mut durability_given = false;
        let (mut mode, mut dhcp) = (None, None);
        for word in words(line) {
            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, None),
            };
            let malformed = OptionsError::Malformed(word);
            let repeated = OptionsError::Repeated(word);
            match (name, value) {
                ("ip", Some("dhcp" | "DHCP")) => once(&mut dhcp, repeated, repeated)?,
                ("mtu", Some(value)) => {
                    let bytes = value.parse().ok().filter(|bytes| *bytes >= MTU_MIN);
                    once(&mut options.mtu, bytes.ok_or(malformed)?, repeated)?;
                }
                ("mac", Some(value)) => {
                    once(&mut options.mac, Mac::parse(value).ok_or(malformed)?, repeated)?;
                }
                ("volume", Some(value)) => {
                    let choice = VolumeChoice::parse(value).ok_or(malformed)?;
                    once(&mut options.volume, choice, repeated)?;
                }
                ("ip" | "ip6", Some(value)) => {
                    let addr = parse_prefixed(value).ok_or(malformed)?;
                    options.addresses.push(addr).map_err(|_| repeated)?;
                }
                ("gw" | "gw6", Some(value)) => {
                    let addr = value.parse().ok().and_then(|addr| Prefixed::new(addr, 1));
                    let addr = addr.ok_or(malformed)?.addr;
                    if options.gateways.iter().any(|other| other.is_ipv4() == addr.is_ipv4()) {
                        return Err(repeated);
                    }
                    options.gateways.push(addr).map_err(|_| repeated)?;
                }
                ("disk", Some(value)) => {
                    if core::mem::replace(&mut durability_given, true) {
                        return Err(repeated);
                    }
                    options.write_through = match value {
                        "flush" => false,
                        "writethrough" => true,
                        _ => return Err(malformed),
                    };
                }
                ("slot", Some(value)) => {
                    let slot = value.parse().ok().and_then(Slot::new).ok_or(malformed)?;
                    once(&mut mode, Mode::Server(Some(slot)), repeated)?;
                }
                ("address", Some(value)) => {
                    let is_valid = |at: &SocketAddr| Address::from(Endpoint::from(*at)).is_valid();
                    let address = value.parse().ok().filter(is_valid).ok_or(malformed)?;
                    once(&mut options.address, address, repeated)?;
                }
                ("listen", Some(value)) => {
                    once(&mut options.listen, parse_port(value).ok_or(malformed)?, repeated)?;
                }
                ("metrics", Some(value)) => {
                    once(&mut options.metrics, parse_port(value).ok_or(malformed)?, repeated)?;
                }
                ("dhcp_timeout", Some(value)) => {
                    let seconds = value.parse().map_err(|_| malformed)?;
                    once(&mut options.dhcp_timeout_s, seconds, repeated)?;
                }
                ("host", Some(value)) => {
                    let host = parse_id(value).map(HostId).ok_or(malformed)?;
                    once(&mut options.host, host, repeated)?;
                }
                ("boot", Some(value)) => {
                    let boot = parse_id(value).map(BootId).ok_or(malformed)?;
                    once(&mut options.boot, boot, repeated)?;
                }
                ("alone", None) => once(&mut options.alone, Exclusion::Volume, repeated)?,
                ("fenced", Some(value)) => {
                    once(
                        &mut options.manual_fence,
                        parse_fenced(value).ok_or(malformed)?,
                        repeated,
                    )?;
                }
                ("courtesy_ms", Some(value)) => {
                    let ms = value.parse().map_err(|_| malformed)?;
                    once(&mut options.courtesy_ms, ms, repeated)?;
                }
                ("trace", Some(value)) => {
                    let directives = Directives::parse(value).map_err(|_| malformed)?;
                    once(&mut options.trace, directives, repeated)?;
                }
                ("trace_stream", None) => once(&mut options.trace_stream, (), repeated)?,
                ("selftest", value) => {
                    once(&mut mode, parse_self_test(value).ok_or(malformed)?, repeated)?;
                }
                ("echo", Some(value)) => {
                    once(&mut options.echo, parse_port(value).ok_or(malformed)?, repeated)?;
                }
                ("connect", Some(value)) => {
                    let peer = value.parse().map_err(|_| malformed)?;
                    once(&mut options.connect, peer, repeated)?;
                }
                ("linger", Some(value)) => {
                    let seconds = value.parse().map_err(|_| malformed)?;
                    once(&mut options.linger_s, seconds, repeated)?;
                }
                ("virtio_mmio.device", Some(_)) => {}
                _ => return Err(OptionsError::Unknown(word)),
            }
        }
        options.mode = mode.unwrap_or(Mode::Server(None));
        dhcp.filter(|_| !options.addresses.is_empty()).map_or_else(|| options.check(), Err)
    }

    /// The filter of the trace ring. The default is `debug`, so that a crash has its history.
    #[must_use]
    pub fn trace_filter(&self) -> Filter {
        Filter::new(Level::Debug).with(&self.trace.unwrap_or_default())
    }

    fn check(self) -> Result<Options, OptionsError<'static>> {
        let server = matches!(self.mode, Mode::Server(_));
        let self_test = self.mode == Mode::SelfTest;
        let given = [
            ("listen", self.listen.is_some(), server),
            ("address", self.address.is_some(), matches!(self.mode, Mode::Server(Some(_)))),
            ("volume", self.volume.is_some(), server),
            ("metrics", self.metrics.is_some(), server),
            ("dhcp_timeout", self.dhcp_timeout_s.is_some(), server && self.addresses.is_empty()),
            ("host", self.host.is_some(), server),
            ("boot", self.boot.is_some(), server && self.host.is_some()),
            ("alone", self.alone.is_some(), server),
            ("fenced", self.manual_fence.is_some(), server),
            ("courtesy_ms", self.courtesy_ms.is_some(), server),
            ("echo", self.echo.is_some(), self_test),
            ("connect", self.connect.is_some(), self_test),
            ("linger", self.linger_s.is_some(), self_test),
        ];
        if let Some((name, ..)) = given.iter().find(|(_, given, useful)| *given && !useful) {
            return Err(OptionsError::Inapplicable(name));
        }
        for gateway in &self.gateways {
            if !self.addresses.iter().any(|own| own.addr.is_ipv4() == gateway.is_ipv4()) {
                return Err(OptionsError::GatewayWithoutAddress(*gateway));
            }
        }
        Ok(self)
    }
}

/// Splits a line at blanks and commas. A filter or a label keeps its commas.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let mut rest = line;
    core::iter::from_fn(move || {
        rest = rest.trim_start_matches(|it: char| it == ',' || it.is_ascii_whitespace());
        let has_commas = rest.starts_with("trace=") || rest.starts_with("volume=LABEL=");
        let end = rest.find(|it: char| it == ',' && !has_commas || it.is_ascii_whitespace());
        let word;
        (word, rest) = rest.split_at(end.unwrap_or(rest.len()));
        (!word.is_empty()).then_some(word)
    })
}

fn once<'a, T>(
    place: &mut Option<T>,
    value: T,
    repeated: OptionsError<'a>,
) -> Result<(), OptionsError<'a>> {
    match place.replace(value) {
        None => Ok(()),
        Some(_) => Err(repeated),
    }
}

fn parse_prefixed(value: &str) -> Option<Prefixed> {
    let (addr, prefix) = value.split_once('/')?;
    Prefixed::new(addr.parse().ok()?, prefix.parse().ok()?)
}

/// A port, which may follow an address that stands for all.
fn parse_port(value: &str) -> Option<u16> {
    let port = [":", "*:", "0.0.0.0:", "[::]:"].into_iter().find_map(|all| value.strip_prefix(all));
    port.unwrap_or(value).parse().ok().filter(|&port| port != 0)
}

/// 32 hexadecimal digits, with or without the hyphens of a UUID.
fn parse_id(value: &str) -> Option<[u8; 16]> {
    let mut digits = value.chars().filter(|it| *it != '-');
    let id =
        (0..32).try_fold(0, |id, _| Some(id << 4 | u128::from(digits.next()?.to_digit(16)?)))?;
    digits.next().is_none().then_some(u128::to_be_bytes(id))
}

fn parse_fenced(value: &str) -> Option<ManualFence> {
    match value {
        "any" => Some(ManualFence::All),
        id => parse_id(id).map(|id| ManualFence::Incarnation(Incarnation(id))),
    }
}

fn parse_self_test(value: Option<&str>) -> Option<Mode> {
    Some(match value {
        None => Mode::SelfTest,
        Some("panic") => Mode::Fault(Fault::Panic),
        Some("wx") => Mode::Fault(Fault::WriteText),
        Some("nx") => Mode::Fault(Fault::ExecuteData),
        Some("null") => Mode::Fault(Fault::Null),
        Some("stack") => Mode::Fault(Fault::Stack),
        Some("divide") => Mode::Fault(Fault::Divide),
        Some("double") => Mode::Fault(Fault::DoubleFault),
        Some(_) => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::{Fault, Mode, Options, OptionsError, Prefixed};
    use core::net::IpAddr;
    use outrider_core::format::quorum::{BootId, HostId, Incarnation};
    use outrider_core::quorum::{Exclusion, ManualFence};
    use outrider_core::trace::{Filter, Level, Topic};

    #[test]
    fn parses_server_options() {
        let line = "ip=10.0.2.15/24 slot=6 listen=7001 host=00112233445566778899aAbBcCdDeEfF \
                    fenced=00112233445566778899aAbBcCdDeEfF alone \
                    boot=00112233445566778899aAbBcCdDeEfF";
        let options = Options::parse(line).unwrap();
        let id = core::array::from_fn(|index| index as u8 * 0x11);
        let Mode::Server(Some(slot)) = options.mode else { panic!("{:?}", options.mode) };
        assert_eq!((slot.number(), options.listen), (6, Some(7001)));
        assert_eq!(options.host, Some(HostId(id)));
        assert_eq!((options.boot, options.alone), (Some(BootId(id)), Some(Exclusion::Volume)));
        assert_eq!(options.manual_fence, Some(ManualFence::Incarnation(Incarnation(id))));
        let any = Options::parse("ip=10.0.2.15/24 slot=0 fenced=any").unwrap();
        assert_eq!(any.manual_fence, Some(ManualFence::All));
        assert_eq!(
            Options::parse("address=10.0.0.1:7"),
            Err(OptionsError::Inapplicable("address"))
        );
        let boot = "ip=10.0.2.15/24 slot=0 boot=00112233445566778899aabbccddeeff";
        assert_eq!(Options::parse(boot), Err(OptionsError::Inapplicable("boot")));
        assert_eq!(Options::parse("selftest listen=1"), Err(OptionsError::Inapplicable("listen")));
    }

    #[test]
    fn parses_network_and_selftest_options() {
        let options = Options::parse(
            " ip=10.0.2.15/24 gw=10.0.2.2 ip=fec0::15/64 disk=writethrough selftest echo=7 \
             connect=[fec0::2]:99 linger=3 virtio_mmio.device=512@0xfeb00e00:12",
        )
        .unwrap();
        let addr: IpAddr = "10.0.2.15".parse().unwrap();
        assert_eq!(options.addresses[0], Prefixed { addr, prefix: 24 });
        assert_eq!(options.addresses.len(), 2);
        assert_eq!(options.gateways.len(), 1);
        assert!(options.write_through);
        assert_eq!(options.mode, Mode::SelfTest);
        assert_eq!((options.echo, options.linger_s), (Some(7), Some(3)));
        assert_eq!(options.connect, Some("[fec0::2]:99".parse().unwrap()));
        assert_eq!(Options::parse("").unwrap().mode, Mode::Server(None));
        assert_eq!(Options::parse("selftest=wx").unwrap().mode, Mode::Fault(Fault::WriteText));
    }

    #[test]
    fn other_spellings_mean_the_same() {
        for (typed, plain) in [
            ("ip=dhcp dhcp_timeout=9", "dhcp_timeout=9"),
            ("ip=10.0.0.1/24,gw=10.0.0.9, slot=1", "ip=10.0.0.1/24 gw=10.0.0.9 slot=1"),
            ("ip6=fd00::1/64,gw6=fe80::1", "ip=fd00::1/64 gw=fe80::1"),
            ("metrics=:9100 listen=[::]:7", "metrics=9100 listen=7"),
            ("slot=0,trace=info,lock=debug", "trace=info,lock=debug slot=0"),
            ("mac=BC-24-11-00-0A-FF", "mac=bc:24:11:00:0a:ff"),
            ("host=00112233-4455-6677-8899-aabbccddeeff", "host=00112233445566778899aabbccddeeff"),
        ] {
            assert_eq!(Options::parse(typed), Ok(Options::parse(plain).unwrap()), "{typed}");
        }
    }

    #[test]
    fn refusals_show_the_accepted_form() {
        extern crate std;
        for (line, form) in [
            ("ip=192.0.2.1", "ip=192.0.2.1/24"),
            ("ip=dhcp ip=192.0.2.1/24", "ip=dhcp, or"),
            ("ip6=auto", "ip=ADDRESS/PREFIX"),
            ("address=192.0.2.1:7000", "slot=NR address="),
            ("metrics=192.0.2.1:9100", "metrics=PORT"),
            ("--Slot 0", "slot=NR"),
            ("mtu=100", "at least 576"),
            ("volume=", "volume=LABEL="),
            ("gateway=192.0.2.9", "slot ip gw"),
        ] {
            let message = std::format!("{}", Options::parse(line).unwrap_err());
            assert!(message.contains(form), "{message}");
        }
    }

    #[test]
    fn trace_option_changes_the_default_filter() {
        let filter = |line| Options::parse(line).unwrap().trace_filter();
        assert_eq!(filter("selftest"), Filter::new(Level::Debug));
        let disk = filter("selftest trace=disk=trace trace_stream");
        assert!(disk.allows(Topic::Disk, Level::Trace) && disk.allows(Topic::Lock, Level::Debug));
        assert!(!filter("selftest trace=info").has_debug());
    }

    #[test]
    fn errors_name_the_offending_word() {
        for word in ["ipp=1.2.3.4/8", "debug", "echo", "slot", "slott=1"] {
            assert_eq!(Options::parse(word), Err(OptionsError::Unknown(word)));
        }
        for word in [
            "ip=1.2.3.4",
            "ip=1.2.3/8",
            "ip=1.2.3.4/33",
            "ip=0.0.0.0/8",
            "ip=::1/64",
            "ip=/",
            "gw=",
            "gw=0.0.0.0",
            "ip=255.255.255.255/8",
            "metrics=0",
            "gw=1.2.3.4/8",
            "disk=",
            "disk=maybe",
            "selftest=",
            "selftest=off",
            "echo=0",
            "echo=70000",
            "connect=1.2.3.4",
            "linger=-1",
            "slot=7",
            "slot=x=y",
            "listen=0",
            "courtesy_ms=1s",
            "host=0011",
            "boot=0011",
            "host=00112233445566778899aabbccddeefg",
            "fenced=",
            "fenced=unknown",
            "trace=",
            "trace=locks=debug",
        ] {
            assert_eq!(Options::parse(word), Err(OptionsError::Malformed(word)), "{word}");
        }
        for line in [
            "gw=1.2.3.4 gw=5.6.7.8",
            "disk=flush disk=flush",
            "selftest selftest",
            "slot=0 slot=1",
            "selftest slot=0",
            "slot=0 alone alone",
            "fenced=any fenced=any",
            "selftest echo=1 echo=2",
            "ip=1.0.0.1/8 ip=2.0.0.1/8 ip=3.0.0.1/8 ip=4.0.0.1/8",
        ] {
            let last = line.split(' ').next_back().unwrap();
            assert_eq!(Options::parse(line), Err(OptionsError::Repeated(last)));
        }
        assert_eq!(Options::parse("selftest=wx echo=7"), Err(OptionsError::Inapplicable("echo")));
        let gateway = "fe80::1".parse().unwrap();
        assert_eq!(
            Options::parse("selftest ip=10.0.0.1/8 gw=fe80::1"),
            Err(OptionsError::GatewayWithoutAddress(gateway))
        );
    }
}
