//! `outrider tune`: changes the configuration of a volume that is not in use.

use super::mkfs::{self, Label, Voter, parse_label, parse_voter};
use super::server::parse_manual_fence;
use crate::failure::{Failure, USAGE};
use crate::output;
use crate::progress::Progress;
use crate::size::unsigned;
use crate::volume::closed;
use crate::volume::device::DeviceReader;
use crate::volume::features;
use crate::volume::metadata::reader::Volume;
use crate::volume::offline::boot_sector;
use crate::volume::offline::tune::{Overrides, Unused};
use clap::Args;
use outrider_core::format::address::Address;
use outrider_core::format::features::{
    Feature, INCOMPAT_QUOTAS, INCOMPAT_REDUNDANCY, INCOMPAT_SETTINGS,
};
use outrider_core::format::layout::SLOTS;
use outrider_core::format::super_block::{Changes, Super};
use outrider_core::quorum::ManualFence;
use outrider_hosted::duration;
use outrider_hosted::sys::escape::plain;
use outrider_util::command;
use std::path::PathBuf;

/// Change the servers, label, limits or features of an unused volume.
///
/// Unmount all clients and shut down all servers first. The change is atomic: if the command is
/// interrupted, the volume has either the old or the new configuration. Restart any process that
/// was started before the change.
///
/// The command is refused while a quorum block, or a root without a copy, is unreadable. After a
/// failed write or flush, run it again.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// A quorum slot, as for mkfs. The given slots replace all existing ones, so to add or change
    /// one, repeat the others. outrider servers changes them while the volume is in use.
    #[arg(short = 'Q', value_name = "NR,ADDR,PORT", value_parser = parse_voter)]
    voters: Vec<Voter>,
    /// The volume label, at most 64 bytes. An empty string removes it.
    #[arg(short = 'L', value_name = "LABEL", value_parser = parse_label)]
    label: Option<Label>,
    /// The maximum number of clients: 1 to 4096. Every server needs the memory for it: see mkfs.
    #[arg(long, value_name = "NR", value_parser = |it: &str| mkfs::parse_clients(unsigned(it)?))]
    clients: Option<u32>,
    /// The leader's lease in milliseconds: 100 to 60000. See mkfs.
    #[arg(long, value_name = "MS", value_parser = parse_time)]
    lease_ms: Option<u32>,
    /// The recovery window in milliseconds: at least two leases plus 9000. See mkfs.
    #[arg(long, value_name = "MS", value_parser = parse_time)]
    recovery_ms: Option<u32>,
    /// Without the feature overwrite-checksums: how long others wait to change the files of an
    /// evicted but unfenced client, in milliseconds. Must exceed the longest time that a write can
    /// be in flight. Servers use their device's timeout if that is longer.
    #[arg(long, value_name = "MS", value_parser = parse_time)]
    io_lifetime_ms: Option<u32>,
    /// Enable the feature `quotas`. Run outrider quota scan afterwards, to count the existing
    /// files. Every host must support it: see outrider --version.
    #[arg(long)]
    quotas: bool,
    /// Enable the feature `redundancy`, with which one bad metadata block loses nothing. New
    /// volumes have it. Every host must support it: see outrider --version.
    ///
    /// Rewrites all metadata, before any other change is made. If that is interrupted, the volume
    /// is usable, and the same command completes it.
    /// Refused if the volume would be too full to delete a file.
    #[arg(long, conflicts_with = "forget_commits")]
    redundancy: bool,
    /// Enable these features or the set 0.2, separated by commas. outrider --version lists the
    /// features, and every host must support them. A feature cannot be disabled.
    #[arg(short = 'O', value_name = "FEATURES", value_delimiter = ',')]
    #[arg(value_parser = features::parse)]
    features: Vec<Feature>,
    /// Continue from the newest readable root, although servers have confirmed later commits.
    ///
    /// Run outrider repair first: it often recovers those commits. With this option their changes
    /// are lost, and the volume may not mount. If more than one may be lost, files may show the
    /// data of others, so the volume is closed: see --reopen.
    #[arg(long)]
    forget_commits: bool,
    /// Let all users access a closed volume again.
    ///
    /// outrider repair and --forget-commits close a volume whose files may show the data of others.
    /// Mounts then serve only root. Restore or delete all files before you reopen it.
    #[arg(long, conflicts_with = "forget_commits")]
    reopen: bool,
    /// Make a BIOS pass over the volume, and boot from the next device. New volumes have this.
    ///
    /// Without it, the server image must precede the volume in the boot order. Give this option
    /// alone. The volume may be in use.
    #[arg(long, conflicts_with_all = [
        "voters", "label", "clients", "lease_ms", "recovery_ms", "io_lifetime_ms", "quotas",
        "redundancy", "features", "forget_commits", "reopen", "fenced",
    ])]
    boot_sector: bool,
    /// Confirm that the server with this ID is fenced. May be repeated.
    ///
    /// Required for a server that was not shut down cleanly, unless it is known to have run on this
    /// host; the error message gives its ID. `any` covers all servers and clients, as for an unused
    /// copy from a snapshot or backup. A server that is not really fenced can corrupt metadata.
    #[arg(long, value_name = "ID", value_parser = parse_manual_fence)]
    fenced: Vec<ManualFence>,
    /// The block device (path, LABEL=... or UUID=...) or image file.
    pub(super) device: PathBuf,
}

fn parse_time(text: &str) -> Result<u32, String> {
    duration::milliseconds(unsigned(text)?)
}

impl Options {
    /// The features to enable.
    fn features(&self) -> u64 {
        let flags = [(self.quotas, INCOMPAT_QUOTAS), (self.redundancy, INCOMPAT_REDUNDANCY)];
        let flags = flags.into_iter().filter_map(|(is_set, bit)| is_set.then_some(bit));
        flags.chain(self.features.iter().map(|feature| feature.bit)).fold(0, |all, bit| all | bit)
    }

    fn adds_redundancy(&self) -> bool {
        self.features() & INCOMPAT_REDUNDANCY != 0
    }
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let path = &options.device;
    let device = DeviceReader::open_with_retries(path)?;
    let super_block = device.volume_to_use()?;
    let name = path.display();
    if !super_block.is_writable() {
        return Err(Failure::new(format!(
            "{name} has features that this version can only read; use a newer outrider"
        )));
    }
    if options.boot_sector {
        let when = if boot_sector::update(&device, path)? { "now" } else { "already" };
        return output::put(format!("{}: a BIOS {when} passes over it\n", plain(name)).as_bytes());
    }
    let addresses = (!options.voters.is_empty()).then(|| mkfs::addresses(&options.voters));
    let addresses = addresses.transpose()?;
    let mut changes = changes(options, addresses.as_ref(), &super_block)?;
    let overrides = Overrides { fenced: &options.fenced, forget_commits: options.forget_commits };
    let mut unused = Unused::prove(path, Volume { device, super_block }, &overrides)?;
    if options.reopen {
        unused.check_snapshots_private()?;
    }
    let closes = options.forget_commits && unused.root_may_be_reused()?;
    if closes {
        changes.is_closed = Some(true);
    }
    if options.adds_redundancy() {
        let runs = Progress::during(|progress| unused.enable_redundancy(progress))?.runs_rewritten;
        output::put(format!("{}: added parity to {runs} runs\n", plain(&name)).as_bytes())?;
    }
    let generation = match options.adds_redundancy() && changes == Changes::default() {
        true => unused.generation(),
        false => unused.change(&changes, addresses.as_ref())?,
    };
    let name = plain(name);
    let mut text = format!("{name}: configuration {generation}\n");
    if options.clients > Some(super_block.fields().limits.clients.get()) {
        text += "each further client costs every server about 0.2 MiB; give a server image that \
                 memory before you start it\n";
    }
    if closes {
        text += &format!(
            "later commits may have overwritten blocks of the remaining root; run {repair} before \
             you start a server\n",
            repair = command!("outrider repair {}", path)
        );
    }
    if changes.is_closed.unwrap_or(super_block.is_closed()) {
        text += &(closed::notice(&name) + "\n");
    }
    output::put(text.as_bytes())
}

/// Validates the options and returns the requested changes.
fn changes(
    options: &Options,
    addresses: Option<&[Option<Address>; SLOTS]>,
    found: &Super,
) -> Result<Changes, Failure> {
    let enabled = found.settings().features | options.features();
    let has_name = addresses.into_iter().flatten().flatten().any(|address| address.name.is_some());
    if has_name && enabled & INCOMPAT_SETTINGS == 0 {
        // The quorum blocks of such a volume have no room for a name.
        return Err(features::unconverted(&options.device));
    }

    let voters = addresses.map(mkfs::endpoints);
    let Options { lease_ms, recovery_ms, io_lifetime_ms, .. } = *options;
    let label = options.label.map(|label| label.0);
    let features = features::with_implied(options.features(), found.settings().features)
        & !INCOMPAT_REDUNDANCY;
    let changes = Changes {
        voters,
        label,
        clients: options.clients,
        lease_ms,
        recovery_ms,
        io_lifetime_ms,
        features,
        is_closed: options.reopen.then_some(false),
        ..Changes::default()
    };
    let wrong = |what: &str| Err(Failure { status: USAGE, what: what.to_owned() });
    if changes == Changes::default() && !options.forget_commits && !options.adds_redundancy() {
        return wrong("no change was requested; see outrider tune --help");
    }
    if options.reopen && !found.is_closed() {
        let name = options.device.display();
        return Err(Failure::new(format!("{name} is not closed, so --reopen is not needed")));
    }
    if options.adds_redundancy() && options.forget_commits {
        return wrong("run --forget-commits first, and enable redundancy afterwards");
    }
    if io_lifetime_ms == Some(0) {
        return wrong("--io-lifetime-ms must be at least 1");
    }
    let limits = &found.fields().limits;
    let old = limits.clients.get();
    // Otherwise no client is recorded. A server needs room for each that is.
    let is_unproven = options.fenced.contains(&ManualFence::All);
    if options.clients.is_some_and(|clients| clients < old) && is_unproven {
        return wrong(&format!("with --fenced any, --clients must be at least {old}"));
    }
    let lease_ms = lease_ms.unwrap_or(limits.lease_ms.get());
    mkfs::check_times(lease_ms, recovery_ms.unwrap_or(limits.recovery_ms.get()))?;
    Ok(changes)
}
