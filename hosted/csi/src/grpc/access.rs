//! The validated meaning of a [`VolumeCapability`].

use crate::error::Result;
use crate::messages::VolumeCapability;
use crate::messages::access_mode::{
    MULTI_NODE_READER_ONLY, SINGLE_NODE_MULTI_WRITER, SINGLE_NODE_READER_ONLY,
    SINGLE_NODE_SINGLE_WRITER, SINGLE_NODE_WRITER,
};
use tonic::Status;

/// The mount options of a claim. The last four only name what a target has by default.
const OPTIONS: [&str; 6] = ["ro", "noexec", "rw", "nodev", "nosuid", "noatime"];

#[derive(Debug, Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Access {
    pub(crate) is_read_only: bool,
    pub(crate) is_noexec: bool,
    /// The node may have only one target of the claim.
    pub(crate) is_exclusive: bool,
    /// The claim is ReadWriteOnce or ReadWriteOncePod.
    pub(crate) is_single_node: bool,
    /// The pod's `fsGroup`.
    pub(crate) group: Option<u32>,
}

impl Access {
    /// Fails with INVALID_ARGUMENT for what the driver does not support.
    pub(crate) fn parse(capability: &VolumeCapability) -> Result<Access> {
        let refuse = |why: &str| Err(Status::invalid_argument(why));
        let (Some(mount), None) = (&capability.mount, &capability.block) else {
            return refuse("a claim is a directory; set volumeMode to Filesystem");
        };
        let mode = capability.access_mode.as_ref().map_or(0, |mode| mode.value);
        if !(SINGLE_NODE_WRITER..=SINGLE_NODE_MULTI_WRITER).contains(&mode) {
            return refuse("the access mode is missing or unknown");
        }
        if !matches!(&*mount.fs_type, "" | "outrider") {
            return refuse(&format!("a claim cannot have the fsType {:?}", mount.fs_type));
        }
        let options: Vec<_> = mount.mount_flags.iter().flat_map(|it| it.split(',')).collect();
        if let Some(other) = options.iter().find(|option| !OPTIONS.contains(option)) {
            return refuse(&format!("a claim takes the options ro and noexec, but not {other:?}"));
        }
        let group = match (&*mount.volume_mount_group, mount.volume_mount_group.parse()) {
            ("", _) => None,
            (_, Ok(group)) if group != u32::MAX => Some(group),
            (text, _) => return refuse(&format!("{text:?} is not a group ID")),
        };
        let only_reads = matches!(mode, SINGLE_NODE_READER_ONLY | MULTI_NODE_READER_ONLY);
        Ok(Access {
            is_read_only: only_reads || options.contains(&"ro"),
            is_noexec: options.contains(&"noexec"),
            is_exclusive: mode == SINGLE_NODE_SINGLE_WRITER,
            is_single_node: matches!(
                mode,
                SINGLE_NODE_WRITER | SINGLE_NODE_SINGLE_WRITER | SINGLE_NODE_MULTI_WRITER
            ),
            group,
        })
    }
}
