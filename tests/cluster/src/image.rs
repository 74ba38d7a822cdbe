//! The server image as a node of a cluster.
//!
//! A guest's QEMU process holds a lock on its slot until it exits. The next guest may therefore
//! claim the same host id: its predecessor has exited, and has no I/O in flight.

use crate::guest::{SHARED_BUFFERED, SHARED_DEVICE, SHARED_DIRECT, Setup};
use crate::process::{Log, Process};
use crate::slot_lock::SlotLock;
use crate::volume::Volume;
use crate::{Failure, Node};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use rustix::io::{FdFlags, fcntl_setfd};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The image, and the machine on which it serves a volume.
#[derive(Clone)]
pub struct Image {
    path: PathBuf,
    setup: Setup,
    trace: Option<Trace>,
    super_block: Value,
}

/// The guests' trace.
#[derive(Clone)]
pub struct Trace {
    /// The events to show.
    pub filter: String,
    /// The program that decodes them.
    pub decoder: PathBuf,
}

impl Image {
    /// The image at `path`, for a volume that has been created.
    pub fn new(
        path: PathBuf,
        setup: Setup,
        trace: Option<Trace>,
        volume: &Volume,
    ) -> Result<Image, Failure> {
        Ok(Image { path, setup, trace, super_block: volume.print("super")? })
    }

    /// Boots the guest of a server. Returns its process, and that of its trace's decoder.
    pub(crate) fn boot(
        &self,
        node: &Node,
        slot: u8,
    ) -> Result<(Process, Option<Process>), Failure> {
        let configured = || self.super_block["voters"][slot.to_string()].as_str()?.parse().ok();
        let at = node.listen.or_else(configured);
        let at = at.ok_or_else(|| Failure(format!("slot {slot} has no numeric address")))?;
        let (mut setup, port) = (self.setup.clone(), at.port());
        setup.disk = ",share-rw=on";
        setup.blockdev = match (node.device.is_file(), is_direct(&node.device)) {
            (false, _) => SHARED_DEVICE,
            (true, true) => SHARED_DIRECT,
            (true, false) => SHARED_BUFFERED,
        };
        setup.append = format!("slot={slot} ip=10.0.2.15/24 gw=10.0.2.2 listen={port}");
        setup.append.push_str(&host_options());
        setup.forward = format!(",hostfwd=tcp:{at}-:{port}");
        let mut decoder = None;
        if let Some(trace) = &self.trace {
            let fifo = node.at.join("trace");
            decoder = Some(trace.start_decoder(&node.name, &self.path, &fifo)?);
            setup.append.push_str(&format!(" trace={}", trace.filter));
            setup.stream_trace_to(&fifo);
        }
        let fsid = self.super_block["fsid"].as_str();
        let fsid = fsid.ok_or_else(|| Failure::new("outrider print shows no fsid"))?;
        // After this function, only the guest's process holds it.
        let lock = SlotLock::take(&node.device, fsid, slot)?;
        if lock.everywhere {
            setup.append.push_str(" alone");
        }
        for file in &lock.files {
            fcntl_setfd(file, FdFlags::empty())
                .map_err(|error| Failure(format!("cannot pass a lock to QEMU: {error}")))?;
        }
        let mut command = setup.command(&self.path, &node.device);
        command.arg("-qmp").arg(format!("unix:{},server=on,wait=off", node.monitor().display()));
        Ok((node.spawn(&command)?, decoder))
    }
}

impl Trace {
    /// Starts a decoder that reads from a new FIFO until the guest closes it.
    fn start_decoder(&self, guest: &str, image: &Path, fifo: &Path) -> Result<Process, Failure> {
        // It exists if a guest has run in this slot before.
        let _ = fs::remove_file(fifo);
        mkfifoat(CWD, fifo, Mode::RUSR | Mode::WUSR).map_err(|error| Failure::at(fifo, error))?;
        let mut command = Command::new(&self.decoder);
        command.arg("--image").arg(image).arg("--stream").arg(fifo);
        Process::supervise(&format!("{guest} trace"), &command, &Log::Printed)
    }
}

/// Whether the volume supports direct I/O. If so, every user on this machine uses it.
fn is_direct(device: &Path) -> bool {
    open(device, OFlags::RDWR | OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty()).is_ok()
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
