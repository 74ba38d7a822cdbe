//! The bad blocks that the mount has met.

use crate::client::mount::Mount;
use crate::format::bad_block::BadBlock;
use heapless::Deque;

/// The bad blocks that the platform has not logged yet.
#[derive(Default)]
pub(super) struct BadBlocks(Deque<BadBlock, 16>);

impl Mount<'_> {
    /// A bad block for the log. Each is returned once.
    pub fn poll_bad_block(&mut self) -> Option<BadBlock> {
        self.link.bad_blocks.0.pop_front()
    }
}
