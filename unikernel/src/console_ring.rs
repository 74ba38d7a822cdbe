//! The text that waits for the console's port.
//!
//! * Adding never fails or waits. A full ring drops its oldest line, so the cause of an exit stays.

use heapless::Deque;

/// A ring of `N` bytes.
pub struct ConsoleRing<const N: usize> {
    bytes: Deque<u8, N>,
    /// The last byte sent was not the end of a line.
    is_in_line: bool,
    /// The rest of that line was dropped.
    is_cut: bool,
    dropped: u32,
}

impl<const N: usize> ConsoleRing<N> {
    /// An empty ring.
    pub const EMPTY: ConsoleRing<N> =
        ConsoleRing { bytes: Deque::new(), is_in_line: false, is_cut: false, dropped: 0 };

    /// Adds a byte.
    pub fn push(&mut self, byte: u8) {
        while self.bytes.push_back(byte).is_err() {
            while self.bytes.pop_front().is_some_and(|oldest| oldest != b'\n') {}
            (self.is_cut, self.dropped) = (self.is_in_line, self.dropped.saturating_add(1));
        }
    }

    /// Offers the next byte to the port. Returns false if there is none, or if it is not taken.
    pub fn send(&mut self, port: impl FnOnce(u8) -> bool) -> bool {
        let next = if self.is_cut { Some(b'\n') } else { self.bytes.front().copied() };
        let Some(byte) = next.filter(|byte| port(*byte)) else { return false };
        if !core::mem::take(&mut self.is_cut) {
            self.bytes.pop_front();
        }
        self.is_in_line = byte != b'\n';
        true
    }

    /// Whether all has been sent.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Takes the number of dropped lines, once the port has caught up.
    pub fn poll_dropped(&mut self) -> Option<u32> {
        (self.is_empty() && self.dropped > 0).then(|| core::mem::take(&mut self.dropped))
    }
}

#[cfg(test)]
mod tests {
    use super::ConsoleRing;

    #[test]
    fn stalled_port_loses_the_oldest_lines_and_joins_none() {
        let (mut ring, mut sent) = (ConsoleRing::<12>::EMPTY, heapless::Vec::<u8, 32>::new());
        b"one\n".iter().for_each(|byte| ring.push(*byte));
        assert!(ring.send(|byte| sent.push(byte).is_ok()) && !ring.send(|_| false));
        b"two\nthree\nfour\n".iter().for_each(|byte| ring.push(*byte));
        assert_eq!(ring.poll_dropped(), None);
        while ring.send(|byte| sent.push(byte).is_ok()) {}
        assert_eq!((&sent[..], ring.poll_dropped()), (&b"o\nthree\nfour\n"[..], Some(2)));
    }
}
