//! Whether this host can reach the volume's servers.

use outrider_core::format::quorum::Slot;
use outrider_hal::Endpoint;
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

/// Long enough for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Those of the servers that accept no connection. A standby listens too.
pub(crate) fn unreachable(servers: impl Iterator<Item = (Slot, Endpoint)>) -> Vec<Slot> {
    let accepts = |at| TcpStream::connect_timeout(&SocketAddr::from(at), CONNECT_TIMEOUT).is_ok();
    thread::scope(|scope| {
        let attempts: Vec<_> =
            servers.map(|(slot, at)| (slot, scope.spawn(move || accepts(at)))).collect();
        let results = attempts.into_iter().map(|(slot, attempt)| (slot, attempt.join()));
        results.filter(|(_, result)| !matches!(result, Ok(true))).map(|(slot, _)| slot).collect()
    })
}
