//! `outrider reserve status`: the setting, the device's state, and whether the two agree.

use crate::admin::reserve::nodes::{self, Node};
use crate::failure::Failure;
use crate::output::{self, heading, table};
use crate::volume::device::DeviceReader;
use crate::volume::device::reservation::open_host;
use outrider_core::format::settings::SWITCH_PREEMPT_TESTED;
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::reservation::Mode;
use outrider_hosted::platform::reservation::{Error, LinuxHost, Protocol, Reservation};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;

/// The state of a device with reservations.
struct Found {
    own: ReservationKey,
    reservation: Reservation,
    keys: Vec<ReservationKey>,
    paths: Vec<(String, Protocol, bool)>,
    /// Why a preempt through these paths would prove nothing.
    path_problem: Option<String>,
    /// `None` if the device does not tell.
    persists: Option<bool>,
}

impl Found {
    fn read(host: &LinuxHost) -> Result<Found, Error> {
        let (device, own) = (host.device(), host.key());
        let state = device.state()?;
        Ok(Found {
            own,
            reservation: state.reservation(),
            keys: state.keys(),
            paths: device.paths()?,
            path_problem: state
                .check()
                .and_then(|()| state.check_abort())
                .err()
                .map(|error| error.to_string()),
            persists: device.persists().ok(),
        })
    }

    /// Each key that is on the device or belongs to a node, with its registrations and its nodes.
    fn hosts<'n>(&self, nodes: &'n [Node]) -> Vec<(ReservationKey, usize, Vec<&'n Node>)> {
        let of_nodes = nodes.iter().filter_map(|node| node.key);
        let keys: BTreeSet<_> = self.keys.iter().copied().chain(of_nodes).collect();
        let host = |key| {
            let registrations = self.keys.iter().filter(|listed| **listed == key).count();
            (key, registrations, nodes.iter().filter(|node| node.key == Some(key)).collect())
        };
        keys.into_iter().map(host).collect()
    }
}

/// Prints the report. The exit code is 1 if reservations are on and fence no host.
pub(super) fn run(path: &Path, json: bool) -> Result<u8, Failure> {
    let reader = DeviceReader::open(path)?;
    let volume = reader.volume()?;
    let (mode, name) = (Mode::of(volume.settings()), reader.name());
    let found = match open_host(path, &volume).and_then(|host| Found::read(&host)) {
        Ok(found) => Ok(found),
        Err(Error::Unsupported(why)) => Err(why),
        Err(error) => {
            return Err(Failure::new(format!("cannot read the reservation of {name}: {error}")));
        }
    };
    let leader =
        if found.is_ok() && mode != Mode::Off { nodes::leader(&reader, &volume)? } else { None };
    let nodes = leader.map_or(Ok(Vec::new()), |leader| nodes::list(&reader, &volume, &leader))?;
    let path_problem = found.as_ref().ok().and_then(|found| found.path_problem.as_deref());
    let problem = match (mode, found.as_ref().map(|found| found.reservation)) {
        (Mode::Off, _) => None,
        (Mode::Enforce, Ok(Reservation::AllRegistrants)) => path_problem,
        (_, Err(_)) => Some("this host cannot be preempted, and cannot preempt others"),
        (_, Ok(Reservation::Other(_))) => Some("another program has reserved the device; stop it"),
        (Mode::Register, _) => Some("a change was interrupted; run outrider reserve on or off"),
        (Mode::Enforce, Ok(Reservation::None)) => {
            path_problem.or(Some("the device is not reserved; a mount restores that within 10 s"))
        }
    };
    let setting = match mode {
        Mode::Off => "off",
        Mode::Register => "changing",
        Mode::Enforce => "on",
    };
    let is_tested =
        mode == Mode::Enforce && volume.settings().switches & SWITCH_PREEMPT_TESTED != 0;
    if json {
        let mut report = report(setting, problem, &found, &nodes);
        report["tested"] = is_tested.into();
        output::show(&report, true)?;
    } else {
        let problem = problem.map_or(String::new(), |problem| format!(", but {problem}"));
        let mut text = format!("{name}: reservations are {setting}{problem}\n");
        if mode == Mode::Enforce {
            let _ = writeln!(text, "a test has passed: {}", if is_tested { "yes" } else { "no" });
        }
        output::put((text + &describe(&found, &nodes)).as_bytes())?;
    }
    Ok(problem.is_some().into())
}

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Scsi => "scsi",
        Protocol::Nvme => "nvme",
    }
}

fn host_name(nodes: &[&Node]) -> Option<String> {
    nodes.iter().find_map(|node| node.host.clone())
}

fn report(
    setting: &str,
    problem: Option<&str>,
    found: &Result<Found, String>,
    nodes: &[Node],
) -> Value {
    let device = found.as_ref().ok();
    let paths = device.iter().flat_map(|found| &found.paths).map(|(name, protocol, is_up)| {
        json!({ "name": name, "protocol": protocol_name(*protocol), "up": is_up })
    });
    let hosts = device.iter().flat_map(|found| found.hosts(nodes)).map(|(key, count, nodes)| {
        json!({
            "key": key.to_string(),
            "registrations": count,
            "host_name": host_name(&nodes),
            "nodes": nodes.iter().map(|node| &node.name).collect::<Vec<_>>(),
        })
    });
    json!({
        "setting": setting,
        "problem": problem,
        "supported": found.is_ok(),
        "unsupported_because": found.as_ref().err(),
        "reservation": device.map(|found| match found.reservation {
            Reservation::None => "none",
            Reservation::AllRegistrants => "all_registrants",
            Reservation::Other(_) => "other",
        }),
        "persists": device.and_then(|found| found.persists),
        "key": device.map(|found| found.own.to_string()),
        "registered": device.map(|found| found.keys.contains(&found.own)),
        "paths": paths.collect::<Vec<_>>(),
        "hosts": hosts.collect::<Vec<_>>(),
    })
}

fn describe(found: &Result<Found, String>, nodes: &[Node]) -> String {
    let found = match found {
        Ok(found) => found,
        Err(why) => return format!("the device has no persistent reservations: {why}\n"),
    };
    let mut text = match found.reservation {
        Reservation::None => "reservation: none\n".to_owned(),
        Reservation::AllRegistrants => "reservation: Write Exclusive, All Registrants\n".to_owned(),
        Reservation::Other(kind) => format!("reservation: type {kind}\n"),
    };
    if let Some(persists) = found.persists.filter(|_| !found.keys.is_empty()) {
        let _ =
            writeln!(text, "kept through a power loss: {}", if persists { "yes" } else { "no" });
    }
    let paths = found.paths.iter().map(|(name, protocol, is_up)| {
        format!("{name} ({}{})", protocol_name(*protocol), if *is_up { "" } else { ", down" })
    });
    let _ = writeln!(text, "paths: {}", paths.collect::<Vec<_>>().join(", "));
    let mut rows = vec![heading(["key", "registrations", "host", "nodes"])];
    for (key, count, nodes) in found.hosts(nodes) {
        let unnamed = if key == found.own { "this host" } else { "-" };
        let host = host_name(&nodes).unwrap_or_else(|| unnamed.to_owned());
        let names = nodes.iter().map(|node| match node.is_evicted {
            true => format!("{} (evicted)", node.name),
            false => node.name.clone(),
        });
        let names = names.collect::<Vec<_>>().join(", ");
        rows.push(vec![key.to_string(), count.to_string(), host, names]);
    }
    if rows.len() > 1 {
        table(&mut text, &rows);
    }
    text
}
