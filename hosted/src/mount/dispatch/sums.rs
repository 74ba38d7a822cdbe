//! The sums of the transfers that ask for them, from which the client makes and checks checksums.
//!
//! # Invariants
//!
//! * They are computed in the request's own buffer: before a write gives it to write-behind, and
//!   after a read has filled it from the cache or the device.
//! * No lock is held meanwhile. For a large transfer, another thread can take the next request.

use super::{ClientHandle, Dispatcher};
use crate::fuse::Replies;
use crate::mount::io::transfer::block_start;
use crate::mount::io::workers::Data;
use crate::sync::locked;
use outrider_core::client::op::{BlockSums, RequestId, Resume, Transfer};
use outrider_hal::IoError;

/// Summing this many bytes takes about as long as waking another thread.
const INLINE_BYTES_MAX: usize = 128 << 10;

/// The state of a transfer's sums.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "it is kept in a box")]
pub(super) enum Sums {
    /// Those of a read, whose buffer starts at this file offset.
    Due(Transfer, u64),
    /// Those of a write; `None` if its data is too short.
    Computed(Option<BlockSums>),
}

impl<H: ClientHandle> Dispatcher<H> {
    /// Prepares the sums of a transfer that is about to start.
    pub(super) fn begin_sums(&self, id: RequestId, transfer: &Transfer, base: u64, data: &Data) {
        let sums = match data {
            _ if transfer.sums.is_none() => return,
            Data::Read(_) => Sums::Due(transfer.clone(), block_start(base)),
            Data::Write(bytes) | Data::Zeros(bytes) => {
                if bytes.len() > INLINE_BYTES_MAX {
                    // If no other reader is free, this one still has to do the work.
                    let _ = self.replies.get().map(Replies::hand_off);
                }
                Sums::Computed(transfer.sum(base, bytes))
            }
        };
        if let Some(pending) = locked(&self.pending).get_mut(&id) {
            pending.sums = Some(Box::new(sums));
        }
    }

    /// The message for the client about a transfer that has ended.
    pub(super) fn end_sums(
        &self,
        id: RequestId,
        data: Option<&Data>,
        result: Result<(), IoError>,
    ) -> Resume {
        let sums = locked(&self.pending).get_mut(&id).and_then(|pending| pending.sums.take());
        let Some(sums) = sums.filter(|_| result.is_ok()) else {
            return Resume::Transferred(result);
        };
        let sums = match (*sums, data) {
            (Sums::Computed(sums), _) => sums,
            (Sums::Due(transfer, base), Some(Data::Read(buf))) => transfer.sum(base, buf),
            (Sums::Due(..), Some(Data::Write(_) | Data::Zeros(_)) | None) => None,
        };
        sums.map_or(Resume::Transferred(Err(IoError::OutOfRange)), Resume::Summed)
    }
}
