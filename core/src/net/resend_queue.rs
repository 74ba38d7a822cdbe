//! The retransmit queue: sent messages that may have to be resent, in sequence order.
//!
//! # Invariants
//!
//! * `entries[..len]` is sorted by `seq`, and the payloads are contiguous in `space` in the same
//!   order.
//! * Every sequence number above the last one that the peer has taken has an entry, so
//!   transmissions and retransmissions have no gaps.
//! * A message that its window admits always fits, because the capacity is the sum of all windows.

use crate::format::wire::message::{Emitter, Payload};
use crate::format::wire::{Kind, Message, Part};

/// A queued message.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueuedMessage {
    pub(super) seq: u64,
    pub(super) request: u64,
    pub(super) kind: Kind,
    pub(super) part: Part,
    offset: u32,
    bytes: u32,
}

impl QueuedMessage {
    pub(super) const NONE: QueuedMessage = QueuedMessage {
        seq: 0,
        request: 0,
        kind: Kind::ALL[0],
        part: Part::Request,
        offset: 0,
        bytes: 0,
    };
}

/// The retransmit queue for one direction of a session.
pub(super) struct ResendQueue<'m> {
    space: &'m mut [u8],
    entries: &'m mut [QueuedMessage],
    len: usize,
    /// Sequence number of the last message appended.
    last: u64,
}

impl<'m> ResendQueue<'m> {
    pub(super) fn new(space: &'m mut [u8], entries: &'m mut [QueuedMessage]) -> ResendQueue<'m> {
        ResendQueue { space, entries, len: 0, last: 0 }
    }

    /// Discards all messages. The next message gets sequence number 1.
    pub(super) fn clear(&mut self) {
        self.len = 0;
        self.last = 0;
    }

    /// Discards all messages. The next message gets the sequence number after `last`.
    pub(super) fn continue_from(&mut self, last: u64) {
        (self.len, self.last) = (0, last);
    }

    /// Appends a message with the next sequence number.
    pub(super) fn append<'p, P: Payload<'p>>(
        &mut self,
        request: u64,
        kind: Kind,
        part: Part,
        payload: Option<&P>,
    ) {
        let offset = self.bytes_used();
        let bytes_max = match part {
            Part::Request => kind.request_bytes().max,
            Part::Answer(_) => kind.answer_bytes().max,
        };
        let mut emitter = Emitter::new(&mut self.space[offset..][..bytes_max]);
        if let Some(payload) = payload {
            payload.emit(&mut emitter);
        }
        let (offset, bytes) = (offset as u32, emitter.used() as u32);
        self.last += 1;
        self.entries[self.len] =
            QueuedMessage { seq: self.last, request, kind, part, offset, bytes };
        self.len += 1;
    }

    /// Keeps only the entries for which `keep` returns true.
    pub(super) fn retain(&mut self, keep: impl Fn(&QueuedMessage) -> bool) {
        let (mut len, mut used) = (0, 0);
        for index in 0..self.len {
            let mut entry = self.entries[index];
            if !keep(&entry) {
                continue;
            }
            let (start, bytes) = (entry.offset as usize, entry.bytes as usize);
            if start != used {
                self.space.copy_within(start..start + bytes, used);
            }
            entry.offset = used as u32;
            self.entries[len] = entry;
            len += 1;
            used += bytes;
        }
        self.len = len;
    }

    /// Renumbers the entries above `seq`, without gaps.
    pub(super) fn renumber_after(&mut self, seq: u64) {
        self.last = seq;
        for entry in self.entries[..self.len].iter_mut().filter(|entry| entry.seq > seq) {
            self.last += 1;
            entry.seq = self.last;
        }
    }

    /// Returns all entries in order.
    pub(super) fn entries(&self) -> &[QueuedMessage] {
        &self.entries[..self.len]
    }

    /// Returns the sequence number of the last message appended, even if it has been removed.
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Returns the first message with a sequence number above `seq`.
    pub(super) fn after(&self, seq: u64) -> Option<Message<'_>> {
        let index = self.entries().partition_point(|entry| entry.seq <= seq);
        let entry = self.entries().get(index)?;
        let payload = &self.space[entry.offset as usize..][..entry.bytes as usize];
        let QueuedMessage { seq, request, kind, part, .. } = *entry;
        Some(Message { seq, request, kind, part, payload })
    }

    fn bytes_used(&self) -> usize {
        self.entries().last().map_or(0, |entry| (entry.offset + entry.bytes) as usize)
    }
}
