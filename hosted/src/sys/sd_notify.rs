//! What a service tells the manager that started it: see sd_notify(3).
//!
//! # Invariants
//!
//! * Whether there is a manager, and whether it listens, makes no difference to the service.

use crate::sys::escape::plain;
use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Where it listens, as it says in the environment.
const SOCKET: &str = "NOTIFY_SOCKET";

/// Tells it that the service is ready.
pub fn ready() {
    notify("READY=1");
}

/// Tells it how the service stands, in one line for people.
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
    fn a_manager_hears_by_a_path_and_by_an_abstract_name() {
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
