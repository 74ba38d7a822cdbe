//! `outrider locks --holders`: the processes on all hosts that hold or wait for locks on a file.

use super::cell;
use crate::admin::connection::{self, Target};
use crate::admin::lock_holders::{Holder, query};
use crate::admin::virtual_xattr::is_one_snapshot;
use crate::failure::Failure;
use crate::health::names::plain;
use crate::output;
use crate::output::{heading, table};
use crate::volume::device::{DeviceReader, system_error};
use outrider_core::file_locks::{ClientOp, Family, Kind};
use outrider_core::format::wire::message::ClientInfo;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Shows the lock holders of the file `path`, which is in the mount at `at`.
pub(super) fn run(at: &Path, path: &Path, json: bool) -> Result<(), Failure> {
    let name = path.display();
    let file = path.metadata().map_err(|error| system_error(path, "access", &error))?;
    if !file.is_file() {
        return Err(Failure::new(format!(
            "{name} is not a regular file; only regular files have cluster-wide locks"
        )));
    }
    if is_one_snapshot(at)? {
        let what = format!("{name} is in a mounted snapshot, whose locks are local; see lslocks");
        return Err(Failure::new(what));
    }
    let target = Target::find(at)?;
    target.check_served()?;
    let reader = DeviceReader::open(&target.device)?;
    let volume = reader.volume()?;
    let leader = connection::leader(&reader, &volume)?
        .ok_or_else(|| "no server is running; start one with outrider server".to_owned());
    let (holders, client_infos) =
        leader.and_then(|leader| query(&reader, &volume, &leader, file.ino())).map_err(|why| {
            Failure::new(format!("cannot query the leader for the lock holders of {name}: {why}"))
        })?;
    let shown: Vec<Value> = holders.iter().map(|holder| show(holder, &client_infos)).collect();
    match json {
        true => output::show(&json!({ "ino": file.ino(), "holders": shown }), true),
        false => output::put(page(&shown).as_bytes()),
    }
}

fn show(holder: &Holder, client_infos: &[ClientInfo]) -> Value {
    let client = holder.lock.owner.client.0;
    let info = client_infos.iter().find(|info| info.client.get() == client);
    let (state, lock) = match holder.what {
        ClientOp::Held => ("holds", Some(holder.lock)),
        ClientOp::Wait => ("waits", Some(holder.lock)),
        _ => ("unknown", None),
    };
    json!({
        "state": state,
        "host_name": info.map(|info| plain(info.host())),
        "pid": lock.map(|lock| lock.pid),
        "call": match holder.lock.file.family {
            Family::Flock => "flock",
            Family::Fcntl => "fcntl",
        },
        "kind": lock.map(|lock| match lock.kind {
            Kind::Shared => "shared",
            Kind::Exclusive => "exclusive",
        }),
        "first": lock.map(|lock| lock.span.first),
        // An end beyond the range of fcntl(2) means "to EOF".
        "last": lock.map(|lock| lock.span.last).filter(|last| *last < i64::MAX as u64),
        "client": client,
        "mounted_at": info.map(|info| plain(info.at())),
    })
}

/// Formats the values from [`show`] as a table; empty if there are none.
fn page(holders: &[Value]) -> String {
    let mut rows = vec![heading([
        "STATE",
        "HOST",
        "PID",
        "CALL",
        "KIND",
        "FIRST",
        "LAST",
        "CLIENT",
        "MOUNT POINT",
    ])];
    let holders = holders.iter().filter_map(Value::as_object);
    rows.extend(holders.map(|holder| holder.values().map(cell).collect()));
    let mut text = String::new();
    if rows.len() > 1 {
        table(&mut text, &rows);
    }
    text
}
