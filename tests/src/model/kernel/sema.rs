//! A FIFO reader-writer semaphore, modelled on the kernel's `rwsem`.
//!
//! # Invariants
//!
//! * Waiters acquire in the order of `queue`. Readers queued after a waiting writer wait too, even
//!   while other readers hold the semaphore.

use std::collections::VecDeque;

/// A lock mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RwMode {
    /// Shared with other readers.
    Shared,
    /// Exclusive.
    Exclusive,
}

/// A semaphore.
#[derive(Debug, Default)]
pub struct RwSem {
    readers: u32,
    writer: bool,
    queue: VecDeque<(u64, RwMode)>,
}

impl RwSem {
    /// Queues a waiter. `ticket` must be unique.
    pub fn enqueue(&mut self, ticket: u64, hold: RwMode) {
        self.queue.push_back((ticket, hold));
    }

    /// Acquires the semaphore if this ticket is first in the queue and its mode is compatible.
    pub fn try_acquire(&mut self, ticket: u64) -> bool {
        let Some((_, hold)) = self.queue.front().filter(|(first, _)| *first == ticket) else {
            return false;
        };
        let free = !self.writer && (*hold == RwMode::Shared || self.readers == 0);
        if free {
            match hold {
                RwMode::Shared => self.readers += 1,
                RwMode::Exclusive => self.writer = true,
            }
            self.queue.pop_front();
        }
        free
    }

    /// Removes a waiter from the queue.
    pub fn cancel(&mut self, ticket: u64) {
        self.queue.retain(|(waiting, _)| *waiting != ticket);
    }

    /// Releases the semaphore.
    pub fn release(&mut self, hold: RwMode) {
        match hold {
            RwMode::Shared => self.readers -= 1,
            RwMode::Exclusive => self.writer = false,
        }
    }

    /// Whether a shared trylock would succeed.
    #[must_use]
    pub fn can_try_read(&self) -> bool {
        !self.writer && self.queue.is_empty()
    }

    /// Whether there are no holders and no waiters.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.readers == 0 && !self.writer && self.queue.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::{RwMode, RwSem};

    #[test]
    fn readers_wait_behind_a_waiting_writer() {
        let mut sema = RwSem::default();
        sema.enqueue(1, RwMode::Shared);
        sema.enqueue(2, RwMode::Shared);
        assert!(!sema.try_acquire(2), "1 came first");
        assert!(sema.try_acquire(1) && sema.try_acquire(2));
        assert!(sema.can_try_read());
        sema.enqueue(3, RwMode::Exclusive);
        assert!(!sema.can_try_read());
        sema.enqueue(4, RwMode::Shared);
        assert!(!sema.try_acquire(3) && !sema.try_acquire(4));
        sema.release(RwMode::Shared);
        assert!(!sema.try_acquire(3), "there is a reader");
        sema.release(RwMode::Shared);
        assert!(!sema.try_acquire(4) && sema.try_acquire(3) && !sema.try_acquire(4));
        sema.release(RwMode::Exclusive);
        assert!(sema.try_acquire(4));
        sema.release(RwMode::Shared);
        assert!(sema.is_idle());
    }
}
