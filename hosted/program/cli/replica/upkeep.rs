//! What an update does so that a replica needs no operator: it gives unused space back, and warns
//! if this host could not promote the replica.

use crate::admin::snapshots::now_s;
use crate::failure::Failure;
use crate::size;
use crate::volume::device::system_error;
use crate::volume::offline::replica::explain;
use outrider_core::format::BLOCK_BYTES;
use outrider_direct::replica::Replica;
use outrider_hosted::platform::disk::discard;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The volume's bytes for each byte of memory that a promotion needs. That is 194 MiB for each TiB,
/// as measured with an empty volume.
const BYTES_PER_MEMORY_BYTE: u64 = 5400;
/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// Discards the blocks that no snapshot uses, if that is due and the replica is thin.
pub(super) fn trim(path: &Path, file: &File, replica: &mut Replica<'_>) -> Result<(), Failure> {
    if !replica.state().is_trim_due(replica.volume().blocks(), now_s()) {
        return Ok(());
    }

    if is_preallocated(path, file)? {
        return Ok(());
    }

    let trimmed = replica.trim(&mut |unused| discard(file, unused.start(), unused.len()));
    match trimmed.map_err(|error| explain(path, &error))? {
        Err(error) if error.kind() != ErrorKind::Unsupported => {
            Err(system_error(path, "trim", &error))
        }
        Ok(()) | Err(_) => replica.note_trim(now_s()).map_err(|error| explain(path, &error)),
    }
}

/// Whether the replica is a file without holes, which its operator wants to keep its space.
pub(super) fn is_preallocated(path: &Path, file: &File) -> Result<bool, Failure> {
    let found = file.metadata().map_err(|error| system_error(path, "access", &error))?;
    Ok(found.is_file() && found.blocks() * STAT_BLOCK_BYTES >= found.len())
}

/// The warning for a host whose memory is too small to promote a volume of this many blocks.
pub(super) fn lack_of_memory(volume_blocks: u64, memory_bytes: u64) -> Option<String> {
    let needed = volume_blocks.saturating_mul(BLOCK_BYTES as u64) / BYTES_PER_MEMORY_BYTE;
    (needed > memory_bytes).then(|| {
        format!(
            "outrider replica promote will need at least {} of memory, and this host has {}; add \
             memory or swap, or plan to promote the replica on another host",
            size::show(needed),
            size::show(memory_bytes)
        )
    })
}
