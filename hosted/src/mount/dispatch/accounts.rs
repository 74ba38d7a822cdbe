//! Listings of quota accounts for the mount's own metrics exporter, which bypass the kernel.

use super::{ClientHandle, Dispatcher};
use crate::fuse::Buffer;
use crate::mount::buffers::PoolBuf;
use crate::sync::locked;
use outrider_api::quota::Listing;
use outrider_core::client::op::query::QUERY_BYTES_MAX;
use outrider_core::client::op::quota::QuotaOp;
use outrider_core::client::op::{Caller, Op, OpBuffer, OpError, Reply, Request, RequestId};
use outrider_core::format::item::Time;
use std::sync::Mutex;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

/// The id of a listing's request. Those of the kernel are even.
const LISTING: RequestId = RequestId(u64::MAX);
/// The longest wait for one page.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Where the reply to the listing in progress goes.
#[derive(Default)]
pub(super) struct OwnListing(Mutex<Option<Sender<Page>>>);

/// The reply to one request of a listing.
type Page = Result<Vec<u8>, OpError>;

impl<H: ClientHandle> Dispatcher<H> {
    /// All quota accounts. `None` if the volume has no quotas, or the mount cannot read them now.
    pub fn accounts(&self) -> Option<Listing> {
        Listing::read((0, u64::MAX), |from| self.accounts_page(from), || OpError::Io).ok()
    }

    fn accounts_page(&self, from: u64) -> Result<Vec<u8>, OpError> {
        let (sender, reply) = channel();
        match &mut *locked(&self.own_listing.0) {
            waiting @ None if !self.is_failing() => *waiting = Some(sender),
            _ => return Err(OpError::Busy),
        }
        let (caller, op) = (Caller::new(0, 0, 0), Op::Quota(QuotaOp::list(from, u64::MAX)));
        let buffer = Some(OpBuffer { buf: Buffer::new(QUERY_BYTES_MAX), len: 0 });
        self.register(LISTING, Request { caller, now: Time::default(), op, buffer }, None);
        reply.recv_timeout(TIMEOUT).unwrap_or_else(|_| {
            self.cancel(LISTING);
            Err(OpError::Interrupted)
        })
    }

    /// Delivers the result of a request if it is such a listing, and returns whether it is.
    pub(super) fn finish_listing(
        &self,
        id: RequestId,
        result: Result<Reply, OpError>,
        op_buffer: Option<&OpBuffer<PoolBuf>>,
    ) -> bool {
        if id == LISTING
            && let Some(sender) = locked(&self.own_listing.0).take()
        {
            let bytes = op_buffer.map_or(&[][..], |op_buffer| &op_buffer.buf[..op_buffer.len]);
            // The receiver may have timed out.
            let _ = sender.send(result.map(|_| bytes.to_vec()));
        }
        id == LISTING
    }
}
