//! The thread that tells a server whether the network link of its address is up.
//!
//! # Invariants
//!
//! * The link counts as up unless there is evidence against it: its interface is disabled or has no
//!   carrier, or the address has disappeared, as network managers arrange when the carrier is lost.
//!   An address that this host never had, such as a forwarded one, gives no evidence.

use outrider_hosted::sys::link::{self, Changes};
use outrider_hosted::sys::log::warn;
use std::io;
use std::net::IpAddr;
use std::thread;
use std::time::Duration;

/// The least time between two queries, on a host whose interfaces change all the time.
const QUERY_INTERVAL: Duration = Duration::from_millis(200);

/// Calls `report` with the state of the link, and again whenever it may have changed.
pub(super) fn watch(address: IpAddr, report: impl Fn(bool) + Send + 'static) -> io::Result<()> {
    if address.to_canonical().is_loopback() {
        return Ok(());
    }
    let watch = move || {
        if let Err(error) = follow(address, &report) {
            report(true);
            warn(&format!("cannot watch the network link ({error}); it counts as up"));
        }
    };
    thread::Builder::new().name("link".to_owned()).spawn(watch).map(drop)
}

fn follow(address: IpAddr, report: &impl Fn(bool)) -> io::Result<()> {
    let changes = Changes::subscribe()?;
    let mut was_present = false;
    loop {
        let state = link::is_up(address)?;
        was_present |= state.is_some();
        report(state.unwrap_or(!was_present));
        thread::sleep(QUERY_INTERVAL);
        changes.wait()?;
    }
}
