//! `hosts PROGRAM [DEVICE]`: one [`Cluster`] for a script. `tests/scripts/hosts.py` is its client.
//! `hosts --linux OPTIONS`: one [`LinuxCluster`], for `tests/guests/hosts.py`.
//!
//! Each line of standard input is a request: a JSON array of strings. Its reply is one line, with
//! `{"ok": VALUE}` or `{"error": TEXT}`. An empty line, or the end of the input, kills all nodes.

use clap::Parser;
use outrider_cluster::guest::{self, Machine, Setup};
use outrider_cluster::host::Switch;
use outrider_cluster::image::Image;
use outrider_cluster::interrupt::Interrupt;
use outrider_cluster::linux::{LinuxCluster, LinuxGuest, Options};
use outrider_cluster::machine::{Scratch, free_addresses};
use outrider_cluster::process::{Log, TIMEOUT};
use outrider_cluster::volume::{Volume, mkfs};
use outrider_cluster::wait::until;
use outrider_cluster::{Cluster, Failure, Node};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Write, stdin, stdout};
use std::path::{Path, PathBuf};

fn main() -> Result<(), String> {
    let mut arguments = std::env::args_os().skip(1).map(PathBuf::from);
    let program = arguments.next().ok_or("usage: hosts PROGRAM [DEVICE]")?;
    if program == Path::new("--linux") {
        let mut cluster = LinuxCluster::new(Options::parse_from(std::env::args_os().skip(1)))?;
        serve(|request| handle_linux(&mut cluster, request));
        return Ok(());
    }
    let volume = Volume::new(&program, Scratch::new("hosts")?);
    let device = arguments.next().unwrap_or_else(|| volume.device());
    let mut cluster = Cluster::new(volume.on(&device), 0, 0, Interrupt::default());
    let mut switch = None;
    serve(|request| handle(&mut cluster, &mut switch, request));
    cluster.mounts.iter_mut().chain(&mut cluster.servers).for_each(Node::lose_power);
    Ok(())
}

/// Answers requests until the input ends.
fn serve(mut handle: impl FnMut(&[&str]) -> Result<Value, Failure>) {
    for line in stdin().lines().map_while(Result::ok).take_while(|line| !line.is_empty()) {
        let words = serde_json::from_str::<Vec<String>>(&line).map_err(Failure::new);
        let result =
            words.and_then(|it| handle(&it.iter().map(String::as_str).collect::<Vec<_>>()));
        let reply = match result {
            Ok(value) => json!({ "ok": value }),
            Err(Failure(text)) => json!({ "error": text }),
        };
        // If the script has exited, the input ends too.
        let _ = writeln!(stdout(), "{reply}");
    }
}

fn handle(
    cluster: &mut Cluster,
    switch: &mut Option<Switch>,
    request: &[&str],
) -> Result<Value, Failure> {
    match request {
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
    match request {
        ["pids"] => {}
        ["image", path] => {
            node.image = Some(Image::new(path.into(), Setup::new(Machine::Q35, ""), None, volume)?);
        }
        ["start", options @ ..] => {
            node.options = options.iter().map(ToString::to_string).collect();
            node.start()?;
        }
        ["wait-mounted"] => node.wait_mounted()?,
        ["terminate"] => {
            node.request_stop();
            let exited =
                until(TIMEOUT, || (node.reap().is_some() || node.pid().is_none()).then_some(()));
            node.kill();
            exited.ok_or_else(|| Failure(format!("{} did not exit", node.name)))?;
        }
        ["kill"] => node.kill(),
        ["lose-power"] => node.lose_power(),
        ["monitor", command] => {
            guest::control(&node.monitor(), &[command]).map_err(Failure)?;
        }
        _ => return Err(Failure(format!("{} cannot do {request:?}", node.name))),
    }
    Ok(())
}

/// Carries out a request about Linux guests. The usual reply is the volume's device.
fn handle_linux(cluster: &mut LinuxCluster, request: &[&str]) -> Result<Value, Failure> {
    match request {
        ["guests"] => {
            let describe = |guest: &LinuxGuest| {
                json!({
                    "name": guest.name, "number": guest.number, "console": guest.file("console"),
                    "addresses": BTreeMap::from(guest.addresses()),
                })
            };
            return Ok(cluster.guests.iter().map(describe).collect());
        }
        ["reset"] => cluster.reset()?,
        ["install"] => cluster.install()?,
        ["use-device", device] => cluster.use_device(device)?,
        ["create-volume", options] => cluster.create_volume(options)?,
        ["stop-volume", evicted @ ..] => cluster.stop_volume(evicted)?,
        ["image", "slot-option"] => return Ok(json!(cluster.appliance.slot_option())),
        ["image", "start", portal, options] => cluster.appliance.power_on(portal, options)?,
        ["image", verb @ ("pause" | "resume")] => cluster.appliance.set_paused(*verb == "pause"),
        [name, request @ ..] => {
            let guest = cluster.guests.iter_mut().find(|guest| guest.name == *name);
            let guest = guest.ok_or_else(|| Failure(format!("there is no {name}")))?;
            match request {
                ["start"] => guest.start()?,
                ["lose-power"] => guest.lose_power(),
                ["boot"] => guest.boot()?,
                ["reboot"] => guest.reboot()?,
                ["monitor", command] => guest.monitor(command)?,
                ["plug", network] => guest.switch(network, true).and(guest.plug(network, true))?,
                ["unplug", network] => guest.plug(network, false)?,
                ["cut", network] => guest.switch(network, false)?,
                ["put", source, to] => guest.put(Path::new(source), to)?,
                _ => return Err(Failure(format!("{name} cannot do {request:?}"))),
            }
        }
        [] => return Err(Failure::new("the request is empty")),
    }
    Ok(json!(cluster.device))
}
