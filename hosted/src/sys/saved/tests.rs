//! Tests of the format against the bundle of a reload from each release.

use super::{Check, Fallback, Header, Reload, Trial};
use crate::sys::bundle::tests::{assert_compatible, sample};

/// Captured from the program of 8372550c, by reloading a mount with an embedded server and an
/// export into a program that prints its bundles.
const V0_3: &str = include_str!("0.3.json");
/// Not captured: the keys that the source of 5c2bacd8 writes, with the values above. It has every
/// optional file, a pending write error, an earlier crash, and a mount point that is not UTF-8.
const LATE_V0_2: &str = include_str!("0.2-late.json");
/// Derived in the same way from the source of 8b8c065, with no optional file and no watchdog.
const V0_2: &str = include_str!("0.2.json");

#[test]
fn released_bundles_are_read_and_written_again_and_need_their_keys() {
    let optional = [
        "abort",
        "claim",
        "fuse_channel",
        "program_directory",
        "mount_table_id",
        "previous_defers_signals",
    ];
    for text in [V0_2, LATE_V0_2, V0_3] {
        assert_compatible(text, Reload::parse, &optional);
        assert!(sample(text).parse::<Trial>().is_ok() && sample(text).parse::<Check>().is_ok());
    }
}

#[test]
fn omitted_keys_mean_what_the_release_did() {
    let Reload { previous, disks, server, fuse, .. } = Reload::parse(&sample(V0_2)).unwrap();
    assert!(!previous.previous_defers_signals);
    assert_eq!((disks.disk_count, server.server, fuse.point.mount_table_id), (None, None, None));
}

#[test]
fn invalid_bundle_names_the_key_and_still_leads_to_the_previous_program() {
    let bundle = sample(&V0_3.replace("sync_fails", "sync_failed"));
    assert_eq!(Reload::parse(&bundle).unwrap_err().to_string(), "missing field `sync_fails`");
    assert!(bundle.parse::<Fallback>().unwrap().previous.previous_defers_signals);
}

#[test]
fn later_format_is_refused_by_its_version() {
    let error = Header::parse(&sample(r#"{"version": 2, "files": []}"#)).unwrap_err();
    assert!(error.to_string().contains("has format 2"), "{error}");
}
