//! The node that may write a ReadWriteOnce claim: its *writer*.
//!
//! Kubernetes leaves it to the driver to keep such a claim on one node. In a rolling update, a
//! database would otherwise run on two, where its own guards do not reach. A lock alone cannot
//! prevent that, since it ends whenever the process that holds it restarts. So the writer is stored
//! on the claim's directory, with the client id of its mount.
//!
//! An evicted mount rejoins, and its pods are still there. The writer therefore also locks a file
//! that belongs to the claim's project. Once that lock is lost, the mount refuses all changes in
//! the project.
//!
//! # Invariants
//!
//! * Only a claim that has the attribute is restricted. It gets that before it exists, or never.
//! * The attribute changes under [`Lock::Claims`], and is durable before a target exists.
//! * Another node replaces a [`Writer`] only if that has released the claim, or its client is gone.
//! * The attribute keeps its length, so it can be changed on a full volume.

use super::dir::Dir;
use super::id::{CLAIMS, DATA, Name, TOP};
use super::mounted::{Lock, Mounted};
use crate::error::{Context, Result};
use crate::mutant::mutant;
use crate::process::{outrider, report};
use crate::reports::ClusterStatus;
use outrider_api::xattr;
use outrider_hosted::mount::STATFS_XATTR;
use outrider_hosted::sys::log;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use std::os::fd::OwnedFd;
use tonic::Status;

const ATTRIBUTE: &str = "trusted.csi.writer";
const LOCK_FILE: &str = "writer.lock";
/// The length of the attribute's JSON, which has room for the longest name of a node.
const STORED_BYTES: usize = 384;

/// A mount, from its start or its last rejoin until its eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Client {
    /// A volume that is rebuilt from an archive has another, and uses the same ids again.
    fsid: u64,
    id: u64,
}

impl Client {
    /// The current client of this node's mount.
    pub(crate) fn of(volume: &Mounted) -> Result<Client> {
        let text = xattr::value(volume.root().path(), STATFS_XATTR).cannot("examine the mount")?;
        let text = String::from_utf8_lossy(&text);
        let field = |name, radix| {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            u64::from_str_radix(value, radix).ok()
        };
        match (field("fsid ", 16), field("client ", 10)) {
            (Some(fsid), Some(id @ 1..)) => Ok(Client { fsid, id }),
            _ => Err(Status::unavailable("the mount of this node has not joined the volume")),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Writer {
    pub(crate) node: String,
    pub(crate) client: Client,
}

#[derive(Debug, Serialize, Deserialize)]
struct Stored {
    writer: Option<Writer>,
    padding: String,
}

/// Restricts a claim that is being created.
pub(super) fn restrict(claim: &Dir) -> Result<()> {
    claim.lock_file(LOCK_FILE)?;
    store(claim, None)
}

/// A claim that one node writes at a time.
pub(crate) struct Restricted<'a> {
    volume: &'a Mounted,
    name: &'a Name,
    claim: Dir,
}

impl<'a> Restricted<'a> {
    /// `None` if the claim does not exist, or is not restricted.
    pub(crate) fn find(volume: &'a Mounted, name: &'a Name) -> Result<Option<Restricted<'a>>> {
        let path = [TOP, CLAIMS, name.as_str()].join("/");
        let Some(claim) = volume.root().find(path)? else { return Ok(None) };
        let stored = claim.attribute::<Stored>(ATTRIBUTE)?;
        Ok(stored.map(|_| Restricted { volume, name, claim }))
    }

    pub(crate) fn writer(&self) -> Result<Option<Writer>> {
        Ok(self.claim.attribute::<Stored>(ATTRIBUTE)?.and_then(|stored| stored.writer))
    }

    /// Makes this node the writer. Fails with FAILED_PRECONDITION while another is.
    pub(crate) fn acquire(&self, own: &Writer) -> Result<()> {
        let _lock = self.volume.lock(Lock::Claims)?;
        if let Some(other) = self.writer()?.filter(|writer| writer.node != own.node) {
            self.check_gone(&other, own)?;
            let name = self.name.as_str();
            log::notice(&format!("taking claim {name} over from the evicted node {}", other.node));
        }

        // A copy of a claim, as from a backup, has got another project.
        let calls = self.volume.calls()?;
        let data = self.claim.find(DATA)?.ok_or(Errno::NOENT).cannot("open the claim's files")?;
        let file = self.claim.lock_file(LOCK_FILE)?;
        let join_project = || {
            let project = calls.stat(calls.ino_of(&data)?)?.project;
            calls.set_project(calls.ino_of(&file)?, project)
        };
        join_project().cannot(format!("give {LOCK_FILE} to the project of {:?}", data.path()))?;
        rustix::fs::fsync(&file).cannot(format!("sync {LOCK_FILE}"))?;
        store(&self.claim, Some(own))
    }

    /// Replaces the writer, if it is still on this node. `None` releases the claim.
    pub(crate) fn replace_own(&self, node: &str, new: Option<&Writer>) -> Result<()> {
        let is_own = || Ok::<_, Status>(self.writer()?.is_some_and(|writer| writer.node == node));
        if !is_own()? {
            return Ok(());
        }
        let _lock = self.volume.lock(Lock::Claims)?;
        if is_own()? { store(&self.claim, new) } else { Ok(()) }
    }

    /// Takes the lock whose loss stops this node's changes of the claim. Fails unless this client
    /// has it.
    pub(crate) fn lock(&self, client: Client) -> Result<OwnedFd> {
        let file = self.claim.lock_file(LOCK_FILE)?;
        flock(&file, FlockOperation::LockShared).cannot(format!("lock {LOCK_FILE}"))?;
        if Client::of(self.volume)? != client {
            return Err(Status::unavailable("the mount of this node has just been evicted"));
        }
        Ok(file)
    }

    fn check_gone(&self, other: &Writer, own: &Writer) -> Result<()> {
        mutant!(SecondWriterAdmitted => return Ok(()));
        if other.client.fsid != own.client.fsid {
            return Ok(());
        }

        // The leader evicts a silent client only when another wants one of its locks.
        self.claim.try_lock(LOCK_FILE)?;
        let status: ClusterStatus = report(outrider(&["status"])?.arg(self.volume.root().path()))?;
        let mut mounts = status.leader.mounts.iter();
        if !mounts.any(|mount| mount.client == other.client.id && mount.standing != "evicted") {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "node {} writes this ReadWriteOnce claim; stop its pods there, or use a ReadWriteMany \
             claim. A Deployment needs the strategy Recreate",
            other.node
        )))
    }
}

fn store(claim: &Dir, writer: Option<&Writer>) -> Result<()> {
    let mut stored = Stored { writer: writer.cloned(), padding: String::new() };
    let len = serde_json::to_vec(&stored).cannot("encode the writer")?.len();
    stored.padding = " ".repeat(STORED_BYTES.saturating_sub(len));
    claim.set_attribute(ATTRIBUTE, &stored)?;
    claim.sync()
}
