//! Tests of the format against the bundle of a reload from the release before.

use super::{Check, Fallback, Header, Reload, Trial};
use crate::sys::bundle::tests::{assert_compatible, sample};

/// Captured from the program of c7855479, in the reload of a mount with an embedded server and an
/// export. The paths are shortened.
const RELEASED: &str = include_str!("0.6.json");

#[test]
fn released_bundle_is_read_and_written_again_and_needs_its_keys() {
    let bundle = sample(RELEASED);
    assert!(Header::parse(&bundle).is_ok() && Reload::parse(&bundle).is_ok());
    assert!(bundle.parse::<Trial>().is_ok() && bundle.parse::<Check>().is_ok());

    let without_ignored_key = RELEASED.replace(r#""previous_defers_signals": true,"#, "");
    assert_compatible(&without_ignored_key, Reload::parse, &["abort", "mount_table_id"]);
}

#[test]
fn invalid_bundle_names_the_key_and_still_leads_to_the_previous_program() {
    let bundle = sample(&RELEASED.replace("sync_fails", "sync_failed"));
    assert_eq!(Reload::parse(&bundle).unwrap_err().to_string(), "missing field `sync_fails`");
    assert!(bundle.parse::<Fallback>().is_ok());
}

#[test]
fn later_format_is_refused_by_its_version() {
    let error = Header::parse(&sample(r#"{"version": 3, "files": []}"#)).unwrap_err();
    assert!(error.to_string().contains("has format 3"), "{error}");
}
