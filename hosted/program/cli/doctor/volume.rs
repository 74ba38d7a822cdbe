//! The checks of a volume.

use super::facts::{Facts, FencingProgram};
use super::remark::{Level, Remark};
use super::reports::{Printed, Program, Reservations, Status, parse};
use crate::health::conditions::Severity;
use outrider_core::client::fs::ShownSnapshots;
use outrider_core::format::super_block::{ClusterLimits, INCOMPAT_KNOWN};
use outrider_hosted::platform::io_timeout::WriteDelay;
use outrider_hosted::platform::layers::{Hazard, OPAQUE_REMEDY, REMEDY};
use outrider_hosted::sys::escape::plain;
use outrider_util::command;
use std::collections::{BTreeMap, BTreeSet};

/// What fencing still saves on a volume whose late writes are harmless.
const COST_WITHOUT_FENCE: &str = "Until a dead host reboots or is confirmed as fenced, it keeps \
    some space, and the data that it was overwriting must be copied.";

/// The remarks on one volume.
pub(super) fn check(facts: &Facts) -> Vec<Remark> {
    if facts.is_replica {
        let finding = "It is a replica, which has no servers. Its state is not examined.";
        let remedy = format!("Run `{}`.", command!("outrider replica status {}", facts.device));
        return vec![Level::Note.remark("state", finding, &remedy)];
    }
    let mut options = facts.mounts.iter().map(|mount| mount.options());
    if !facts.mounts.is_empty() && options.all(|it| it.is_some_and(|it| it.serverless)) {
        return vec![Remark::ok("state", "It is mounted as a snapshot, which needs no server.")];
    }
    let status = &match parse::<Status>(&facts.status) {
        Ok(status) => status,
        Err(why) => {
            let finding = format!("The volume cannot be examined: {why}.");
            let remedy =
                "Run this command as root. Check the device, its paths and the kernel's log.";
            let level = if facts.is_denied { Level::Unknown } else { Level::Error };
            return vec![level.remark("state", &finding, remedy)];
        }
    };
    if facts.is_partial {
        let finding = "The device and the processes of this host could not be examined in time.";
        let unknown = Level::Unknown.remark("state", finding, "Repeat the command.");
        return vec![state(facts, status), unknown];
    }
    let fencing = fencing(facts, status);
    let io_timeout = io_timeout(facts, status, fencing.level());
    let mut remarks = vec![state(facts, status), fencing, io_timeout, standby(facts, status)];
    remarks.extend([redundancy(facts, status), checksums(status), versions(status)]);
    remarks.extend(facts.hazards.as_deref().map(layers).unwrap_or_default());
    remarks.extend(
        facts.unmet.iter().map(|unmet| Level::Error.remark("device", &unmet.finding, unmet.remedy)),
    );
    remarks.extend(advice(status));
    if status.has_feature("snapshots") {
        remarks.push(snapshots(facts));
        remarks.extend(snapdir(facts));
    }
    remarks.extend(duplicate_machine_id(status));
    remarks
}

fn state(facts: &Facts, status: &Status) -> Remark {
    let finding = format!("It is {}: {}.", status.state, status.reasons.join("; "));
    let problems = status.conditions.iter().filter(|it| it.severity != Severity::Advice.name());
    let mut remedies: Vec<&str> = problems.map(|it| it.remedy.as_str()).collect();
    remedies.dedup();
    let remedy = format!(
        "{} `{status}` has the details.",
        remedies.join(" "),
        status = command!("outrider status {}", facts.device)
    );
    match status.state.as_str() {
        "healthy" => Remark::ok("state", &finding),
        "degraded" => Level::Warning.remark("state", &finding, &remedy),
        _ => Level::Error.remark("state", &finding, &remedy),
    }
}

fn advice(status: &Status) -> impl Iterator<Item = Remark> {
    let all = status.conditions.iter().filter(|it| it.severity == Severity::Advice.name());
    all.map(|it| Level::Note.remark("state", &format!("Advice: {}.", it.text), &it.remedy))
}

fn layers(hazards: &[Hazard]) -> Vec<Remark> {
    if hazards.is_empty() {
        return vec![Remark::ok("layers", "No layer below the volume keeps state on this host.")];
    }
    let remark = |hazard: &Hazard| match hazard {
        Hazard::Stateful(why) => Level::Warning.remark("layers", &format!("{why}."), REMEDY),
        Hazard::Opaque(what) => {
            let finding = format!("A layer may keep state on this host: {what}.");
            Level::Unknown.remark("layers", &finding, OPAQUE_REMEDY)
        }
        Hazard::Unknown(why) => {
            let finding = format!("A layer may keep state on this host: {why}.");
            Level::Unknown.remark("layers", &finding, "Run this command as root on the host.")
        }
    };
    hazards.iter().map(remark).collect()
}

fn snapshots(facts: &Facts) -> Remark {
    let Some(public) = &facts.public_snapshots else {
        let finding = "The list of snapshots cannot be read.";
        return Level::Unknown.remark("snapshots", finding, "Repeat the command as root.");
    };

    let mut findings = Vec::new();
    let mut remedies = Vec::new();
    if !public.names.is_empty() {
        findings.push(format!("These snapshots are public: {}.", plain(public.names.join(", "))));
        remedies.push("delete them with `outrider snapshot delete`");
    }
    if public.is_scheduled {
        findings.push("The schedule creates public snapshots.".to_owned());
        remedies.push("give `outrider snapshot auto` the option `--private`");
    }
    if findings.is_empty() {
        return Remark::ok("snapshots", "Only administrators can read the snapshots.");
    }

    let finding = format!(
        "{} Users can read a file in them after they have lost the right to it.",
        findings.join(" ")
    );
    let remedy = format!("If that is not wanted, {}.", remedies.join(", and "));
    Level::Note.remark("snapshots", &finding, &remedy)
}

/// A mount that shows private snapshots closes `.snapshots` to the users of a root service.
fn snapdir(facts: &Facts) -> impl Iterator<Item = Remark> {
    let has_public = facts.public_snapshots.as_ref().is_some_and(|public| !public.names.is_empty());
    let exported = facts.mounts.iter().filter(move |mount| has_public && mount.has_ganesha);
    let showing_all =
        exported.filter(|it| it.options().is_some_and(|it| it.snapshots == ShownSnapshots::All));

    showing_all.map(|mount| {
        let finding =
            format!("nfs-ganesha exports {}, and serves none of its public snapshots.", mount.path);
        Level::Note.remark("snapdir", &finding, "Mount it again with `-o snapdir=public`.")
    })
}

fn fencing(facts: &Facts, status: &Status) -> Remark {
    let (device, programs) = (&facts.device, &facts.fencing_programs);
    let details = format!(
        "`{status}` has the details.",
        status = command!("outrider reserve status {}", device)
    );
    let reservations = match parse::<Reservations>(&facts.reservations) {
        Ok(reservations) => reservations,
        Err(why) => {
            let finding = format!("The reservations cannot be read: {why}.");
            return Level::Unknown.remark("fencing", &finding, &details);
        }
    };
    if let Some(problem) = &reservations.problem {
        let finding = format!("Reservations are {}, but {problem}.", reservations.setting);
        return Level::Error.remark("fencing", &finding, &details);
    }
    for program in programs {
        if let FencingProgram::Broken(why) = program {
            let finding = format!("The fencing program {why}, so it cannot start.");
            return Level::Error.remark("fencing", &finding, "Correct it, or install it again.");
        }
    }
    let elsewhere = "Run this command as root on each host with a server. The server image has \
             no fencing program, and needs reservations.";
    if reservations.setting == "on" {
        reservations_on(device, &reservations, status)
    } else if programs.contains(&FencingProgram::None) {
        let (level, consequence) = match status.has_marks() {
            true => (Level::Note, COST_WITHOUT_FENCE),
            false => (Level::Warning, "A late write of an evicted host can overwrite newer data."),
        };
        let finding = format!(
            "Reservations are off, and a server on this host has no fencing program. {consequence}"
        );
        let remedy = match reservations.supported {
            true => format!("Run `{on}`.", on = command!("outrider reserve on {}", device)),
            false => "Start each server with `--fence PROGRAM`, since this device has no \
             reservations. A volume that only one host uses needs neither."
                .to_owned(),
        };
        level.remark("fencing", &finding, &remedy)
    } else if programs.is_empty() {
        let finding = "Reservations are off, and no server was found on this host. Unless each \
             server has a fencing program, an evicted host is not fenced.";
        let level = if status.has_marks() { Level::Note } else { Level::Unknown };
        level.remark("fencing", finding, elsewhere)
    } else if programs.len() < status.slots_running.len() {
        let finding = "This host has a fencing program. The other servers need one too.";
        Level::Note.remark("fencing", finding, elsewhere)
    } else {
        Remark::ok("fencing", "Each running server has a fencing program.")
    }
}

fn reservations_on(device: &str, reservations: &Reservations, status: &Status) -> Remark {
    if reservations.registered != Some(true) {
        let finding = "Reservations are on, but this host is not registered, so it can neither \
             write nor preempt.";
        let remedy = format!(
            "Mount the volume as root, and run `{test}`.",
            test = command!("outrider reserve test {}", device)
        );
        Level::Warning.remark("fencing", finding, &remedy)
    } else if !reservations.tested {
        let consequence = match status.has_marks() {
            true => "a dead host then keeps some space",
            false => "the files of a dead host then wait",
        };
        let finding = format!(
            "Reservations are on, but no test has shown that the device can preempt a host. Some \
             cloud disks cannot, and {consequence}."
        );
        let remedy = format!(
            "Mount the volume on a second host, and run `{test}`.",
            test = command!("outrider reserve test {}", device)
        );
        Level::Warning.remark("fencing", &finding, &remedy)
    } else if reservations.persists == Some(false) {
        let finding = "Reservations are on, but the device forgets them when it loses power. A \
             preempted host can then write for 10 s.";
        Level::Note.remark("fencing", finding, "Enable persistence (APTPL) on the storage.")
    } else {
        Remark::ok("fencing", "Persistent reservations are on.")
    }
}

fn io_timeout(facts: &Facts, status: &Status, fencing: Level) -> Remark {
    let lifetime = status.io_lifetime_ms;
    let (is_finite, seconds) = (lifetime < u32::MAX.into(), lifetime / 1000);
    let setting =
        parse::<Printed>(&facts.super_block).map(|it| it.super_block.limits.io_lifetime_ms);
    let is_set = setting.is_ok_and(|it| it != ClusterLimits::standard().io_lifetime_ms.get());
    let finding = match facts.write_delay {
        None => return Remark::ok("io-timeout", "The volume is a file, which has no I/O timeout."),
        Some(WriteDelay { is_bounded: true, .. }) if is_finite && status.has_marks() => {
            return Remark::ok("io-timeout", "Late writes are harmless, so no timeout is needed.");
        }
        Some(WriteDelay { is_bounded: true, .. }) if is_finite => {
            let finding = format!(
                "The device fails a write within {seconds} s. A server image needs that time set \
                 by --io-lifetime-ms."
            );
            return Remark::ok("io-timeout", &finding);
        }
        Some(_) if status.has_marks() => {
            let finding = "The device may hold a write for any time. That is harmless, unless its \
                 host is wrongly confirmed as fenced.";
            let remedy = "Run `outrider fenced` only for a host that is off, has rebooted, or has \
                 lost the device.";
            return Level::Note.remark("io-timeout", finding, remedy);
        }
        Some(WriteDelay { timeouts: Some(_), .. })
            if !is_set && status.has_feature("declarations") || !is_finite =>
        {
            "The device can hold a write for ever, so the files of a dead host wait \
             until it is fenced."
                .to_owned()
        }
        Some(_) => format!(
            "The device reports no limit for a write. A write is only assumed to land \
             within {seconds} s."
        ),
    };
    let remedy = "Run `outrider enable overwrite-checksums MOUNT`, or use fencing. If the storage \
             has a limit, stop all mounts and servers, and run `outrider tune --io-lifetime-ms MS \
             DEVICE`.";
    let is_exposed = matches!(fencing, Level::Warning | Level::Error) && !(is_set && is_finite);
    let level = if is_exposed { Level::Warning } else { Level::Note };
    level.remark("io-timeout", &finding, remedy)
}

fn standby(facts: &Facts, status: &Status) -> Remark {
    let (device, running) = (&facts.device, &status.slots_running);
    let servers = status.voters.iter().filter(|it| running.contains(&it.slot));
    let hosts: BTreeSet<&str> = servers.filter_map(|it| it.host.as_deref()).collect();
    let remedy = format!(
        "On another host, run `{start}`. If the slot is new, then run `{add}`.",
        start = command!("outrider server --slot NR --address ADDR:PORT {}", device),
        add = command!("outrider servers add NR {}", device)
    );
    match (running.len(), hosts.len()) {
        (0 | 1, _) => {
            let finding = "No standby is running, so all mounts wait when the leader fails.";
            Level::Warning.remark("standby", finding, &remedy)
        }
        _ if !status.slots_unreachable.is_empty() => {
            let finding = "This host cannot reach a standby, and would wait if that one took over.";
            Level::Warning.remark("standby", finding, "Open its port in the firewalls.")
        }
        (count, 0 | 1) => {
            let finding = format!("All {count} servers run on one host, and fail with it.");
            Level::Note.remark("standby", &finding, &remedy)
        }
        (count, hosts) => Remark::ok("standby", &format!("{count} servers run on {hosts} hosts.")),
    }
}

fn redundancy(facts: &Facts, status: &Status) -> Remark {
    if status.has_feature("redundancy") {
        return Remark::ok("redundancy", "One bad metadata block loses nothing.");
    }
    let finding = "The volume lacks the feature redundancy, so one bad metadata block loses \
             files.";
    let remedy = format!(
        "Stop all mounts and servers, and run `{tune}`.",
        tune = command!("outrider tune -O redundancy {}", facts.device)
    );
    Level::Warning.remark("redundancy", finding, &remedy)
}

fn checksums(status: &Status) -> Remark {
    if status.has_feature("checksums") {
        if status.has_feature("overwrite-checksums") {
            return Remark::ok("checksums", "All file data gets checksums.");
        }
        let finding = "The volume lacks the feature overwrite-checksums, so overwrites are slow, \
                       their data has no checksums, and a failed host's late writes can do harm.";
        let remedy = "Upgrade all nodes, and run `outrider enable overwrite-checksums MOUNT`.";
        return Level::Warning.remark("checksums", finding, remedy);
    }
    let finding = "The volume lacks the feature checksums, so corrupt file data goes unnoticed.";
    let remedy = "Run `outrider enable checksums MOUNT` and `outrider checksums add -r MOUNT`.";
    Level::Note.remark("checksums", finding, remedy)
}

fn versions(status: &Status) -> Remark {
    let Some(leader) = &status.leader else {
        let finding = "Only a leader knows the versions of the nodes.";
        return Level::Unknown.remark("versions", finding, "Start a server.");
    };
    // Two builds with one number can differ in their features.
    let build = |version: &str, features| format!("{version} ({features} volume features)");
    let of = |node: &Program| {
        build(
            node.version.as_deref().unwrap_or("unknown"),
            node.features.as_ref().map_or(0, Vec::len),
        )
    };
    let own = env!("CARGO_PKG_VERSION").split('-').next().unwrap_or_default();
    let own = build(own, INCOMPAT_KNOWN.count_ones() as usize);
    let mounts = status.connected_mounts().filter(|mount| mount.program.version.is_some());
    let mounts = mounts.map(|it| (of(&it.program), format!("a mount on {}", it.host_name())));
    let others =
        [(of(&leader.program), "the leader".to_owned()), (own.clone(), "this command".to_owned())];
    let mut nodes = BTreeMap::<String, BTreeSet<String>>::new();
    for (build, node) in mounts.chain(others) {
        nodes.entry(build).or_default().insert(node);
    }
    // A standby publishes its features, but not its version.
    let leaders = leader.program.features.as_ref().map_or(0, Vec::len);
    for voter in status.voters.iter().filter(|it| status.slots_running.contains(&it.slot)) {
        let features = voter.features_known.as_ref().map_or(0, Vec::len);
        if voter.host.is_some() && features != leaders {
            let node = format!("the server of slot {}", voter.slot);
            nodes.entry(build("unknown", features)).or_default().insert(node);
        }
    }
    if nodes.len() == 1 {
        return Remark::ok("versions", &format!("The leader and the mounts run {own}."));
    }
    let show = |(build, nodes)| format!("{build}: {}", Vec::<String>::from_iter(nodes).join(", "));
    let finding = format!(
        "The versions differ. {}.",
        nodes.into_iter().map(show).collect::<Vec<_>>().join(". ")
    );
    let remedy = "Install one version everywhere, restart each server, and reload each mount. \
             A mount with an embedded server must be unmounted instead; see \
             operate/upgrade.md in the manual.";
    Level::Warning.remark("versions", &finding, remedy)
}

/// One host cannot run two boots at once.
fn duplicate_machine_id(status: &Status) -> Option<Remark> {
    let mut hosts = BTreeMap::new();
    let (one, other) = status.connected_mounts().find_map(|mount| {
        let other = hosts.insert(&mount.host, mount)?;
        (other.boot != mount.boot).then(|| (other.host_name(), mount.host_name()))
    })?;
    let finding = format!(
        "The hosts {one} and {other} have the same machine id, so each can be \
             mistaken for a reboot of the other."
    );
    let remedy = "On one of them, stop the mounts and servers, remove /etc/machine-id and \
             /var/lib/dbus/machine-id, and run `systemd-machine-id-setup`.";
    Some(Level::Error.remark("machine-id", &finding, remedy))
}
