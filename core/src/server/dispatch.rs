//! The code that connects the server's parts: it passes each event to the parts that it concerns.

mod incoming;
mod reports;
mod term;
pub(super) mod transfers;
