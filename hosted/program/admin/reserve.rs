//! The operator's side of persistent reservations: turning them on and off, and testing them.

pub(crate) mod hold;
pub(crate) mod nodes;
pub(crate) mod prune;
pub(crate) mod switch;
pub(crate) mod test;
