//! `outrider locks --holders`: which processes of which hosts have locked a file, as the leader
//! knows it.
//!
//! # Invariants
//!
//! * The file isn't opened, and nobody gets or loses a lock.
//! * A mount that decides about the file alone is waited for no longer than [`PATIENCE`]. Then it
//!   is named without its processes.
//!
//! What this module deliberately doesn't know: how the leader has a mount tell.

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

/// How long the leader may take to answer, and a mount to tell it.
const PATIENCE: Duration = Duration::from_secs(3);
/// How soon the leader is asked again.
const AGAIN: Duration = Duration::from_millis(2);
/// The most that a leader knows of a file: locks, waits, and a mount for each of the two calls.
const HOLDERS_MAX: usize = (Limits::LARGE.locks + Limits::LARGE.waits + 2) as usize;

/// Who holds a lock, waits for one, or decides alone.
type Holder = Message<Ask>;

/// Shows who has locked the file at this path, which is in the mount at `at`.
pub(super) fn run(at: &Path, path: &Path, json: bool) -> Result<(), Failure> {
    let name = path.display();
    let file = path.metadata().map_err(|error| system(path, "look at", &error))?;
    if !file.is_file() {
        return Err(Failure::new(format!(
            "{name} is no regular file, and only those are locked on all hosts; name one"
        )));
    }
    let target = Target::find(at)?;
    target.check_served()?;
    let image = Image::open(&target.device)?;
    let volume = image.volume()?;
    let leader = connection::leader(&image, &volume)?
        .ok_or_else(|| "there is none; start one with outrider server".to_owned());
    let (holders, cards) =
        leader.and_then(|leader| inquire(&image, &volume, &leader, file.ino())).map_err(|why| {
            Failure::new(format!("cannot ask the leader who has locked {name}: {why}"))
        })?;
    let shown: Vec<Value> = holders.iter().map(|holder| show(holder, &cards)).collect();
    match json {
        true => output::show(&json!({ "ino": file.ino(), "holders": shown }), true),
        false => output::put(page(&shown).as_bytes()),
    }
}

/// Asks until no mount has anything more to tell.
fn inquire(
    image: &Image,
    volume: &Super,
    leader: &Leader,
    ino: u64,
) -> Result<(Vec<Holder>, Vec<Card>), String> {
    let mut memory = Passing::default();
    let mut asking =
        Asking::connect(&mut memory, volume, &connection::prove(image, volume, leader)?)?;
    // Its features are known when it has answered something.
    asking.space()?;
    if !asking.has(FEATURE_HOLDERS) {
        return Err("its program is too old; run outrider locks --files on each host".to_owned());
    }
    let until = Instant::now() + PATIENCE;
    loop {
        let holders = list(&mut asking, ino)?;
        if holders.iter().all(|holder| holder.what != Ask::Alone) || Instant::now() >= until {
            return Ok((holders, cards(&mut asking)?));
        }
        thread::sleep(AGAIN);
    }
}

/// What the leader knows now: locks by their place in the file, then waits in their order.
fn list(asking: &mut Asking<'_>, ino: u64) -> Result<Vec<Holder>, String> {
    let mut holders: Vec<Holder> = Vec::new();
    while holders.len() <= HOLDERS_MAX {
        let asked = HoldersRecord { ino: ino.into(), skip: (holders.len() as u64).into() };
        let more = asking.ask(PATIENCE, &ClientRequest::Holders(asked), |answer| {
            let ServerAnswer::Holders(list) = answer else { return None };
            list.records().iter().map(|it| Holder::parse(it).ok()).collect::<Option<Vec<_>>>()
        })?;
        holders.extend(more.map_err(|error| match error {
            ErrorCode::Busy => "it still waits for mounts, which outrider status names".to_owned(),
            error => format!("it refuses ({error:?})"),
        })?);
        if holders.pop_if(|last| last.what == Ask::Reported).is_some() {
            let held = holders.partition_point(|holder| holder.what != Ask::Wait);
            holders[..held].sort_by_key(|it| (it.lock.file, it.lock.span.first, it.lock.owner));
            return Ok(holders);
        }
    }
    Err("its answer has no end".to_owned())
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
        // What fcntl(2) can't count beyond is the end, wherever that is.
        "last": lock.map(|lock| lock.span.last).filter(|last| *last < i64::MAX as u64),
        "client": client,
        "mounted_at": card.map(|card| plain(card.at())),
    })
}

/// A table of what [`show`] has made; nothing if there is nobody.
fn page(holders: &[Value]) -> String {
    let cell = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    };
    let mut rows =
        vec![heading(["STATE", "HOST", "PID", "CALL", "KIND", "FIRST", "LAST", "MOUNT", "AT"])];
    let holders = holders.iter().filter_map(Value::as_object);
    rows.extend(holders.map(|holder| holder.values().map(cell).collect()));
    let mut text = String::new();
    if rows.len() > 1 {
        table(&mut text, &rows);
    }
    text
}
