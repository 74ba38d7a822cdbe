//! The archiver: it moves the file data of a volume to a directory or an S3 bucket, brings it back
//! when a program needs it, and rebuilds a lost volume.
//!
//! | modules | job |
//! |---|---|
//! | `volume`, `store` | the two traits that the policy is written against |
//! | `mounted`, `backend` | their real implementations |
//! | `names`, `record`, `objects`, `catalog`, `state`, `owner` | the formats |
//! | `inventory`, `history`, `ledger` | what the catalogs say about inodes, times and copies |
//! | `copy`, `partial`, `backlog`, `batch`, `agent`, `release`, `stage` | the policy, as steps |
//! | `proof`, `doubt`, `bad_catalogs`, `content`, `clock` | bad objects and wrong clocks |
//! | `daemon` | the threads that run those steps |
//! | `verify`, `prune`, `rebuild`, `restore`, `status`, `cli` | the other commands |
//!
//! # Invariants
//!
//! * Only a version that a committed catalog names is released.
//! * Before each release, the file and its copy are read from their devices and compared.
//! * Only bytes with the recorded hash are staged.
//! * A copy is deleted only on proof that a user has deleted or changed each of its files.
//! * All state is in the volume and the target. A process may be killed at any point.

mod adoption;
mod agent;
mod backend;
mod backlog;
mod bad_catalogs;
mod batch;
mod catalog;
mod cli;
mod clock;
mod content;
mod context;
mod copy;
mod daemon;
mod doubt;
mod error;
mod faults;
mod history;
mod inventory;
mod ledger;
mod mounted;
mod mutant;
mod names;
mod objects;
mod owner;
mod parallel;
mod partial;
mod proof;
mod prune;
mod rebuild;
mod record;
mod release;
mod report;
mod restore;
mod snapshots;
mod stage;
mod state;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod verify;
mod volume;

use clap::Parser;
use std::process::ExitCode;

/// Runs the command that the process's arguments name. A rustls provider must be installed.
pub fn run() -> ExitCode {
    let program = cli::Program::parse();
    // Objects hold the data of all users.
    rustix::process::umask(rustix::fs::Mode::from(0o077));
    match program.run() {
        Ok(code) => code.into(),
        Err(error) => {
            report::log(&error.to_string());
            ExitCode::FAILURE
        }
    }
}
