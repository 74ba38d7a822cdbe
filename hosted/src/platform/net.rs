//! The hal's network on non-blocking TCP sockets.
//!
//! The pump, not this module, limits the number of connections.
//!
//! # Invariants
//!
//! * Reads and writes never block, and "no data" is never mistaken for EOF: a stream is read only
//!   after a peek has shown that it is ready.
//! * Readiness is edge-triggered, and is remembered until the socket returns EAGAIN. So a node that
//!   cannot accept more data causes no wake-ups, and misses none that arrived meanwhile.
//! * Stream ids are never reused.

use embedded_io::{ErrorType, Read, ReadReady, Write, WriteReady};
use outrider_hal::{Endpoint, NetError, Network, StreamId};
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::rand::{GetRandomFlags, getrandom};
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

/// Descriptors reserved for everything but connections, with a wide margin.
const RESERVED_FDS: u64 = 256;
/// Most events per `epoll_wait`.
const EVENTS_MAX: usize = 64;
/// The listener's key in epoll, which no stream id equals.
const LISTENER: u64 = 0;

/// Raises `RLIMIT_NOFILE` to allow this many connections. Returns false if the system refuses.
///
/// Child processes inherit the limit, and some loop over every possible descriptor. So it is raised
/// only as far as needed.
#[must_use]
pub fn allow_connections(streams: u32) -> bool {
    let needed = u64::from(streams) + RESERVED_FDS;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= needed) {
        return true;
    }
    let current = limit.maximum.map_or(needed, |maximum| maximum.min(needed));
    let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(current), ..limit });
    raised.is_ok() && current == needed
}

/// A TCP connection, established or connecting.
#[derive(Debug)]
pub struct TcpLink {
    socket: TcpStream,
    connecting: bool,
    readable: bool,
    writable: bool,
}

/// The TCP connections of one node.
#[derive(Debug)]
pub struct TcpNetwork {
    epoll: Arc<OwnedFd>,
    listener: Option<TcpListener>,
    acceptable: bool,
    streams: BTreeMap<u64, TcpLink>,
    last_id: u64,
}

impl TcpNetwork {
    /// A network without connections or a listener.
    pub fn new() -> io::Result<TcpNetwork> {
        Ok(TcpNetwork {
            epoll: Arc::new(epoll::create(CreateFlags::CLOEXEC)?),
            listener: None,
            acceptable: false,
            streams: BTreeMap::new(),
            last_id: LISTENER,
        })
    }

    /// A descriptor that is readable when [`refresh`](Self::refresh) has events to collect.
    #[must_use]
    pub fn readiness(&self) -> Arc<OwnedFd> {
        Arc::clone(&self.epoll)
    }

    /// Collects readiness events without blocking.
    pub fn refresh(&mut self) -> io::Result<()> {
        let now = Timespec { tv_sec: 0, tv_nsec: 0 };
        loop {
            let mut events = [MaybeUninit::<Event>::uninit(); EVENTS_MAX];
            let (events, _) = match epoll::wait(&self.epoll, &mut events, Some(&now)) {
                Ok(events) => events,
                Err(Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            for event in &*events {
                let (id, flags) = (event.data.u64(), event.flags);
                if id == LISTENER {
                    self.acceptable = true;
                } else if let Some(link) = self.streams.get_mut(&id) {
                    link.on_event(flags);
                }
            }
            if events.len() < EVENTS_MAX {
                return Ok(());
            }
        }
    }

    fn add(&mut self, socket: TcpStream, connecting: bool) -> io::Result<StreamId> {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
        self.last_id += 1;
        let all = EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.epoll, &socket, EventData::new_u64(self.last_id), all)?;
        let link = TcpLink { socket, connecting, readable: false, writable: false };
        self.streams.insert(self.last_id, link);
        Ok(StreamId(self.last_id))
    }

    fn start_listening(&mut self, at: Endpoint) -> io::Result<()> {
        // The standard library sets SO_REUSEADDR: a restarted node gets its port back at once.
        let listener = TcpListener::bind(SocketAddr::from(at))?;
        listener.set_nonblocking(true)?;
        let events = EventFlags::IN | EventFlags::ET;
        epoll::add(&self.epoll, &listener, EventData::new_u64(LISTENER), events)?;
        self.listener = Some(listener);
        Ok(())
    }
}

impl TcpLink {
    fn on_event(&mut self, flags: EventFlags) {
        // The next read or write reports the error.
        let failed = EventFlags::ERR | EventFlags::HUP;
        if flags.intersects(EventFlags::OUT | failed) {
            self.connecting = false;
            self.writable = true;
        }
        self.readable |= flags.intersects(EventFlags::IN | EventFlags::RDHUP | failed);
    }
}

impl Network for TcpNetwork {
    type Stream = TcpLink;

    fn listen(&mut self, at: Endpoint) -> Result<(), NetError> {
        self.unlisten();
        self.start_listening(at).map_err(|_| NetError::Unavailable)
    }

    fn fresh_entropy(&mut self) -> Option<[u8; 16]> {
        let mut bytes = [0; 16];
        getrandom(&mut bytes[..], GetRandomFlags::NONBLOCK).ok().map(|_| bytes)
    }

    fn unlisten(&mut self) {
        self.listener = None;
        self.acceptable = false;
    }

    fn accept(&mut self) -> Option<StreamId> {
        if !self.acceptable {
            return None;
        }
        match self.listener.as_ref()?.accept() {
            Ok((socket, _)) => self.add(socket, false).ok(),
            Err(error) => {
                // Any other error is transient or affects only one connection. The next turn tries
                // again.
                self.acceptable = error.kind() != ErrorKind::WouldBlock;
                None
            }
        }
    }

    fn connect(&mut self, to: Endpoint) -> Result<StreamId, NetError> {
        let socket = start_connecting(SocketAddr::from(to)).map_err(|_| NetError::Closed)?;
        self.add(TcpStream::from(socket), true).map_err(|_| NetError::Closed)
    }

    fn stream(&mut self, id: StreamId) -> Option<&mut TcpLink> {
        self.streams.get_mut(&id.0)
    }

    fn close(&mut self, id: StreamId) {
        self.streams.remove(&id.0);
    }
}

fn start_connecting(to: SocketAddr) -> Result<OwnedFd, Errno> {
    let family = match to {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(family, SocketType::STREAM, flags, None)?;
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => Ok(socket),
        Err(error) => Err(error),
    }
}

impl ErrorType for TcpLink {
    type Error = NetError;
}

impl ReadReady for TcpLink {
    fn read_ready(&mut self) -> Result<bool, NetError> {
        if self.connecting || !self.readable {
            return Ok(false);
        }
        let peeked = self.socket.peek(&mut [0; 1]);
        self.readable = !peeked.is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        Ok(self.readable)
    }
}

impl Read for TcpLink {
    fn read(&mut self, bytes: &mut [u8]) -> Result<usize, NetError> {
        io::Read::read(&mut self.socket, bytes).map_err(|_| NetError::Closed)
    }
}

impl WriteReady for TcpLink {
    fn write_ready(&mut self) -> Result<bool, NetError> {
        if self.connecting {
            return Ok(false);
        }
        match sockopt::socket_error(self.socket.as_fd()) {
            Ok(Ok(())) => Ok(self.writable),
            Ok(Err(_)) | Err(_) => Err(NetError::Closed),
        }
    }
}

impl Write for TcpLink {
    fn write(&mut self, bytes: &[u8]) -> Result<usize, NetError> {
        match io::Write::write(&mut self.socket, bytes) {
            Ok(len) => Ok(len),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                self.writable = false;
                Ok(0)
            }
            Err(_) => Err(NetError::Closed),
        }
    }

    fn flush(&mut self) -> Result<(), NetError> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{TcpNetwork, allow_connections};
    use embedded_io::{Read, ReadReady, Write, WriteReady};
    use outrider_hal::{Endpoint, NetError, Network, StreamId};
    use std::assert_matches;
    use std::net::{Ipv4Addr, SocketAddr, TcpListener};
    use std::time::{Duration, Instant};

    /// Retries until `attempt` returns a value, for at most ten seconds.
    fn eventually<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            if let Some(value) = attempt() {
                return value;
            }
            assert!(Instant::now() < deadline, "timed out");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn free_endpoint() -> Endpoint {
        TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().into()
    }

    fn listening() -> (TcpNetwork, Endpoint) {
        let mut network = TcpNetwork::new().unwrap();
        // The system chooses the port: one that was free a moment ago may be in use.
        network.listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into()).unwrap();
        let at = network.listener.as_ref().unwrap().local_addr().unwrap();
        (network, at.into())
    }

    fn pair() -> (TcpNetwork, StreamId, TcpNetwork, StreamId) {
        let (mut server, at) = listening();
        let mut client = TcpNetwork::new().unwrap();
        let there = client.connect(at).unwrap();
        let here = eventually(|| {
            server.refresh().unwrap();
            server.accept()
        });
        eventually(|| {
            client.refresh().unwrap();
            client.stream(there).unwrap().write_ready().unwrap().then_some(())
        });
        (server, here, client, there)
    }

    fn receive(network: &mut TcpNetwork, id: StreamId, bytes: &mut [u8]) -> usize {
        eventually(|| {
            network.refresh().unwrap();
            let stream = network.stream(id).unwrap();
            stream.read_ready().unwrap().then(|| stream.read(bytes).unwrap())
        })
    }

    #[test]
    fn data_and_eof_are_received() {
        let (mut server, here, mut client, there) = pair();
        assert!(!server.stream(here).unwrap().read_ready().unwrap());
        assert_eq!(client.stream(there).unwrap().write(b"hello").unwrap(), 5);
        let mut bytes = [0; 16];
        assert_eq!(receive(&mut server, here, &mut bytes), 5);
        assert_eq!(&bytes[..5], b"hello");
        client.close(there);
        assert!(client.stream(there).is_none());
        assert_eq!(receive(&mut server, here, &mut bytes), 0);
    }

    #[test]
    fn full_stream_becomes_writable_after_peer_reads() {
        let (mut server, here, mut client, there) = pair();
        let chunk = [7; 65536];
        let mut sent = 0;
        loop {
            client.refresh().unwrap();
            let stream = client.stream(there).unwrap();
            if !stream.write_ready().unwrap() {
                break;
            }
            sent += stream.write(&chunk).unwrap();
        }
        let mut received = 0;
        let mut bytes = vec![0; 65536];
        while received < sent {
            received += receive(&mut server, here, &mut bytes);
        }
        assert_eq!(received, sent);
        eventually(|| {
            client.refresh().unwrap();
            client.stream(there).unwrap().write_ready().unwrap().then_some(())
        });
    }

    #[test]
    fn refused_connection_and_busy_port_are_reported() {
        let mut client = TcpNetwork::new().unwrap();
        let refused = client.connect(free_endpoint());
        let error = refused.map(|id| {
            eventually(|| {
                client.refresh().unwrap();
                client.stream(id).unwrap().write_ready().err()
            })
        });
        assert_matches!(error, Ok(NetError::Closed) | Err(NetError::Closed));
        let (_server, at) = listening();
        assert_eq!(TcpNetwork::new().unwrap().listen(at), Err(NetError::Unavailable));
    }

    #[test]
    fn more_than_1024_connections_work() {
        if !allow_connections(2400) {
            outrider_cluster::needs::skip("more descriptors");
            return;
        }
        let (mut server, at) = listening();
        let mut client = TcpNetwork::new().unwrap();
        for _ in 0..1200 {
            client.connect(at).unwrap();
            eventually(|| {
                server.refresh().unwrap();
                server.accept()
            });
        }
    }
}
