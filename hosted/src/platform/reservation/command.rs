//! The reservation commands and their results, in terms common to SCSI and NVMe.

use crate::sys::log::warn;
use std::fmt;
use std::sync::Once;

/// A command that changes registrations or the reservation. `key` is the sender's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    /// Registers the path, whatever key it had.
    Register { key: u64 },
    /// Changes nothing, and conflicts unless the path is registered with the key.
    Verify { key: u64 },
    /// Takes the reservation Write Exclusive, All Registrants.
    Reserve { key: u64 },
    /// Removes the registrations of `victim`.
    Preempt { key: u64, victim: u64, aborts: bool },
    /// Removes all registrations and the reservation.
    Clear { key: u64 },
}

/// A device's reservation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reservation {
    /// Any host can write.
    None,
    /// Write Exclusive, All Registrants.
    AllRegistrants,
    /// A type that Outrider does not use, by its number in the device's protocol.
    Other(u8),
}

/// One path to a device.
pub(super) trait Port {
    /// Executes a command.
    fn execute(&self, command: Command) -> Result<(), Error>;

    /// The key of each registration, in any order.
    fn keys(&self) -> Result<Vec<u64>, Error>;

    /// The reservation.
    fn reservation(&self) -> Result<Reservation, Error>;
}

/// Logs, once, that the device has accepted only a registration that does not persist.
pub(super) fn warn_not_persistent() {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        warn("the device forgets its reservation at a power loss, and with it every preempt");
    });
}

/// The reason why a device cannot be used, or a command has failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    /// The device has no reservations, for this reason.
    Unsupported(String),
    /// The device refused the command because of its registrations or its reservation.
    Conflict,
    /// The path or the device has failed.
    Failed(String),
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Error::Unsupported(why) | Error::Failed(why) => f.write_str(why),
            Error::Conflict => f.write_str("reservation conflict"),
        }
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Error {
        let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
        Error::Failed(format!("{error}{}", if is_denied { "; this needs root" } else { "" }))
    }
}
