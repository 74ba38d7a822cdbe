//! `hosts PROGRAM [DEVICE]`: one [`Cluster`] for a script. `tests/scripts/hosts.py` is its client.
//!
//! Each line of standard input is a request: a JSON array of strings. Its reply is one line, with
//! `{"ok": VALUE}` or `{"error": TEXT}`. An empty line, or the end of the input, kills all nodes.

use outrider_cluster::guest::{self, Machine, Setup};
use outrider_cluster::host::Switch;
use outrider_cluster::image::Image;
use outrider_cluster::interrupt::Interrupt;
use outrider_cluster::machine::{Scratch, free_addresses};
use outrider_cluster::process::{Log, TIMEOUT};
use outrider_cluster::volume::{Volume, mkfs};
use outrider_cluster::wait::until;
use outrider_cluster::{Cluster, Failure, Node};
use serde_json::{Value, json};
use std::io::{Write, stdin, stdout};
use std::path::{Path, PathBuf};

fn main() -> Result<(), String> {
    let mut arguments = std::env::args_os().skip(1).map(PathBuf::from);
    let program = arguments.next().ok_or("usage: hosts PROGRAM [DEVICE]")?;
    let volume = Volume::new(&program, Scratch::new("hosts")?);
    let device = arguments.next().unwrap_or_else(|| volume.device());
    let mut cluster = Cluster::new(volume.on(&device), 0, 0, Interrupt::default());
    let mut switch = None;
    for line in stdin().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
        let reply = match handle(&mut cluster, &mut switch, &line) {
            Ok(value) => json!({ "ok": value }),
            Err(Failure(text)) => json!({ "error": text }),
        };
        // If the script has exited, the input ends too.
        let _ = writeln!(stdout(), "{reply}");
    }
    cluster.mounts.iter_mut().chain(&mut cluster.servers).for_each(Node::lose_power);
    Ok(())
}

fn handle(
    cluster: &mut Cluster,
    switch: &mut Option<Switch>,
    line: &str,
) -> Result<Value, Failure> {
    let words: Vec<String> = serde_json::from_str(line).map_err(Failure::new)?;
    match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
        ["dir"] => Ok(json!(cluster.volume.dir())),
        // Each later node gets a host of its own.
        ["switch"] => Switch::new().map(|new| *switch = Some(new)).map(Value::from),
        ["add", slot @ ..] => {
            let slot = slot.first().map(|slot| slot.parse()).transpose().map_err(Failure::new)?;
            let node = cluster.add(slot);
            let log = node.at.with_extension("log");
            node.log = Log::File(log.clone());
            switch.iter_mut().try_for_each(|switch| switch.connect(node))?;
            let command = node.command(&node.program);
            let command = [command.get_program()].into_iter().chain(command.get_args());
            Ok(json!({
                "name": node.name, "at": node.at, "log": log, "device": node.device,
                "address": node.host.as_ref().map(|host| host.address),
                "command": command.map(Path::new).collect::<Vec<_>>(),
            }))
        }
        // The volume gets a slot for each server so far.
        ["mkfs", program, options @ ..] => {
            let address = |server: &Node| match &server.host {
                Some(host) => Ok(host.address),
                None => free_addresses(1).map(|free| free[0]),
            };
            let slots = cluster.servers.iter().map(address).collect::<Result<Vec<_>, _>>()?;
            mkfs(Path::new(program), &cluster.volume.device(), &slots, options).map(Value::from)
        }
        [name, request @ ..] => {
            let mut nodes = cluster.servers.iter_mut().chain(&mut cluster.mounts);
            let node = nodes.find(|node| node.name == *name);
            let node = node.ok_or_else(|| Failure(format!("there is no {name}")))?;
            act(node, &cluster.volume, request)?;
            node.reap();
            Ok(node.pids().iter().map(|pid| pid.as_raw_pid()).collect())
        }
        [] => Err(Failure::new("the request is empty")),
    }
}

/// Carries out a request about one node, whose reply lists the node's processes.
fn act(node: &mut Node, volume: &Volume, request: &[&str]) -> Result<(), Failure> {
    match (request, &node.host) {
        (["pids"], _) => {}
        (["image", path], _) => {
            node.image = Some(Image::new(path.into(), Setup::new(Machine::Q35, ""), None, volume)?);
        }
        (["start", options @ ..], _) => {
            node.options = options.iter().map(ToString::to_string).collect();
            node.start()?;
        }
        (["wait-mounted"], _) => node.wait_mounted()?,
        (["terminate"], _) => {
            node.request_stop();
            let exited =
                until(TIMEOUT, || (node.reap().is_some() || node.pid().is_none()).then_some(()));
            node.kill();
            exited.ok_or_else(|| Failure(format!("{} did not exit", node.name)))?;
        }
        (["kill"], _) => node.kill(),
        (["lose-power"], _) => node.lose_power(),
        (["plug"], Some(host)) => host.plug(true)?,
        (["unplug"], Some(host)) => host.plug(false)?,
        (["monitor", command], _) => {
            guest::control(&node.monitor(), &[command]).map_err(Failure)?;
        }
        _ => return Err(Failure(format!("{} cannot do {request:?}", node.name))),
    }
    Ok(())
}
