//! A mount's connection to the [bad disk](crate::check::bad_disk): it reports its calls and its
//! reads, with what its items say of each block.

use super::Platform;
use super::running::Running;
use crate::check::bad_disk::{BadDisk, BlockRead, CallId, Purpose, Reading, WrongByte};
use crate::sim::trace::HostId;
use outrider_core::client::op::checksums::Mismatch;
use outrider_core::client::op::{Direction, Op, OpError, Place, Reply};
use outrider_core::format::Ino;
use outrider_core::format::checksums::{ChecksumItem, ITEM_UNITS, Unit};
use outrider_core::format::item::{Inode, VALUE_BYTES_MAX};
use outrider_core::format::key::Key;
use outrider_core::format::marks::Mark;
use outrider_hal::{BLOCK_BYTES, Block, BlockNo};

const BLOCK: u64 = BLOCK_BYTES as u64;

/// The bad disk, and the host that uses it.
#[derive(Clone)]
pub(super) struct BadDiskPort {
    disk: BadDisk,
    host: HostId,
}

impl BadDiskPort {
    fn call(&self, id: u64) -> CallId {
        CallId { host: self.host, id }
    }
}

impl Platform {
    /// Whether it is attached to a bad disk.
    #[must_use]
    pub fn has_bad_disk(&self) -> bool {
        self.bad_disk.is_some()
    }

    /// Makes its file data go bad. It has just booted on this host.
    pub fn attach_bad_disk(&mut self, disk: &BadDisk, host: HostId) {
        let port = BadDiskPort { disk: disk.clone(), host };
        disk.on_boot(host);
        for (id, running) in &self.running {
            disk.on_call_begun(port.call(*id), &running.call.op);
        }
        self.bad_disk = Some(port);
    }

    /// Whether the unit with this byte has a checksum. `None` if the cached items cannot tell.
    fn is_protected(&mut self, ino: Ino, at: u64) -> Option<bool> {
        let mut room = [0; VALUE_BYTES_MAX];
        let inode = Inode::parse(self.mount.cached_item(&Key::inode(ino), &mut room)??).ok()?;
        let Some(unit) = inode.checksums.active_unit() else { return Some(false) };

        let number = at / unit.bytes();
        if self.mount.cached_item(&Key::single_sum(ino, number), &mut room)?.is_some() {
            return Some(true);
        }
        let item = self.mount.cached_item(&Key::checksums(ino, number / ITEM_UNITS), &mut room)?;
        let item = item.map_or(Ok(ChecksumItem::EMPTY), ChecksumItem::parse).ok()?;
        Some(item.get(number).is_some())
    }

    /// Whether a mismatch in this block may be excused, as far as the cached items tell.
    fn may_be_in_doubt(&mut self, ino: Ino, at: u64) -> bool {
        let mut room = [0; VALUE_BYTES_MAX];
        let mark = match self.mount.cached_item(&Key::mark(ino), &mut room) {
            None => return true,
            Some(None) => return false,
            Some(Some(value)) => Mark::parse(value).expect("a mount stores valid marks"),
        };
        let mark = if self.mount.owns_mark(ino) { mark } else { mark.abandoned() };
        mark.doubts().any(|doubt| doubt.contains(&at))
    }

    pub(super) fn note_call_begun(&self, id: u64, op: &Op) {
        if let Some(port) = &self.bad_disk {
            port.disk.on_call_begun(port.call(id), op);
        }
    }

    pub(super) fn note_call_ended(
        &mut self,
        id: u64,
        running: &Running,
        result: &Result<Reply, OpError>,
    ) {
        let Some(port) = self.bad_disk.clone() else { return };
        port.disk.on_call_ended(port.call(id), result);

        match (&running.call.op, result) {
            (
                &(Op::Read { ino, at, .. } | Op::ReadPages { ino, at, .. }),
                Ok(Reply::Count(len)),
            ) => {
                for (wrong_at, _) in &running.wrong {
                    let is_returned = (at..at + u64::from(*len)).contains(wrong_at);
                    if is_returned && self.is_protected(ino, *wrong_at) == Some(true) {
                        port.disk.fail(format!("a read of {ino} returns a wrong byte {wrong_at}"));
                    }
                }
            }
            (Op::Write { .. }, Ok(_)) => self.offer_written_block(&port, id, running),
            _ => {}
        }
    }

    /// Lets the last block of a write go bad before anything has read it.
    fn offer_written_block(&mut self, port: &BadDiskPort, id: u64, running: &Running) {
        let Some(transfer) = running.transfer() else { return };
        let range = transfer.ranges[transfer.ranges.len() - 1];
        let (Place::Blocks(first) | Place::Unwritten(first)) = range.place else { return };
        let blkno = first.plus(range.blocks() - 1);
        if transfer.direction != Direction::Write || self.write_behind.has_block(blkno) {
            return;
        }

        let end = range.at + u64::from(range.len);
        let at = (end - 1) / BLOCK * BLOCK;
        port.disk.on_written(&BlockRead {
            call: port.call(id),
            ino: transfer.ino,
            at,
            blkno,
            bytes: (transfer.file_bytes.max(end) - at).min(BLOCK) as usize,
            is_protected: self.is_protected(transfer.ino, at),
            may_be_in_doubt: self.may_be_in_doubt(transfer.ino, at),
            purpose: Purpose::Read,
        });
    }

    /// Reports the first block I/O of a request, for which the disk has returned this block.
    pub(super) fn begin_bad_read(&mut self, id: u64, stored: &Block) -> Option<Reading> {
        let port = self.bad_disk.clone()?;
        let running = &self.running[&id];
        let block_io = running.block_ios.front()?.clone();
        let transfer = running.transfer()?.clone();

        let is_dirty = self.mount.usage().dirty_items > 0;
        let purpose = match transfer.direction {
            Direction::Read => Purpose::Read,
            Direction::Sum => {
                Purpose::Verify { may_be_new: is_dirty && transfer.sums == Some(Unit::Small) }
            }
            Direction::Write | Direction::Zero => Purpose::Merge,
        };
        let reading = port.disk.begin_read(BlockRead {
            call: port.call(id),
            ino: transfer.ino,
            at: block_io.at,
            blkno: block_io.source(),
            bytes: transfer.file_bytes.saturating_sub(block_io.at).min(BLOCK) as usize,
            is_protected: self.is_protected(transfer.ino, block_io.at),
            may_be_in_doubt: self.may_be_in_doubt(transfer.ino, block_io.at),
            purpose,
        });

        if let Some(flaw) = reading.wrong_copy() {
            self.block_cache.read_ahead(block_io.source(), stored, Some(flaw));
        }
        Some(reading)
    }

    pub(super) fn note_wrong_merge(&self, id: u64, wrong: WrongByte) {
        let port = self.bad_disk.as_ref().expect("only a bad disk gives wrong bytes");
        let running = &self.running[&id];
        let (op, transfer) = (&running.call.op, running.transfer());
        port.disk.fail(format!("{op:?} stores {wrong:?} in {transfer:?}"));
    }

    pub(super) fn note_rewritten(&self, blkno: BlockNo) {
        if let Some(port) = &self.bad_disk {
            port.disk.on_rewritten(blkno);
        }
    }

    /// Whether a read of that unit has had a wrong byte.
    pub(super) fn is_explained(&self, mismatch: &Mismatch) -> bool {
        let bytes = mismatch.at..mismatch.at + mismatch.unit.bytes();
        self.bad_disk.as_ref().is_some_and(|port| port.disk.was_read_wrong(mismatch.ino, bytes))
    }
}
