//! Notifications to the service manager; see sd_notify(3).
//!
//! # Invariants
//!
//! * A notification never blocks or fails, even if there is no manager or it does not read.

use crate::sys::escape::plain;
use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The environment variable with the manager's socket.
const SOCKET: &str = "NOTIFY_SOCKET";

/// Reports that the service is ready.
pub fn ready() {
    notify("READY=1");
}

/// Sets the one-line status that `systemctl status` shows.
pub fn status(text: &str) {
    notify(&format!("STATUS={}", plain(text)));
}

fn notify(what: &str) {
    if let Some(at) = env::var_os(SOCKET) {
        let _ = send(&at, what);
    }
}

fn send(at: &OsStr, what: &str) -> io::Result<()> {
    let address = match at.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(at),
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(what.as_bytes(), &address?).map(drop)
}

#[cfg(test)]
mod tests {
    use super::send;
    use std::ffi::OsStr;
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    #[test]
    fn notification_reaches_a_path_and_an_abstract_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("manager");
        let name = format!("outrider-test-manager-{}", std::process::id());
        let abstract_name = SocketAddr::from_abstract_name(&name).unwrap();
        let managers = [
            (UnixDatagram::bind(&path).unwrap(), path.as_os_str().to_owned()),
            (UnixDatagram::bind_addr(&abstract_name).unwrap(), format!("@{name}").into()),
        ];
        for (manager, at) in managers {
            send(&at, "READY=1").unwrap();
            let mut received = [0; 16];
            let count = manager.recv(&mut received).unwrap();
            assert_eq!(&received[..count], b"READY=1");
        }
        assert!(send(OsStr::new("/absent/manager"), "READY=1").is_err());
    }
}
