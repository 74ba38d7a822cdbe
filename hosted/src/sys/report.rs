//! Aliases for [`crate::sys::log`]. New code uses that module directly.

pub use crate::sys::log::{
    Level, at as tell_at, notice as tell, pass_filter_to as hand_on, set_level as tell_from,
    to_system_log, warn,
};
