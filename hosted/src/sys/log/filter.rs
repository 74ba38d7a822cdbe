//! The process-wide log filter.

use crate::sync::unpoisoned;
use outrider_core::trace::{Directives, Filter, Level};
use std::sync::RwLock;
use std::sync::atomic::{AtomicU64, Ordering};

static FILTER: RwLock<Filter> = RwLock::new(Filter::new(Level::Notice));
/// Incremented after each change, so that a node's driver notices one with a single load.
static VERSION: AtomicU64 = AtomicU64::new(0);

/// The current filter.
#[must_use]
pub fn current() -> Filter {
    *unpoisoned(FILTER.read())
}

/// Changes the filter.
pub fn apply(directives: &Directives) {
    update(|filter| filter.with(directives));
}

/// Sets one level for all messages.
pub fn set_level(level: Level) {
    update(|_| Filter::new(level));
}

pub(super) fn version() -> u64 {
    VERSION.load(Ordering::Acquire)
}

fn update(change: impl FnOnce(Filter) -> Filter) {
    let mut filter = unpoisoned(FILTER.write());
    *filter = change(*filter);
    drop(filter);
    tracing::callsite::rebuild_interest_cache();
    VERSION.fetch_add(1, Ordering::Release);
}
