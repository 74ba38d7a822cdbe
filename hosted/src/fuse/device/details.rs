//! The parts of a request that concern the kernel's caches, and that its operation lacks.

use super::{OwnCall, Replies};
use crate::fuse::atime::Relatime;
use crate::fuse::decode::ReplyFormat;
use outrider_core::client::op::{Handle, RequestId};
use outrider_core::format::Ino;

/// Those parts of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Details {
    /// It was decoded from an ioctl, whose reply has no attributes.
    pub is_ioctl: bool,
    /// The mount has made it itself, so the kernel gets no reply.
    pub is_internal: bool,
    /// It is a step of a copy to this file. The reply follows the last step.
    pub copies_to: Option<Ino>,
    /// The mount's own call that has sent it.
    pub own_call: Option<OwnCall>,
    /// It reads, writes or opens with O_DIRECT.
    pub is_direct: bool,
    /// The open file for which a GETATTR is sent.
    pub file: Option<Handle>,
    /// The offset at which the kernel takes an append to begin.
    pub append_at: Option<u64>,
}

impl Replies {
    /// The details of a request that has no reply yet.
    #[must_use]
    pub fn details(&self, id: RequestId) -> Details {
        let none = Details::default();
        match self.0.in_flight().get(&id.0).copied() {
            Some(ReplyFormat::Ioctl(_) | ReplyFormat::Call(_)) => {
                Details { is_ioctl: true, ..none }
            }
            Some(ReplyFormat::Direct) => Details { is_direct: true, ..none },
            Some(ReplyFormat::File { direct, .. }) => Details { is_direct: direct, ..none },
            Some(ReplyFormat::ForFile(handle)) => Details { file: Some(handle), ..none },
            Some(ReplyFormat::Append { at, direct }) => {
                Details { is_direct: direct, append_at: Some(at), ..none }
            }
            Some(_) | None => none,
        }
    }

    /// Whether the request reads, writes or opens with O_DIRECT.
    #[must_use]
    pub fn is_direct(&self, id: RequestId) -> bool {
        self.details(id).is_direct
    }

    /// Whether the request opens a file whose reads are to update its access time.
    #[must_use]
    pub fn opens_with_atime(&self, id: RequestId) -> bool {
        let has_atime = || {
            matches!(self.0.in_flight().get(&id.0), Some(ReplyFormat::File { has_atime: true, .. }))
        };
        self.0.relatime.as_ref().is_some_and(Relatime::is_enabled) && has_atime()
    }
}
