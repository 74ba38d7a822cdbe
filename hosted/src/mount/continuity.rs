//! What outlives a client: the kernel's open files, its caches and its unanswered requests.
//!
//! | after | the next client | learns of them from |
//! |---|---|---|
//! | an eviction | is new, in the same process | [`rejoin`], which holds the open files |
//! | a reload | is the same, in a new program | a [`State`] that was saved |
//! | a crash | is new, in a new process | a [`State`] that is read from the [`CrashState`] |
//!
//! Both states consist of [`Record`]s, and are restored by the same code. To keep something more,
//! declare a record, and add it to the `save` and `restore` of the part that holds it.
//!
//! # Invariants
//!
//! * Each `save` names all fields of its part, so a new field does not compile until it is
//!   saved or explicitly left out.
//! * A record is checked when it is parsed. Its restore cannot fail.

mod crash_state;
mod open_file;
mod record;
pub mod rejoin;
mod state;

pub use crash_state::CrashState;
pub use open_file::{FileState, OpenFile, Usage};
pub use record::{Record, WaitingOp};
pub use state::State;

use outrider_core::client::op::Handle;

/// The handle of a lock that belongs to no open file. An eviction ends it, and loses no file.
pub(super) const NO_FILE: Handle = Handle(u64::MAX);
