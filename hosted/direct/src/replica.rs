//! Replicas: passive devices that have the blocks of a volume's snapshots, at the same addresses.
//!
//! A volume has one copy of its data, so a lost device or site needs a second one. The blocks of a
//! snapshot never change, so they can be copied while the volume is in use, and an update needs
//! only those that are new. After a disaster, *promotion* makes the replica a volume.
//!
//! A snapshot *reaches* the nodes of its manifest, its runs and its written extents. A replica
//! *lists* its complete snapshots, and the newest of them is its *base*.
//! `docs/internals/storage/replicas.md` has the reasons.
//!
//! ```text
//!   Replica::sync, verify --> Remote --- any pipe ---> Server --> Served: a volume or a replica
//! ```
//!
//! # Invariants
//!
//! * Snapshots that were ready at one instant agree on every block that both reach.
//! * No write changes a block that a listed snapshot reaches, except to correct it.
//! * No write puts a block that is known to be bad over one that is not.
//! * A snapshot is listed only after all its blocks are durable and have been read back, and the
//!   source still has it after that.
//! * The source's base is deleted only after a newer one is listed.
//! * Only a rebase moves a replica backwards, and only a new start leaves it without a state.
//! * A device is a volume or a replica, never both: one write of its super block changes that.

mod abandon;
mod annex;
mod changes;
mod checksums;
mod clones;
mod disk;
mod error;
mod findings;
mod frame;
mod guard;
mod host;
mod items;
mod message;
mod metadata;
mod options;
mod promote;
mod rebase;
mod remote;
mod report;
mod server;
mod state;
mod storage;
mod suspects;
mod sync;
mod update;
mod verify;
mod writer;

pub use annex::SourceAdmin;
pub use changes::UserChanges;
pub use clones::{BadBlock, Shared};
pub use error::{Error, File, Files};
pub use frame::BODY_BYTES_MAX;
pub use host::Host;
pub use message::Listing;
pub use options::{Start, SyncOptions, Synced};
pub use promote::{Promotion, plan_promotion, promote};
pub use remote::{Pipe, Remote};
pub use report::{HistorySpan, Report};
pub use server::{Served, Server};
pub use state::State;
pub use storage::{Owner, Replica};
pub use verify::{Difference, Fix, Verified, VerifyOptions};
