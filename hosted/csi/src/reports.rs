//! The fields that the driver uses of the JSON reports of `outrider`. A missing one is an error.

use serde::Deserialize;
use serde::de::IgnoredAny;

/// `outrider df`.
#[derive(Debug, Deserialize)]
pub(crate) struct Space {
    pub(crate) bytes: u64,
}

/// `outrider print DEVICE super`.
#[derive(Debug, Deserialize)]
pub(crate) struct Printed {
    #[serde(rename = "super")]
    pub(crate) super_block: SuperBlock,
}

#[derive(Debug, Deserialize)]
pub(crate) struct SuperBlock {
    pub(crate) uuid: String,
    pub(crate) features: Features,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Features {
    pub(crate) incompat: u64,
}

/// `outrider print DEVICE alloc`.
#[derive(Debug, Deserialize)]
pub(crate) struct PrintedAlloc {
    pub(crate) alloc: Alloc,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Alloc {
    /// In the order of their blocks.
    pub(crate) shared: Vec<SharedRange>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct SharedRange {
    pub(crate) blkno: u64,
    pub(crate) blocks: u64,
    /// The number of live extents that map each block.
    pub(crate) count: u64,
}

/// `outrider snapshot list`.
#[derive(Debug, Deserialize)]
pub(crate) struct SnapshotList {
    pub(crate) bytes_held: u64,
    /// Oldest first.
    pub(crate) snapshots: Vec<ListedSnapshot>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct ListedSnapshot {
    pub(crate) name: String,
    pub(crate) state: String,
    /// The space that deleting it alone would free, if that can be read.
    pub(crate) bytes_exclusive: Option<u64>,
    pub(crate) mounts: Vec<IgnoredAny>,
}

impl ListedSnapshot {
    /// Whether it is deleted, and its space has yet to return.
    pub(crate) fn is_leaving(&self) -> bool {
        matches!(&*self.state, "closing" | "deleting")
    }
}

/// `outrider reserve status`.
#[derive(Debug, Deserialize)]
pub(crate) struct Reservations {
    pub(crate) setting: String,
}

/// `outrider status`, with a leader that answers.
#[derive(Debug, Deserialize)]
pub(crate) struct ClusterStatus {
    pub(crate) leader: Leader,
    pub(crate) voters: Vec<Voter>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Voter {
    pub(crate) endpoint: Option<std::net::SocketAddr>,
    pub(crate) host: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Leader {
    pub(crate) mounts: Vec<Client>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Client {
    pub(crate) client: u64,
    pub(crate) standing: String,
    pub(crate) host: String,
    pub(crate) host_name: Option<String>,
}

/// `outrider servers list`.
#[derive(Debug, Deserialize)]
pub(crate) struct Servers {
    pub(crate) servers: Vec<Server>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct Server {
    pub(crate) slot: u8,
    pub(crate) state: String,
    pub(crate) endpoint: Option<std::net::SocketAddr>,
}

impl Server {
    pub(crate) fn is_serving(&self) -> bool {
        matches!(&*self.state, "leader" | "standby")
    }
}
