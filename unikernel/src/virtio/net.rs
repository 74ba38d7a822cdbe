//! A virtio-net driver that implements smoltcp's `Device`.
//!
//! # Invariants
//!
//! * A receive frame is either owned by the device or being processed, after which it is returned.
//! * A send frame is either owned by the device or free. While none is free, nothing is received
//!   either, since a reply could not be sent. The back-pressure reaches the device, and then the
//!   peer.
//! * A device that violates the protocol is no longer used.

use super::device::VERSION_1;
use super::{Dma, NO_MEMORY};
use crate::machine::trace::event;
use core::ptr::NonNull;
use heapless::Vec;
use outrider_core::arena::{Arena, ArenaFull};
use outrider_unikernel::net::MTU_MAX;
use outrider_unikernel::options::Mac;
use outrider_unikernel::ring::Ring;
use smoltcp::phy::{Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::time::Instant;
use smoltcp::wire::ETHERNET_HEADER_LEN;
use virtio_drivers::transport::Transport as _;

/// The most frames in a card's queues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueSizes {
    receive: usize,
    send: usize,
}

impl QueueSizes {
    pub(crate) const LARGE: QueueSizes = QueueSizes { receive: 128, send: 64 };
    /// For a machine that has hardly enough memory, and so has small TCP windows.
    pub(crate) const SMALL: QueueSizes = QueueSizes { receive: 32, send: 16 };

    /// An upper bound of the memory for the frames and their records.
    pub(crate) fn bytes(self) -> usize {
        (self.receive + self.send) * FRAME_BYTES.next_power_of_two()
    }
}

const FRAME_BYTES: usize = 1536;

const QUEUE_RECEIVE: u16 = 0;
const QUEUE_SEND: u16 = 1;
const QUEUE_CONTROL: u16 = 2;

const FEATURE_MTU: u64 = 1 << 3;
const FEATURE_MAC: u64 = 1 << 5;
const FEATURE_STATUS: u64 = 1 << 16;
/// Requests for announcements need the status and the control queue.
const FEATURES_ANNOUNCE: u64 = FEATURE_STATUS | 1 << 17 | 1 << 21;

/// Offsets in the configuration, and the bits of the status.
const CONFIG_MTU: usize = 10;
const CONFIG_STATUS: usize = 6;
const STATUS_LINK_UP: u16 = 1;
const STATUS_ANNOUNCE: u16 = 2;
/// The class and the number of the command that clears that bit.
static ACKNOWLEDGE_ANNOUNCE: [u8; 2] = [3, 0];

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

struct Receiver {
    ring: Ring<Dma>,
    frames: Frames,
    header_bytes: usize,
}

impl Receiver {
    fn give(&mut self, number: u8) {
        // SAFETY: the frame is not with the device, and numbers are below the ring size. Its bytes
        // are not touched until the ring returns it.
        unsafe {
            self.ring.add(number, &[self.frames.bytes(number.into()).as_mut_slice().into()], 0);
        };
    }
}

struct Sender {
    ring: Ring<Dma>,
    frames: Frames,
    free: Vec<u8, { QueueSizes::LARGE.send }>,
    header_bytes: usize,
}

impl Sender {
    /// Reclaims the frames that the device has sent.
    fn reclaim(&mut self) {
        while let Ok(Some((number, _))) = self.ring.take() {
            self.free.push(number).expect("the ring returns each frame once");
        }
    }

    fn send<R>(&mut self, len: usize, fill: impl FnOnce(&mut [u8]) -> R) -> R {
        let number = self.free.pop().expect("a token is handed out only for a free frame");
        // SAFETY: a free frame is not with the device.
        let bytes = unsafe { &mut self.frames.bytes(number.into())[..self.header_bytes + len] };
        event!(Net, Trace, "virtio-net: sending frame: bytes={=usize}", len);
        bytes[..self.header_bytes].fill(0);
        let result = fill(&mut bytes[self.header_bytes..]);
        // SAFETY: the frame is not accessed again until `reclaim` has taken it back.
        unsafe { self.ring.add(number, &[bytes.into()], 1) };
        result
    }
}

/// The control queue, with at most one command in flight.
struct Control {
    ring: Ring<Dma>,
    /// The byte in which the device answers.
    answer: NonNull<[u8]>,
    is_busy: bool,
}

/// What a card reports.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CardStatus {
    pub(crate) has_carrier: bool,
    /// The machine's state has been loaded, so it may be at another port (virtio 1.2, 5.1.6.5.4).
    pub(crate) wants_announcement: bool,
}

/// A virtio network card.
pub(crate) struct NetworkCard {
    device: super::Device,
    receiver: Receiver,
    sender: Sender,
    control: Option<Control>,
    mac: Mac,
    mtu: u16,
    /// The device reports the state of its link.
    has_status: bool,
}

impl NetworkCard {
    /// The Ethernet address of a card that is not in use.
    pub(crate) fn mac_of(device: &mut super::Device) -> Result<Mac, &'static str> {
        let (offered, transport) = (device.reset(), &device.transport);
        let mac = transport.read_consistent(|| transport.read_config_space(0)).ok();
        mac.filter(|_| offered & FEATURE_MAC != 0).map(Mac).ok_or("it has no hardware address")
    }

    /// Initialises the card. An error is the reason why it cannot be used.
    pub(crate) fn new(
        mut device: super::Device,
        mac: Mac,
        queues: QueueSizes,
        arena: &mut Arena<'static>,
    ) -> Result<NetworkCard, &'static str> {
        let offered = device.reset();
        let mtu =
            (offered & FEATURE_MTU != 0).then(|| device.transport.read_config_space(CONFIG_MTU));
        // To accept a larger MTU is to promise buffers of that size.
        let mtu = mtu.and_then(Result::ok).filter(|mtu| *mtu <= MTU_MAX);
        let announces = offered & FEATURES_ANNOUNCE == FEATURES_ANNOUNCE;
        let status = if announces { FEATURES_ANNOUNCE } else { FEATURE_STATUS };
        let features = device.negotiate(FEATURE_MAC | status | mtu.map_or(0, |_| FEATURE_MTU))?;
        let header_bytes =
            if features & VERSION_1 != 0 { HEADER_BYTES } else { HEADER_BYTES_LEGACY };
        let memory = |_| NO_MEMORY;
        let ring = device.ring(QUEUE_RECEIVE, queues.receive, arena)?;
        let frames = Frames::carve(arena, ring.size()).map_err(memory)?;
        let mut receiver = Receiver { ring, frames, header_bytes };
        let mut ring = device.ring(QUEUE_SEND, queues.send, arena)?;
        // Sent frames are reclaimed before the next send, so they need no interrupt.
        ring.disable_interrupts();
        let frames = Frames::carve(arena, ring.size()).map_err(memory)?;
        let sender = Sender { free: (0..ring.size() as u8).collect(), ring, frames, header_bytes };
        let answer = arena.slice(1, |_| 0).map_err(memory)?.into();
        let ring = announces.then(|| device.ring(QUEUE_CONTROL, 4, arena)).transpose()?;
        let control = ring.map(|ring| Control { ring, answer, is_busy: false });
        device.transport.finish_init();
        (0..receiver.ring.size() as u8).for_each(|number| receiver.give(number));
        device.kick(&mut receiver.ring);
        event!(Net, Debug, "virtio-net: ready: features={=u64:#x}", features);
        let (mtu, has_status) = (mtu.unwrap_or(MTU_MAX), features & FEATURE_STATUS != 0);
        Ok(NetworkCard { device, receiver, sender, control, mac, mtu, has_status })
    }

    /// The card's Ethernet address.
    pub(crate) fn mac(&self) -> Mac {
        self.mac
    }

    /// Whether it interrupts with messages instead of a pin.
    pub(crate) fn has_msix(&self) -> bool {
        self.device.has_msix()
    }

    /// Whether it asks for an announcement after the machine's state has been loaded.
    pub(crate) fn reports_restores(&self) -> bool {
        self.control.is_some()
    }

    /// Notifies the device of the buffers added since the last call.
    pub(crate) fn kick(&mut self) {
        self.device.kick(&mut self.receiver.ring);
        self.device.kick(&mut self.sender.ring);
    }

    /// Whether the device has violated the protocol.
    pub(crate) fn is_broken(&self) -> bool {
        self.receiver.ring.is_broken() || self.sender.ring.is_broken()
    }

    /// Acknowledges the device's interrupt. Returns `true` if one was pending.
    pub(crate) fn acknowledge(&mut self) -> bool {
        self.device.acknowledge()
    }

    /// Reads the status, and acknowledges a request for an announcement.
    pub(crate) fn poll_status(&mut self) -> CardStatus {
        let status =
            self.has_status.then(|| self.device.transport.read_config_space(CONFIG_STATUS));
        let status: u16 = status.and_then(Result::ok).unwrap_or(STATUS_LINK_UP);
        let wants_announcement = status & STATUS_ANNOUNCE != 0 && self.acknowledge_announce();
        CardStatus { has_carrier: status & STATUS_LINK_UP != 0, wants_announcement }
    }

    /// Returns false if this request is already being acknowledged.
    fn acknowledge_announce(&mut self) -> bool {
        let Some(control) = &mut self.control else { return false };
        if core::mem::replace(&mut control.is_busy, true)
            && !matches!(control.ring.take(), Ok(Some(_)))
        {
            return false;
        }
        // SAFETY: the device only reads the command, and the driver never accesses the answer.
        unsafe {
            control.ring.add(0, &[ACKNOWLEDGE_ANNOUNCE.as_slice().into(), control.answer], 1);
        }
        self.device.kick(&mut control.ring);
        true
    }
}

impl Device for NetworkCard {
    type RxToken<'a> = ReceivedFrame<'a>;
    type TxToken<'a> = FreeFrame<'a>;

    fn receive(&mut self, now: Instant) -> Option<(ReceivedFrame<'_>, FreeFrame<'_>)> {
        self.transmit(now)?;
        let (number, len) = self.receiver.ring.take().ok()??;
        let bytes = len.saturating_sub(self.receiver.header_bytes);
        event!(Net, Trace, "virtio-net: received frame: bytes={=usize}", bytes);
        let received = ReceivedFrame { receiver: &mut self.receiver, number, len };
        Some((received, FreeFrame(&mut self.sender)))
    }

    fn transmit(&mut self, _: Instant) -> Option<FreeFrame<'_>> {
        self.sender.reclaim();
        let usable = !self.sender.ring.is_broken() && !self.sender.free.is_empty();
        usable.then_some(FreeFrame(&mut self.sender))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ethernet;
        capabilities.max_transmission_unit = ETHERNET_HEADER_LEN + usize::from(self.mtu);
        capabilities.max_burst_size = Some(self.receiver.ring.size());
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
