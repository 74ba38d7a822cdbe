//! A FIFO reader-writer semaphore, modelled on the kernel's `rwsem`.
//!
//! # Invariants
//!
//! * Waiters acquire in the order of `queue`. Readers queued after a waiting writer wait too, even
//!   while other readers hold the semaphore.

use std::collections::VecDeque;

/// A lock mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hold {
    /// Shared with other readers.
    Shared,
    /// Exclusive.
    Exclusive,
}

/// A semaphore.
#[derive(Debug, Default)]
pub struct Sema {
    readers: u32,
    writer: bool,
    queue: VecDeque<(u64, Hold)>,
}

impl Sema {
    /// Queues a waiter. `ticket` must be unique.
    pub fn wait(&mut self, ticket: u64, hold: Hold) {
        self.queue.push_back((ticket, hold));
    }

    /// Acquires the semaphore if this ticket is first in the queue and its mode is compatible.
    pub fn enter(&mut self, ticket: u64) -> bool {
        let Some((_, hold)) = self.queue.front().filter(|(first, _)| *first == ticket) else {
            return false;
        };
        let free = !self.writer && (*hold == Hold::Shared || self.readers == 0);
        if free {
            match hold {
                Hold::Shared => self.readers += 1,
                Hold::Exclusive => self.writer = true,
            }
            self.queue.pop_front();
        }
        free
    }

    /// Removes a waiter from the queue.
    pub fn give_up(&mut self, ticket: u64) {
        self.queue.retain(|(waiting, _)| *waiting != ticket);
    }

    /// Releases the semaphore.
    pub fn leave(&mut self, hold: Hold) {
        match hold {
            Hold::Shared => self.readers -= 1,
            Hold::Exclusive => self.writer = false,
        }
    }

    /// Whether a shared trylock would succeed.
    #[must_use]
    pub fn is_open(&self) -> bool {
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
    use super::{Hold, Sema};

    #[test]
    fn readers_wait_behind_a_waiting_writer() {
        let mut sema = Sema::default();
        sema.wait(1, Hold::Shared);
        sema.wait(2, Hold::Shared);
        assert!(!sema.enter(2), "1 came first");
        assert!(sema.enter(1) && sema.enter(2));
        assert!(sema.is_open());
        sema.wait(3, Hold::Exclusive);
        assert!(!sema.is_open());
        sema.wait(4, Hold::Shared);
        assert!(!sema.enter(3) && !sema.enter(4));
        sema.leave(Hold::Shared);
        assert!(!sema.enter(3), "there is a reader");
        sema.leave(Hold::Shared);
        assert!(!sema.enter(4) && sema.enter(3) && !sema.enter(4));
        sema.leave(Hold::Exclusive);
        assert!(sema.enter(4));
        sema.leave(Hold::Shared);
        assert!(sema.is_idle());
    }
}
