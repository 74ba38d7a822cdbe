//! The Kubernetes driver: claims are directories with quotas on one volume, which each node mounts
//! once. `docs/internals/kubernetes.md` explains the design.
//!
//! | module | has |
//! |---|---|
//! | `server`, `supervisor`, `node`, `controller` | the first process of each kind of pod |
//! | `rollout` | the steps of an upgrade that Kubernetes does not take |
//! | `volume` | claims, snapshots, their jobs and the trash, as they are stored |
//! | `grpc`, [`messages`] | the Container Storage Interface (CSI) on a socket |
//! | `kubernetes` | the client of the API server |
//! | `state` | the files that the pods of one node share |

mod cli;
mod controller;
mod error;
mod grpc;
mod guards;
mod kubernetes;
pub mod messages;
mod metrics;
mod mutant;
mod node;
mod process;
mod reports;
mod rollout;
mod server;
mod state;
mod supervisor;
mod volume;

pub use cli::run;
