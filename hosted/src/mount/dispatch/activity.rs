//! The dispatcher's part of an activity report: the requests of programs and of exports, and the
//! repeated page reads.

use super::Dispatcher;
use crate::mount::MountNode;
use crate::platform::node::Handle;
use outrider_core::format::wire::message::{ExportRecord, TrafficRecord};
use zerocopy::FromZeros;

impl Dispatcher<Handle<MountNode>> {
    /// Answers the leader's query. The caller does not hold the client's lock.
    pub fn report_activity(&self) {
        let (traffic, exports) = (self.stats.traffic(), self.disks.traffic());
        let files = self.kernel.get().into_iter().flat_map(|it| self.coherence.reread_files(it));
        let reread = Vec::from_iter(files.map(|(ino, bytes)| ExportRecord {
            ino: ino.0.into(),
            traffic: TrafficRecord { bytes_read: bytes.into(), ..TrafficRecord::new_zeroed() },
        }));
        self.client.with(|client, now| client.report_activity(now, traffic, &exports, &reread));
    }
}
