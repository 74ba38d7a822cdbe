//! The Kubernetes API, as JSON values. The driver uses five verbs and a few fields, and generated
//! bindings would take longer to compile than the rest of it.

pub(crate) mod api;
pub(crate) mod events;
pub(crate) mod nodes;
pub(crate) mod objects;
pub(crate) mod quantity;
