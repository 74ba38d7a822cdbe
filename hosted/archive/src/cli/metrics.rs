//! The HTTP endpoint of the metrics. It serves one request at a time.

use crate::error::{Error, Result};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_BYTES_MAX: usize = 8192;

pub(super) fn serve(at: SocketAddr, collect: &dyn Fn() -> Result<String>) -> Result<()> {
    let failed = |error: io::Error| Error::Refused(format!("cannot listen at {at}: {error}"));
    let listener = TcpListener::bind(at).map_err(failed)?;
    crate::report::log(&format!("listens at {}", listener.local_addr().map_err(failed)?));
    for stream in listener.incoming() {
        // A client that fails has only itself to tell.
        if stream.and_then(|stream| answer(stream, collect)).is_err() {
            std::thread::sleep(Duration::from_millis(10));
        }
    }
    Ok(())
}

fn answer(mut stream: TcpStream, collect: &dyn Fn() -> Result<String>) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    let (start, mut request, mut len) = (Instant::now(), [0; REQUEST_BYTES_MAX], 0);
    while !request[..len].ends_with(b"\r\n\r\n") {
        let read = stream.read(&mut request[len..])?;
        if read == 0 || start.elapsed() > TIMEOUT {
            return Ok(());
        }
        len += read;
    }
    let (status, body) = match request.starts_with(b"GET /metrics ").then(collect) {
        Some(Ok(text)) => ("200 OK", text),
        Some(Err(error)) => ("503 Service Unavailable", format!("{error}\n")),
        None => ("404 Not Found", "see /metrics\n".to_owned()),
    };
    let (kind, len) = (prometheus::TEXT_FORMAT, body.len());
    let head = format!("Content-Type: {kind}\r\nContent-Length: {len}\r\nConnection: close");
    stream.write_all(format!("HTTP/1.1 {status}\r\n{head}\r\n\r\n{body}").as_bytes())
}
