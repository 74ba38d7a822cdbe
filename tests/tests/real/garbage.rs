//! The size of the metadata on a volume whose files are replaced without a pause.
//!
//! Needs root and /dev/fuse.

use crate::cli::offline_data::sh;
use crate::volume::Volume;
use outrider_tests::sim::rng::Rng;
use rustix::fs::{XattrFlags, fsetxattr};
use serde_json::Value;
use std::fs::{self, File};

const FILES: u64 = 4000;
const ATTRIBUTE_BYTES: usize = 12_000;

#[test]
#[ignore = "slow; cargo xtask nightly runs it"]
fn deleted_items_do_not_accumulate_on_a_busy_volume() {
    let Some(volume) = Volume::with("1G", 1, &[]) else { return };
    let mut server = volume.serve();
    let ((mount, at), mut rng) = (volume.mount("one"), Rng::new(1));
    for nth in (0..FILES).chain((0..3 * FILES).map(|_| rng.below(FILES))) {
        let file = File::create(at.join("new")).unwrap();
        fsetxattr(file, "user.a", &[1; ATTRIBUTE_BYTES], XattrFlags::empty()).unwrap();
        fs::rename(at.join("new"), at.join(nth.to_string())).unwrap();
    }
    mount.stop();
    server.stop();
    let report: Value = serde_json::from_str(&sh(volume.dir(), "$O check --json volume")).unwrap();
    let bytes = 4096 * report["counts"]["blocks"]["runs"].as_u64().unwrap();
    // Without garbage, the runs are a fifth larger than the attributes.
    assert!(bytes <= FILES * ATTRIBUTE_BYTES as u64 * 5 / 2, "{bytes}");
}
