//! The operator's log: text lines on the console, each with the time since boot and a level.
//!
//! Each line also goes into the trace ring, where it gives the debug events their context.

use super::serial::say;
use super::trace;
use core::fmt::Arguments;
use defmt::Display2Format;
use outrider_core::trace::Level;

/// Logs a line. The console shows errors and warnings as `WARN`, and all else as `INFO`.
pub(crate) fn line(level: Level, message: Arguments<'_>) {
    let label = if level <= Level::Warning {
        defmt::warn!("{}", Display2Format(&message));
        "WARN"
    } else {
        defmt::info!("{}", Display2Format(&message));
        "INFO"
    };
    let micros = trace::micros();
    say!("{}.{:06} {label} {message}", micros / 1_000_000, micros % 1_000_000);
}

/// Logs a routine event.
macro_rules! info {
    ($($arg:tt)*) => {
        $crate::machine::log::line(outrider_core::trace::Level::Info, format_args!($($arg)*))
    };
}

/// Logs a condition that an operator should look at.
macro_rules! warning {
    ($($arg:tt)*) => {
        $crate::machine::log::line(outrider_core::trace::Level::Warning, format_args!($($arg)*))
    };
}

pub(crate) use {info, warning};
