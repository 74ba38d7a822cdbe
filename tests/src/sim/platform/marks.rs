//! The check that no call overwrites a file's bytes under its old times.
//!
//! Any transfer can be the last step of its call. So this is checked when one begins, and then
//! holds however the call ends.

use super::Platform;
use outrider_core::client::op::{Direction, IoRange, Place, Transfer};
use outrider_core::format::item::{Inode, Time, VALUE_BYTES_MAX};
use outrider_core::format::key::Key;
use outrider_core::mutant;

impl Platform {
    /// Asserts that the file of an overwrite in place has the time of a current call. That can be
    /// another one, which has changed the inode since. `ended` has the times of those that have
    /// ended in this step.
    pub(super) fn assert_marked(&mut self, transfer: &Transfer, ended: &[Time]) {
        let has_data =
            |it: &IoRange| matches!(it.place, Place::Blocks(_)) && it.at < transfer.file_bytes;
        let overwrites = matches!(transfer.direction, Direction::Write | Direction::Zero)
            && transfer.copy.is_none()
            && transfer.ranges.iter().any(has_data);
        if !overwrites || mutant::is_any_active() {
            return;
        }

        let mut room = [0; VALUE_BYTES_MAX];
        let item = self.mount.cached_item(&Key::inode(transfer.ino), &mut room).flatten();
        let Some(inode) = item.and_then(|item| Inode::parse(item).ok()) else { return };

        let is_current = ended.contains(&inode.ctime)
            || self.running.values().any(|running| running.call.now == inode.ctime);
        assert!(is_current, "{transfer:?} overwrites a file that has its old times");
    }
}
