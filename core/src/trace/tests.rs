//! Tests of the tracer's buffer, the filter syntax and the event table.

extern crate std;

use super::{Directives, Filter, FilterError, Level, Topic, TraceEvent, Tracer};
use crate::format::{CommitNo, Ino};
use crate::lock::{LockName, Mode};
use outrider_hal::Instant;
use std::format;
use std::string::{String, ToString};
use std::vec::Vec;

fn filter(text: &str) -> Filter {
    Filter::default().with(&Directives::parse(text).unwrap())
}

fn commit(number: u64) -> TraceEvent {
    TraceEvent::CommitStarted { commit: CommitNo(number) }
}

fn drain(tracer: &mut Tracer<'_>) -> Vec<TraceEvent> {
    core::iter::from_fn(|| tracer.pop()).map(|record| record.event).collect()
}

#[test]
fn tracer_needs_a_buffer_and_a_debug_filter() {
    let mut buffer = [None; 4];
    let mut tracer = Tracer::default();
    tracer.set_filter(Instant(0), filter("trace"));
    tracer.emit(Instant(1), commit(1));
    tracer.attach(&mut buffer);
    tracer.emit(Instant(2), commit(2));
    for (text, number) in [("info", 3), ("lock=trace", 4), ("transaction=debug", 5)] {
        tracer.set_filter(Instant(3), filter(text));
        tracer.emit(Instant(3), commit(number));
    }
    assert_eq!(drain(&mut tracer), [commit(2), commit(5)]);
    assert_eq!(tracer.take_dropped(), 0);
}

#[test]
fn full_buffer_drops_and_counts_new_events() {
    let mut buffer = [None; 3];
    let mut tracer = Tracer::default();
    tracer.attach(&mut buffer);
    tracer.set_filter(Instant(0), filter("debug"));
    (1..=5).for_each(|number| tracer.emit(Instant(number), commit(number)));
    assert_eq!(tracer.pop().map(|record| record.at), Some(Instant(1)));
    tracer.emit(Instant(6), commit(6));
    assert_eq!(drain(&mut tracer), [commit(2), commit(3), commit(6)]);
    assert_eq!((tracer.take_dropped(), tracer.take_dropped()), (2, 0));
}

#[test]
fn bare_level_resets_all_topics_and_topic_directive_changes_one() {
    let both = filter("lock=trace+WARN");
    assert_eq!(both.to_string(), "warning,lock=trace");
    assert!(both.allows(Topic::Lock, Level::Trace) && !both.allows(Topic::Net, Level::Debug));
    let more = both.with(&Directives::parse("net=debug").unwrap());
    assert_eq!(more.to_string(), "warning,lock=trace,net=debug");
    assert_eq!(filter(&more.to_string()), more);
    assert_eq!(more.with(&Directives::parse("notice").unwrap()), Filter::default());
}

#[test]
fn invalid_filters_are_rejected() {
    for text in ["", "loud", "lock", "lock=", "debug,", "lock=debug=trace", "7"] {
        assert_eq!(Directives::parse(text), Err(FilterError::Level), "{text}");
    }
    for text in ["locks=debug", "=debug"] {
        assert_eq!(Directives::parse(text), Err(FilterError::Topic), "{text}");
    }
}

#[test]
fn event_is_displayed_with_its_fields() {
    let lock = LockName::inode(Ino(1030));
    let event = TraceEvent::RevokeReceived { lock, to: Mode::Read, generation: 7 };
    assert_eq!(event.to_string(), "revoke received: lock=inodes:1024 to=read generation=7");
    assert_eq!(event.title(), "revoke received");
}

/// `defmt` prints the format string and `tracing` the field names. Both must give the same line.
#[test]
fn format_strings_name_their_fields_in_order() {
    macro_rules! table {
        ($(
            $(#[$doc:meta])* $name:ident { $($field:ident: $type:ty),* }
                => $topic:ident $level:ident $format:literal;
        )*) => { [$( ($format, &[$(stringify!($field)),*] as &[&str]) ),*] };
    }
    for (text, fields) in crate::trace_events!(table) {
        let expected: String = fields.iter().map(|field| format!(" {field}={{}}")).collect();
        assert_eq!(text.split_once(':').map_or("", |(_, rest)| rest), expected, "{text}");
    }
}
