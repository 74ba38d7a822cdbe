//! Creating a volume on a device or in a file.
//!
//! # Invariants
//!
//! * Nothing is written, and no file is created, until every precondition has been checked.
//! * A device that holds data needs [`Config::force`] 1; a volume with a running server needs 2.
//! * A block that cannot be read may hold either.

use crate::failure::Failure;
use crate::size;
use crate::volume::device::reservation::refused_write;
use crate::volume::device::{DeviceReader, carved, corruption_name, drive, system_error};
use crate::volume::exclusive::acquire::open_exclusive;
use crate::volume::exclusive::in_use;
use crate::volume::find::existing_data;
use crate::volume::find::whole_device;
use crate::volume::random::random;
use outrider_core::error::Error;
use outrider_core::format::features::{INCOMPAT_REDUNDANCY, INCOMPAT_REPLICA};
use outrider_core::format::item::Time;
use outrider_core::format::layout::{BLOCKS_MAX, BLOCKS_MIN, SLOTS, SUPER_BLKNO, spare_blkno};
use outrider_core::format::super_block::{ClusterLimits, Identity, Super, SuperError, Unverified};
use outrider_core::mkfs::{Mkfs, MkfsParams};
use outrider_hal::{BLOCK_BYTES, Block, Endpoint};
use outrider_hosted::platform::disk::Access;
use outrider_hosted::sys::escape::plain;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use uuid::{Builder, Uuid};

/// The parameters of a new volume.
pub(crate) struct Config {
    /// The servers' endpoints by slot.
    pub(crate) voters: [Option<Endpoint>; SLOTS],
    pub(crate) limits: ClusterLimits,
    pub(crate) label: [u8; 64],
    /// `None` selects a random UUID.
    pub(crate) uuid: Option<Uuid>,
    /// The size in bytes to which a file is set; `None` keeps the current size.
    pub(crate) size: Option<u64>,
    /// How many times `-f` was given.
    pub(crate) force: u8,
    /// The incompatible features.
    pub(crate) features: u64,
}

/// Creates a volume at `path`, and returns its UUID and its size in blocks.
pub(crate) fn create(path: &Path, config: &Config) -> Result<(Uuid, u64), Failure> {
    let name = path.display();
    let found = path.metadata();
    let exists = found.is_ok();
    match (&found, config.size) {
        (Err(error), _) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(system_error(path, "access", error));
        }
        (Err(_), None) => {
            let instead = match path.parent() == Some(Path::new("/dev")) {
                true => "lsblk lists the block devices",
                false => "-s SIZE creates a file of that size",
            };
            return Err(Failure::new(format!("{name} does not exist; {instead}")));
        }
        (Ok(found), Some(_)) if !found.is_file() => {
            let what = format!("{name} is not a regular file and cannot be resized; omit -s");
            return Err(Failure::new(what));
        }
        (Err(_) | Ok(_), Some(bytes)) => check_size(bytes, "SIZE")?,
        (Ok(_), None) => {}
    }
    let file = open_exclusive(path, !exists)?;
    let reader = DeviceReader::from_file(
        file.try_clone().map_err(|error| system_error(path, "use", &error))?,
        path,
    )?;
    let present = reader.blocks() * BLOCK_BYTES as u64;
    let bytes = config.size.unwrap_or(present);
    check_size(bytes, &name.to_string())?;
    // Reopen for direct I/O: the page cache may be stale.
    let reader = DeviceReader::open_with_retries(path)?;
    let old = reader.volume_or_spare().ok();
    if config.force == 0 {
        refuse_if_not_empty(&reader)?;
        if reader.blocks() == 0 && found.is_ok_and(|found| found.len() > 0) {
            return Err(Failure::new(format!("{name} is not empty; -f overwrites it")));
        }
    }
    if config.force == 1 && old.is_none() {
        refuse_if_others_may_use(&reader, path)?;
        refuse_if_unreadable(&reader)?;
    }
    if config.force < 2 {
        old.as_ref().map_or(Ok(()), |old| refuse_if_in_use(&reader, old, path))?;
    }
    let old_spares = match old {
        Some(old) => vec![spare_blkno(old.blocks())],
        None => whole_device::at_round_sizes(&reader).iter().map(|spare| spare.blkno).collect(),
    };
    reader.check_up()?;
    if config.size.is_some()
        && let Err(error) = file.set_len(bytes)
    {
        if !exists {
            // Remove the file that this command just created.
            let _ = std::fs::remove_file(path);
        }
        return Err(system_error(path, "resize", &error));
    }
    let blocks = (bytes / BLOCK_BYTES as u64).min(BLOCKS_MAX);
    let identity = identity(config, blocks)?;
    let uuid = Uuid::from_bytes(identity.uuid);
    // The spare of a smaller volume is not where the new one goes, but could still be found.
    for old in old_spares.into_iter().filter(|old| *old < spare_blkno(blocks)) {
        let at = old.0 * BLOCK_BYTES as u64;
        let erased =
            file.write_all_at(&Box::new(Block::ZERO).0, at).and_then(|()| file.sync_data());
        erased.map_err(|error| system_error(path, "write to", &error))?;
    }
    format(path, identity, config.features).map(|()| (uuid, blocks))
}

/// Refuses to overwrite anything that a quick look shows, and a device that it cannot read.
pub(crate) fn refuse_if_not_empty(reader: &DeviceReader) -> Result<(), Failure> {
    if let Ok(Err(SuperError::UnknownFeatures(INCOMPAT_REPLICA))) = reader.find() {
        return Err(Failure::new(format!("{} holds a replica; -f overwrites it", reader.name())));
    }
    let what = match reader.signature()? {
        Some(what) => what,
        None if whole_device::has_current_spare(reader)? => existing_data::REST,
        None => {
            refuse_if_unreadable(reader)?;
            match existing_data::find_distant(reader.blocks(), |at, to| {
                reader.read_or_zero(at, to)
            })? {
                Some(what) => what,
                None => return refuse_if_unreadable(reader),
            }
        }
    };
    let is_corrupt = existing_data::is_ours(what) && reader.volume_to_use().is_err();
    let keep = if is_corrupt { "outrider repair -n shows what can be recovered, and " } else { "" };
    let what = format!("{} holds {what}; {keep}-f overwrites it", reader.name());
    reader.unless_failing(Err(Failure::new(what)))
}

fn refuse_if_unreadable(reader: &DeviceReader) -> Result<(), Failure> {
    reader.check_up()?;
    reader.check_all_read(None).map_err(|Failure { what, .. }| {
        Failure::new(format!("{what}. It may hold a volume; if it is not needed, use -ff"))
    })
}

/// Guards a volume that only this host cannot open: its device lacks a rescan, or its program is
/// too old.
fn refuse_if_others_may_use(reader: &DeviceReader, path: &Path) -> Result<(), Failure> {
    if reader.blocks() < BLOCKS_MIN {
        return Ok(());
    }
    let block = reader.read(SUPER_BLKNO);
    match block.map(|block| Unverified::new(&block).verify(SUPER_BLKNO, u64::MAX)) {
        Ok(Ok(volume)) => refuse_if_in_use(reader, &volume, path),
        Ok(Err(SuperError::UnknownFeatures(INCOMPAT_REPLICA))) => Ok(()),
        Ok(Err(SuperError::UnknownFeatures(_))) => Err(Failure::new(format!(
            "{} holds a volume of a newer version, which may be in use; -ff overwrites it",
            reader.name()
        ))),
        // The reader has recorded a failed read, for `refuse_if_unreadable`.
        Ok(Err(_)) | Err(_) => Ok(()),
    }
}

/// Refuses to overwrite a volume whose server is running on any host.
fn refuse_if_in_use(reader: &DeviceReader, volume: &Super, path: &Path) -> Result<(), Failure> {
    match reader.unless_failing(in_use::running_server(reader, volume))? {
        None => Ok(()),
        Some(slot) => Err(Failure::new(format!(
            "{} holds a volume in use: the server of slot {slot} is running, on this or another \
             host; stop it first (-ff overwrites the volume anyway)",
            path.display()
        ))),
    }
}

fn check_size(bytes: u64, what: &str) -> Result<(), Failure> {
    let bytes_min = BLOCKS_MIN * BLOCK_BYTES as u64;
    if bytes >= bytes_min {
        return Ok(());
    }
    let (has, least) = (size::show(bytes), size::show(bytes_min));
    Err(Failure::new(format!(
        "{what} is {has}, too small for a volume; at least {least} are needed"
    )))
}

fn identity(config: &Config, blocks: u64) -> Result<Identity, Failure> {
    // Neither may be 0.
    let (mut fsid, mut crc_seed) = (0, 0);
    while fsid == 0 || crc_seed == 0 {
        (fsid, crc_seed) = (u64::from_le_bytes(random()?), u32::from_le_bytes(random()?));
    }
    let uuid = match config.uuid {
        Some(uuid) => uuid,
        None => Builder::from_random_bytes(random()?).into_uuid(),
    };
    Ok(Identity {
        fsid,
        uuid: uuid.into_bytes(),
        label: config.label,
        blocks,
        crc_seed,
        name_key: random()?,
        cluster_key: random()?,
        voters: config.voters,
        limits: config.limits,
    })
}

fn format(path: &Path, identity: Identity, features: u64) -> Result<(), Failure> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let sec = i64::try_from(since.as_secs()).unwrap_or(i64::MAX);
    let now = Time { sec, nsec: since.subsec_nanos() };
    let is_redundant = features & INCOMPAT_REDUNDANCY != 0;
    let recipe = MkfsParams { identity, now, is_redundant };
    let mut mkfs =
        carved(|arena| Mkfs::carve_with_features(arena, &recipe, features))?.map_err(|what| {
            Failure::new(format!("invalid volume configuration ({})", corruption_name(what)))
        })?;
    let mut outcome = None;
    drive(&mut mkfs, path, Access::ReadWrite, |mkfs| {
        outcome = mkfs.poll_outcome().or(outcome);
    })?;
    let name = plain(path.display());
    match outcome {
        Some(Ok(())) => Ok(()),
        Some(Err(Error::Io { blkno, .. })) => Err(refused_write(
            path,
            format!(
                "cannot write block {blkno} of {name}, which now holds no volume; see the system \
                 log, then run mkfs again"
            ),
        )),
        Some(Err(_)) | None => Err(Failure::new(format!("cannot create a volume on {name}"))),
    }
}
