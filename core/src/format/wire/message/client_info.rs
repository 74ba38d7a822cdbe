//! Client information for status reports: host name, mount point, wall clock and program version.
//!
//! It is only displayed; no decision depends on it.

use super::super::{Malformed, exact};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::super_block::INCOMPAT_KNOWN;
use crate::record;
use core::time::Duration;
use zerocopy::FromBytes;
use zerocopy::little_endian::U64;

record! {
    /// Client information for status reports. Each string ends at its first NUL or at the end of
    /// its field.
    ///
    /// A list that starts at client 0 begins with the leader's own entry, which has client 0, empty
    /// strings and no clock.
    pub struct ClientInfo [256] {
        /// The client ID; zero when a client sends its own information, and in the leader's entry.
        client: U64,
        /// The host's wall clock in milliseconds since the Unix epoch; zero if it has none.
        clock_ms: U64,
        /// The host name.
        host: [u8; 64],
        /// The mount point. If the path is too long, its tail is kept. The path has at most 164
        /// bytes, byte 164 is zero, and the sender's [`Program`] follows: its major, minor and
        /// patch version in bytes 165 to 167, and the incompatible volume features that it supports
        /// in bytes 168 to 175.
        at: [u8; 176],
    }
}

/// Maximum number of entries in a [`ClientInfoList`].
pub const CLIENT_INFOS_MAX: usize = 16;

/// Maximum length of the path in [`ClientInfo::at`] if a [`Program`] follows it.
const PATH_BYTES_MAX: usize = 164;

/// The version and the supported volume features of a node's program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program {
    /// Major, minor and patch number; never all zero.
    pub version: [u8; 3],
    /// The incompatible volume features that it supports.
    pub incompat: u64,
}

impl Program {
    /// This program.
    pub const CURRENT: Program = Program {
        version: [
            version_number(env!("CARGO_PKG_VERSION_MAJOR")),
            version_number(env!("CARGO_PKG_VERSION_MINOR")),
            version_number(env!("CARGO_PKG_VERSION_PATCH")),
        ],
        incompat: INCOMPAT_KNOWN,
    };
}

const fn version_number(digits: &str) -> u8 {
    match u8::from_str_radix(digits, 10) {
        Ok(number) => number,
        Err(_) => panic!("a version number exceeds 255"),
    }
}

impl ClientInfo {
    /// Builds the information that a node sends about itself, including [`Program::CURRENT`].
    #[must_use]
    pub fn new(host: &[u8], at: &[u8], clock_ms: u64) -> ClientInfo {
        let mut info =
            ClientInfo { client: 0.into(), clock_ms: clock_ms.into(), host: [0; 64], at: [0; 176] };
        let host = &host[..host.len().min(info.host.len())];
        info.host[..host.len()].copy_from_slice(host);
        let at = &at[at.len().saturating_sub(PATH_BYTES_MAX)..];
        info.at[..at.len()].copy_from_slice(at);
        let (version, incompat) = info.at[PATH_BYTES_MAX + 1..].split_at_mut(3);
        version.copy_from_slice(&Program::CURRENT.version);
        incompat.copy_from_slice(&Program::CURRENT.incompat.to_le_bytes());
        info
    }

    /// The sender's program. Returns [`None`] if the record has none.
    #[must_use]
    pub fn program(&self) -> Option<Program> {
        let (&[nul, major, minor, patch], incompat) =
            self.at[PATH_BYTES_MAX..].split_first_chunk()?;
        let version = [major, minor, patch];
        let incompat = u64::from_le_bytes(incompat.try_into().ok()?);
        (nul == 0 && version != [0; 3]).then_some(Program { version, incompat })
    }

    /// Returns a copy with the clock advanced by `since`.
    #[must_use]
    pub fn after(&self, since: Duration) -> ClientInfo {
        let since = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        let clock_ms = match self.clock_ms.get() {
            0 => 0,
            then => then.saturating_add(since),
        };
        ClientInfo { clock_ms: clock_ms.into(), ..*self }
    }

    /// The host name as the client sent it.
    #[must_use]
    pub fn host(&self) -> &[u8] {
        text(&self.host)
    }

    /// The mount point.
    #[must_use]
    pub fn at(&self) -> &[u8] {
        text(&self.at)
    }
}

fn text(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

impl Content<'_> for ClientInfo {
    const BYTES: Bytes = Bytes::of::<ClientInfo>();
    const RECORDS: &'static [Structure] = &[Structure::of::<ClientInfo>()];

    fn parse(payload: &[u8]) -> Result<ClientInfo, Malformed> {
        let info: &ClientInfo = exact(payload)?;
        if info.client.get() != 0 {
            return Err(Malformed::Range);
        }
        Ok(*info)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self);
    }
}

/// A list of client information, ordered by client ID. An entry with ID 0 describes the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientInfoList<'p>(&'p [ClientInfo]);

impl<'p> ClientInfoList<'p> {
    /// Returns [`None`] if the entries are too many or out of order.
    #[must_use]
    pub fn new(entries: &'p [ClientInfo]) -> Option<ClientInfoList<'p>> {
        let is_ordered = entries.is_sorted_by(|a, b| a.client.get() < b.client.get());
        (entries.len() <= CLIENT_INFOS_MAX && is_ordered).then_some(ClientInfoList(entries))
    }

    /// The entries.
    #[must_use]
    pub fn entries(&self) -> &'p [ClientInfo] {
        self.0
    }
}

impl<'p> Content<'p> for ClientInfoList<'p> {
    const BYTES: Bytes = Bytes::NONE.and::<ClientInfo>(0, CLIENT_INFOS_MAX);
    const RECORDS: &'static [Structure] = &[Structure::of::<ClientInfo>()];

    fn parse(payload: &'p [u8]) -> Result<ClientInfoList<'p>, Malformed> {
        let entries = <[ClientInfo]>::ref_from_bytes(payload).map_err(|_| Malformed::Length)?;
        ClientInfoList::new(entries).ok_or(Malformed::Range)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(self.0);
    }
}

/// Sample values for the golden test vectors.
#[cfg(test)]
impl ClientInfo {
    pub(in crate::format::wire) const SAMPLE: ClientInfo = ClientInfo {
        client: U64::new(0x1235),
        clock_ms: U64::new(1_700_000_000_000),
        host: [b'h'; 64],
        at: [b'/'; 176],
    };
}

#[cfg(test)]
mod tests {
    use super::{ClientInfo, ClientInfoList, Content, Program};
    use zerocopy::{FromZeros, IntoBytes};

    #[test]
    fn program_follows_path_of_any_length() {
        for len in 0..200 {
            let path = &[b'p'; 200][..len];
            let info = ClientInfo::parse(ClientInfo::new(b"web1", path, 1).as_bytes()).unwrap();
            assert_eq!(info.program(), Some(Program::CURRENT), "{len}");
            assert_eq!(info.at(), &path[..len.min(164)]);
        }
    }

    #[test]
    fn version_0_1_path_is_never_taken_for_a_program() {
        for len in 0..=176 {
            let mut info = ClientInfo::new_zeroed();
            info.at[..len].fill(b'p');
            assert_eq!((info.program(), info.at().len()), (None, len));
        }
    }

    #[test]
    fn program_has_fixed_encoding() {
        let mut info = ClientInfo::new_zeroed();
        info.at[164..].copy_from_slice(&[0, 1, 2, 3, 0x11, 0, 0, 0, 0, 0, 0, 0x80]);
        let expected = Program { version: [1, 2, 3], incompat: 1 << 63 | 0x11 };
        assert_eq!(info.program(), Some(expected));
    }

    #[test]
    fn list_may_start_with_leader_entry() {
        let entries = [ClientInfo::new(b"", b"", 0), ClientInfo::SAMPLE];
        assert_eq!(ClientInfoList::parse(entries.as_bytes()).unwrap().entries(), entries);
    }

    #[test]
    fn long_host_name_keeps_head_and_long_path_keeps_tail() {
        let (host, at) = ([b'h'; 100], [&b"/first"[..], &[b'a'; 170], b"/last"].concat());
        let info = ClientInfo::new(&host, &at, 1);
        assert_eq!(info.host(), &host[..64]);
        assert!(info.at().len() == 164 && info.at().ends_with(b"/last"));
        let info = ClientInfo::new(b"web1", b"/data", 1);
        assert_eq!((info.host(), info.at()), (&b"web1"[..], &b"/data"[..]));
    }
}
