//! The description of an export, and the calls with which commands pass it to a mount.

use super::path::{ImagePath, Walk, hash, name_of};
use super::settings::{NoSpace, Settings};
use crate::sync::locked;
use crate::sys::bundle;
use outrider_core::format::Ino;
use serde::{Deserialize, Serialize};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::sync::Mutex;

/// What is exported, and how. Its keys cross releases, in calls and in reloads.
#[derive(Debug, Serialize, Deserialize)]
pub struct Spec {
    /// The image.
    #[serde(flatten)]
    pub target: Mutex<Target>,
    /// The socket's absolute path, which names the export.
    pub socket: String,
    /// The socket.
    #[serde(with = "bundle::descriptor")]
    pub listener: UnixListener,
    /// The guest cannot write.
    #[serde(rename = "read_only")]
    pub is_read_only: bool,
    /// Others may use the file at the same time.
    #[serde(rename = "shared")]
    pub is_shared: bool,
    /// The further settings.
    pub settings: Mutex<Settings>,
}

impl Spec {
    /// The disk's serial number: the one that was given, or else the inode number.
    pub(super) fn serial(&self) -> String {
        let given = locked(&self.settings).serial.clone();
        given.unwrap_or_else(|| locked(&self.target).ino.0.to_string())
    }

    /// A number for the export among those of its host.
    pub(super) fn id(&self) -> u64 {
        hash(self.socket.as_bytes())
    }

    /// A number for the exports between which a guest can migrate. Many guests can read one path,
    /// and only their serial numbers tell them apart.
    pub(super) fn path_id(&self) -> Option<u64> {
        let serial = locked(&self.settings).serial.clone();
        let qualifier = if self.is_read_only { serial.unwrap_or_default() } else { String::new() };
        Some(locked(&self.target).path.as_ref()?.id(&qualifier))
    }
}

/// An export's path, and the file that it has got for it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Target {
    /// The file.
    #[serde(with = "InoNumber")]
    pub ino: Ino,
    /// An `O_PATH` descriptor, which keeps the mount busy: of the export's first file, or else of
    /// the mount point. Closing it sends no request.
    #[serde(with = "bundle::descriptor")]
    pub file: OwnedFd,
    /// The path, if it is known.
    pub path: Option<ImagePath>,
    /// The file is not the export's first.
    #[serde(default)]
    pub is_successor: bool,
}

impl Target {
    /// Begins to resolve the path. Without one, the file only needs to have any name.
    pub(super) fn walk(&self) -> Walk {
        match &self.path {
            Some(path) => path.walk(self.ino),
            None => Walk::new((self.ino, "/".as_ref()), "".as_ref(), true, self.ino),
        }
    }

    /// The file's name, as far as it is known.
    pub(super) fn name(&self) -> String {
        match &self.path {
            Some(path) if self.is_successor => path.text(),
            _ => name_of(self.file.as_fd()).unwrap_or_default().to_string_lossy().into_owned(),
        }
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Ino")]
struct InoNumber(u64);

/// A command's call to a mount, which may be of another release.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged, expecting = "the mount does not know this request; run outrider reload")]
pub enum Call {
    /// Reports all exports.
    List {
        /// Always true.
        list: bool,
    },
    /// Removes an export.
    Remove {
        /// Its socket.
        #[serde(rename = "remove")]
        socket: String,
        /// A virtual machine may be connected.
        force: bool,
    },
    /// Adds an export.
    Add(Spec),
    /// Changes an export, which may be in use.
    Change {
        /// Its socket.
        #[serde(rename = "change")]
        socket: String,
        /// A path of its file.
        new_path: Option<ImagePath>,
        /// The value of `--no-space`.
        no_space: Option<NoSpace>,
    },
    /// Asks whether the mount finds a file at a path.
    Resolve {
        /// The path.
        resolve: ImagePath,
        /// The file's inode number.
        expected: u64,
    },
}
