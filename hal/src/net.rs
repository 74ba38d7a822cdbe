//! Non-blocking byte streams: connect, accept, read and write.

use core::fmt;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

/// A node's network address: an IPv6 or IPv4-mapped address and a TCP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// The address, `::ffff:a.b.c.d` for IPv4.
    pub addr: Ipv6Addr,
    /// The TCP port.
    pub port: u16,
}

impl From<SocketAddr> for Endpoint {
    fn from(from: SocketAddr) -> Endpoint {
        let addr = match from.ip() {
            IpAddr::V4(v4) => v4.to_ipv6_mapped(),
            IpAddr::V6(v6) => v6,
        };
        Endpoint { addr, port: from.port() }
    }
}

impl From<Endpoint> for SocketAddr {
    fn from(from: Endpoint) -> SocketAddr {
        SocketAddr::new(IpAddr::V6(from.addr).to_canonical(), from.port)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        SocketAddr::from(*self).fmt(f)
    }
}

/// Identifies a connection. An id is never reused during a platform's lifetime, so a stale id
/// cannot refer to another connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// The reason why a connection could not be established, or ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NetError {
    /// The peer reset or refused the connection, or it can't be reached.
    Closed,
    /// The platform's table of connections is full.
    TooMany,
    /// The local address does not belong to this host, or is in use.
    Unavailable,
}

impl fmt::Display for NetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NetError::Closed => "connection closed",
            NetError::TooMany => "too many connections",
            NetError::Unavailable => "address unavailable",
        })
    }
}

impl core::error::Error for NetError {}

impl embedded_io::Error for NetError {
    fn kind(&self) -> embedded_io::ErrorKind {
        match self {
            NetError::Closed => embedded_io::ErrorKind::ConnectionReset,
            NetError::TooMany => embedded_io::ErrorKind::OutOfMemory,
            NetError::Unavailable => embedded_io::ErrorKind::AddrNotAvailable,
        }
    }
}

/// A non-blocking connection. Read only after [`read_ready`](embedded_io::ReadReady::read_ready)
/// has returned true; a read of 0 bytes then means end of stream. Write only after
/// [`write_ready`](embedded_io::WriteReady::write_ready) has returned true. Reads and writes may be
/// short.
pub trait Stream:
    embedded_io::ErrorType<Error = NetError>
    + embedded_io::Read
    + embedded_io::Write
    + embedded_io::ReadReady
    + embedded_io::WriteReady
{
}

impl<T> Stream for T where
    T: embedded_io::ErrorType<Error = NetError>
        + embedded_io::Read
        + embedded_io::Write
        + embedded_io::ReadReady
        + embedded_io::WriteReady
{
}

/// The platform's connections.
pub trait Network {
    /// The platform's connection type.
    type Stream: Stream;

    /// Starts accepting connections at this endpoint, instead of any earlier one.
    fn listen(&mut self, at: Endpoint) -> Result<(), NetError>;

    /// Stops accepting connections. Existing connections stay open.
    fn unlisten(&mut self);

    /// Returns a newly accepted connection, if there is one.
    fn accept(&mut self) -> Option<StreamId>;

    /// Starts to connect. The stream becomes ready to write once it is established, and reports
    /// [`NetError::Closed`] when that fails.
    fn connect(&mut self, to: Endpoint) -> Result<StreamId, NetError>;

    /// Returns the connection with this id, if it still exists.
    fn stream(&mut self, id: StreamId) -> Option<&mut Self::Stream>;

    /// Closes the connection immediately and invalidates its id. Unknown ids are ignored.
    fn close(&mut self, id: StreamId);

    /// Returns unpredictable bytes for a new connection, if the platform has them without waiting.
    fn fresh_entropy(&mut self) -> Option<[u8; 16]> {
        None
    }
}
