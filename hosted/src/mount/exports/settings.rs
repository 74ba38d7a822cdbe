//! The settings of an export. Their keys cross releases.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

/// The length of a serial number in virtio-blk.
pub const SERIAL_BYTES_MAX: usize = 20;

/// How an export serves its guest.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Settings {
    /// The disk's serial number. The default is the inode number.
    pub serial: Option<String>,
    /// What a request does without space or quota.
    pub no_space: NoSpace,
    /// `Fail` was given, and so also applies to the shared blocks of a reserved image.
    pub never_waits: bool,
    /// What a discard does to the blocks.
    pub discard: Discard,
    /// A request is acknowledged only when a crash of the mount's process cannot lose it.
    pub sync_first_writes: bool,
}

impl Settings {
    /// These settings with this value of `--no-space`.
    #[must_use]
    pub fn with_no_space(&self, given: Option<NoSpace>) -> Settings {
        let no_space = given.unwrap_or_default();
        let never_waits = given == Some(NoSpace::Fail);
        Settings { no_space, never_waits, ..self.clone() }
    }

    /// The value of `--no-space`, if it was given.
    #[must_use]
    pub fn given_no_space(&self) -> Option<NoSpace> {
        (self.never_waits || self.no_space == NoSpace::Wait).then_some(self.no_space)
    }
}

/// What a request does without space or quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum NoSpace {
    /// It fails.
    #[default]
    Fail,
    /// It waits until there is space.
    Wait,
}

/// What a guest's discard does to the image's blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Discard {
    /// Keep them if all were allocated when the guest started, unless guests have filled the image.
    #[default]
    Auto,
    /// Give them back to the volume.
    Free,
    /// Keep them reserved.
    Keep,
}
