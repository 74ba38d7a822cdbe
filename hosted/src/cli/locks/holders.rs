//! `outrider locks --holders`: the processes on all hosts that hold or wait for locks on a file.

use crate::admin::connection::{self, Asking, Target};
use crate::admin::leader_status::cards;
use crate::cli::output;
use crate::cli::output::{heading, table};
use crate::cli::status::names::plain;
use crate::failure::Failure;
use crate::volume::device::{Image, system};
use outrider_core::file_locks::server::Limits;
use outrider_core::file_locks::{Ask, Family, Kind, Message};
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::ErrorCode;
use outrider_core::format::wire::greeting::FEATURE_HOLDERS;
use outrider_core::format::wire::message::{Card, ClientRequest, HoldersRecord, ServerAnswer};
use outrider_core::quorum::Leader;
use outrider_hosted::platform::memory::Passing;
use serde_json::{Value, json};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for the leader's reply, and for a client to report its locks to the leader.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Retry interval while a client has not reported its locks.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum records for one file: its locks, its waiters, and one client each for flock and fcntl.
const HOLDERS_MAX: usize = (Limits::LARGE.locks + Limits::LARGE.waits + 2) as usize;

/// A lock holder, a waiter, or a client that manages the file's locks alone.
type Holder = Message<Ask>;

/// Shows the lock holders of the file `path`, which is in the mount at `at`.
pub(super) fn run(at: &Path, path: &Path, json: bool) -> Result<(), Failure> {
    let name = path.display();
    let file = path.metadata().map_err(|error| system(path, "access", &error))?;
    if !file.is_file() {
        return Err(Failure::new(format!(
            "{name} is not a regular file; only regular files have cluster-wide locks"
        )));
    }
    let target = Target::find(at)?;
    target.check_served()?;
    let image = Image::open(&target.device)?;
    let volume = image.volume()?;
    let leader = connection::leader(&image, &volume)?
        .ok_or_else(|| "no server is running; start one with outrider server".to_owned());
    let (holders, cards) =
        leader.and_then(|leader| query(&image, &volume, &leader, file.ino())).map_err(|why| {
            Failure::new(format!("cannot query the leader for the lock holders of {name}: {why}"))
        })?;
    let shown: Vec<Value> = holders.iter().map(|holder| show(holder, &cards)).collect();
    match json {
        true => output::show(&json!({ "ino": file.ino(), "holders": shown }), true),
        false => output::put(page(&shown).as_bytes()),
    }
}

/// Lists the holders and the client information, retrying until every client has reported.
fn query(
    image: &Image,
    volume: &Super,
    leader: &Leader,
    ino: u64,
) -> Result<(Vec<Holder>, Vec<Card>), String> {
    let mut memory = Passing::default();
    let mut admin =
        Asking::connect(&mut memory, volume, &connection::prove(image, volume, leader)?)?;
    // The leader's protocol features are known after its first reply.
    admin.space()?;
    if !admin.has(FEATURE_HOLDERS) {
        return Err("its version is too old; run outrider locks --files on each host".to_owned());
    }
    let until = Instant::now() + TIMEOUT;
    loop {
        let holders = list(&mut admin, ino)?;
        if holders.iter().all(|holder| holder.what != Ask::Alone) || Instant::now() >= until {
            return Ok((holders, cards(&mut admin)?));
        }
        thread::sleep(RETRY_INTERVAL);
    }
}

/// The leader's current list: locks by file offset, then waiters in queue order.
fn list(admin: &mut Asking<'_>, ino: u64) -> Result<Vec<Holder>, String> {
    let mut holders: Vec<Holder> = Vec::new();
    while holders.len() <= HOLDERS_MAX {
        let asked = HoldersRecord { ino: ino.into(), skip: (holders.len() as u64).into() };
        let more = admin.ask(TIMEOUT, &ClientRequest::Holders(asked), |answer| {
            let ServerAnswer::Holders(list) = answer else { return None };
            list.records().iter().map(|it| Holder::parse(it).ok()).collect::<Option<Vec<_>>>()
        })?;
        holders.extend(more.map_err(|error| match error {
            ErrorCode::Busy => {
                "it is still recovering clients' locks; see outrider status".to_owned()
            }
            error => format!("request rejected ({error:?})"),
        })?);
        if holders.pop_if(|last| last.what == Ask::Reported).is_some() {
            let held = holders.partition_point(|holder| holder.what != Ask::Wait);
            holders[..held].sort_by_key(|it| (it.lock.file, it.lock.span.first, it.lock.owner));
            return Ok(holders);
        }
    }
    Err("its reply is too long".to_owned())
}

fn show(holder: &Holder, cards: &[Card]) -> Value {
    let client = holder.lock.owner.client.0;
    let card = cards.iter().find(|card| card.client.get() == client);
    let (state, lock) = match holder.what {
        Ask::Held => ("holds", Some(holder.lock)),
        Ask::Wait => ("waits", Some(holder.lock)),
        _ => ("unknown", None),
    };
    json!({
        "state": state,
        "host_name": card.map(|card| plain(card.host())),
        "pid": lock.map(|lock| lock.pid),
        "call": match holder.lock.file.family {
            Family::Whole => "flock",
            Family::Ranges => "fcntl",
        },
        "kind": lock.map(|lock| match lock.kind {
            Kind::Shared => "shared",
            Kind::Exclusive => "exclusive",
        }),
        "first": lock.map(|lock| lock.span.first),
        // An end beyond the range of fcntl(2) means "to EOF".
        "last": lock.map(|lock| lock.span.last).filter(|last| *last < i64::MAX as u64),
        "client": client,
        "mounted_at": card.map(|card| plain(card.at())),
    })
}

/// Formats the values from [`show`] as a table; empty if there are none.
fn page(holders: &[Value]) -> String {
    let cell = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    };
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
