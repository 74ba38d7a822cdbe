//! The error codes that nodes send to each other.

use crate::error::Error;
use core::fmt;

macro_rules! codes {
    ($( $(#[$meta:meta])* $name:ident = $code:literal, $text:literal; )*) => {
        /// The reason why a request failed. The discriminant is the wire value.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u8)]
        pub enum ErrorCode {
            $( $(#[$meta])* $name = $code, )*
            /// A code that only a newer peer knows. Never sent.
            Unknown = 255,
        }

        impl ErrorCode {
            /// All codes that can be sent.
            pub const ALL: &'static [ErrorCode] = &[ $( ErrorCode::$name, )* ];

            /// Decodes a wire value; 0 means no error.
            #[must_use]
            pub fn from_wire(raw: u8) -> Option<ErrorCode> {
                match raw {
                    0 => None,
                    $( $code => Some(ErrorCode::$name), )*
                    _ => Some(ErrorCode::Unknown),
                }
            }
        }

        impl fmt::Display for ErrorCode {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $( ErrorCode::$name => $text, )*
                    ErrorCode::Unknown => "an error only newer nodes know",
                })
            }
        }
    };
}

codes! {
    /// The object does not exist.
    NotFound = 1, "not found";
    /// The object already exists.
    Exists = 2, "exists";
    /// The volume is out of space.
    NoSpace = 3, "no space left";
    /// The server's device failed.
    Io = 4, "the server's device failed";
    /// A block on the device is corrupt.
    Corrupt = 5, "the volume is corrupt";
    /// The request is inconsistent in itself or with the server's records.
    Invalid = 6, "invalid request";
    /// The same request may succeed later.
    Busy = 7, "busy";
    /// The volume, or the session, is read-only.
    ReadOnly = 8, "read-only";
    /// A cluster-wide limit would be exceeded.
    TooMany = 9, "too many";
    /// The request or the greeting belongs to an older state than the one recorded.
    Stale = 10, "stale";
    /// The client was evicted and must reconnect as a new client.
    Evicted = 11, "evicted";
    /// This node is not the leader.
    NotLeader = 12, "not the leader";
    /// The peer belongs to another volume.
    WrongVolume = 13, "another volume";
    /// The peers have no protocol version in common.
    BadVersion = 14, "no common protocol version";
    /// One peer requires a feature that the other does not support.
    BadFeature = 15, "a needed feature is missing";
    /// The peer did not prove that it knows the volume's key.
    BadMac = 16, "the volume's key was not proved";
    /// The request refers to an unknown client.
    NotConnected = 17, "not connected";
    /// The server is shutting down.
    Stopping = 18, "the server is stopping";
    /// The blocks that the client reports as written are not on the server's device.
    NotArrived = 19, "what was written is not on the server's device";
    /// The snapshot has a hold, or is mounted.
    InUse = 20, "in use";
}

impl ErrorCode {
    /// The number on the wire.
    #[must_use]
    pub const fn to_wire(self) -> u8 {
        self as u8
    }
}

impl From<Error> for ErrorCode {
    fn from(error: Error) -> ErrorCode {
        match error {
            Error::Corrupt { .. } => ErrorCode::Corrupt,
            Error::Io { .. } => ErrorCode::Io,
            Error::NoSpace => ErrorCode::NoSpace,
            Error::Exists => ErrorCode::Exists,
            Error::NotFound => ErrorCode::NotFound,
        }
    }
}
