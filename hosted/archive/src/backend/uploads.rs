//! Puts of large objects to an S3 server.
//!
//! The library does not tell how far a put has got, so no timeout of it can tell a slow link from a
//! dead one. The kernel can: the HTTP client has it close a connection whose data stays
//! unacknowledged. The deadline here is for a server that takes the data and never answers, and
//! grows and shrinks to fit the link.

use crate::record::WINDOW_BYTES_MAX;
use bytes::Bytes;
use object_store::path::Path as Name;
use object_store::{ObjectStore, ObjectStoreExt};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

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
        let (start, deadline) = (Instant::now(), self.timeout.saturating_mul(factor));
        // The largest object must fit in half the deadline, with as much to spare.
        let quick = deadline.mul_f64(1f64.min(bytes.len() as f64 / WINDOW_BYTES_MAX as f64) / 4.0);
        let put = self.store.put(name, bytes.into());
        let Ok(result) = tokio::time::timeout(deadline, put).await else {
            self.factor.fetch_max(FACTOR_MAX.min(2 * factor), Ordering::Relaxed);
            return Err(object_store::Error::Generic {
                store: "S3",
                source: "put timed out".into(),
            });
        };
        if result.is_ok() && start.elapsed() < quick {
            self.factor.fetch_min(factor.div_ceil(2), Ordering::Relaxed);
        }
        result.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::{BYTES_MIN, Duration, Ordering, Uploads};
    use object_store::memory::InMemory;

    #[test]
    fn deadline_shrinks_after_quick_puts() {
        let uploads = Uploads::new(Box::new(InMemory::new()), Duration::from_secs(1 << 20));
        uploads.factor.store(4, Ordering::Relaxed);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        for factor in [2, 1, 1] {
            runtime.block_on(uploads.put(&"name".into(), vec![0; BYTES_MIN].into())).unwrap();
            assert_eq!(uploads.factor.load(Ordering::Relaxed), factor);
        }
    }
}
