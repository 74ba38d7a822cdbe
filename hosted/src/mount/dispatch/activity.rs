//! The dispatcher's part of an activity report: the requests of programs and of exports.

use super::Dispatcher;
use crate::mount::MountNode;
use crate::platform::node::Handle;

impl Dispatcher<Handle<MountNode>> {
    /// Answers the leader's query. The caller does not hold the client's lock.
    pub fn report_activity(&self) {
        let (traffic, exports) = (self.stats.traffic(), self.disks.traffic());
        self.client.with(|client, now| client.report_activity(now, traffic, &exports));
    }
}
