//! `outrider status`: the health of a volume, with a remedy for each problem.
//!
//! # Invariants
//!
//! * Every query to a mount has a short timeout, because operators run this command when one hangs.
//! * The text, the JSON and the exit code all derive from one [`Observations`].

mod goals;
mod monitored;
mod show;

use super::each_volume::{self, Report};
use super::print::journal;
use crate::admin::connection::{self, Target};
use crate::admin::leader_status::LeaderStatus;
use crate::admin::{local_mounts, reachability};
use crate::daemon::server::io_lifetime::IoLifetime;
use crate::failure::Failure;
use crate::health::bad_data::BadFiles;
use crate::health::evidence::Evidence;
use crate::health::names::{Names, plain};
use crate::health::observations::Observations;
use crate::health::retained::Retained;
use crate::health::servers::{listening_hint, why_no_leader};
use crate::health::verdict::{Finding, State, evaluate};
use crate::health::wait_paths::WaitPaths;
use crate::health::{bad_blocks, incidents, policy, replicas, silence, trouble};
use crate::output::{self, CLEAR};
use crate::volume::device::DeviceReader;
use crate::volume::features;
use crate::volume::metadata::journals;
use crate::volume::metadata::reader::Volume;
use crate::volume::servers::{self, ServerSlot, SlotState};
use clap::Args;
use outrider_core::format::key::Key;
use outrider_core::format::quorum::Slot;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{ClientLifecycle, ClientStatusRecord, LockWaitRecord};
use outrider_core::quorum::Leader;
use outrider_hosted::sys::host::{self, show_id};
use outrider_hosted::sys::log;
use rustix::event::Timespec;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Exit code when no leader responds.
const LEADERLESS: u8 = 3;
/// Exit code of `--brief` for a volume that is down.
const DOWN: u8 = State::Down as u8;
/// Exit code of `--brief` when there is no verdict. Monitoring systems know it as UNKNOWN.
pub(super) const UNKNOWN: u8 = 3;
/// Refresh interval of `--watch`.
const WATCH: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };

/// Show the health of a volume, its servers and its clients.
///
/// The first line gives the state, and for a problem the remedy. The leader and each client are
/// listed with their version and the volume features that they support.
///
/// Exits with 0 if the leader responds, and 3 otherwise. With --brief: 0 healthy, 1 degraded, 2
/// down, 3 the volume cannot be examined. --brief also examines a volume whose mount in /etc/fstab
/// is missing. The command must be able to read the device, so it usually needs root.
///
/// healthy means that no request is blocked, that every client and every server that was started
/// is reachable, that no node has reported a loss or a recent error, and that the volume meets its
/// goals. See outrider incidents and outrider policy.
///
/// degraded means that files are usable, but requests are blocked or fail, or soon will, or a part
/// has failed, or a goal is missed. See conditions.md in the manual.
///
/// Advice changes no exit code.
///
/// down means that files are unusable: no leader responds, a new leader is recovering locks, or a
/// quorum block is corrupt.
///
/// The command ends within seconds even if the leader or a mount hangs. A standby does not
/// publish its version; outrider --version shows it on that host.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// Print only the state and the problems, and return the state as the exit code, for
    /// monitoring.
    #[arg(long, conflicts_with = "json")]
    pub(super) brief: bool,
    /// Refresh every two seconds until interrupted.
    #[arg(long)]
    watch: bool,
    /// A path in a mount, or the block device (path, LABEL=... or UUID=...) or image file.
    /// Default: each volume that is mounted on this host, with the exit code of the worst.
    pub(super) path: Option<PathBuf>,
    /// Report only the goals of the policy.
    #[arg(skip)]
    is_for_policy: bool,
}

/// Observes a volume as for its status, and reports its policy.
pub(super) fn run_for_policy(path: &Path, json: bool) -> Result<u8, Failure> {
    let path = Some(path.to_owned());
    report(&Options { json, brief: false, watch: false, path, is_for_policy: true }, "")
}

pub(crate) fn run(options: &Options) -> Result<u8, Failure> {
    if !options.watch {
        return report(options, "");
    }
    let before = if std::io::IsTerminal::is_terminal(&std::io::stdout()) { CLEAR } else { "" };
    loop {
        let status = report(options, before)?;
        // Exit when standard output is closed.
        if !output::is_read_after(&WATCH) {
            return Ok(status);
        }
    }
}

/// Collects and prints the status once. `before` is printed first.
fn report(options: &Options, mut before: &str) -> Result<u8, Failure> {
    if options.brief {
        return report_briefly(options, before);
    }
    each_volume::run(options.path.as_deref(), options.json, |target| {
        report_volume(options, target, before).inspect(|_| before = "\n")
    })
}

/// The same for `--brief`, whose failures must not look like a state.
fn report_briefly(options: &Options, mut before: &str) -> Result<u8, Failure> {
    let unknown = |failure| Failure { status: UNKNOWN, ..failure };
    let mut examine = |target: Result<Target, Failure>| {
        let report = report_volume(options, target?, std::mem::take(&mut before));
        report.map(|(status, _)| status)
    };
    if let Some(path) = &options.path {
        return examine(monitored::at(path)).map_err(unknown);
    }

    let status = |target| {
        examine(target).inspect_err(|failure| log::command_error(&failure.what)).unwrap_or(UNKNOWN)
    };
    let all = monitored::all().map_err(unknown)?.into_iter().map(status);
    // A volume that cannot be examined must not hide one that is down.
    Ok(all.max_by_key(|status| (*status == DOWN, *status)).unwrap_or(UNKNOWN))
}

fn report_volume(options: &Options, target: Target, before: &str) -> Result<Report, Failure> {
    target.check_served()?;
    let reader = DeviceReader::open(&target.device)?;
    let super_block = reader.volume()?;
    let leader = connection::leader(&reader, &super_block)?;
    let mut wait_paths = WaitPaths::default();
    // The clocks in the leader's answer are compared with this one. The steps after it can be slow.
    let mut answered_ms = None;
    let answer = match &leader {
        Some(leader) => {
            connection::verify_leader(&reader, &super_block, leader).and_then(|leader| {
                let status = LeaderStatus::query(&super_block, &leader)?;
                answered_ms = Some(host::clock_ms());
                if !options.brief {
                    wait_paths =
                        WaitPaths::query(&target.device, &super_block, &leader, &status.waits);
                }
                Ok(status)
            })
        }
        None => Err("no server is running".to_owned()),
    };
    let leads = leader.as_ref().filter(|_| answer.is_ok()).and_then(|at| Slot::new(at.term.slot()));
    let voters = servers::watch(&reader, &super_block, leads)?;
    let Probed { unreachable, listening } = probe_servers(&voters, leader.as_ref());
    let host = host::machine(&super_block).ok().map(|machine| machine.host);
    let device = target.device.display().to_string();
    let is_down = |leader: &Leader| {
        voters.iter().any(|voter| {
            voter.slot.number() == leader.term.slot() && voter.state != SlotState::Running
        })
    };
    let why = match (&answer, &leader) {
        (Err(_), _) if let Err(given) = reader.volume_to_use() => given.what,
        (Err(why), Some(_)) if *why == connection::server_too_old() => why.clone(),
        (Err(_), None) if super_block.needs_conversion() => {
            features::unconverted(&target.device).what
        }
        (Err(why), Some(leader)) if !is_down(leader) => {
            format!("the server at {} is not responding: {why}", leader.endpoint)
        }
        (Err(_), leader) => {
            why_no_leader(&device, &voters, leader.is_some()) + &listening_hint(&listening)
        }
        (Ok(_), _) => String::new(),
    };
    let slowest_read = reader.slowest_read();
    let volume = Volume { device: reader, super_block };
    let unservable = answer.is_err().then(|| bad_blocks::unservable(&device, &volume)).flatten();
    let evidence = Evidence::read(&target.device, &volume, answer.as_ref().ok());
    let mut paths = incidents::paths(&target.device, &evidence.health.incidents);
    paths.extend(answer.iter().flat_map(|answer| trouble::paths(&target.device, answer)));
    let mounts_here = local_mounts::query(&target.device);
    let exports = super::export::of_mounts(&mounts_here);
    let stored = volume.admin_state();
    let observations = Observations {
        retained: &evidence.retained,
        shortage: evidence.shortage,
        replica_space: answer.as_ref().map(|it| it.replica_space(&volume)).unwrap_or_default(),
        unservable: unservable.as_deref(),
        device: &device,
        is_closed: super_block.is_closed(),
        has_checksums: super_block.has_checksums(),
        listening: &listening,
        leader: answer.as_ref().map_err(|_| &why[..]),
        voters: &voters,
        unreachable: &unreachable,
        mounts_here: &mounts_here,
        exports: &exports,
        bad_files: BadFiles::new(&target.device, &volume, stored.as_ref()),
        stored: stored.unwrap_or_default(),
        mounts_missing: &evidence.mounts_missing,
        health: evidence.health,
        missing: &evidence.missing,
        has_snapshots: super_block.has_snapshots(),
        slowest_read,
        names: Names {
            here: host.into_iter().collect(),
            client_infos: answer.as_ref().map_or(Vec::new(), |answer| answer.client_infos.clone()),
            wait_paths,
            paths,
        },
        clock_ms: answered_ms.unwrap_or_else(host::clock_ms),
    };
    if options.is_for_policy {
        return goals::report(&observations, options.json);
    }
    let verdict = evaluate(&observations);
    let status = if answer.is_ok() { 0 } else { LEADERLESS };
    // A busy leader may overwrite the blocks being read; the retry uses a newer root.
    let read = || journals::read(&volume, &volume.newest_root()?);
    let journals = read().or_else(|_| read()).unwrap_or_default();
    if !options.json {
        let mut text = match options.brief {
            true if options.path.is_none() => {
                format!("{}: {}", plain(device.as_bytes()), show::headline(&verdict))
            }
            true => show::headline(&verdict),
            false => {
                let mounted = target.mounted.as_deref();
                show::page(
                    &super_block,
                    mounted,
                    leader.as_ref(),
                    &observations,
                    &verdict,
                    &journals,
                )
            }
        };
        if !options.brief && !exports.is_empty() {
            text.push('\n');
            super::export::write_table(&mut text, &exports);
        }
        output::put_verbatim(before.as_bytes())?;
        output::put(text.as_bytes())?;
        return Ok((if options.brief { verdict.state.severity() } else { status }, None));
    }
    let lifetime = IoLifetime::of(&target.device, &super_block);
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let running = voters.iter().filter(|voter| voter.state == SlotState::Running);
    let leader =
        leader.map(|leader| show_leader(&leader, answer.as_ref().ok(), &observations.names));
    let incident =
        |incident| incidents::value(incident, &observations.names, observations.clock_ms);
    let incidents: Value = evidence.health.incidents.iter().map(incident).collect();
    let value = json!({
        "state": verdict.state.name(),
        "reasons": verdict.reasons,
        "conditions": verdict.findings.iter().map(Finding::value).collect::<Value>(),
        "device": device,
    "features": features::names(super_block.settings().features),
        "closed": super_block.is_closed(),
        "mounted": target.mounted.map(|path| path.display().to_string()),
        "leader": leader,
        "trouble": answer.as_ref().err(),
        "voters": volume.quorum()?,
        "slots_running": running.map(|voter| voter.slot.number()).collect::<Vec<_>>(),
        "slots_unreachable": unreachable.iter().map(|slot| slot.number()).collect::<Vec<_>>(),
        "slots_here": slots_here(&target.device, &super_block)?,
        "exports": exports,
        "bad_data": observations.bad_files.value(),
        "journals": journals.iter().map(journal::summary).collect::<Value>(),
        "incidents": incidents,
        "retained": evidence.retained.iter().map(Retained::value).collect::<Value>(),
        "replicas": replicas::value(&observations),
        "policy": policy::value(&observations),
        "io_lifetime_ms": ms(lifetime.longest()),
        "device_holds_ms": lifetime.device.map(ms),
    });
    Ok((status, Some(value)))
}

/// The servers whose addresses contradict their quorum blocks.
struct Probed {
    /// Standbys that are running, and accept no connection.
    unreachable: Vec<Slot>,
    /// Servers that seem down, and accept one.
    listening: Vec<Slot>,
}

/// Connects to each server that should be running, except a running `leader`.
fn probe_servers(voters: &[ServerSlot], leader: Option<&Leader>) -> Probed {
    let is_asked = |slot: Slot| leader.is_some_and(|leader| leader.term.slot() == slot.number());
    let in_state = |state| voters.iter().filter(move |voter| voter.state == state);
    let standbys = in_state(SlotState::Running).filter(|voter| !is_asked(voter.slot));
    let probed = standbys.chain(in_state(SlotState::Down));
    let silent = reachability::unreachable(probed.map(|voter| (voter.slot, voter.at)));

    let slots = |state| in_state(state).map(|voter| voter.slot);
    Probed {
        unreachable: slots(SlotState::Running).filter(|slot| silent.contains(slot)).collect(),
        listening: slots(SlotState::Down).filter(|slot| !silent.contains(slot)).collect(),
    }
}

/// The slots whose servers run as processes on this host, including embedded servers.
fn slots_here(device: &Path, volume: &Super) -> Result<Vec<u8>, Failure> {
    let held = host::slots_held(device, volume, Slot::ALL.into_iter());
    let held = held.map_err(|error| Failure::new(format!("cannot list sockets: {error}")))?;
    Ok(held.into_iter().map(Slot::number).collect())
}

/// A client as JSON.
fn show_client(answer: &LeaderStatus, record: &ClientStatusRecord, names: &Names) -> Value {
    let info = names.client_info(record);
    let version = names.client_version(record);
    let state = match ClientLifecycle::parse(record.standing) {
        Some(ClientLifecycle::Greeting) => "greeting",
        Some(ClientLifecycle::Mounted) => "mounted",
        Some(ClientLifecycle::Leaving) => "leaving",
        Some(ClientLifecycle::Evicting) => "evicting",
        Some(ClientLifecycle::Evicted) | None => "evicted",
    };
    let awaited = "farewell, reboot of its host, fence, or outrider fenced";
    json!({
        "client": record.client.get(),
        "standing": state,
        "connected": record.is_connected(),
        "encrypted": record.is_encrypted(),
        "recovering": record.flags & ClientStatusRecord::RECOVERING != 0,
        "evicted_in_ms": (record.awaited_ms.get() > 0).then_some(record.awaited_ms.get()),
        "silent_ms": answer.silent_ms(record),
        "courtesy": answer.is_courtesy(record),
        "blocks_quarantined": record.blocks_quarantined.get(),
        "exposes": record.flags & ClientStatusRecord::EXPOSES != 0,
        "relocated": record.flags & ClientStatusRecord::RELOCATED != 0,
        "read_in_place": record.flags & ClientStatusRecord::READ_IN_PLACE != 0,
        "copy_failed": record.flags & ClientStatusRecord::PASS_FAILED != 0,
        "bytes_unfit": u64::from(record.unfit_mib.get()) << 20,
        "locked_ms": record.locked_ms.get(),
        "fences_failed": record.fences_failed.get(),
        "proof_awaited": record.is_evicted().then_some(awaited),
        "host": show_id(record.host_id),
        "boot": show_id(record.boot_id),
        "host_name": info.map(|info| plain(info.host())),
        "mounted_at": info.map(|info| plain(info.at())),
        "clock_ms": info.map(|info| info.clock_ms.get()).filter(|clock| *clock > 0),
    "version": version.number(),
    "features": version.features(),
    })
}

/// A waiting lock request as JSON.
fn show_wait(record: &LockWaitRecord, names: &Names) -> Value {
    let mode = |mode| match mode {
        1 => "read",
        2 => "write",
        3 => "write-only",
        _ => "nothing",
    };
    let holder = Some(record.holder.get()).filter(|holder| *holder > 0);
    json!({
        "client": record.waiter.get(),
        "wants": mode(record.wanted),
        "lock": Key::from(record.name).to_string(),
        "path": names.wait_paths.path(record),
        "waits_ms": record.waits_ms.get(),
        "holder": holder,
        "holds": holder.map(|_| mode(record.held)),
        "holder_evicted": record.flags & LockWaitRecord::HOLDER_EVICTED != 0,
    })
}

/// The leader as JSON, with its status if it responded.
fn show_leader(leader: &Leader, answer: Option<&LeaderStatus>, names: &Names) -> Value {
    let mut value = json!({
        "term": leader.term.to_string(),
        "endpoint": leader.endpoint.to_string(),
        "answers": answer.is_some(),
    });
    if let Some(answer) = answer {
        let LeaderStatus { status, space, clients, waits, bad_blocks: list, health, .. } = answer;
        let mounts = clients.iter().map(|client| show_client(answer, client, names));
        let version = names.leader_version();
        let more = json!({
            "term": status.term.to_string(),
            "version": version.number(),
            "features": version.features(),
            "encrypted": answer.is_encrypted,
            "commit": status.commit.0,
            "leading_ms": status.leading_ms,
            "clients": status.clients,
            "clients_connected": status.clients_connected,
            "clients_recovering": status.clients_recovering,
            "clients_quarantined": status.clients_quarantined,
            "locks": status.locks,
            "lock_waiters": status.lock_waiters,
            "data_waiters": status.data_waiters,
            "data_wait_ms": status.data_wait_ms,
            "blocks_quarantined": status.blocks_quarantined,
            "blocks": space.blocks,
            "blocks_free": space.blocks_free,
            "mounts": mounts.collect::<Vec<_>>(),
            "waits": waits.iter().map(|wait| show_wait(wait, names)).collect::<Vec<_>>(),
            "health": silence::value(health),
            "bad_blocks": bad_blocks::value(list),
        });
        if let (Value::Object(value), Value::Object(more)) = (&mut value, more) {
            value.extend(more);
        }
    }
    value
}
