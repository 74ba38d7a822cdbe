//! The `bench` task: selection of benchmarks, and those that start processes or guests.

mod ageing;
mod boot;
mod failover;
mod image;
mod local_fs;
mod mount;
mod repair;
mod script;

use crate::cluster::{self, Kind};
use crate::guests;
use crate::stress::simulate;
use crate::tools::{Failure, GETFATTR, Profile, Tools, root, wants_help};

const AGEING: &str = "ageing";
const BOOT: &str = "boot";
const CREATE: &str = "create";
const DIRECTORY: &str = "directory";
const DISKS: &str = "disks";
const ENGINE: &str = "engine";
const FAILOVER: &str = "failover";
const IMAGE: &str = "image";
const MOUNT: &str = "mount";
const PEERS: &str = "peers";
const QUOTAS: &str = "quotas";
const REPAIR: &str = "repair";
const SCALE: &str = "scale";

/// Whether the arguments ask for help, and name no benchmark that has a help of its own.
pub(crate) fn wants_general_help(arguments: &[String]) -> bool {
    let with_help = [AGEING, DIRECTORY, DISKS, ENGINE, IMAGE, MOUNT, PEERS, QUOTAS, REPAIR, SCALE];
    wants_help(arguments) && !with_help.contains(&arguments[0].as_str())
}

/// Runs the named benchmarks, or by default those that take less than minutes. Benchmarks that need
/// no guest or cluster are programs of `outrider-tests`.
pub(crate) fn run(tools: &Tools, names: &[String]) -> Result<(), Failure> {
    // Only options may follow these names.
    match names.split_first().map(|(name, rest)| (name.as_str(), rest)) {
        Some((AGEING, options)) => return ageing::run(tools, options),
        Some((DIRECTORY, options)) => return script::run(tools, "large_directory.py", options),
        Some((DISKS, options)) => return script::run(tools, "disk_speed.py", options),
        Some((ENGINE, options)) => return at_scale(tools, "engine.py", options),
        Some((FAILOVER, options)) => return failover::run(tools, options),
        Some((IMAGE, options)) => return image::run(tools, options),
        Some((MOUNT, options)) => return mount::run(tools, options),
        Some((PEERS, options)) => {
            // A later `--compare` overrides this number of rounds.
            return guests::run(tools, &[&["--compare=3".to_owned()], options].concat());
        }
        Some((QUOTAS, options)) => return script::run(tools, "quotas.py", options),
        Some((REPAIR, options)) => return repair::run(tools, options),
        Some((SCALE, options)) => return at_scale(tools, "scale.py", options),
        Some(_) | None => {}
    }
    let ours = |name: &String| [BOOT, CREATE].contains(&name.as_str());
    let wants = |bench: &str| names.is_empty() || names.iter().any(|name| name == bench);
    let others: Vec<String> = names.iter().filter(|name| !ours(name)).cloned().collect();
    if names.is_empty() || !others.is_empty() {
        simulate::bench(&others)?;
    }
    if wants(CREATE) {
        tools.need(&GETFATTR)?;
        let script = format!("sh '{}'", root().join("tests/scripts/create.sh").display());
        let options = cluster::Options::for_command(script, Profile::Dist);
        if cluster::run(Kind::Hosted, tools, &options)? != 0 {
            return Err(Failure::new("the create benchmark sent too many server requests"));
        }
    }
    if wants(BOOT) { boot::run(tools) } else { Ok(()) }
}

/// Runs a script that measures the memory of commands.
fn at_scale(tools: &Tools, script: &str, options: &[String]) -> Result<(), Failure> {
    if !wants_help(options) {
        tools.need(&repair::TIME)?;
    }
    script::run(tools, script, options)
}
