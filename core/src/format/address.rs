//! The address of a server: the endpoint to which clients connect, and its host name if it has one.
//!
//! Addresses need no agreement. Each voter publishes its own in its quorum block, which overrides
//! the super block's.
//!
//! # Invariants
//!
//! * Every node but the server itself uses only the endpoint, so no failover depends on DNS.
//! * A later super block overrides the address in a quorum block, unless both have the same
//!   endpoint.

use crate::error::Corruption;
use core::fmt;
use outrider_hal::Endpoint;

/// Maximum length of a host name, in bytes.
pub const HOST_NAME_BYTES_MAX: usize = 128;

/// A syntactically valid host name, padded with zeroes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct HostName([u8; HOST_NAME_BYTES_MAX]);

impl HostName {
    /// Checks a name: labels of letters, digits, `-` and `_`, separated by dots. The last label is
    /// not a number, so that a mistyped address is no name.
    #[must_use]
    pub fn new(name: &str) -> Option<HostName> {
        let is_label = |label: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            (1..64).contains(&label.len()) && label.bytes().all(is_allowed)
        };
        let mut labels = name.trim_suffix('.').split('.');
        let is_number = labels.clone().next_back()?.bytes().all(|byte| byte.is_ascii_digit());
        let mut bytes = [0; HOST_NAME_BYTES_MAX];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        (!is_number && labels.all(is_label)).then_some(HostName(bytes))
    }

    /// Parses the stored form. Returns `None` if it is zero.
    pub(super) fn parse(bytes: &[u8; HOST_NAME_BYTES_MAX]) -> Result<Option<HostName>, Corruption> {
        let len = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        match core::str::from_utf8(&bytes[..len]) {
            Ok("") => Ok(None),
            text => text.ok().and_then(HostName::new).map(Some).ok_or(Corruption::Value),
        }
    }

    /// The stored form.
    pub(super) fn bytes(&self) -> [u8; HOST_NAME_BYTES_MAX] {
        self.0
    }

    /// The name.
    #[must_use]
    pub fn as_str(&self) -> &str {
        core::str::from_utf8(&self.0).expect("a name is ASCII").trim_end_matches('\0')
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for HostName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// The address of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Address {
    /// The endpoint to which clients connect.
    pub endpoint: Endpoint,
    /// The name that was resolved to it.
    pub name: Option<HostName>,
}

impl Address {
    /// Whether a client can connect to the endpoint.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let addr = self.endpoint.addr.to_canonical();
        self.endpoint.port != 0 && !addr.is_unspecified() && !addr.is_multicast()
    }
}

impl From<Endpoint> for Address {
    fn from(endpoint: Endpoint) -> Address {
        Address { endpoint, name: None }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Endpoint { addr, port } = self.endpoint;
        match self.name {
            Some(name) => write!(f, "{name}:{port} ({})", addr.to_canonical()),
            None => fmt::Display::fmt(&self.endpoint, f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Corruption, HOST_NAME_BYTES_MAX, HostName};

    #[test]
    fn only_host_names_are_accepted() {
        for name in ["a", "node-1.example.org.", "1a", "10.0.0.a", "under_score"] {
            let parsed = HostName::new(name).unwrap();
            assert_eq!(
                (parsed.as_str(), HostName::parse(&parsed.bytes())),
                (name, Ok(Some(parsed)))
            );
        }
        let long = core::str::from_utf8(&[b'a'; 64]).unwrap();
        for name in ["", ".", "a..b", "a b", "a:1", "10.0.0.256", "7", "a\0b", "\u{e9}", long] {
            assert_eq!(HostName::new(name), None, "{name}");
        }
        let mut bytes = [0; HOST_NAME_BYTES_MAX];
        assert_eq!(HostName::parse(&bytes), Ok(None));
        bytes[1] = b'a';
        assert_eq!(HostName::parse(&bytes), Err(Corruption::Value));
    }
}
