//! The mode of a `.snapshots` that can have private snapshots.
//!
//! A service such as nfs-ganesha reads as root, and checks the modes itself for its users. So root
//! must see a mode that closes the directory. Other users must still reach the public snapshots in
//! it, but the kernel has one mode for all callers.
//!
//! Linux discards the attributes in a reply if a notification has overtaken it, and `stat` still
//! reports them; see [`attributes`](super::attributes). The mount uses that to show a mode which
//! the kernel does not keep.
//!
//! # Invariants
//!
//! * A reply with [`PRIVATE_VIEWS_MODE`] follows an invalidation of its inode's attributes.
//! * Privacy does not depend on that. A `.snapshots` has no TTL, so each `stat` asks the client.

use super::{Kernel, Outcome};
use outrider_core::client::fs::PRIVATE_VIEWS_MODE;
use outrider_core::client::op::Reply;
use outrider_core::format::snapshots::InoKind;

/// Makes the kernel discard a reply that has the mode for root. The reply must follow.
pub(super) fn keep_mode_from_kernel(kernel: &impl Kernel, outcome: &Outcome<'_>) {
    if let Ok(Reply::Attr(attr)) = outcome.result
        && attr.permissions == PRIVATE_VIEWS_MODE
        && matches!(InoKind::of(attr.ino), InoKind::Views(_))
    {
        // An error means that the connection has ended.
        let _ = kernel.invalidate_attributes(attr.ino);
    }
}
