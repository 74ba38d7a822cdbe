//! Launching of a cluster's servers, as processes or as guests.
//!
//! A guest's QEMU process holds a lock on its slot until it exits. The next guest may therefore
//! claim the same host id: its predecessor has exited, and has no I/O in flight.

use super::process::{Process, StopMethod};
use super::volume::Volume;
use super::{AccelChoice, Options};
use crate::guest::{Accel, Guest, SHARED_BUFFERED, SHARED_DEVICE, SHARED_DIRECT, STOP, Setup};
use crate::tools::Failure;
use crate::trace;
use outrider_cluster::machine::Scratch;
use rustix::fs::{CWD, Mode, mkfifoat};
use rustix::io::{FdFlags, fcntl_setfd};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Timeout for a guest's first line of output. After it, the accelerator counts as broken.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts servers.
pub(crate) enum Launcher {
    Guests { image: PathBuf, setup: Box<Setup>, trace: Option<Trace> },
    Hosted,
}

/// The filter and decoder for the guests' trace.
pub(crate) struct Trace {
    filter: String,
    decoder: PathBuf,
}

/// A server's slot and addresses.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub(crate) slot: u8,
    /// The listen address. Connections to the slot's configured address must arrive here.
    pub(crate) at: SocketAddr,
    /// The socket of a guest's QEMU monitor.
    pub(crate) control: PathBuf,
}

impl Launcher {
    pub(crate) fn guests(
        image: PathBuf,
        volume: &Volume,
        options: &Options,
        scratch: &Scratch,
    ) -> Result<Launcher, Failure> {
        let mut setup = Setup::new(options.machine, "");
        setup.memory.clone_from(&options.memory);
        setup.accel = match options.accel {
            AccelChoice::Kvm => Accel::Kvm,
            AccelChoice::Tcg => Accel::Tcg,
            AccelChoice::Auto if has_kvm(&setup, &image, scratch) => Accel::Kvm,
            AccelChoice::Auto => Accel::Tcg,
        };
        setup.disk = ",share-rw=on";
        setup.blockdev = match (volume.path.is_file(), volume.is_direct()) {
            (false, _) => SHARED_DEVICE,
            (true, true) => SHARED_DIRECT,
            (true, false) => SHARED_BUFFERED,
        };
        let trace = match options.trace.clone() {
            Some(filter) => Some(Trace { filter, decoder: trace::build_decoder(true)? }),
            None => None,
        };
        Ok(Launcher::Guests { image, setup: Box::new(setup), trace })
    }

    /// Whether servers are guests.
    pub(crate) fn is_guests(&self) -> bool {
        matches!(self, Launcher::Guests { .. })
    }

    pub(crate) fn start(
        &self,
        outrider: &Path,
        volume: &Volume,
        endpoint: &Endpoint,
    ) -> Result<Process, Failure> {
        let Endpoint { slot, at, control } = endpoint;
        let name = format!("server {slot}");
        let Launcher::Guests { image, setup, trace } = self else {
            let mut command = Command::new(outrider);
            command.args(["server", "--slot", &slot.to_string()]);
            if *at != volume.voters[usize::from(*slot)] {
                command.args(["--listen", &at.to_string()]);
            }
            command.arg(&volume.path);
            return Process::start(&name, &command, StopMethod::Signal);
        };
        let mut setup = setup.clone();
        let port = at.port();
        setup.append = format!("slot={slot} ip=10.0.2.15/24 gw=10.0.2.2 listen={port}");
        setup.append.push_str(&host_options());
        setup.forward = format!(",hostfwd=tcp:{at}-:{port}");
        let mut decoder = None;
        if let Some(trace) = trace {
            let fifo = control.with_extension("trace");
            decoder = Some(Box::new(trace.start_decoder(&name, image, &fifo)?));
            setup.append.push_str(&format!(" trace={}", trace.filter));
            setup.stream_trace_to(&fifo);
        }
        let lock = volume.lock_slot(*slot)?;
        if lock.everywhere {
            setup.append.push_str(" alone");
        }
        for file in &lock.files {
            fcntl_setfd(file, FdFlags::empty())
                .map_err(|error| Failure(format!("cannot pass a lock to QEMU: {error}")))?;
        }
        let mut command = setup.command(image, &volume.path);
        command.args(["-qmp".into(), format!("unix:{},server=on,wait=off", control.display())]);
        let process = Process::start(&name, &command, StopMethod::Byte(STOP));
        // From here on only the guest's process holds the slot's lock.
        drop(lock);
        let mut process = process?;
        process.decoder = decoder;
        Ok(process)
    }
}

impl Trace {
    /// Starts a decoder that reads from a new FIFO until the guest closes it.
    fn start_decoder(&self, guest: &str, image: &Path, fifo: &Path) -> Result<Process, Failure> {
        // It exists if a guest has run in this slot before.
        let _ = fs::remove_file(fifo);
        mkfifoat(CWD, fifo, Mode::RUSR | Mode::WUSR)
            .map_err(|error| Failure(format!("{}: {error}", fifo.display())))?;
        let command = trace::decode(&self.decoder, image, fifo, true);
        Process::start(&format!("{guest} trace"), &command, StopMethod::Signal)
    }
}

/// Whether a guest boots with KVM. The presence of `/dev/kvm` does not prove that.
fn has_kvm(setup: &Setup, image: &Path, scratch: &Scratch) -> bool {
    if File::options().read(true).write(true).open("/dev/kvm").is_err() {
        return false;
    }
    // The image rejects this command line with a message.
    let setup = Setup { accel: Accel::Kvm, append: "kvm".into(), quiet: true, ..setup.clone() };
    let printed = scratch.disk().and_then(|disk| {
        let guest = Guest::start(&setup, image, &disk, scratch, PROBE_TIMEOUT)?;
        guest.wait()
    });
    let works = printed.is_ok_and(|ended| ended.lines.iter().any(|line| line.contains("'kvm'")));
    eprintln!("xtask: guests run under {}", if works { "KVM" } else { "TCG; KVM does not work" });
    works
}

/// The `host=` and `boot=` options for guests on this machine: the machine's ids with every bit
/// inverted, so that they differ from those of its processes. Without them, a killed guest would
/// have to be fenced manually.
fn host_options() -> String {
    let id = |path| {
        let digits = fs::read_to_string(path).ok()?.trim().replace('-', "");
        u128::from_str_radix(&digits, 16).ok().map(|id| format!("{:032x}", !id))
    };
    let (host, boot) = (id("/etc/machine-id"), id("/proc/sys/kernel/random/boot_id"));
    match (host, boot) {
        (Some(host), Some(boot)) => format!(" host={host} boot={boot}"),
        (Some(host), None) => format!(" host={host}"),
        (None, _) => String::new(),
    }
}
