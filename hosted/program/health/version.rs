//! A node's version and supported volume features, as far as `status` can know them.

use crate::volume::features;
use outrider_core::format::features::INCOMPAT_KNOWN;
use outrider_core::format::wire::message::{ClientInfo, Program};

/// The version of a node's program, as far as it is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    /// The node has reported its program.
    Reported(Program),
    /// No information about the node is available.
    Unknown,
}

impl Version {
    /// The version of the node that sent this information.
    pub(crate) fn of(info: &ClientInfo) -> Version {
        info.program().map_or(Version::Unknown, Version::Reported)
    }

    /// The version number, if it is known.
    pub(crate) fn number(self) -> Option<String> {
        match self {
            Version::Reported(Program { version: [major, minor, patch], .. }) => {
                Some(format!("{major}.{minor}.{patch}"))
            }
            Version::Unknown => None,
        }
    }

    /// The names of the supported features, if known.
    pub(crate) fn features(self) -> Option<Vec<String>> {
        match self {
            Version::Reported(program) => Some(features::names(program.incompat)),
            Version::Unknown => None,
        }
    }

    /// The VERSION and FEATURES cells of a table row.
    pub(crate) fn cells(self) -> [String; 2] {
        let features = match self {
            Version::Reported(program) => Some(supported(program.incompat)),
            Version::Unknown => None,
        };
        [self.number(), features].map(|cell| cell.unwrap_or_else(|| "unknown".to_owned()))
    }
}

/// The features that a node supports, for a table. `all` stands for those of this program.
pub(crate) fn supported(incompat: u64) -> String {
    if incompat == INCOMPAT_KNOWN { "all".to_owned() } else { features::summary(incompat) }
}

#[cfg(test)]
mod tests {
    use super::super::names::Names;
    use outrider_core::format::wire::message::{ClientInfo, ClientStatusRecord};
    use zerocopy::FromZeros;

    #[test]
    fn reported_versions_are_shown() {
        // A node reports only the numbers of its version.
        let current = [env!("CARGO_PKG_VERSION").split('-').next().unwrap(), "all"];
        let client = |id: u64| ClientStatusRecord { client: id.into(), ..FromZeros::new_zeroed() };
        let new = ClientInfo { client: 1.into(), ..ClientInfo::new(b"web1", b"/data", 1) };
        let mut names = Names { client_infos: vec![new], ..Names::default() };
        assert_eq!(names.client_version(&client(1)).cells(), current);
        assert_eq!(names.client_version(&client(3)).cells(), ["unknown", "unknown"]);
        assert_eq!(names.leader_version().cells(), ["unknown", "unknown"]);
        names.client_infos.insert(0, ClientInfo::new(b"", b"", 0));
        assert_eq!(names.leader_version().cells(), current);
    }
}
