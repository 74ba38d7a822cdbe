//! Linux interfaces: logging, signals, `/proc`, the mount table and the identity of this host.

pub(crate) mod blocking_pool;
pub mod bundle;
pub mod calls;
pub mod control;
pub mod fault;
pub mod fitrim;
pub mod host;
pub mod kernel;
pub mod link;
pub mod log;
pub mod memory_limit;
pub mod mountinfo;
mod netlink;
pub mod priority;
pub mod procfs;
pub mod saved;
pub mod sd_notify;
pub mod signals;
pub mod threads;
pub mod timed_call;
pub mod unix_diag;
pub mod waiting;

pub use outrider_util::escape;
