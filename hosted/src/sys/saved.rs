//! The bundles that a mount's process leaves to its successor, which may be of another release.
//!
//! | bundle | receiver |
//! |---|---|
//! | [`Trial`], then [`Check`] | the new program, as a child that only checks the state |
//! | [`Reload`] | the new program after execve(2), and the previous one if that fails |
//! | [`Restart`] | the watchdog, and the process that it starts; both run the sender's program |
//!
//! # Invariants
//!
//! * A field's name is its key, and never changes.
//! * A missing key is an error, unless the release before omits it. A plain `Option` may be
//!   missing; one with `Option::deserialize` may only be null.
//! * Unknown keys are ignored. So a key can be added without a new [`VERSION`] if ignoring it is
//!   harmless, and needs a default that means what that release did.
//! * A release reads the [`VERSION`] of the one before. It writes a higher one, so that no mount is
//!   reloaded into an earlier release.

use super::bundle::{Bundle, Fd, Slot};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;

/// The version of the format.
pub const VERSION: u64 = 2;
/// The version that the release before writes.
const PREVIOUS_VERSION: u64 = 1;

/// Why a process runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Purpose {
    /// It is the mount's first process, and has no bundle.
    Mount,
    /// It checks that it could take over.
    Trial,
    /// It continues the client of the previous program.
    Reload,
    /// It replaces a process that has died.
    Restart,
}

/// The part that all bundles share.
#[derive(Debug, Serialize, Deserialize)]
pub struct Header {
    /// The sender's [`VERSION`].
    pub version: u64,
    /// Why the receiver runs.
    pub purpose: Purpose,
    /// The name of the process.
    #[serde(deserialize_with = "Option::deserialize")]
    pub name: Option<String>,
    /// The volume's fsid.
    pub volume: u64,
    /// The number of crashes in quick succession, if the mount has been restarted.
    #[serde(deserialize_with = "Option::deserialize")]
    pub crashes: Option<u32>,
    /// The time of the last restart, on the boot clock.
    #[serde(deserialize_with = "Option::deserialize")]
    pub restarted_at: Option<u64>,
    /// The command line of a successor.
    #[serde(with = "os_strings")]
    pub arguments: Vec<OsString>,
    /// The path at which the program is installed.
    #[serde(with = "os_string")]
    pub program: PathBuf,
    /// Its directory, if the process has entered another mount namespace.
    pub program_directory: Option<Fd>,
}

impl Header {
    /// The header of a bundle. Fails for another version, whichever keys that has.
    pub fn parse(bundle: &Bundle) -> io::Result<Header> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u64,
        }
        match bundle.parse::<Versioned>()?.version {
            PREVIOUS_VERSION | VERSION => bundle.parse(),
            version => Err(io::Error::other(format!(
                "its state has format {version}, which this version cannot read"
            ))),
        }
    }
}

/// What a trial needs to build its node.
#[derive(Debug, Serialize, Deserialize)]
pub struct Trial {
    /// The shared part.
    #[serde(flatten)]
    pub header: Header,
    /// The client's nonce.
    pub nonce: [u8; 16],
    /// The epoch of the kernel's handles.
    pub epoch: u16,
}

/// The state of a paused mount.
#[derive(Debug, Serialize, Deserialize)]
pub struct Check {
    /// The client's identity.
    #[serde(flatten)]
    pub client: Trial,
    /// The start of the pause, on the boot clock.
    pub paused_at: u64,
    /// A file with the records of the client, and of what the kernel holds.
    pub state: Fd,
}

/// Everything that crosses execve(2).
#[derive(Debug, Serialize, Deserialize)]
pub struct Reload {
    /// What the trial has accepted.
    #[serde(flatten)]
    pub checked: Check,
    /// The pid of the trial, which the successor ends.
    #[serde(deserialize_with = "Option::deserialize")]
    pub trial: Option<u32>,
    /// The pid of the watchdog, which the successor replaces.
    #[serde(deserialize_with = "Option::deserialize")]
    pub watchdog: Option<u32>,
    /// The number of the request to reload, which the successor answers.
    pub request: u64,
    /// The total time for which the machine has been paused.
    #[serde(deserialize_with = "Option::deserialize")]
    pub paused_ns: Option<u64>,
    /// The next syncfs(2) must report lost changes.
    pub sync_fails: bool,
    /// The connection to the kernel.
    #[serde(flatten)]
    pub fuse: Fuse,
    /// The share in the device.
    #[serde(flatten)]
    pub held: Held,
    /// The embedded server.
    #[serde(flatten)]
    pub server: Server,
    /// The exported disks.
    #[serde(flatten)]
    pub disks: Disks,
    /// The file from which `outrider umount` reads the result.
    pub exit_report: Fd,
    /// The file with the answers to requests to reload.
    pub reload_channel: Fd,
    /// The sender's program.
    #[serde(flatten)]
    pub previous: Previous,
}

impl Reload {
    /// The contents of a bundle. Fails if it has only some keys of an optional part.
    pub fn parse(bundle: &Bundle) -> io::Result<Reload> {
        let reload: Reload = bundle.parse()?;
        let Server { server, server_input, server_output } = &reload.server;
        if [server_input, server_output].iter().any(|pipe| pipe.is_some() != server.is_some()) {
            return Err(io::Error::other("the state of its server is incomplete"));
        }
        if reload.disks.disk_count.is_some() != reload.disks.disks.is_some() {
            return Err(io::Error::other("the state of its exports is incomplete"));
        }
        Ok(reload)
    }
}

/// The part of a [`Reload`] that leads back to the previous program, even if the rest is invalid.
#[derive(Debug, Serialize, Deserialize)]
pub struct Fallback {
    /// As in the [`Header`].
    #[serde(with = "os_strings")]
    pub arguments: Vec<OsString>,
    /// The sender's program.
    #[serde(flatten)]
    pub previous: Previous,
}

/// The program that has started a reload.
#[derive(Debug, Serialize, Deserialize)]
pub struct Previous {
    /// Its file.
    pub previous: Fd,
}

/// What a process needs to take over after a crash.
#[derive(Debug, Serialize, Deserialize)]
pub struct Restart {
    /// The shared part.
    #[serde(flatten)]
    pub header: Header,
    /// The connection to the kernel.
    #[serde(flatten)]
    pub fuse: Fuse,
    /// The file in which the mount keeps its crash state.
    pub crash_state: Fd,
    /// The slot in which it keeps its exports.
    pub exports: Slot,
}

/// A FUSE connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct Fuse {
    /// The descriptor that keeps the connection.
    pub fuse: Fd,
    /// The clone of it that has the requests in flight, if the kernel cannot resend them.
    pub fuse_channel: Option<Fd>,
    /// The negotiated flags.
    pub fuse_flags: u64,
    /// The kernel writes back copies of pages.
    pub writes_back_copies: bool,
    /// The kernel has passed on a syncfs(2).
    pub receives_syncfs: bool,
    /// An fcntl(2) lock has been requested, so each close(2) must reach the mount.
    pub flushes_on_close: bool,
    /// Where it is mounted.
    #[serde(flatten)]
    pub point: MountPoint,
    /// The page that stands in for SYNCFS.
    #[serde(flatten)]
    pub page: SyncPage,
}

/// A mount's sync page. Without one, both keys may be missing.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SyncPage {
    /// The connection of its file.
    pub sync_page: Option<Fd>,
    /// The socket to the process that dirties it, if it is in use.
    pub sync_page_writer: Option<Fd>,
}

/// An entry of the mount table.
#[derive(Debug, Serialize, Deserialize)]
pub struct MountPoint {
    /// Its canonical path.
    #[serde(with = "os_string")]
    pub mount_point: PathBuf,
    /// `major:minor` of the file system.
    #[serde(with = "os_string")]
    pub device_number: OsString,
    /// Its id, if that is known.
    pub mount_table_id: Option<u32>,
    /// It was mounted by fusermount3.
    pub by_helper: bool,
    /// Its type is `fuseblk`.
    pub is_fuseblk: bool,
    /// The connection's `abort` file, if that could be opened.
    pub abort: Option<Fd>,
}

/// The descriptors that keep other programs from reformatting the device.
#[derive(Debug, Serialize, Deserialize)]
pub struct Held {
    /// The device, with its lock.
    pub device: Fd,
    /// The socket that shares the exclusive open of a block device.
    pub claim: Option<Fd>,
}

/// An embedded server. If none runs, all keys may be missing.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Server {
    /// Its pid.
    pub server: Option<i32>,
    /// The pipe to its standard input.
    pub server_input: Option<Fd>,
    /// The pipe from its standard output.
    pub server_output: Option<Fd>,
}

/// The exported disks. Without any, both keys may be missing.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Disks {
    /// Their number.
    pub disk_count: Option<usize>,
    /// A socket with one bundle for each, which `mount/exports/reload.rs` declares.
    pub disks: Option<Fd>,
}

/// Strings that need not be UTF-8, as lists of bytes.
mod os_strings {
    use serde::{Deserialize, Deserializer, Serializer};
    use std::ffi::OsString;
    use std::os::unix::ffi::OsStringExt;

    pub(super) fn serialize<S: Serializer>(all: &[OsString], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(all.iter().map(|string| string.as_encoded_bytes()))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Vec<OsString>, D::Error> {
        Ok(Vec::deserialize(from)?.into_iter().map(OsString::from_vec).collect())
    }
}

/// One such string, as a list of one.
mod os_string {
    use serde::{Deserialize, Deserializer, Serializer};
    use std::ffi::{OsStr, OsString};
    use std::os::unix::ffi::OsStringExt;

    pub(super) fn serialize<S: Serializer>(
        string: &impl AsRef<OsStr>,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq([string.as_ref().as_encoded_bytes()])
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: From<OsString>>(
        from: D,
    ) -> Result<T, D::Error> {
        <[Vec<u8>; 1]>::deserialize(from).map(|[bytes]| OsString::from_vec(bytes).into())
    }
}

#[cfg(test)]
mod tests;
