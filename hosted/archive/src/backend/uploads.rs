//! Puts of large objects to an S3 server.
//!
//! The library does not tell how far a put has got, so no timeout of it can tell a slow link from a
//! dead one. The kernel can: the HTTP client has it close a connection whose data stays
//! unacknowledged. The deadline here is for a server that takes the data and never answers, and
//! grows until it fits the link.

use bytes::Bytes;
use object_store::path::Path as Name;
use object_store::{ObjectStore, ObjectStoreExt};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A smaller put is an ordinary request.
pub(super) const BYTES_MIN: usize = 1 << 20;
const FACTOR_MAX: u32 = 64;

pub(super) struct Uploads {
    /// A client without timeouts. It repeats nothing, since the agent does that with fewer bytes.
    store: Box<dyn ObjectStore>,
    timeout: Duration,
    factor: AtomicU32,
}

impl Uploads {
    pub(super) fn new(store: Box<dyn ObjectStore>, timeout: Duration) -> Uploads {
        Uploads { store, timeout, factor: AtomicU32::new(1) }
    }

    pub(super) async fn put(&self, name: &Name, bytes: Bytes) -> object_store::Result<()> {
        let factor = self.factor.load(Ordering::Relaxed);
        let put = self.store.put(name, bytes.into());
        let Ok(result) = tokio::time::timeout(self.timeout.saturating_mul(factor), put).await
        else {
            self.factor.fetch_max(FACTOR_MAX.min(2 * factor), Ordering::Relaxed);
            return Err(object_store::Error::Generic {
                store: "S3",
                source: "put timed out".into(),
            });
        };
        result.map(drop)
    }
}
