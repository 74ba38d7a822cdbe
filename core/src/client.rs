//! The client: all state and logic of one mount.
//!
//! The client shares no code with the server. The two interact only through messages and the
//! device.

pub mod acl;
pub mod budget;
pub mod compact;
pub mod fs;
pub mod items;
pub mod journal;
pub mod loans;
pub mod node;
pub mod op;
pub mod reader;
mod run_blocks;
pub mod transaction;
