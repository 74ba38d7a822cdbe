//! The requests of a virtio block device, parsed from untrusted descriptors.
//!
//! A request is a chain of *descriptors*, each of which names a buffer in guest memory. Its *input*
//! is a header and any data to write. Its *output* is room for any data to read, and for a status
//! byte. The guest can change all of that at any time. See `docs/internals/mount/disks.md`.
//!
//! # Invariants
//!
//! * Each descriptor and each header is read once.
//! * All buffers of a parsed request lie in guest memory, and its command lies within the disk.

use std::ops::Range;
use virtio_bindings::virtio_blk as blk;
use virtio_queue::desc::split::Descriptor;
use vm_memory::{
    GuestAddress, GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion, VolatileSlice,
};

/// The unit of a request's positions.
pub const SECTOR: u64 = 512;
/// Most sectors that one request discards or zeroes: 1 GiB.
pub(super) const ZEROED_SECTORS_MAX: u32 = 1 << 21;
/// Most descriptors of a request, and of a queue.
pub(super) const DESCRIPTORS_MAX: u16 = 1024;
/// The size of a request's header, and of a range to discard or zero.
const RECORD_BYTES: usize = 16;

/// The disk, as the guest is to see it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Disk {
    pub(super) size: u64,
    pub(super) is_read_only: bool,
}

/// Buffers in guest memory, as one sequence of bytes. Each lies in one region.
#[derive(Debug, Clone, Default)]
pub struct Buffers(Vec<(GuestAddress, usize)>);

impl Buffers {
    /// Appends a buffer, split where a region ends. Returns `None` if it leaves guest memory.
    pub(super) fn push(
        &mut self,
        memory: &GuestMemoryMmap,
        mut at: GuestAddress,
        mut len: u64,
    ) -> Option<()> {
        while len > 0 {
            let part = len.min(memory.find_region(at)?.last_addr().0 - at.0 + 1);
            self.0.push((at, part as usize));
            at = GuestAddress(at.0 + part);
            len -= part;
        }
        Some(())
    }

    /// The address and the length of each.
    #[must_use]
    pub fn parts(&self) -> &[(GuestAddress, usize)] {
        &self.0
    }

    /// The number of bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.iter().map(|(_, len)| len).sum()
    }

    /// Those of its bytes that are in a range.
    pub(super) fn within(&self, range: Range<usize>) -> Buffers {
        let mut parts = Vec::new();
        let mut start = 0;
        for &(at, len) in &self.0 {
            let from = start.max(range.start);
            let to = (start + len).min(range.end);
            if from < to {
                parts.push((GuestAddress(at.0 + (from - start) as u64), to - from));
            }
            start += len;
        }
        Buffers(parts)
    }

    /// The buffers, in the memory with which they were parsed.
    pub(super) fn slices<'m>(
        &self,
        memory: &'m GuestMemoryMmap,
    ) -> impl Iterator<Item = VolatileSlice<'m>> {
        self.0.iter().map(|(at, len)| memory.get_slice(*at, *len).expect("it was checked"))
    }

    /// Copies from the buffers, as far as both reach.
    pub(super) fn read(&self, memory: &GuestMemoryMmap, bytes: &mut [u8]) {
        let mut done = 0;
        for slice in self.slices(memory) {
            done += slice.copy_to(&mut bytes[done..]);
        }
    }

    /// Copies to the buffers, as far as both reach.
    pub(super) fn write(&self, memory: &GuestMemoryMmap, mut bytes: &[u8]) {
        for slice in self.slices(memory) {
            slice.copy_from(bytes);
            bytes = bytes.get(slice.len()..).unwrap_or_default();
        }
    }

    /// The first two words, which are little-endian.
    fn record(&self, memory: &GuestMemoryMmap) -> [u64; 2] {
        let mut bytes = [[0; 8]; 2];
        self.read(memory, bytes.as_flattened_mut());
        bytes.map(u64::from_le_bytes)
    }
}

/// The result of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum Status {
    /// Success.
    Ok = blk::VIRTIO_BLK_S_OK,
    /// A failure.
    Error = blk::VIRTIO_BLK_S_IOERR,
    /// The device has no such command.
    Unsupported = blk::VIRTIO_BLK_S_UNSUPP,
}

/// What a request asks for. Positions are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Fill the data from this offset.
    Read(u64),
    /// Write the data at this offset.
    Write(u64),
    /// Make completed writes durable.
    Flush,
    /// Make a range read as zeros.
    Zero {
        /// Its offset.
        at: u64,
        /// Its length, at least one sector.
        len: u64,
        /// Its blocks are freed.
        frees: bool,
        /// It is a discard, after which the guest expects no particular contents.
        is_discard: bool,
    },
    /// Fill the data with the disk's serial number.
    Identify,
    /// Nothing: the request ends with this status.
    End(Status),
}

impl Command {
    /// Whether only the image's writer may execute it.
    pub(super) fn writes(self) -> bool {
        matches!(self, Command::Write(_) | Command::Flush | Command::Zero { .. })
    }
}

/// A request of a guest.
#[derive(Debug, Clone)]
pub struct DiskRequest {
    /// The command.
    pub command: Command,
    /// Its data.
    pub data: Buffers,
    /// The byte for the status.
    pub status: Buffers,
}

impl DiskRequest {
    /// Parses a chain of descriptors, for a disk of `size` bytes.
    ///
    /// # Errors
    ///
    /// If the chain is malformed, so that the request cannot even be failed.
    pub fn parse(
        chain: impl Iterator<Item = Descriptor>,
        memory: &GuestMemoryMmap,
        size: u64,
        is_read_only: bool,
    ) -> Result<DiskRequest, &'static str> {
        let mut input = Buffers::default();
        let mut output = Buffers::default();
        let mut is_whole = false;
        for descriptor in chain.take(DESCRIPTORS_MAX.into()) {
            let buffers = if descriptor.is_write_only() {
                &mut output
            } else if output.0.is_empty() {
                &mut input
            } else {
                return Err("a request has input after its output");
            };
            let pushed = buffers.push(memory, descriptor.addr(), descriptor.len().into());
            pushed.ok_or("a request has a buffer outside guest memory")?;
            is_whole = !descriptor.has_next();
        }

        // The input begins with the header, and the output ends with the status byte.
        let given = input.bytes();
        let room = output.bytes();
        if !is_whole || given < RECORD_BYTES || room == 0 {
            return Err("a request is incomplete, or too long");
        }

        let [kind, sector] = input.record(memory);
        let kind = kind as u32;
        let data = match kind {
            blk::VIRTIO_BLK_T_IN | blk::VIRTIO_BLK_T_GET_ID => output.within(0..room - 1),
            _ => input.within(RECORD_BYTES..given),
        };
        let len = data.bytes() as u64;

        let command = match kind {
            // There is data in the wrong direction.
            _ if given + room > RECORD_BYTES + data.bytes() + 1 => {
                Command::End(Status::Unsupported)
            }
            blk::VIRTIO_BLK_T_IN => place(sector, len, size, Command::Read),
            blk::VIRTIO_BLK_T_GET_ID => Command::Identify,
            blk::VIRTIO_BLK_T_FLUSH if is_read_only => Command::End(Status::Ok),
            _ if is_read_only => Command::End(Status::Error),
            blk::VIRTIO_BLK_T_OUT => place(sector, len, size, Command::Write),
            blk::VIRTIO_BLK_T_FLUSH => Command::Flush,
            blk::VIRTIO_BLK_T_DISCARD | blk::VIRTIO_BLK_T_WRITE_ZEROES
                if data.bytes() == RECORD_BYTES =>
            {
                zero(data.record(memory), kind == blk::VIRTIO_BLK_T_DISCARD, size)
            }
            _ => Command::End(Status::Unsupported),
        };
        Ok(DiskRequest { command, data, status: output.within(room - 1..room) })
    }
}

/// The command for `len` bytes from a sector on, if those are whole sectors of the disk.
fn place(sector: u64, len: u64, size: u64, command: impl FnOnce(u64) -> Command) -> Command {
    let at = sector.saturating_mul(SECTOR);
    if at.saturating_add(len) > size || !len.is_multiple_of(SECTOR) {
        Command::End(Status::Error)
    } else if len == 0 {
        Command::End(Status::Ok)
    } else {
        command(at)
    }
}

/// The command for a range to discard or zero.
fn zero([sector, rest]: [u64; 2], is_discard: bool, size: u64) -> Command {
    let sectors = rest as u32;
    let flags = (rest >> 32) as u32;
    let known = if is_discard { 0 } else { blk::VIRTIO_BLK_WRITE_ZEROES_FLAG_UNMAP };
    if flags & !known != 0 || sectors > ZEROED_SECTORS_MAX {
        return Command::End(Status::Unsupported);
    }

    let len = u64::from(sectors) * SECTOR;
    place(sector, len, size, |at| Command::Zero {
        at,
        len,
        frees: is_discard || flags != 0,
        is_discard,
    })
}
