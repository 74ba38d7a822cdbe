//! The objects whose cells are ranges of one file.

use super::{decode, disk, encode};
use crate::request::{GARBAGE, Kind, Request, Verb};
use rustix::fs::{FallocateFlags, OFlags, fallocate};
use rustix::mm::{MapFlags, ProtFlags};
use std::collections::btree_map::{BTreeMap, Entry};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use vm_memory::{Bytes, FileOffset, MmapRegion, VolatileMemory};

pub(super) const BLOCK: usize = 4096;

/// The distance between two cells, and the bytes of each. A cell of a mapping is one word, because
/// a page can be written back between two stores.
fn layout(request: &Request) -> (usize, usize) {
    if request.kind() == Kind::Mapping { (BLOCK / 4, 8) } else { (BLOCK, BLOCK) }
}

fn size(request: &Request) -> usize {
    request.kind().cells() as usize * layout(request).0
}

pub(super) fn create(request: &Request) -> io::Result<()> {
    let file = File::create_new(request.name())?;
    match request.kind() {
        Kind::Data => file.set_len(size(request) as u64)?,
        // These need space only when their blocks are shared.
        _ => file.write_all_at(&vec![0; size(request)], 0)?,
    }
    file.sync_all()
}

pub(super) struct Blocks {
    /// Read-only mappings, by object. They stay, so that other hosts have to invalidate them.
    mappings: BTreeMap<u64, MmapRegion>,
    sockets: PathBuf,
}

impl Blocks {
    pub(super) fn new(sockets: &Path) -> Blocks {
        Blocks { mappings: BTreeMap::new(), sockets: sockets.into() }
    }

    pub(super) fn get(&mut self, request: &Request) -> io::Result<Vec<u64>> {
        let (name, mut bytes) = (request.name(), vec![0; size(request)]);
        match (request.kind(), request.way % 3) {
            (_, 0) => bytes = fs::read(name)?,
            (Kind::Disk, _) => bytes = disk::read(&self.sockets, &name, &bytes)?,
            (Kind::Data, 1) => {
                let file = File::options().read(true).custom_flags(DIRECT).open(name)?;
                aligned(&mut bytes, |buffer| file.read_exact_at(buffer, 0))?;
            }
            _ => {
                let mapping = match self.mappings.entry(request.object) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        entry.insert(map(request, File::open(name)?.into(), ProtFlags::READ)?)
                    }
                };
                mapping.as_volatile_slice().copy_to(&mut bytes);
            }
        }
        let (stride, len) = layout(request);
        let value = |(bytes, cell): (&[u8], u64)| match bytes.split_at_checked(len) {
            Some((own, gap)) if gap.iter().all(|it| *it == 0) => decode(request.object, cell, own),
            _ => GARBAGE,
        };
        Ok(bytes.chunks(stride).zip(0..).map(value).collect())
    }

    pub(super) fn put(&self, request: &Request) -> io::Result<()> {
        let Request { verb, object, way, first, count, value } = *request;
        let ((stride, len), kind, name) = (layout(request), request.kind(), request.name());
        let cells: Vec<_> =
            (first..first + count).map(|it| encode(object, it, value, len)).collect();
        let (at, mut bytes) = (first * stride as u64, cells.concat());
        if kind == Kind::Disk && way % 3 > 0 {
            return disk::write(&self.sockets, &name, at, &bytes, verb == Verb::PutAndSync);
        }
        let flags = if kind == Kind::Data && way % 3 == 1 { DIRECT } else { 0 };
        let file = File::options().read(true).write(true).custom_flags(flags).open(name)?;
        let file = Arc::new(file);
        let words = super::words(&bytes).zip((at..).step_by(stride)).collect::<Vec<_>>();
        match (kind, way % 3) {
            (Kind::Mapping, 0) => {
                words
                    .into_iter()
                    .try_for_each(|(word, at)| file.write_all_at(&word.to_le_bytes(), at))?;
            }
            (Kind::Mapping, _) => {
                let mapping = map(request, Arc::clone(&file), ProtFlags::READ | ProtFlags::WRITE)?;
                for (word, at) in words {
                    let stored =
                        mapping.as_volatile_slice().store(word, at as usize, Ordering::SeqCst);
                    stored.map_err(io::Error::other)?;
                }
            }
            (Kind::Data, _) if value == 0 => {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(&file, punch, at, bytes.len() as u64)?;
            }
            _ => aligned(&mut bytes, |buffer| file.write_all_at(buffer, at))?,
        }
        if verb == Verb::PutAndSync {
            file.sync_data()?;
        }
        // Without a sync, only this call reports the stores that have found no space.
        Ok(nix::unistd::close(Arc::into_inner(file).expect("it is no longer mapped"))?)
    }
}

pub(super) const DIRECT: i32 = OFlags::DIRECT.bits().cast_signed();

fn map(request: &Request, file: Arc<File>, access: ProtFlags) -> io::Result<MmapRegion> {
    let (access, flags) = (access.bits().cast_signed(), MapFlags::SHARED.bits().cast_signed());
    MmapRegion::build(Some(FileOffset::from_arc(file, 0)), size(request), access, flags)
        .map_err(io::Error::other)
}

/// Lets `transfer` use the bytes at an address that suits direct I/O.
pub(super) fn aligned(
    bytes: &mut [u8],
    transfer: impl FnOnce(&mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    let mut room = vec![0_u8; bytes.len() + BLOCK];
    let start = room.as_ptr().align_offset(BLOCK);
    let buffer = &mut room[start..][..bytes.len()];
    buffer.copy_from_slice(bytes);
    transfer(buffer)?;
    bytes.copy_from_slice(buffer);
    Ok(())
}
