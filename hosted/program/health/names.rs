//! Display names of hosts, clients, versions and durations.

use super::version::Version;
use super::wait_paths::WaitPaths;
use crate::admin::leader_status::LeaderStatus;
use outrider_core::format::ClientId;
use outrider_core::format::quorum::HostId;
use outrider_core::format::wire::message::{ClientInfo, ClientStatusRecord};
use outrider_hosted::sys::host::show_id;
use std::collections::BTreeMap;
use std::time::Duration;

/// The data from which hosts, clients and locks are named.
#[derive(Debug, Clone, Default)]
pub(crate) struct Names {
    /// Every ID by which the volume may know this host.
    pub(crate) here: Vec<HostId>,
    /// The information that the leader and its clients report about themselves.
    pub(crate) client_infos: Vec<ClientInfo>,
    pub(crate) wait_paths: WaitPaths,
    /// The known paths of the inodes in reports of trouble.
    pub(crate) paths: BTreeMap<u64, String>,
}

impl Names {
    /// The leader's version. It lists itself under client ID 0.
    pub(crate) fn leader_version(&self) -> Version {
        let own = self.client_infos.iter().find(|info| info.client.get() == 0);
        own.map_or(Version::Unknown, Version::of)
    }

    /// A client's version.
    pub(crate) fn client_version(&self, client: &ClientStatusRecord) -> Version {
        self.client_info(client).map_or(Version::Unknown, Version::of)
    }

    /// The information that a client has reported.
    pub(crate) fn client_info(&self, client: &ClientStatusRecord) -> Option<&ClientInfo> {
        self.client_infos.iter().find(|info| info.client == client.client)
    }

    /// The path of an inode in the volume, or else its number.
    pub(crate) fn file(&self, ino: u64) -> String {
        self.paths.get(&ino).map_or_else(|| format!("inode {ino}"), |path| plain(path.as_bytes()))
    }

    /// The name of a client's host.
    pub(crate) fn host(&self, client: &ClientStatusRecord) -> String {
        let name =
            self.client_info(client).map(|info| plain(info.host())).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| {
            if self.here.contains(&HostId(client.host_id)) {
                "this host".to_owned()
            } else {
                format!("host {}", &show_id(client.host_id)[..8])
            }
        })
    }

    /// A client's ID, host and mount point.
    pub(crate) fn client(&self, client: &ClientStatusRecord) -> String {
        let at = self.client_info(client).map(|info| plain(info.at())).filter(|at| !at.is_empty());
        let at = at.map_or(String::new(), |at| format!(":{at}"));
        format!("client {} on {}{at}", client.client, self.host(client))
    }
}

/// A client's ID, with its host and mount point if the leader's status lists it.
pub(crate) fn client_by_id(status: Option<&LeaderStatus>, id: ClientId) -> String {
    let named = status.and_then(|status| {
        let client = status.clients.iter().find(|client| client.client.get() == id.0)?;
        Some(Names { client_infos: status.client_infos.clone(), ..Names::default() }.client(client))
    });
    named.unwrap_or_else(|| format!("client {id}"))
}

/// Converts untrusted bytes to text that is safe for a terminal.
pub(crate) fn plain(bytes: &[u8]) -> String {
    outrider_hosted::sys::escape::plain(String::from_utf8_lossy(bytes))
}

/// Formats a duration.
pub(crate) fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86400;

    match (days, hours, minutes, seconds) {
        (0, 0, 0, 0) => format!("{} ms", time.as_millis()),
        (0, 0, 0, _) => format!("{seconds} s"),
        (0, 0, ..) => format!("{minutes} min"),
        (0, ..) => format!("{hours} h {} min", minutes % 60),
        _ => format!("{days} d {} h", hours % 24),
    }
}
