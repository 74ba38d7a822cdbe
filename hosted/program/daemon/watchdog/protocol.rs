//! The messages from a node to its watchdog.
//!
//! Times are absolute values of `CLOCK_BOOTTIME`, which both processes read.

use outrider_core::format::ClientId;
use outrider_hal::Instant;
use outrider_hosted::fuse::Connection;
use std::time::Duration;

/// The size of a message. A pipe write this small is atomic.
pub(super) const MESSAGE_BYTES: usize = 32;

/// How long a node without a lease may wait for its I/O.
pub(super) const SUSPEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Report {
    /// It has no lease, and no I/O in flight.
    Idle,
    /// Its lease lasts until this time. It reports again within the grace period after that.
    Active(Instant),
    /// It has no lease, and still had I/O in flight at this time.
    Suspended(Instant),
}

impl Report {
    /// The time by which the next report must arrive.
    pub(super) fn deadline(self, grace: Duration) -> Option<Instant> {
        match self {
            Report::Idle => None,
            Report::Active(until) => Some(until.plus(grace)),
            Report::Suspended(since) => Some(since.plus(SUSPEND_TIMEOUT)),
        }
    }

    /// The report with its time moved back. The node adds the pauses of its virtual machine to its
    /// clock, and the watchdog does not.
    pub(super) fn earlier(self, by: Duration) -> Report {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        let earlier = |at: Instant| Instant(at.0.saturating_sub(nanos));
        match self {
            Report::Idle => Report::Idle,
            Report::Active(until) => Report::Active(earlier(until)),
            Report::Suspended(since) => Report::Suspended(earlier(since)),
        }
    }
}

/// The identity of a client on the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClientName {
    pub(crate) client: ClientId,
    /// The random value that the client chose at its start.
    pub(crate) nonce: [u8; 16],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Message {
    Report(Report),
    /// The client has joined the volume.
    Named(ClientName),
    /// The client has left the volume.
    Left,
    /// The file system is mounted.
    Mounted(Connection),
    /// Whether the mount is to be restarted. If so, the bundle for that is in the socket that is
    /// the watchdog's standard output.
    Restart(bool),
    /// The mount makes asynchronous writes. Their probe is in that socket.
    WriteProbe,
}

impl Message {
    pub(super) fn to_bytes(self) -> [u8; MESSAGE_BYTES] {
        let (kind, number, nonce) = match self {
            Message::Report(Report::Idle) => (0u64, 0, [0; 16]),
            Message::Report(Report::Active(until)) => (1, until.0, [0; 16]),
            Message::Report(Report::Suspended(since)) => (2, since.0, [0; 16]),
            Message::Named(ClientName { client, nonce }) => (3, client.0, nonce),
            Message::Left => (4, 0, [0; 16]),
            Message::WriteProbe => (7, 0, [0; 16]),
            Message::Restart(is_wanted) => (6, is_wanted.into(), [0; 16]),
            Message::Mounted(Connection { fd, number }) => {
                (5, fd as u64, u128::from(number).to_le_bytes())
            }
        };
        let mut bytes = [0; MESSAGE_BYTES];
        bytes[..8].copy_from_slice(&kind.to_le_bytes());
        bytes[8..16].copy_from_slice(&number.to_le_bytes());
        bytes[16..].copy_from_slice(&nonce);
        bytes
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Message> {
        let bytes: &[u8; MESSAGE_BYTES] = bytes.try_into().ok()?;
        let (kind, rest) = bytes.split_first_chunk()?;
        let (number, nonce) = rest.split_first_chunk()?;
        let number = u64::from_le_bytes(*number);
        match u64::from_le_bytes(*kind) {
            0 => Some(Message::Report(Report::Idle)),
            1 => Some(Message::Report(Report::Active(Instant(number)))),
            2 => Some(Message::Report(Report::Suspended(Instant(number)))),
            3 => {
                let (client, nonce) = (ClientId(number), nonce.try_into().ok()?);
                Some(Message::Named(ClientName { client, nonce }))
            }
            4 => Some(Message::Left),
            5 => {
                let (fd, number) =
                    (number.try_into().ok()?, u32::from_le_bytes(*nonce.first_chunk()?));
                Some(Message::Mounted(Connection { fd, number }))
            }
            6 => Some(Message::Restart(number != 0)),
            7 => Some(Message::WriteProbe),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{ClientId, ClientName, Connection, Instant, Message, Report};

    #[test]
    fn messages_round_trip_and_invalid_bytes_are_rejected() {
        for message in [
            Message::Report(Report::Idle),
            Message::Report(Report::Active(Instant(7))),
            Message::Report(Report::Suspended(Instant(1))),
            Message::Named(ClientName { client: ClientId(3), nonce: *b"drawn at random!" }),
            Message::Left,
            Message::Restart(true),
            Message::Mounted(Connection { fd: 9, number: 40 }),
        ] {
            assert_eq!(Message::from_bytes(&message.to_bytes()), Some(message));
        }
        for invalid in [&[0xff; 32][..], &[3; 31], &[0; 31], &[]] {
            assert_eq!(Message::from_bytes(invalid), None);
        }
    }
}
