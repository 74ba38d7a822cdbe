//! The proof that a volume is offline, for commands that rewrite its fixed blocks.
//!
//! # Invariants
//!
//! * While an [`Offline`] exists, no process on this host uses the device or runs a server of the
//!   volume, except in a slot whose server was seen to serve [other storage](super::original).
//! * A server or client counts as gone only if it left cleanly, if it ran on this host, or if the
//!   operator confirms that it is fenced. Silence alone proves nothing.
//! * A node of another boot ran on this host only if the host id includes a hardware id. Otherwise
//!   it may be running on a clone.
//! * What a corrupt or unreadable block or a clone hides counts as running, unless the volume is a
//!   local file: the locks on that exclude every process that can use it.
//! * A server that is seen to write is running, whatever else says that it is gone.
//! * Nothing is written.

use super::acquire::open_exclusive;
use super::holders::has_mount;
use super::in_use::{QuorumBlocks, unreadable};
use super::original::serves_other_storage;
use crate::failure::Failure;
use crate::volume::device::{DeviceReader, corruption_name, system_error};
use outrider_core::format::layout::QUORUM_BLKNO;
use outrider_core::format::quorum::{SLOTS, Slot, SlotRecord, parse};
use outrider_core::format::records::ClientRecord;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::Machine;
use outrider_core::quorum::ManualFence;
use outrider_core::tune::{Obstacle, stopped_record};
use outrider_direct::Survey;
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::host::{
    FileLock, SlotLock, has_hardware_id, lock_in_file, machine, show_id,
};
use outrider_hosted::sys::mountinfo::mounts;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Ends the description of a node that has this host's id, but another boot id.
const CLONE: &str = " (it ran here before a reboot, or runs on a clone of this host)";

/// The locks that keep this host's servers and mounts out, and prove that earlier ones have exited.
pub(crate) struct Offline {
    _device: File,
    _slots: Vec<SlotLock>,
    files: Vec<FileLock>,
    here: Machine,
    path: PathBuf,
}

/// The reason why a volume is not proven to be unused.
#[derive(Debug)]
pub(crate) enum Unproven {
    /// A node may still run. The message asks for a confirmation with `--fenced`.
    Unfenced(String),
    /// No confirmation would help.
    Failed(Failure),
}

impl From<Failure> for Unproven {
    fn from(failure: Failure) -> Unproven {
        Unproven::Failed(failure)
    }
}

impl From<Unproven> for Failure {
    fn from(unproven: Unproven) -> Failure {
        match unproven {
            Unproven::Unfenced(what) => Failure::new(what),
            Unproven::Failed(failure) => failure,
        }
    }
}

/// A slot whose last server is gone.
#[derive(Clone, Copy, Default)]
pub(crate) struct StoppedSlot {
    /// Its record, unless the block is blank or corrupt.
    pub(crate) last: Option<SlotRecord>,
    /// The record that marks it as stopped, if its server did not write one.
    pub(crate) new: Option<SlotRecord>,
    /// Whether the block is corrupt.
    pub(crate) is_corrupt: bool,
}

impl Offline {
    /// Takes the locks.
    pub(crate) fn take(path: &Path, volume: &Super) -> Result<Offline, Failure> {
        let device = open_exclusive(path, false)?;
        let failed = |error| system_error(path, "change", &error);
        let here = machine(volume).map_err(failed)?;
        let (mut slots, mut files) = (Vec::new(), Vec::new());
        for slot in Slot::ALL {
            let in_use = || {
                let name = path.display();
                Failure::new(format!("slot {slot} of {name} is in use on this host; stop it first"))
            };
            // Two commands on two paths to one copy must compete for at least one lock.
            let needs_lock = slots.is_empty() && slot.index() == SLOTS - 1;
            match SlotLock::take(path, volume, slot).map_err(failed)? {
                Some(lock) => slots.push(lock),
                None if !needs_lock && serves_other_storage(path, volume, slot, here) => {}
                None => return Err(in_use()),
            }
            match lock_in_file(path, slot).map_err(failed)? {
                FileLock::InUse => return Err(in_use()),
                lock @ (FileLock::Held(_) | FileLock::Unproven) => files.push(lock),
            }
        }
        Ok(Offline { _device: device, _slots: slots, files, here, path: path.to_owned() })
    }

    /// Whether the locks exclude every process that can access the volume.
    fn excludes_all(&self) -> bool {
        self.files.iter().all(|lock| matches!(lock, FileLock::Held(_)))
    }

    /// Proves that every server is gone. `fenced` has the operator's confirmations.
    pub(crate) fn check_servers(
        &self,
        reader: &DeviceReader,
        volume: &Super,
        fenced: &[ManualFence],
    ) -> Result<[StoppedSlot; SLOTS], Unproven> {
        let watched = QuorumBlocks::read_or_zero(reader).watch(reader, volume);
        let blocks = watched.map_err(|slot| server_is_running(reader, slot))?;
        let mut fenced = fenced.to_vec();
        fenced.extend(self.excludes_all().then_some(ManualFence::All));
        if let Some(slot) = blocks.unreadable().find(|_| !fenced.contains(&ManualFence::All)) {
            return Err(Unproven::Unfenced(format!(
                "{}; see the system log and, if no server of that slot is running, confirm with \
                 --fenced any",
                unreadable(reader, slot)
            )));
        }
        let mut slots = [StoppedSlot::default(); SLOTS];
        for (slot, block) in blocks.iter() {
            let parsed = parse(block, &volume.volume(), QUORUM_BLKNO, slot);
            let last = parsed.ok().flatten();
            let is_this_boot = last.is_some_and(|last| last.boot == self.here.boot);
            let new = stopped_record(slot, parsed, self.here.host, &fenced);
            let new = new.map_err(|obstacle| explain(obstacle, ""))?;
            if let Some(SlotRecord { incarnation, state, .. }) = new.and(last)
                && !(is_this_boot || has_hardware_id())
                && !fenced.contains(&ManualFence::All)
                && !fenced.contains(&ManualFence::Incarnation(incarnation))
            {
                return Err(explain(Obstacle::Unfenced { slot, incarnation, state }, CLONE));
            }
            slots[slot.index()] = StoppedSlot { last, new, is_corrupt: parsed.is_err() };
        }
        Ok(slots)
    }

    /// Proves that every client is gone. A client without a server still writes file data and its
    /// journal. `survey` was taken after [`check_servers`](Self::check_servers).
    pub(crate) fn check_clients(
        &self,
        survey: &Survey,
        fenced: &[ManualFence],
    ) -> Result<(), Failure> {
        if fenced.contains(&ManualFence::All) || survey.has_all_clients && survey.clients.is_empty()
        {
            return Ok(());
        }
        let name = self.path.display();
        let refuse = |why: String| {
            Err(Failure::new(format!(
                "{why}; make sure that no host has {name} mounted, then confirm with --fenced any"
            )))
        };
        // The boot id outlasts a change of the cluster key, on which the host id depends.
        let ran_here = |record: &ClientRecord| {
            record.boot_id == self.here.boot.0
                || record.host_id == self.here.host.0 && (has_hardware_id() || self.excludes_all())
        };
        if let Some((client, record)) = survey.clients.iter().find(|(_, it)| !ran_here(it)) {
            let host = String::from_utf8_lossy(&record.name);
            let host = match host.trim_end_matches('\0') {
                "" => "another host".to_owned(),
                host => plain(host),
            };
            let clone = if record.host_id == self.here.host.0 { CLONE } else { "" };
            return refuse(format!("client {client} on {host} has not left the volume{clone}"));
        }
        if !survey.has_all_clients && !self.excludes_all() && !is_vacated(survey) {
            return refuse("the list of the volume's clients is lost".to_owned());
        }
        match mount_through_another_device(&survey.volume) {
            Some(at) => refuse(format!("this volume or a copy is mounted at {}", at.display())),
            None => Ok(()),
        }
    }
}

/// Whether the last leader shut down with no client recorded.
fn is_vacated(survey: &Survey) -> bool {
    let records = survey.slots.iter().flatten().flatten();
    survey.slots.iter().all(Result::is_ok)
        && records.max_by_key(|record| record.held).is_none_or(|record| record.vacant)
}

/// A running mount of the volume on this host. It can only use another path to the same storage,
/// such as a loop device, or a copy.
fn mount_through_another_device(volume: &Super) -> Option<PathBuf> {
    let holds_volume = |source: &Path| {
        let found = DeviceReader::open(source).and_then(|reader| reader.volume_or_spare());
        found.is_ok_and(|found| found.fields().cluster_key == volume.fields().cluster_key)
    };
    let mut table = mounts().unwrap_or_default().into_iter();
    let mount = table.find(|mount| {
        let source = Path::new(&mount.source);
        mount.is_outrider() && has_mount(source) && holds_volume(source)
    });
    mount.map(|mount| mount.path)
}

/// The failure for a volume whose server was seen to write.
pub(crate) fn server_is_running(reader: &DeviceReader, slot: Slot) -> Failure {
    let name = reader.name();
    Failure::new(format!("the server of slot {slot} of {name} is running; stop it first"))
}

fn explain(obstacle: Obstacle, note: &str) -> Unproven {
    Unproven::Unfenced(match obstacle {
        Obstacle::Unfenced { slot, state, incarnation } => format!(
            "the server of slot {slot} was not shut down cleanly{note}{}; start and stop it or, if \
             it is fenced, confirm with --fenced {}",
            if state.is_active() { ", and claims to be the leader" } else { "" },
            show_id(incarnation.0)
        ),
        Obstacle::Corrupt(slot, what) => format!(
            "the quorum block of slot {slot} is corrupt ({}), so its last server is unknown; if no \
             server of that slot is running, confirm with --fenced any",
            corruption_name(what)
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::{DeviceReader, FileLock, ManualFence, Offline, QUORUM_BLKNO, Unproven};
    use crate::volume::offline::mkfs::{Config, create};
    use outrider_core::format::super_block::ClusterLimits;
    use outrider_hal::{BLOCK_BYTES, Endpoint};
    use std::net::{Ipv4Addr, SocketAddr};

    #[test]
    fn unreadable_quorum_block_needs_a_confirmation() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut voters = [None; 7];
        voters[0] = Some(Endpoint::from(SocketAddr::from((Ipv4Addr::LOCALHOST, 1))));
        let (limits, label, size) = (ClusterLimits::standard(), [0; 64], Some(64 << 20));
        let config = Config { voters, limits, label, uuid: None, size, force: 0, features: 0 };
        create(file.path(), &config).unwrap();
        let reader = DeviceReader::open(file.path()).unwrap();
        let volume = reader.volume().unwrap();
        // As on a block device, whose last quorum block fails.
        let files = vec![FileLock::Unproven];
        let offline = Offline { files, ..Offline::take(file.path(), &volume).unwrap() };
        file.as_file().set_len((QUORUM_BLKNO.0 + 6) * BLOCK_BYTES as u64).unwrap();
        let Err(Unproven::Unfenced(refusal)) = offline.check_servers(&reader, &volume, &[]) else {
            panic!("no confirmation is asked for")
        };
        assert!(refusal.contains("slot 6") && refusal.contains("is unreadable"), "{refusal}");
        assert!(offline.check_servers(&reader, &volume, &[ManualFence::All]).is_ok());
    }
}
