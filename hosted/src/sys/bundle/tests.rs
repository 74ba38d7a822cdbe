//! Tests of bundles, and checks of a struct against the JSON object that a release sends.

use super::{Bundle, FILES_MAX, Fd};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::io::{self, Read};
use std::os::unix::net::UnixStream;

/// The bundle with this JSON object. Each file contains its name.
pub(crate) fn sample(text: &str) -> Bundle {
    let label: Value = serde_json::from_str(text).unwrap();
    let names = label["files"].as_array().unwrap().iter();
    let files = names.map(|name| Fd::with_contents(name.as_str().unwrap().as_bytes()).unwrap().0);
    Bundle::assemble(label.as_object().unwrap().clone(), files).unwrap()
}

/// Asserts that a sample is written again with each of its values and files, and that misspelling
/// a key is an error unless it is `optional`.
pub(crate) fn assert_compatible<T: Serialize>(
    text: &str,
    parse: fn(&Bundle) -> io::Result<T>,
    optional: &[&str],
) {
    let old = sample(text);
    let (new, values) =
        (Bundle::of(&parse(&old).unwrap()).unwrap(), old.values.as_object().unwrap());
    for (key, value) in values {
        assert_eq!(new.values.get(key), Some(value), "{key}");
    }
    assert!(new.files.keys().eq(old.files.keys()), "{new:?}");
    for (name, file) in new.files {
        assert_eq!(Fd(file).into_contents().unwrap(), name.as_bytes());
    }
    for key in values.keys().chain(old.files.keys()) {
        let misspelt = sample(&text.replace(&format!("{key:?}"), "\"misspelt\""));
        assert_eq!(parse(&misspelt).is_ok(), optional.contains(&key.as_str()), "{key}");
    }
}

#[derive(Serialize, Deserialize)]
struct Nested {
    number: u16,
    regions: Vec<Fd>,
    queues: Vec<Queue>,
}

#[derive(Serialize, Deserialize)]
struct Queue {
    kick: Option<Fd>,
}

#[test]
fn bundle_can_be_peeked_at_until_it_is_received() {
    let (sender, receiver) = UnixStream::pair().unwrap();
    let file = |text: &str| Fd::with_contents(text.as_bytes()).unwrap();
    let queues = vec![Queue { kick: None }, Queue { kick: Some(file("kick")) }];
    let sent = Bundle::of(&Nested { number: 300, regions: vec![file("region")], queues }).unwrap();
    assert!(sent.files.keys().eq(["queues/1/kick", "regions/0"]));
    sent.send(sender).unwrap();
    for bundle in [Bundle::peek(&receiver).unwrap(), Bundle::receive(&receiver).unwrap()] {
        let Nested { number, mut regions, mut queues } = bundle.parse().unwrap();
        assert_eq!(regions.remove(0).into_contents().unwrap(), b"region");
        assert_eq!(queues.remove(1).kick.unwrap().into_contents().unwrap(), b"kick");
        assert!(number == 300 && queues[0].kick.is_none());
    }
    assert!(Bundle::peek(&receiver).is_err());
}

#[test]
fn slot_keeps_its_last_bundle_with_any_number_of_descriptors() {
    let slot = super::Slot::new().unwrap();
    for count in [0, FILES_MAX - 2, FILES_MAX - 1, FILES_MAX + 9] {
        let regions =
            (0..count).map(|nth| Fd::with_contents(&nth.to_le_bytes()).unwrap()).collect();
        slot.replace(&Bundle::of(&Nested { number: 0, regions, queues: Vec::new() }).unwrap())
            .unwrap();
        for _ in 0..2 {
            let Nested { regions, .. } = slot.read().unwrap().parse().unwrap();
            let contents = regions.into_iter().map(|file| file.into_contents().unwrap());
            assert!(contents.eq((0..count).map(usize::to_le_bytes)));
        }
    }
}

#[test]
fn invalid_numbers_and_misplaced_descriptors_are_errors() {
    for text in [
        r#"{"number": 65536, "regions": [], "queues": [], "files": []}"#,
        r#"{"number": 1, "regions": [null], "queues": [], "files": []}"#,
        r#"{"number": 1, "regions": [], "queues": [], "files": ["regions/0"]}"#,
        r#"{"number": 1, "regions": [], "queues": [], "files": ["number/0"]}"#,
    ] {
        assert!(sample(text).parse::<Nested>().is_err(), "{text}");
    }
}

#[test]
fn failed_parse_leaves_no_descriptor_open() {
    let (mut ours, theirs) = UnixStream::pair().unwrap();
    let bundle = Bundle::of(&Queue { kick: Some(Fd(theirs.into())) }).unwrap();
    assert!(bundle.parse::<Nested>().is_err());
    drop(bundle);
    ours.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    assert_eq!(ours.read(&mut [0]).unwrap(), 0);
}
