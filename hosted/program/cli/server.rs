//! `outrider server`: options. The process is [`crate::daemon::server`].

use super::log_options::LogOptions;
use crate::daemon::server::{self, Config};
use crate::failure::Failure;
use crate::volume::servers::address::GivenAddress;
use clap::Args;
use outrider_core::format::quorum::{Incarnation, SLOTS, Slot};
use outrider_core::quorum::ManualFence;
use outrider_hosted::duration;
use outrider_hosted::sys::log::to_system_log;
use outrider_util::metrics_http::parse_address;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Run a metadata server in the foreground.
///
/// The server takes part in leader elections, and serves the clients while it is the leader. One
/// server is enough; further ones are standbys. On SIGTERM or Ctrl-C it releases its quorum slot,
/// so that a standby can take over without waiting.
///
/// A second process, the watchdog, kills the server if it stays paused past the end of its lease.
/// Have a service manager restart it (systemd: Restart=on-failure).
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Quorum slot, 0 to 6. outrider servers list shows those in use.
    #[arg(long, value_name = "NR", value_parser = parse_slot)]
    slot: Slot,
    /// The slot's address or host name from now on, for a server that is new or has moved.
    ///
    /// A server in a new slot cannot lead until outrider servers add has added it.
    #[arg(long, value_name = "ADDR:PORT", value_parser = GivenAddress::parse)]
    address: Option<GivenAddress>,
    /// Listen on this address instead of the slot's. A slot without an address gets this one.
    ///
    /// Clients still connect to the slot's address, so it must lead here: another address of
    /// this host, or a forwarded port. `0.0.0.0` or `[::]` means all addresses.
    #[arg(long, value_name = "ADDR:PORT")]
    listen: Option<SocketAddr>,
    /// Confirm that the slot's previous server, which has this id, is permanently fenced.
    ///
    /// Needed only if that server ran on another host and did not shut down cleanly; the error
    /// message gives the id. Use `any` if the slot's quorum block is corrupt. If the previous
    /// server does come back, it can destroy metadata.
    #[arg(long, value_name = "ID", value_parser = parse_manual_fence)]
    fenced: Option<ManualFence>,
    /// Program that fences an evicted client from the device. Exit code 0 confirms the fence.
    ///
    /// Space that was preallocated to an evicted client is quarantined until the client is fenced.
    /// The leader runs the program in the background after an eviction, for at most 60 seconds, and
    /// retries after a delay if it fails. Its argument is the client id. In its environment,
    /// OUTRIDER_HOST_ID and OUTRIDER_BOOT_ID identify the client's host, OUTRIDER_OWN_BOOT=1 means
    /// that it is this host in this boot, OUTRIDER_DEVICE and OUTRIDER_UUID identify the volume,
    /// and OUTRIDER_FAILURES counts the failed attempts. `outrider fenced` confirms a fence
    /// manually.
    #[arg(long, value_name = "PROGRAM")]
    fence: Option<PathBuf>,
    /// Evict an unresponsive client after this many milliseconds at the latest [default: 600000].
    ///
    /// After the volume's recovery window, an unresponsive client is evicted only when another
    /// client needs its locks or its space, or at this limit. Until then it can return without any
    /// loss. With 0, it is always evicted at the end of the recovery window.
    #[arg(long, value_name = "MS", value_parser = duration::milliseconds)]
    courtesy_ms: Option<u32>,
    /// Serve the volume's metrics at http://ADDRESS:PORT/metrics. A port alone binds loopback.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_address)]
    metrics: Option<SocketAddr>,
    #[command(flatten)]
    logging: LogOptions,
    /// Run without a watchdog. A server that resumes after a pause may then send stale answers.
    #[arg(long)]
    no_watchdog: bool,
    /// Serve beside other hosts although the device has a layer that keeps state, such as a thin
    /// volume. Use that only if this host serves the device to all others.
    #[arg(long)]
    shared_layers: bool,
    /// Be the embedded server of a mount: exit at the end of standard input.
    #[arg(long, hide = true)]
    attached: bool,
    /// After a signal, stay while clients have no other server. Exit at the end of standard input.
    #[arg(long, hide = true, conflicts_with = "attached")]
    supervised: bool,
    /// Log to the system log.
    #[arg(long, hide = true)]
    log: bool,
    /// Block device (path, LABEL=... or UUID=...) or file.
    pub(crate) device: PathBuf,
}

pub(super) fn parse_slot(text: &str) -> Result<Slot, String> {
    let slot = text.parse().ok().and_then(Slot::new);
    slot.ok_or_else(|| format!("slots are numbered from 0 to {}", SLOTS - 1))
}

/// Parses the value of `--fenced`.
pub(crate) fn parse_manual_fence(text: &str) -> Result<ManualFence, String> {
    if text == "any" {
        return Ok(ManualFence::All);
    }
    let id = u128::from_str_radix(text, 16).ok().filter(|_| text.len() == 32);
    let id = id.ok_or("give the 32 hexadecimal digits of the id, or any")?;
    Ok(ManualFence::Incarnation(Incarnation(id.to_be_bytes())))
}

/// Runs the server, and returns the exit code.
pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    options.logging.apply();
    if options.log {
        to_system_log();
    }
    server::run(&Config {
        device: &options.device,
        slot: options.slot,
        address: options.address,
        listen: options.listen,
        fenced: options.fenced,
        fence: options.fence.as_deref(),
        courtesy_ms: options.courtesy_ms,
        metrics: options.metrics,
        watchdog: !options.no_watchdog,
        has_shared_layers: options.shared_layers,
        embedded: options.attached,
        supervised: options.supervised,
        system_log: options.log,
    })
}
