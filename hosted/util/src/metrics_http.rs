//! A minimal HTTP server for the metrics page: one thread, one request per connection.
//!
//! # Invariants
//!
//! * No socket call blocks, so a slow peer delays no other.
//! * A peer has `PEER_TIMEOUT` to send its whole request, and as long to take the response.
//! * At most `PEERS_MAX` connections are open. A further one replaces the oldest.
//! * A response is built after its request arrived. Requests that arrive together share one.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

const PEER_TIMEOUT: Duration = Duration::from_secs(5);
const PEERS_MAX: usize = 64;
/// Limit for the request line and the headers together.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// Delay after a failed `accept` or `poll`: descriptors or memory may be short for a while.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Parses `ADDRESS:PORT`, or a port on the loopback address.
pub fn parse_address(text: &str) -> Result<SocketAddr, &'static str> {
    let port = |_| text.parse().map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    text.parse().or_else(port).map_err(|_| "expected ADDRESS:PORT or PORT")
}

/// Binds the address, and logs it. An error has the cause and the remedy.
pub fn listen(at: SocketAddr, log: impl FnOnce(&str)) -> Result<TcpListener, String> {
    let listener = TcpListener::bind(at).and_then(|listener| {
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    let listener = listener.map_err(|error| {
        let hint = match error.kind() {
            ErrorKind::AddrInUse => "; the port is in use; choose another",
            ErrorKind::AddrNotAvailable => "; this host does not have that address",
            _ => "",
        };
        format!("cannot listen on {at} for metrics: {error}{hint}")
    })?;
    log(&format!("serving metrics at http://{}/metrics", listener.local_addr().unwrap_or(at)));
    Ok(listener)
}

/// Serves the output of `page` until the process ends.
pub fn run(listener: &TcpListener, page: impl Fn() -> Result<Vec<u8>, String>) {
    let mut peers = VecDeque::new();
    loop {
        if wait(listener, &peers).and_then(|()| accept(listener, &mut peers)).is_err() {
            thread::sleep(RETRY_DELAY);
        }
        // An error ends that connection only.
        peers.retain_mut(|peer| peer.receive().is_ok());
        let mut metrics = None;
        for peer in &mut peers {
            let State::Received(route) = peer.state else { continue };
            let bytes = match route {
                Route::Metrics => Rc::clone(metrics.get_or_insert_with(|| match page() {
                    Ok(text) => response("200 OK", &text),
                    Err(why) => response("503 Service Unavailable", format!("{why}\n").as_bytes()),
                })),
                Route::NotFound => response("404 Not Found", b"see /metrics\n"),
                Route::BadRequest => response("400 Bad Request", b"only GET is supported\n"),
            };
            peer.state = State::Sending { bytes, sent: 0 };
            peer.deadline = Instant::now() + PEER_TIMEOUT;
        }
        peers.retain_mut(|peer| peer.send().is_ok_and(|is_done| !is_done));
    }
}

/// Sleeps until a socket is ready or a peer's deadline passes.
fn wait(listener: &TcpListener, peers: &VecDeque<Peer>) -> io::Result<()> {
    let mut sockets = vec![PollFd::new(listener, PollFlags::IN)];
    sockets.extend(peers.iter().map(|peer| match peer.state {
        State::Receiving(_) => PollFd::new(&peer.stream, PollFlags::IN),
        State::Received(_) | State::Sending { .. } => PollFd::new(&peer.stream, PollFlags::OUT),
    }));
    let deadline = peers.iter().map(|peer| peer.deadline).min();
    let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
    poll(&mut sockets, left.and_then(|left| Timespec::try_from(left).ok()).as_ref())?;
    Ok(())
}

/// Accepts waiting connections, but so few that none is replaced before it has been read once.
fn accept(listener: &TcpListener, peers: &mut VecDeque<Peer>) -> io::Result<()> {
    for _ in 0..PEERS_MAX / 4 {
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) if error.kind() == ErrorKind::WouldBlock => break,
            Err(error) => return Err(error),
        };
        stream.set_nonblocking(true)?;
        if peers.len() == PEERS_MAX {
            peers.pop_front();
        }
        let deadline = Instant::now() + PEER_TIMEOUT;
        peers.push_back(Peer { stream, deadline, state: State::Receiving(Vec::new()) });
    }
    Ok(())
}

struct Peer {
    stream: TcpStream,
    deadline: Instant,
    state: State,
}

enum State {
    Receiving(Vec<u8>),
    Received(Route),
    Sending { bytes: Rc<[u8]>, sent: usize },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Metrics,
    NotFound,
    BadRequest,
}

impl Peer {
    /// Reads what has arrived of the request. The headers are read too: closing a socket with
    /// unread data resets the connection.
    fn receive(&mut self) -> io::Result<()> {
        let State::Receiving(request) = &mut self.state else { return Ok(()) };
        let remaining = REQUEST_BYTES_MAX - request.len();
        let is_at_end = match (&self.stream).take(remaining as u64).read_to_end(request) {
            Ok(_) => request.len() < REQUEST_BYTES_MAX,
            Err(error) if error.kind() == ErrorKind::WouldBlock => false,
            Err(error) => return Err(error),
        };
        let mut lines = request.split_inclusive(|byte| *byte == b'\n');
        if is_at_end || lines.any(|line| matches!(line, b"\n" | b"\r\n")) {
            self.state = State::Received(route(request));
            return Ok(());
        }
        if request.len() == REQUEST_BYTES_MAX {
            return Err(ErrorKind::InvalidData.into());
        }
        self.check_deadline()
    }

    /// Writes as much of the response as the socket takes. Returns whether all of it is written.
    fn send(&mut self) -> io::Result<bool> {
        let State::Sending { bytes, sent } = &mut self.state else { return Ok(false) };
        match self.stream.write(&bytes[*sent..]) {
            Ok(count) => *sent += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
        if *sent == bytes.len() { Ok(true) } else { self.check_deadline().map(|()| false) }
    }

    fn check_deadline(&self) -> io::Result<()> {
        if Instant::now() < self.deadline { Ok(()) } else { Err(ErrorKind::TimedOut.into()) }
    }
}

fn route(request: &[u8]) -> Route {
    let mut words = request.split(|byte| b" \r\n".contains(byte));
    let (Some(b"GET"), Some(target)) = (words.next(), words.next()) else {
        return Route::BadRequest;
    };
    match target.split(|byte| *byte == b'?').next() {
        Some(b"/metrics") => Route::Metrics,
        _ => Route::NotFound,
    }
}

fn response(status: &str, body: &[u8]) -> Rc<[u8]> {
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    [head.as_bytes(), body].concat().into()
}
