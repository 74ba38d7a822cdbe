//! Fence confirmation: an external report that a client can no longer write.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::ClientId;
use crate::record;
use zerocopy::little_endian::U64;

record! {
    /// Identifies a fenced client.
    pub struct FenceRecord [24] {
        /// The client.
        client: U64,
        /// The client's nonce, or 0 to discard its journal if that has been found unreadable.
        nonce: [u8; 16],
    }
}

/// A fence confirmation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FenceConfirmation {
    /// The client.
    pub client: ClientId,
    /// If present, the nonce that the client's record must have. It excludes a client with the same
    /// ID on another volume on the same device, or in an older state of this volume. Without it,
    /// the leader discards a journal that it has found unreadable.
    pub nonce: Option<[u8; 16]>,
}

impl Content<'_> for FenceConfirmation {
    const BYTES: Bytes = Bytes::of::<FenceRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<FenceRecord>()];

    fn parse(payload: &[u8]) -> Result<FenceConfirmation, Malformed> {
        let record: &FenceRecord = exact(payload)?;
        let nonce = Some(record.nonce).filter(|nonce| *nonce != [0; 16]);
        Ok(FenceConfirmation { client: record.client.into(), nonce })
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        let nonce = self.nonce.unwrap_or_default();
        to.put(&FenceRecord { client: self.client.into(), nonce });
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl FenceConfirmation {
    pub(in crate::format::wire) fn sample(nonce: Option<[u8; 16]>) -> FenceConfirmation {
        FenceConfirmation { client: ClientId(0x1234), nonce }
    }
}
