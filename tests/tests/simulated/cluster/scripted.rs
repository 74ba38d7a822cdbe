//! Each story is true of a cluster that makes no mistake; and, with
//! `RUSTFLAGS="--cfg outrider_mutants"`, shows the mistake that it is told for.
#![allow(clippy::unwrap_used, reason = "tests")]

use outrider_core::mutant::Mutant;
use outrider_tests::scenario::mutation_matrix::{Told, hunt};
use outrider_tests::scenario::scripted;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

#[test]
fn no_story_shows_a_mistake_where_none_is_made() {
    // Some at a time: each is a world of its own.
    let next = AtomicUsize::new(0);
    let tell = || {
        while let Some(story) = scripted::ALL.get(next.fetch_add(1, Ordering::Relaxed)) {
            assert_eq!((story.tell)(), Ok(()), "{}", story.name);
        }
    };
    let jobs = thread::available_parallelism().map_or(1, |jobs| jobs.get());
    thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(tell))));
}

/// The sources below a directory, one after the other, and none of their lines indented.
fn sources(at: &Path, text: &mut String) {
    for entry in std::fs::read_dir(at).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, text);
        } else {
            let source = std::fs::read_to_string(path).unwrap_or_default();
            source.lines().for_each(|line| text.extend([line.trim_start(), "\n"]));
        }
    }
}

#[test]
fn every_mistake_has_its_story() {
    let (mut core, mut here) = (String::new(), String::new());
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../core/src"), &mut core);
    sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests"), &mut here);
    for mutant in Mutant::ALL {
        let (text, test) = match hunt(*mutant).told {
            Told::Core(test) => (&core, test),
            Told::Test(test) => (&here, test),
            Told::Story(_) => continue,
        };
        assert!(text.contains(&format!("#[test]\nfn {test}()")), "{mutant:?}: {test}");
    }
}

#[cfg(outrider_mutants)]
#[test]
fn every_story_shows_the_mistake_it_is_told_for() {
    for mutant in Mutant::ALL {
        let Told::Story(story) = hunt(*mutant).told else { continue };
        outrider_core::mutant::activate(Some(*mutant));
        let told = std::panic::catch_unwind(story.tell);
        outrider_core::mutant::activate(None);
        assert!(!matches!(told, Ok(Ok(()))), "{mutant:?}: {}", story.name);
    }
}
