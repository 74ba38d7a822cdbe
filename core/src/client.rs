//! The mount: everything a client keeps and decides on its own.
//!
//! What this module deliberately doesn't know: the server. The two meet in messages and on the
//! device, never in code.

pub mod acl;
pub mod budget;
pub mod compact;
pub mod fs;
pub mod items;
pub mod journal;
pub mod loans;
pub mod mount;
pub mod op;
pub mod reader;
mod run_blocks;
pub mod transaction;
