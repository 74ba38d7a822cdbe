//! A virtio-net driver that implements smoltcp's `Device`.
//!
//! # Invariants
//!
//! * A receive frame is either owned by the device or being processed, after which it is returned.
//! * A send frame is either owned by the device or free. While none is free, nothing is received
//!   either, since a reply could not be sent. The back-pressure reaches the device, and then the
//!   peer.
//! * A device that violates the protocol is no longer used.

use super::{Dma, Transport, VERSION_1, needs_notify, negotiate};
use crate::machine::trace::event;
use core::ptr::NonNull;
use heapless::Vec;
use outrider_core::arena::{Arena, ArenaFull};
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;
use virtio_drivers::queue::VirtQueue;
use virtio_drivers::transport::{InterruptStatus, Transport as _};

/// The number of receive frames.
pub(crate) const RECEIVE_FRAMES: usize = 128;
/// Frames that may wait to be sent.
pub(crate) const SEND_FRAMES: usize = 64;

const FRAME_BYTES: usize = 2048;
/// Ethernet header and the usual payload.
const MTU: usize = 1514;

const QUEUE_RECEIVE: u16 = 0;
const QUEUE_SEND: u16 = 1;

const FEATURE_MAC: u64 = 1 << 5;
const FEATURE_STATUS: u64 = 1 << 16;

/// The offset of the status in the configuration, and its bit for a link that is up.
const CONFIG_STATUS: usize = 6;
const STATUS_LINK_UP: u16 = 1;

/// Room for the header that precedes each frame: 12 bytes, 10 before version 1.
const HEADER_BYTES: usize = 12;
const HEADER_BYTES_LEGACY: usize = 10;

/// A frame with its header.
#[repr(align(64))]
struct Frame([u8; FRAME_BYTES]);

/// Frame buffers for one queue, addressed by number.
struct Frames(NonNull<Frame>);

impl Frames {
    fn carve(arena: &mut Arena<'static>, count: usize) -> Result<Frames, ArenaFull> {
        let frames = arena.slice(count as u32, |_| Frame([0; FRAME_BYTES]))?;
        Ok(Frames(NonNull::from(frames).cast()))
    }

    /// The bytes of a frame.
    ///
    /// # Safety
    ///
    /// `number` is less than the carved count. Either the device does not own the frame, or only
    /// the address and length of the slice are used.
    unsafe fn bytes(&mut self, number: usize) -> &'static mut [u8; FRAME_BYTES] {
        // SAFETY: guaranteed by the caller.
        unsafe { &mut (*self.0.as_ptr().add(number)).0 }
    }
}

/// Why a network card can't be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CardError {
    /// Feature negotiation failed, or the device has no MAC address.
    Features,
    /// The device's rings are too short, or can't be set up.
    Ring,
    /// The device's configuration can't be read.
    Config,
    /// The arena is too small for the frames.
    Memory,
}

/// Logs a protocol violation of the device. Returns the new value of the `broken` flag.
fn violation() -> bool {
    event!(Net, Debug, "virtio-net: protocol violation, queue disabled");
    true
}

struct Receiver {
    queue: VirtQueue<Dma, RECEIVE_FRAMES>,
    frames: Frames,
    frame_of: [u8; RECEIVE_FRAMES],
    header_bytes: usize,
    notify: bool,
    broken: bool,
}

impl Receiver {
    fn give(&mut self, number: u8) {
        // SAFETY: the frame is not with the device, and numbers are below RECEIVE_FRAMES. The
        // queue uses address and length only; the bytes are not touched until `take`.
        let head = unsafe {
            let bytes = self.frames.bytes(usize::from(number));
            self.queue.add(&[], &mut [&mut bytes[..]])
        };
        let head = head.expect("there are as many descriptors as frames");
        self.frame_of[usize::from(head)] = number;
        self.notify = true;
    }

    /// Takes the next frame from the device: its number, and its length with the header.
    fn take(&mut self) -> Option<(u8, usize)> {
        if self.broken {
            return None;
        }
        let head = self.queue.peek_used()?;
        let Some(&number) = self.frame_of.get(usize::from(head)) else {
            self.broken = violation();
            return None;
        };
        // SAFETY: this is the frame that `give` gave to the queue under this head.
        let taken = unsafe {
            let bytes = self.frames.bytes(usize::from(number));
            self.queue.pop_used(head, &[], &mut [&mut bytes[..]])
        };
        match taken {
            Ok(len) => Some((number, (len as usize).min(FRAME_BYTES))),
            Err(_) => {
                self.broken = violation();
                None
            }
        }
    }
}

struct Sender {
    queue: VirtQueue<Dma, SEND_FRAMES>,
    frames: Frames,
    frame_of: [(u8, u16); SEND_FRAMES],
    free: Vec<u8, SEND_FRAMES>,
    header_bytes: usize,
    notify: bool,
    broken: bool,
}

impl Sender {
    /// Reclaims the frames that the device has sent.
    fn reclaim(&mut self) {
        while !self.broken
            && let Some(head) = self.queue.peek_used()
        {
            let Some(&(number, len)) = self.frame_of.get(usize::from(head)) else {
                self.broken = violation();
                return;
            };
            // SAFETY: this is the part of the frame that `send` gave to the queue under this head.
            let taken = unsafe {
                let bytes = self.frames.bytes(usize::from(number));
                self.queue.pop_used(head, &[&bytes[..usize::from(len)]], &mut [])
            };
            if taken.is_err() || self.free.push(number).is_err() {
                self.broken = violation();
            }
        }
    }

    fn send<R>(&mut self, len: usize, fill: impl FnOnce(&mut [u8]) -> R) -> R {
        let number = self.free.pop().expect("a token is handed out only for a free frame");
        // SAFETY: a free frame is not with the device.
        let bytes = unsafe { self.frames.bytes(usize::from(number)) };
        event!(Net, Trace, "virtio-net: sending frame: bytes={=usize}", len);
        let whole = self.header_bytes + len;
        bytes[..self.header_bytes].fill(0);
        let result = fill(&mut bytes[self.header_bytes..whole]);
        // SAFETY: the frame is not accessed again until `reclaim` has taken it back.
        let head = unsafe { self.queue.add(&[&bytes[..whole]], &mut []) };
        let head = head.expect("there are as many descriptors as frames");
        self.frame_of[usize::from(head)] = (number, whole as u16);
        self.notify = true;
        result
    }
}

/// A virtio network card.
pub(crate) struct NetworkCard {
    transport: Transport,
    receiver: Receiver,
    sender: Sender,
    mac: [u8; 6],
    /// The device reports the state of its link.
    has_status: bool,
    /// Its configuration may have changed since the last [`poll_link`](Self::poll_link).
    has_changed: bool,
}

impl NetworkCard {
    /// Initialises the card.
    pub(crate) fn new(
        mut transport: Transport,
        arena: &mut Arena<'static>,
    ) -> Result<NetworkCard, CardError> {
        let features = negotiate(&mut transport, FEATURE_MAC | FEATURE_STATUS)
            .filter(|features| features & FEATURE_MAC != 0)
            .ok_or(CardError::Features)?;
        let mac = transport
            .read_consistent(|| transport.read_config_space(0))
            .map_err(|_| CardError::Config)?;
        let header_bytes =
            if features & VERSION_1 != 0 { HEADER_BYTES } else { HEADER_BYTES_LEGACY };
        let ring = |_| CardError::Ring;
        let memory = |_| CardError::Memory;
        let receiver = Receiver {
            queue: VirtQueue::new(&mut transport, QUEUE_RECEIVE, false, false).map_err(ring)?,
            frames: Frames::carve(arena, RECEIVE_FRAMES).map_err(memory)?,
            frame_of: [0; RECEIVE_FRAMES],
            header_bytes,
            notify: false,
            broken: false,
        };
        let sender = Sender {
            queue: VirtQueue::new(&mut transport, QUEUE_SEND, false, false).map_err(ring)?,
            frames: Frames::carve(arena, SEND_FRAMES).map_err(memory)?,
            frame_of: [(0, 0); SEND_FRAMES],
            free: (0..SEND_FRAMES as u8).collect(),
            header_bytes,
            notify: false,
            broken: false,
        };
        let has_status = features & FEATURE_STATUS != 0;
        let mut card =
            NetworkCard { transport, receiver, sender, mac, has_status, has_changed: true };
        // Sent frames are reclaimed before the next send, so they need no interrupt.
        card.sender.queue.set_dev_notify(false);
        card.transport.finish_init();
        for number in 0..RECEIVE_FRAMES as u8 {
            card.receiver.give(number);
        }
        card.kick();
        event!(Net, Debug, "virtio-net: ready: features={=u64:#x}", features);
        Ok(card)
    }

    /// The card's Ethernet address.
    pub(crate) fn mac(&self) -> [u8; 6] {
        self.mac
    }

    /// Notifies the device of the buffers added since the last call.
    pub(crate) fn kick(&mut self) {
        if core::mem::take(&mut self.receiver.notify) && needs_notify(&self.receiver.queue) {
            self.transport.notify(QUEUE_RECEIVE);
        }
        if core::mem::take(&mut self.sender.notify) && needs_notify(&self.sender.queue) {
            self.transport.notify(QUEUE_SEND);
        }
    }

    /// Acknowledges the device's interrupt. Returns `true` if one was pending.
    pub(crate) fn acknowledge(&mut self) -> bool {
        let pending = self.transport.ack_interrupt();
        self.has_changed |= pending.contains(InterruptStatus::DEVICE_CONFIGURATION_INTERRUPT);
        pending != InterruptStatus::empty()
    }

    /// Whether the link is up, if that may have changed since the last call.
    pub(crate) fn poll_link(&mut self) -> Option<bool> {
        if !core::mem::take(&mut self.has_changed) || !self.has_status {
            return None;
        }
        let status: u16 = self.transport.read_config_space(CONFIG_STATUS).ok()?;
        Some(status & STATUS_LINK_UP != 0)
    }
}

impl Device for NetworkCard {
    type RxToken<'a> = ReceivedFrame<'a>;
    type TxToken<'a> = FreeFrame<'a>;

    fn receive(&mut self, now: Instant) -> Option<(ReceivedFrame<'_>, FreeFrame<'_>)> {
        self.transmit(now)?;
        let (number, len) = self.receiver.take()?;
        let bytes = len.saturating_sub(self.receiver.header_bytes);
        event!(Net, Trace, "virtio-net: received frame: bytes={=usize}", bytes);
        let received = ReceivedFrame { receiver: &mut self.receiver, number, len };
        Some((received, FreeFrame(&mut self.sender)))
    }

    fn transmit(&mut self, _: Instant) -> Option<FreeFrame<'_>> {
        self.sender.reclaim();
        let usable = !self.sender.broken && !self.sender.free.is_empty();
        usable.then_some(FreeFrame(&mut self.sender))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = MTU;
        capabilities.max_burst_size = Some(RECEIVE_FRAMES);
        capabilities
    }
}

/// A frame that was received. It goes back to the device when it is dropped.
pub(crate) struct ReceivedFrame<'a> {
    receiver: &'a mut Receiver,
    number: u8,
    len: usize,
}

impl RxToken for ReceivedFrame<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, consumer: F) -> R {
        // SAFETY: the device does not have the frame until this token is dropped.
        let bytes = unsafe { self.receiver.frames.bytes(usize::from(self.number)) };
        consumer(bytes.get(self.receiver.header_bytes..self.len).unwrap_or(&[]))
    }
}

impl Drop for ReceivedFrame<'_> {
    fn drop(&mut self) {
        self.receiver.give(self.number);
    }
}

/// A frame that can be filled and sent.
pub(crate) struct FreeFrame<'a>(&'a mut Sender);

impl TxToken for FreeFrame<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, len: usize, fill: F) -> R {
        self.0.send(len, fill)
    }
}
