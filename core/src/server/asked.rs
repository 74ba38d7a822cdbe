//! The address of an answer that the leader sends later.

use crate::net::{SessionId, Ticket};

/// A request that waits for its answer.
pub(super) type Asked = (SessionId, Ticket);
