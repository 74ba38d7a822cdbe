//! What Outrider's programs share, and what has nothing to do with a volume. This is no interface
//! for other programs: it changes with any release.

pub mod escape;
pub mod metrics_http;
pub mod panics;
pub mod plural;
pub mod polling;
pub mod shell;
pub mod text;
pub mod time_units;
