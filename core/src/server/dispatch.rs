//! The code that connects the server's parts: it passes each event to the parts that it concerns.
//!
//! | module | events |
//! |---|---|
//! | `term` | the voter's notices; the start and the end of a term |
//! | `transfers` | actions, and completions of I/O |
//! | `greetings` | new connections |
//! | `incoming` | messages |
//! | `reports` | queries about the state of several parts |
//! | `execute` | the attempts of the requests in the table |
//! | `backpressure` | requests that must wait for space or for compaction |
//! | `commit` | the store's events, and claim checks |
//! | `departures` | evictions and farewells |

mod backpressure;
mod commit;
mod departures;
mod execute;
mod greetings;
mod incoming;
mod reports;
mod term;
pub(super) mod transfers;
