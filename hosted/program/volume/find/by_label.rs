//! Resolution of `LABEL=...` and `UUID=...` to a device, as in fstab.
//!
//! # Invariants
//!
//! * The devices themselves are read, so the result does not depend on udev.
//! * An ambiguous tag is an error.
//! * All devices are probed in parallel, under one timeout.

use crate::failure::Failure;
use crate::volume::device::{self, DeviceReader};
use outrider_core::format::super_block::Super;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};
use uuid::Uuid;

/// Timeout for probing all devices.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// A volume's label or UUID.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Tag {
    Label(String),
    /// Lowercase hexadecimal digits, without dashes.
    Uuid(String),
}

/// The result of probing a device.
enum Probe {
    Volume(Box<Super>),
    Other,
    Failed,
}

/// Resolves a tag to its device. Any other path is returned unchanged.
pub(crate) fn resolve(named: &Path) -> Result<PathBuf, Failure> {
    match Tag::parse(named) {
        // An existing file of that name takes precedence.
        Some(tag) if !named.exists() => tag.find(&devices(Path::new("/sys"))),
        Some(_) | None => Ok(named.to_owned()),
    }
}

/// The block devices with a volume that has the UUID or the label of this one.
pub(crate) fn twins(volume: &Super) -> Vec<PathBuf> {
    let tags =
        [Tag::Uuid(hex::encode(volume.fields().uuid)), Tag::Label(volume.label().to_owned())];
    let devices = devices(Path::new("/sys"));
    let (found, _) = search(&devices, |other| tags.iter().any(|tag| tag.matches(other)));
    found.into_iter().map(|(device, _)| device.clone()).collect()
}

impl Tag {
    fn parse(named: &Path) -> Option<Tag> {
        let (kind, value) = named.to_str()?.split_once('=')?;
        match kind {
            "LABEL" => Some(Tag::Label(value.to_owned())),
            "UUID" => Some(Tag::Uuid(value.replace('-', "").to_lowercase())),
            _ => None,
        }
    }

    fn matches(&self, volume: &Super) -> bool {
        match self {
            Tag::Label(label) => !label.is_empty() && volume.label() == label,
            Tag::Uuid(uuid) => hex::encode(volume.fields().uuid) == *uuid,
        }
    }

    fn find(&self, devices: &[PathBuf]) -> Result<PathBuf, Failure> {
        let (found, unreadable) = search(devices, |volume| self.matches(volume));
        let unread = match unreadable {
            0 => String::new(),
            _ => format!(" ({unreadable} devices are unreadable; are you root?)"),
        };
        match &found[..] {
            [(device, _)] => Ok((*device).clone()),
            [] => Err(Failure::new(format!(
                "no device on this host holds a volume with {self}{unread}; specify the device path"
            ))),
            several => {
                let list =
                    several.iter().map(|(at, uuid)| format!("{} (UUID {uuid})", at.display()));
                let list = list.collect::<Vec<_>>().join(" and ");
                Err(Failure::new(format!("{self} is on {list}; specify the device path")))
            }
        }
    }
}

impl std::fmt::Display for Tag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Tag::Label(label) => write!(f, "label {label:?}"),
            Tag::Uuid(uuid) => write!(f, "UUID {uuid}"),
        }
    }
}

/// The devices whose volumes match, each with its UUID, and the number of unreadable devices.
fn search(devices: &[PathBuf], matches: impl Fn(&Super) -> bool) -> (Vec<(&PathBuf, Uuid)>, usize) {
    let (sender, probes) = channel();
    for (at, device) in devices.iter().enumerate() {
        let (sender, device) = (sender.clone(), device.clone());
        // The receiver may have timed out.
        thread::spawn(move || drop(sender.send((at, probe(&device)))));
    }
    drop(sender);
    let until = Instant::now() + PROBE_TIMEOUT;
    let (mut found, mut unreadable) = (Vec::new(), devices.len());
    loop {
        match probes.recv_timeout(until.saturating_duration_since(Instant::now())) {
            Ok((at, Probe::Volume(volume))) => {
                unreadable -= 1;
                if matches(&volume) {
                    found.push((&devices[at], device::uuid(&volume)));
                }
            }
            Ok((_, Probe::Other)) => unreadable -= 1,
            Ok((_, Probe::Failed)) => {}
            Err(RecvTimeoutError::Disconnected | RecvTimeoutError::Timeout) => break,
        }
    }
    found.sort();
    (found, unreadable)
}

fn probe(device: &Path) -> Probe {
    match DeviceReader::open(device).and_then(|reader| reader.find()) {
        Ok(Ok(found)) if found.is_claimed() => Probe::Volume(Box::new(found.volume)),
        Ok(_) => Probe::Other,
        Err(_) => Probe::Failed,
    }
}

/// The block devices that can hold a volume: those that are not empty and have no stacked device.
fn devices(sys: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(sys.join("class/block")).into_iter().flatten().flatten();
    all.filter_map(|entry| {
        let (at, name) = (entry.path(), entry.file_name().into_string().ok()?);
        // Opening a floppy or optical drive moves its media.
        let moves = ["fd", "sr"].iter().any(|kind| {
            name.strip_prefix(kind)
                .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
        });
        let size = fs::read_to_string(at.join("size")).ok()?;
        let is_part =
            fs::read_dir(at.join("holders")).is_ok_and(|mut holders| holders.next().is_some());
        if moves || is_part || size.trim() == "0" {
            return None;
        }
        match fs::read_to_string(at.join("dm/name")) {
            Ok(name) => Some(Path::new("/dev/mapper").join(name.trim_end())),
            // sysfs writes `!` for a slash in a device name.
            Err(_) => Some(Path::new("/dev").join(name.replace('!', "/"))),
        }
    })
    .collect()
}
