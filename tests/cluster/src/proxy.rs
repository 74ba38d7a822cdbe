//! A TCP proxy that forwards connections from a slot's configured address to its server's listen
//! address.
//!
//! * On request, the bytes of both directions are captured, or one of them is corrupted.
//! * Threads exit with their connection, or when the proxy is dropped.

use crate::Failure;
use crate::wait::POLL_INTERVAL;
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

/// Timeout for connecting to the server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
struct Shared {
    is_closed: Arc<AtomicBool>,
    capture: Arc<Mutex<Option<Vec<u8>>>>,
    corrupts: Arc<AtomicBool>,
}

impl Shared {
    /// Captures and corrupts these bytes as requested.
    fn pass<'b>(&self, bytes: &'b mut [u8]) -> &'b [u8] {
        if let Some(capture) = &mut *self.capture.lock().expect("no thread panics") {
            capture.extend_from_slice(bytes);
        }
        if let Some(last) = bytes.last_mut() {
            *last ^= u8::from(self.corrupts.swap(false, Ordering::Relaxed));
        }
        bytes
    }
}

/// A running proxy.
#[derive(Debug)]
pub struct Proxy(Shared);

impl Proxy {
    /// Forwards connections from one address to another.
    pub fn new(from: SocketAddr, to: SocketAddr) -> Result<Proxy, Failure> {
        let proxy = TcpListener::bind(from).and_then(|listener| Proxy::of(listener, to));
        proxy.map_err(|error| Failure(format!("proxy at {from}: {error}")))
    }

    /// Forwards the listener's connections to an address.
    fn of(listener: TcpListener, to: SocketAddr) -> std::io::Result<Proxy> {
        listener.set_nonblocking(true)?;
        let shared = Shared::default();
        let theirs = shared.clone();
        thread::spawn(move || accept_all(&listener, to, &theirs));
        Ok(Proxy(shared))
    }

    /// Returns the bytes that are forwarded while `work` runs.
    pub fn capture(&self, work: impl FnOnce()) -> Vec<u8> {
        let capture = || self.0.capture.lock().expect("no thread panics");
        *capture() = Some(Vec::new());
        work();
        capture().take().unwrap_or_default()
    }

    /// Flips a bit in the next bytes that are forwarded.
    pub fn corrupt(&self) {
        self.0.corrupts.store(true, Ordering::Relaxed);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
    }
}

fn accept_all(listener: &TcpListener, to: SocketAddr, shared: &Shared) {
    while !shared.is_closed.load(Ordering::Relaxed) {
        let Ok((stream, _)) = listener.accept() else {
            thread::sleep(POLL_INTERVAL);
            continue;
        };
        let shared = shared.clone();
        thread::spawn(move || {
            // On an error, dropping the stream closes the connection.
            let _ = connect(&stream, to, &shared);
        });
    }
}

fn connect(client: &TcpStream, to: SocketAddr, shared: &Shared) -> std::io::Result<()> {
    let server = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)?;
    for stream in [client, &server] {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(POLL_INTERVAL))?;
    }
    let back = (server.try_clone()?, client.try_clone()?, shared.clone());
    thread::spawn(move || forward(&back.0, &back.1, &back.2));
    forward(client, &server, shared);
    Ok(())
}

/// Forwards bytes until either end closes.
fn forward(mut from: &TcpStream, mut to: &TcpStream, shared: &Shared) {
    let mut bytes = [0; 16 << 10];
    while !shared.is_closed.load(Ordering::Relaxed) {
        match from.read(&mut bytes) {
            Ok(0) => break,
            Ok(len) if to.write_all(shared.pass(&mut bytes[..len])).is_err() => break,
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => break,
        }
    }
    // Fails only if the socket is already closed.
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}

#[cfg(test)]
mod tests {
    use super::Proxy;
    use std::io::{Read, Write};
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    #[test]
    fn proxy_forwards_until_it_is_dropped() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let at = listener.local_addr().unwrap();
        let proxy = Proxy::of(listener, server.local_addr().unwrap()).unwrap();
        let mut client = TcpStream::connect(at).unwrap();
        let (mut served, _) = server.accept().unwrap();
        let mut byte = [0];
        client.write_all(b"a").unwrap();
        served.read_exact(&mut byte).unwrap();
        assert_eq!(byte, *b"a");
        drop(proxy);
        assert_eq!(served.read(&mut byte).unwrap(), 0, "the connection is closed");
    }
}
