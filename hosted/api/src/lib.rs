//! The calls of a mounted Outrider volume that POSIX lacks: change feeds, access by inode number,
//! and offline data.
//!
//! Begin with [`Volume::open`]. Every call blocks until the mount answers, and a [`Volume`] may be
//! shared between threads. `examples/agent.rs` is a small archive agent.
//!
//! | to | call | needs |
//! |---|---|---|
//! | follow changes | [`Volume::changes`], [`Volume::paths`], [`Volume::links`] | `CAP_DAC_READ_SEARCH` |
//! | open by number | [`Volume::open_inode`] | `CAP_DAC_READ_SEARCH` |
//! | read by number | [`Volume::stat`], [`Volume::extents`], [`Volume::getxattr`], [`Volume::names`], [`Volume::children`] | `CAP_SYS_ADMIN` |
//! | take data offline | [`Volume::seal`], [`Volume::release`] | `CAP_SYS_ADMIN` |
//! | bring it back | [`Volume::await_waiters`], [`Volume::stage`], [`Volume::refuse`] | `CAP_SYS_ADMIN` |
//! | rebuild files | [`Volume::restore`], [`Volume::punch`], [`Volume::move_blocks`] | `CAP_SYS_ADMIN` |
//! | show a file's checksums or extents | [`Volume::checksums_of`], [`Volume::extents_of`] | to open it |
//! | verify, add or turn off checksums | [`Volume::checksums`] | `CAP_SYS_ADMIN` |
//! | clone a file | [`Volume::clone_range`], [`Volume::clone_whole`] | `CAP_SYS_ADMIN` |
//! | pin a file, or ask for its release | [`owner`] | to own it |
//! | back up and restore quotas | [`Volume::limits`], [`Volume::set_limits`], [`Volume::set_project`] | `CAP_SYS_ADMIN` |
//!
//! # Invariants
//!
//! * A call that takes an inode number, except [`Volume::open_inode`], takes none of the kernel's
//!   locks on that inode. A program that waits for offline data may hold those, so a thread that
//!   stages must use only such calls on the target.
//! * Those calls also reach a file without a name, until it is deleted after its last close on any
//!   host. They do not delay that.
//! * No reply of a mount causes a panic.

pub mod call;
pub mod checksums;
mod clones;
mod error;
mod feed;
mod inode;
mod names;
mod offline;
pub mod owner;
pub mod quota;
#[doc(hidden)]
pub mod resolve;
mod sys;
mod tags;
mod volume;
mod waiters;
pub mod xattr;

pub use error::{Error, Result};
pub use feed::{Changes, Link};
pub use inode::{BLOCK_BYTES, Extent, ExtentKind, Stat, Versions, versions};
pub use outrider_core::client::fs::ROOT;
pub use outrider_core::client::op::XattrMode;
pub use outrider_core::client::op::archive::{AGENT_FILE_MODE, ByteRange, Restored, VERSION_MAX};
pub use outrider_core::client::op::query::{Feed, Position};
pub use outrider_core::format::item::{FileKind, Protection, Time};
pub use outrider_core::format::tag_key::{IndexEntry, TotalName};
pub use outrider_core::format::wire::message::WaitKind;
pub use outrider_core::format::{ClientId, Ino, Seq};
pub use rustix::fs::OFlags;
pub use rustix::io::Errno;
pub use tags::{Matches, XattrTotal};
pub use volume::{Identity, Space, Volume};
pub use waiters::{Waiter, WaiterCursor};
