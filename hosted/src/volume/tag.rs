//! Devices that are named by their volume: `LABEL=...` and `UUID=...`, as in fstab.
//!
//! # Invariants
//!
//! * It is the same on all hosts, whether udev knows of the volume or not: the devices themselves
//!   are read.
//! * Of two volumes that the name fits, none is chosen.
//! * A device that doesn't answer is waited for once, and not for ever.
//!
//! What this module deliberately doesn't know: what the device is wanted for.

use super::device::{self, Image};
use crate::failure::Failure;
use outrider_core::format::super_block::Super;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// How long all devices together may take.
const PATIENCE: Duration = Duration::from_secs(10);

/// What a volume can be named by.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Tag {
    Label(String),
    /// As digits only, in lower case.
    Uuid(String),
}

/// What became of looking at a device.
enum Look {
    Volume(Box<Super>),
    Other,
    Failed,
}

/// The device that is meant: the path itself, or what holds the volume of this label or UUID.
pub(crate) fn resolve(named: &Path) -> Result<PathBuf, Failure> {
    match Tag::parse(named) {
        // A file may be called so.
        Some(tag) if !named.exists() => tag.find(&devices(Path::new("/sys"))),
        Some(_) | None => Ok(named.to_owned()),
    }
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

    fn fits(&self, volume: &Super) -> bool {
        match self {
            Tag::Label(label) => !label.is_empty() && volume.label() == label,
            Tag::Uuid(uuid) => hex::encode(volume.fields().uuid) == *uuid,
        }
    }

    fn find(&self, devices: &[PathBuf]) -> Result<PathBuf, Failure> {
        let (told, looks) = channel();
        for (at, device) in devices.iter().enumerate() {
            let (told, device) = (told.clone(), device.clone());
            // Who hears it no more has found the volume, or given up.
            thread::spawn(move || drop(told.send((at, look(&device)))));
        }
        drop(told);
        let until = Instant::now() + PATIENCE;
        let (mut found, mut silent) = (Vec::new(), devices.len());
        loop {
            match looks.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok((at, Look::Volume(volume))) => {
                    silent -= 1;
                    if self.fits(&volume) {
                        found.push((&devices[at], device::uuid(&volume)));
                    }
                }
                Ok((_, Look::Other)) => silent -= 1,
                Ok((_, Look::Failed)) => {}
                Err(RecvTimeoutError::Disconnected | RecvTimeoutError::Timeout) => break,
            }
        }
        found.sort();
        let unread = match silent {
            0 => String::new(),
            _ => format!(" ({silent} can't be read; are you root?)"),
        };
        match &found[..] {
            [(device, _)] => Ok((*device).clone()),
            [] => Err(Failure::new(format!(
                "no device of this host holds a volume with {self}{unread}; name the device itself"
            ))),
            several => {
                let list =
                    several.iter().map(|(at, uuid)| format!("{} (UUID {uuid})", at.display()));
                let list = list.collect::<Vec<_>>().join(" and ");
                Err(Failure::new(format!("{self} is on {list}; name the device that you mean")))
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

fn look(device: &Path) -> Look {
    match Image::open(device).and_then(|image| image.verify()) {
        Ok(Ok(volume)) => Look::Volume(Box::new(volume)),
        Ok(Err(_)) => Look::Other,
        Err(_) => Look::Failed,
    }
}

/// The block devices that can hold a volume of their own: with a size, and not a part of another.
fn devices(sys: &Path) -> Vec<PathBuf> {
    let all = fs::read_dir(sys.join("class/block")).into_iter().flatten().flatten();
    all.filter_map(|entry| {
        let (at, name) = (entry.path(), entry.file_name().into_string().ok()?);
        // To open a drive for removable disks moves them.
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
            // What is a slash below /dev is none there.
            Err(_) => Some(Path::new("/dev").join(name.replace('!', "/"))),
        }
    })
    .collect()
}
