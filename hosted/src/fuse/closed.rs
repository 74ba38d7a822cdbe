//! The access check of a [closed volume](outrider_core::format::super_block::Super::is_closed).
//!
//! Its mount lacks `allow_other`, so the kernel refuses other users, whatever it has cached. That
//! check admits every process of user and group 0, such as nfsd and the root of a container.
//!
//! # Invariants
//!
//! * Only the administrator opens or changes anything. Every open sends a request, so no other
//!   caller reaches cached pages or listings.
//! * A caller whose credentials are unknown is not the administrator. Nor is a kernel thread.

use super::caller::identify_fully;
use super::credentials::verdict;
use super::wire::{InHeader, opcode};
use outrider_core::client::op::{Question, Verdict};

/// Whether the mount of a closed volume serves this request.
pub(super) fn admits(header: &InHeader) -> bool {
    match header.opcode {
        // The kernel's own requests.
        opcode::FORGET
        | opcode::BATCH_FORGET
        | opcode::INTERRUPT
        | opcode::SYNCFS
        | opcode::DESTROY
        // Requests through a file that the administrator has opened. Many have no caller.
        | opcode::READ
        | opcode::WRITE
        | opcode::FALLOCATE
        | opcode::FSYNC
        | opcode::FLUSH
        | opcode::SETLK
        | opcode::SETLKW
        | opcode::RELEASE
        | opcode::RELEASEDIR
        // Requests that the kernel also answers from its caches. A refused LOOKUP would unmount
        // what is mounted on the name.
        | opcode::LOOKUP
        | opcode::GETATTR
        | opcode::STATX => true,
        _ => verdict(&identify_fully(header), Question::Administrator) == Verdict::Yes,
    }
}
