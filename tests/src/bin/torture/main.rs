//! The soak of the whole product. `cargo xtask product-soak` runs it.
//!
//! [`soak`] starts hosts of its own, which fail too, and reaches their mounts through an [`agent`].

mod agent;
mod request;
mod soak;

use clap::Parser;
// For the front end of exports, which the real tests share.
use outrider_cluster::process;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Parser)]
#[command(name = "torture", about = "Checks for lost writes while servers and hosts fail")]
enum Role {
    /// Soak the whole product.
    Soak(Box<soak::Options>),
    /// Carry out a soak's requests on one host.
    Agent { dir: PathBuf, sockets: PathBuf },
}

fn main() -> ExitCode {
    outrider_util::panics::abort_on_panic();
    let outcome = match Role::parse() {
        Role::Soak(options) => soak::run(&options).map_err(String::from),
        Role::Agent { dir, sockets } => {
            agent::run(&dir, &sockets).map_err(|error| error.to_string())
        }
    };
    outcome.map_or_else(
        |error| {
            eprintln!("torture: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}
