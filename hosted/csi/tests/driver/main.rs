//! Tests of `outrider-csi` with real mounts. They take the places of kubelet and the API server.
#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod api_server;
mod claims;
mod contents;
mod failures;
mod formatting;
mod held_space;
mod jobs;
mod labels;
mod metadata_quotas;
mod node;
mod plugin;
mod provisioner;
mod releases;
mod requests;
mod retained;
mod rollout;
mod snapshots;
mod targets;
mod timers;
mod trash;
mod writers;

outrider_cluster::isolate_mounts!();
