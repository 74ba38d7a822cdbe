//! Tests that need no privileges or devices: simulated clusters, and volumes in memory.
//! They are one program because linking takes as long as compiling most of them.

#[path = "../common/fake_nodes.rs"]
mod fake_nodes;

mod cluster;
mod fuzz;
mod selftest;
mod storage;
