//! An export's share of the client's requests and of the device's queue.
//!
//! The exports that have requests in progress divide what one of them may have alone. Each may
//! always start one request, so none starves.

use super::ledger::REQUESTS_MAX;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The bytes in flight that several busy exports divide.
const BYTES_MAX: usize = 8 << 20;

/// What one export has in progress.
#[derive(Debug)]
pub(super) struct Share {
    /// The number of the mount's exports that have anything in progress.
    busy: Arc<AtomicUsize>,
    requests: usize,
    bytes: usize,
}

impl Share {
    pub(super) fn new(busy: Arc<AtomicUsize>) -> Share {
        Share { busy, requests: 0, bytes: 0 }
    }

    pub(super) fn has_room(&self) -> bool {
        let busy = self.busy.load(Ordering::Relaxed);
        self.requests * busy < REQUESTS_MAX && (busy == 1 || self.bytes * busy < BYTES_MAX)
    }

    pub(super) fn begin(&mut self, bytes: usize) {
        if self.requests == 0 {
            self.busy.fetch_add(1, Ordering::Relaxed);
        }
        self.requests += 1;
        self.bytes += bytes;
    }

    pub(super) fn end(&mut self, bytes: usize) {
        self.requests -= 1;
        self.bytes -= bytes;
        if self.requests == 0 {
            self.busy.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, Share};

    fn fill(share: &mut Share, bytes: usize) -> usize {
        while share.has_room() {
            share.begin(bytes);
        }
        share.requests
    }

    #[test]
    fn busy_exports_divide_requests_and_bytes() {
        let busy = Arc::default();
        let mut all: Vec<Share> = (0..100).map(|_| Share::new(Arc::clone(&busy))).collect();
        assert_eq!([fill(&mut all[0], 1 << 20), fill(&mut all[1], 4096)], [64, 32]);
        (0..64).for_each(|_| all[0].end(1 << 20));
        assert_eq!(fill(&mut all[0], 1 << 20), 4);
        assert_eq!(all.iter_mut().map(|share| fill(share, 4096)).min(), Some(1));
    }
}
