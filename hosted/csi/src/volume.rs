//! The driver's directories on the volume, which are its only state.
//!
//! ```text
//! kubernetes/                   only root can enter it
//!   claims/NAME/                has the claim's record as an attribute
//!   claims/NAME/data/           the top of a project, and all that pods see
//!   claims/NAME/writer.lock     see `writers`
//!   trash/NAME@SECONDS/         a claim that was deleted at that time
//!   snapshots/NAME/data/        the files of a VolumeSnapshot
//!   building/claims/NAME/       a job, which becomes a claim
//!   building/snapshots/NAME/    one that becomes a snapshot
//!   expired/                    the directories whose files are being removed
//!   *.lock                      see `Lock`
//! ```
//!
//! # Invariants
//!
//! * Every access starts at the descriptor in [`Mounted`], which is known to be the root of this
//!   volume. An unmount therefore never turns a call into one on the node's own disk.
//! * A change is durable before it is reported, also if an earlier call has made it.

pub(crate) mod claims;
mod clones;
pub(crate) mod device;
pub(crate) mod dir;
pub(crate) mod held_space;
pub(crate) mod id;
pub(crate) mod jobs;
pub(crate) mod metadata_quotas;
mod mounted;
pub(crate) mod pressure;
mod removal;
pub(crate) mod snapshots;
pub(crate) mod temporary;
pub(crate) mod trash;
pub(crate) mod walk;
pub(crate) mod writers;

pub(crate) use mounted::{Lock, Mounted};
