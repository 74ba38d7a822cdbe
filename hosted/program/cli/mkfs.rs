//! `outrider mkfs`: creates a volume.

use crate::failure::{Failure, USAGE};
use crate::size::{self, NewSize};
use crate::volume::exclusive::holders::device_number;
use crate::volume::features::Choice;
use crate::volume::offline::mkfs::{Config, create};
use crate::volume::servers::address::GivenAddress;
use crate::volume::servers::slot_writer::record_names;
use clap::{ArgAction, Args};
use outrider_core::format::address::Address;
use outrider_core::format::features::{INCOMPAT_DEFAULT, INCOMPAT_REDUNDANCY};
use outrider_core::format::layout::SLOTS;
use outrider_core::format::quorum::LEASE_MS_MAX;
use outrider_core::format::super_block::{
    CLIENTS_MAX, ClusterLimits, LEASE_MS_MIN, recovery_ms_min,
};
use outrider_hal::{BLOCK_BYTES, Endpoint};
use outrider_hosted::duration;
use outrider_hosted::platform::layers::{self, Hazard};
use outrider_hosted::platform::requirements;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use uuid::Uuid;

/// Create a volume on a block device or in a file.
///
/// A device that is in use on this host is always refused. Before -f overwrites a volume, the
/// command watches its quorum blocks for two leases, to detect a running server on any host. A
/// device with unreadable blocks does not count as empty, and needs -f twice unless its volume is
/// found.
///
/// A new volume has the default features, which include redundant metadata and checksums of file
/// data. Add -O quotas for quotas, -O clones for clones of files, -O snapshots for those and
/// snapshots, and -O wire-encryption to refuse unencrypted connections.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Overwrite existing data on the device. Given twice, also overwrite a volume whose server is
    /// running; that server then exits, and its clients fail.
    #[arg(short, action = ArgAction::Count)]
    force: u8,
    /// A quorum slot: its number (0 to 6), and the address or host name and the TCP port on which
    /// its server listens, also as NR,ADDR:PORT. Repeat for each server. Default:
    /// 0,127.0.0.1,12345.
    #[arg(short = 'Q', value_name = "NR,ADDR,PORT", value_parser = parse_voter)]
    voters: Vec<Voter>,
    /// The volume label, at most 64 bytes.
    #[arg(short = 'L', value_name = "LABEL", value_parser = parse_label)]
    label: Option<Label>,
    /// The volume UUID. Default: random.
    #[arg(short = 'U', value_name = "UUID", value_parser = parse_uuid)]
    uuid: Option<Uuid>,
    /// Create a sparse file of this size, or resize the file: bytes, or a number with suffix K, M,
    /// G or T. +SIZE adds to the file's size.
    #[arg(short = 's', value_name = "SIZE", value_parser = NewSize::parse)]
    size: Option<NewSize>,
    /// Maximum number of clients: 1 to 4096. Default: 64.
    ///
    /// Each costs every server about 0.2 MiB of memory, whether or not it is mounted. outrider
    /// tune raises the limit, but only while the volume is not in use.
    #[arg(long, value_name = "NR", value_parser = parse_clients)]
    clients: Option<u32>,
    /// The leader's lease in milliseconds: 100 to 60000. Default: 1000.
    ///
    /// Failover after a leader crash takes about two leases. A leader whose host or device stalls
    /// for about as long loses leadership. 200 suits a fast device and lightly loaded hosts.
    #[arg(long, value_name = "MS", value_parser = duration::milliseconds)]
    lease_ms: Option<u32>,
    /// The recovery window in milliseconds: how long the leader waits for an unresponsive client
    /// before it evicts it. At least two leases plus 9000. Default: 30000.
    ///
    /// A client that cannot reach a server keeps working for a third of this time, then blocks.
    #[arg(long, value_name = "MS", value_parser = duration::milliseconds)]
    recovery_ms: Option<u32>,
    /// Store metadata without parity blocks and second copies.
    ///
    /// A bad metadata block then needs `outrider repair` and can lose files. The same as -O
    /// ^redundancy.
    #[arg(long)]
    no_redundancy: bool,
    /// Add or omit features, from left to right: NAME adds one, ^NAME omits one, and `none` omits
    /// all optional ones. outrider --version lists them; every host must support the volume's.
    #[arg(short = 'O', value_name = "FEATURES", value_delimiter = ',')]
    #[arg(value_parser = Choice::parse)]
    features: Vec<Choice>,
    /// The block device (path, LABEL=... or UUID=...) or image file.
    pub(crate) device: PathBuf,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Voter {
    slot: usize,
    address: GivenAddress,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Label(pub(super) [u8; 64]);

pub(super) fn parse_clients(text: &str) -> Result<u32, String> {
    let clients = text.parse().ok().filter(|clients| (1..=CLIENTS_MAX).contains(clients));
    clients.ok_or_else(|| format!("expected a number from 1 to {CLIENTS_MAX}"))
}

pub(crate) fn parse_voter(text: &str) -> Result<Voter, String> {
    let wrong = |what: &str| format!("{what}; expected NR,ADDR,PORT as in 0,10.0.0.1,12345");
    let (slot, address) = text.split_once(',').ok_or_else(|| wrong("wrong number of fields"))?;
    let slot: usize = slot.parse().map_err(|_| wrong("NR is not a number"))?;
    if slot >= SLOTS {
        return Err(wrong("NR must be at most 6"));
    }
    Ok(Voter { slot, address: GivenAddress::from_text(address).map_err(wrong)? })
}

pub(crate) fn parse_label(text: &str) -> Result<Label, String> {
    let mut label = [0; 64];
    if text.len() > label.len() {
        return Err(format!("the label has {} bytes; the maximum is 64", text.len()));
    }
    if text.contains('\0') {
        return Err("the label contains a NUL byte".to_owned());
    }
    label[..text.len()].copy_from_slice(text.as_bytes());
    Ok(Label(label))
}

pub(super) fn parse_uuid(text: &str) -> Result<Uuid, String> {
    let wrong = "expected 32 hexadecimal digits, as in 01234567-89ab-cdef-0123-456789abcdef";
    // The lengths exclude the braced and URN forms.
    let uuid = Uuid::try_parse(text).ok().filter(|_| [32, 36].contains(&text.len()));
    uuid.ok_or_else(|| wrong.to_owned())
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let (addresses, limits) = (addresses(&options.voters)?, limits(options)?);
    let path = &options.device;
    let (label, force) = (options.label.map_or([0; 64], |label| label.0), options.force);
    // A file that cannot be examined is new, or fails when it is opened.
    let size = options.size.map(|size| size.applied_to(path.metadata().map_or(0, |it| it.len())));
    let omitted = options.no_redundancy.then_some(Choice::Without(INCOMPAT_REDUNDANCY));
    let choices = options.features.iter().copied().chain(omitted);
    let features = choices.fold(INCOMPAT_DEFAULT, |features, choice| choice.apply(features));
    let voters = endpoints(&addresses);
    let config = Config { voters, limits, label, uuid: options.uuid, size, force, features };
    let (uuid, blocks) = create(path, &config)?;
    record_names(path, &addresses)?;
    device_number(path).into_iter().for_each(requirements::warn);
    for hazard in device_number(path).map(layers::hazards).unwrap_or_default() {
        match hazard {
            Hazard::Stateful(why) => log::warn(&format!("{why}. {}", layers::REMEDY)),
            Hazard::Opaque(what) => log::notice(&format!("{what}. {}", layers::OPAQUE_REMEDY)),
            Hazard::Unknown(why) => {
                log::notice(&format!("{why}; run outrider doctor as root on the host"));
            }
        }
    }
    let name = plain(path.display());
    let bytes = size::show(blocks * BLOCK_BYTES as u64);
    let mut lines = format!("{name}: volume {uuid} of {bytes} ({blocks} blocks)\n");
    if options.voters.is_empty() {
        lines += "Only this host can reach its server, at 127.0.0.1:12345; for other hosts, \
                     create it with -Q 0,ADDR,PORT\n";
    }
    crate::output::put(lines.as_bytes())
}

/// The servers' addresses by slot. The default is one server on the loopback address.
pub(crate) fn addresses(given: &[Voter]) -> Result<[Option<Address>; SLOTS], Failure> {
    let mut addresses: [Option<Address>; SLOTS] = [None; SLOTS];
    let wrong = |what| Err(Failure { status: USAGE, what });
    for &Voter { slot, address } in given {
        if addresses[slot].is_some() {
            return wrong(format!("slot {slot} is given twice; each -Q needs its own NR"));
        }
        let address = address.resolve(None)?;
        let both = address.endpoint;
        if let Some(other) =
            addresses.iter().position(|it| it.is_some_and(|it| it.endpoint == both))
        {
            return wrong(format!(
                "slots {other} and {slot} both have {both}; each server needs its own address or \
                 port"
            ));
        }
        addresses[slot] = Some(address);
    }
    if given.is_empty() {
        addresses[0] = Some(Endpoint::from(SocketAddr::from((Ipv4Addr::LOCALHOST, 12345))).into());
    }
    Ok(addresses)
}

/// The endpoints for the super block.
pub(crate) fn endpoints(addresses: &[Option<Address>; SLOTS]) -> [Option<Endpoint>; SLOTS] {
    addresses.map(|address| Some(address?.endpoint))
}

/// The limits that apply to all nodes of the volume.
fn limits(options: &Options) -> Result<ClusterLimits, Failure> {
    let standard = options.clients.map_or_else(ClusterLimits::standard, ClusterLimits::for_clients);
    let lease_ms = options.lease_ms.unwrap_or(standard.lease_ms.get());
    let recovery_ms = options.recovery_ms.unwrap_or(standard.recovery_ms.get());
    check_times(lease_ms, recovery_ms)?;
    let (lease_ms, recovery_ms) = (lease_ms.into(), recovery_ms.into());
    Ok(ClusterLimits { lease_ms, recovery_ms, ..standard })
}

/// Validates a lease and a recovery window.
pub(crate) fn check_times(lease_ms: u32, recovery_ms: u32) -> Result<(), Failure> {
    let wrong = |what: String| Err(Failure { status: USAGE, what });
    if !(LEASE_MS_MIN..=LEASE_MS_MAX).contains(&lease_ms) {
        return wrong(format!(
            "--lease-ms must be from {LEASE_MS_MIN} to {LEASE_MS_MAX}, not {lease_ms}"
        ));
    }
    let least = recovery_ms_min(lease_ms);
    if recovery_ms < least {
        return wrong(format!(
            "--recovery-ms must be at least {least} with a lease of {lease_ms} ms, not \
             {recovery_ms}"
        ));
    }
    Ok(())
}
