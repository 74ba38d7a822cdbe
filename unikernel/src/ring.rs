//! A virtqueue that checks what the device puts on its used ring.
//!
//! # Invariants
//!
//! * `chains[head]` is set exactly while the device owns the chain that starts at `head`. Any other
//!   id on the used ring is a [`Violation`], and so is every later one.
//! * The length that the device reports is cut to the chain's writable bytes.
#![allow(unsafe_code)]

use core::ptr::NonNull;
use core::sync::atomic::{Ordering, fence};
use heapless::Vec;
use outrider_core::arena::Arena;
use virtio_drivers::Hal;
use virtio_drivers::queue::VirtQueue;
use virtio_drivers::transport::Transport;

/// The most buffers of a chain.
pub const BUFFERS_MAX: usize = 3;

/// The device has returned a chain that it did not own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Violation;

/// The reason why a ring cannot be set up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RingError {
    /// The device's queue is missing or too short.
    Queue,
    /// The arena is full.
    Memory,
}

struct Chain {
    token: u8,
    /// The device reads this many buffers, and writes the rest.
    readable: u8,
    buffers: Vec<NonNull<[u8]>, BUFFERS_MAX>,
}

impl Chain {
    /// Calls `act` with the readable and the writable buffers.
    ///
    /// # Safety
    ///
    /// The buffers are valid, and `act` uses only their addresses and lengths.
    unsafe fn with<R>(
        &self,
        act: impl for<'a> FnOnce(&'a [&'a [u8]], &'a mut [&'a mut [u8]]) -> R,
    ) -> R {
        let (readable, writable) = self.buffers.split_at(self.readable.into());
        let mut inputs: [&[u8]; BUFFERS_MAX] = Default::default();
        let mut outputs: [&mut [u8]; BUFFERS_MAX] = Default::default();
        for (input, buffer) in inputs.iter_mut().zip(readable) {
            // SAFETY: guaranteed by the caller.
            *input = unsafe { buffer.as_ref() };
        }
        for (output, buffer) in outputs.iter_mut().zip(writable) {
            // SAFETY: guaranteed by the caller.
            *output = unsafe { &mut *buffer.as_ptr() };
        }
        act(&inputs[..readable.len()], &mut outputs[..writable.len()])
    }
}

/// A queue of one of the sizes in use. virtio-drivers fixes a queue's size at compile time.
#[expect(clippy::large_enum_variant, reason = "there is no heap")]
enum Queue<H: Hal> {
    Of4(VirtQueue<H, 4>),
    Of16(VirtQueue<H, 16>),
    Of64(VirtQueue<H, 64>),
    Of128(VirtQueue<H, 128>),
    Of256(VirtQueue<H, 256>),
}

/// Calls a method of a queue of any size.
macro_rules! call {
    ($queue:expr, $($method:tt)*) => {
        match $queue {
            Queue::Of4(queue) => queue.$($method)*,
            Queue::Of16(queue) => queue.$($method)*,
            Queue::Of64(queue) => queue.$($method)*,
            Queue::Of128(queue) => queue.$($method)*,
            Queue::Of256(queue) => queue.$($method)*,
        }
    };
}

/// A virtqueue.
pub struct Ring<H: Hal> {
    queue: Queue<H>,
    index: u16,
    chains: &'static mut [Option<Chain>],
    has_added: bool,
    is_broken: bool,
}

impl<H: Hal> Ring<H> {
    /// Sets up the device's queue with this index, with up to `most` descriptors.
    pub fn new(
        transport: &mut impl Transport,
        index: u16,
        most: usize,
        arena: &mut Arena<'static>,
    ) -> Result<Self, RingError> {
        let queue = match most.min(transport.max_queue_size(index) as usize) {
            256.. => VirtQueue::new(transport, index, false, false).map(Queue::Of256),
            128.. => VirtQueue::new(transport, index, false, false).map(Queue::Of128),
            64.. => VirtQueue::new(transport, index, false, false).map(Queue::Of64),
            16.. => VirtQueue::new(transport, index, false, false).map(Queue::Of16),
            _ => VirtQueue::new(transport, index, false, false).map(Queue::Of4),
        };
        let queue = queue.map_err(|_| RingError::Queue)?;
        let size = call!(&queue, available_desc()) as u32;
        let chains = arena.slice(size, |_| None).map_err(|_| RingError::Memory)?;
        Ok(Ring { queue, index, chains, has_added: false, is_broken: false })
    }

    /// The number of descriptors.
    #[must_use]
    pub fn size(&self) -> usize {
        self.chains.len()
    }

    /// Asks the device not to interrupt for used chains.
    pub fn disable_interrupts(&mut self) {
        call!(&mut self.queue, set_dev_notify(false));
    }

    /// Gives the device a chain, whose first `readable` buffers it reads. It writes the others.
    ///
    /// # Safety
    ///
    /// The buffers stay valid, and are not accessed, until [`take`](Self::take) has returned
    /// `token` or the device has been reset.
    ///
    /// # Panics
    ///
    /// If the ring has too few free descriptors.
    pub unsafe fn add(&mut self, token: u8, buffers: &[NonNull<[u8]>], readable: u8) {
        let buffers = Vec::from_slice(buffers).expect("no driver makes a longer chain");
        let chain = Chain { token, readable, buffers };
        // SAFETY: guaranteed by the caller.
        let head = unsafe { chain.with(|ins, outs| call!(&mut self.queue, add(ins, outs))) };
        self.chains[usize::from(head.expect("the driver counts its descriptors"))] = Some(chain);
        self.has_added = true;
    }

    /// Takes back the next used chain. Returns its token, and the bytes written to it.
    pub fn take(&mut self) -> Result<Option<(u8, usize)>, Violation> {
        if self.is_broken {
            return Err(Violation);
        }
        let Some(head) = call!(&self.queue, peek_used()) else { return Ok(None) };
        let taken =
            self.chains.get_mut(usize::from(head)).and_then(Option::take).and_then(|chain| {
                // SAFETY: these are the buffers that `add` gave to the queue under this head.
                let bytes = unsafe {
                    chain.with(|ins, outs| call!(&mut self.queue, pop_used(head, ins, outs)))
                };
                let writable = chain.buffers[chain.readable.into()..].iter().map(|it| it.len());
                Some((chain.token, (bytes.ok()? as usize).min(writable.sum())))
            });
        self.is_broken = taken.is_none();
        taken.map(Some).ok_or(Violation)
    }

    /// Whether there was a [`Violation`].
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Whether the device has used a chain that was not taken yet.
    #[must_use]
    pub fn has_used(&self) -> bool {
        !self.is_broken && call!(&self.queue, can_pop())
    }

    /// The queue's index, if the device must be notified of the chains added since the last call.
    pub fn poll_notification(&mut self) -> Option<u16> {
        // The device enables notifications and then checks the ring. The driver writes the ring and
        // then checks the flag. Without a full barrier each could miss the other's write.
        core::mem::take(&mut self.has_added).then(|| fence(Ordering::SeqCst))?;
        call!(&self.queue, should_notify()).then_some(self.index)
    }
}

#[cfg(test)]
mod tests;
