//! The samples of what each release has stored. `tests/volumes/sample.sh` says what they hold.

use crate::needs::Need;
use crate::volume::Volume;
use std::fmt;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

/// The releases that have a sample.
pub const RELEASES: [Release; 4] = [Release(3), Release(4), Release(5), Release(6)];

/// A release, by its minor version.
#[derive(Debug, Clone, Copy)]
pub struct Release(u8);

impl Release {
    /// Whether it is the one with this minor version, or a later one.
    #[must_use]
    pub fn is_since(self, minor: u8) -> bool {
        self.0 >= minor
    }
}

impl fmt::Display for Release {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "0.{}", self.0)
    }
}

/// An unpacked sample.
pub struct Sample {
    /// The release that has written it.
    pub release: Release,
    /// One of its images. The volume's directory has its other files.
    pub volume: Volume,
    /// Locked, because all copies have one identity and one address. Other programs test them too.
    _packed: File,
}

impl Sample {
    /// Waits until no test uses a sample, unpacks it, and makes this image the volume's device.
    /// `None` if this machine cannot mount it.
    ///
    /// # Panics
    ///
    /// If the sample cannot be unpacked.
    #[must_use]
    pub fn unpack(release: Release, image: &str) -> Option<Sample> {
        let volume = Volume::empty().filter(|_| Need::Python.is_met())?;
        let path =
            Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../volumes/{release}.tar.xz"));
        let packed = File::open(&path).expect("each release has a sample");
        packed.lock().expect("the sample can be locked");

        let mut tar = Command::new("python3");
        tar.args(["-m", "tarfile", "-e"]).arg(path);
        assert!(tar.arg(volume.dir()).status().is_ok_and(|status| status.success()));
        fs::rename(volume.at(image), volume.device()).expect("the sample has that image");
        Some(Sample { release, volume, _packed: packed })
    }
}
