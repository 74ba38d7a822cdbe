//! The text form of the status: the verdict, then tables of servers, clients and lock waits.

use crate::admin::age::Age;
use crate::admin::leader_status::LeaderStatus;
use crate::admin::local_mounts::{LocalMount, MountHealth};
use crate::health::names::{Names, duration, plain};
use crate::health::observations::Observations;
use crate::health::retained::Retained;
use crate::health::verdict::{State, Verdict};
use crate::health::{bad_blocks, replicas, silence, version};
use crate::output::{heading, table};
use crate::size;
use crate::volume::features;
use crate::volume::metadata::journals::Journal;
use crate::volume::servers::SlotState;
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::features::INCOMPAT_DEFAULT;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::message::{ClientLifecycle, LockWaitRecord};
use outrider_core::quorum::Leader;
use outrider_hosted::platform::pause;
use outrider_util::command;
use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

/// Maximum number of lock waits to show.
const WAITS_SHOWN: usize = 10;

/// The state and the first reason on one line, then one line per further reason or advice.
pub(super) fn headline(verdict: &Verdict) -> String {
    let mut text = String::new();
    for (at, reason) in verdict.reasons.iter().enumerate() {
        let reason = plain(reason.as_bytes());
        let _ = match at {
            0 => writeln!(text, "{}: {reason}", verdict.state.name()),
            _ => writeln!(text, "also: {reason}"),
        };
    }
    for advice in verdict.findings.iter().filter(|finding| finding.is_advice()) {
        let _ = writeln!(text, "advice: {}", plain(advice.text.as_bytes()));
    }
    text
}

/// The full report.
pub(super) fn page(
    volume: &Super,
    mounted: Option<&Path>,
    leader: Option<&Leader>,
    observations: &Observations<'_>,
    verdict: &Verdict,
    journals: &[Journal],
) -> String {
    let mut text = headline(verdict);
    let label = match volume.label() {
        "" => String::new(),
        label => format!(", LABEL={label}"),
    };
    let path = mounted.unwrap_or(Path::new(observations.device));
    let mounted = mounted.map_or(String::new(), |at| format!(", mounted here at {}", at.display()));
    let features = volume.settings().features;
    let title =
        format!("{}{label}{mounted}, {}", observations.device, features::describe(features));
    let _ = writeln!(text, "\n{}", plain(title.as_bytes()));
    let lacking = features::names(INCOMPAT_DEFAULT & !features);
    if !lacking.is_empty() {
        let _ = writeln!(text, "A new volume would also have: {}", lacking.join(", "));
    }
    if volume.has_checksums() && !volume.has_marks() {
        let enable = command!("outrider enable overwrite-checksums {}", path);
        let _ = writeln!(
            text,
            "Overwritten data has no checksums, and a failed host's late writes can do harm, until \
             you run {enable}"
        );
    }
    if volume.needs_conversion() {
        let advice = features::unconverted(Path::new(observations.device)).what;
        let _ = writeln!(text, "{}", plain(advice.as_bytes()));
    }
    text.push('\n');

    let answer = observations.leader.ok();
    let mut rows =
        vec![heading(["SERVER", "ADDRESS", "VERSION", "FEATURES", "ENCRYPTED", "STATE"])];
    for voter in observations.voters {
        let leads = leader.filter(|leader| leader.term.slot() == voter.slot.number());
        let state = match (answer, leads, voter.state) {
            (Some(answer), Some(_), _) => {
                let time = duration(Duration::from_millis(answer.status.leading_ms));
                format!("leader for {time}")
            }
            (None, Some(_), SlotState::Running) => "elected, but gave no status".to_owned(),
            (.., SlotState::New) => "never started".to_owned(),
            (.., SlotState::Stopped) => "shut down".to_owned(),
            (.., SlotState::Running) if observations.unreachable.contains(&voter.slot) => {
                "unreachable".to_owned()
            }
            (.., SlotState::Running) => "standby".to_owned(),
            (.., SlotState::Down) => "down".to_owned(),
            (.., SlotState::Corrupt) => "corrupt quorum block".to_owned(),
        };
        // Only the leader reports its version. A quorum block has a field only for the features.
        let [version, features] = match answer.and(leads) {
            Some(_) => observations.names.leader_version().cells(),
            None => {
                let known = voter.features_known.filter(|_| voter.state == SlotState::Running);
                ["-".to_owned(), known.map_or("-".to_owned(), version::supported)]
            }
        };
        let (slot, at) = (voter.slot.number().to_string(), voter.at.to_string());
        let encrypted = yes_or_no(leads.and(answer).map(|answer| answer.is_encrypted));
        rows.push(vec![slot, at, version, features, encrypted, state]);
    }
    table(&mut text, &rows);
    if let Some(answer) = answer {
        mounts(&mut text, answer, &observations.names);
        waits(&mut text, answer, &observations.names);
    }
    self::replicas(&mut text, observations);
    retained(&mut text, observations.retained);
    self::journals(&mut text, journals, observations);
    data_caches(&mut text, observations.mounts_here);
    file_locks(&mut text, observations.mounts_here);
    if !observations.bad_files.is_empty() {
        text.extend(["\n", &crate::cli::bad_data::text(&observations.bad_files)]);
    }
    incidents(&mut text, observations);
    checksum_errors(&mut text, observations.mounts_here);
    if let Some(answer) = answer {
        text += &bad_blocks::text(observations, answer);
    }
    if pause::is_undetectable() {
        let _ = writeln!(text, "\nNote: {}.", pause::UNDETECTABLE);
    }
    if verdict.state == State::Down && answer.is_none() {
        text.push_str("\nClients cannot be listed without a leader.\n");
    }
    text
}

fn yes_or_no(is_so: Option<bool>) -> String {
    is_so.map_or("-", |is_so| if is_so { "yes" } else { "no" }).to_owned()
}

fn mounts(text: &mut String, answer: &LeaderStatus, names: &Names) {
    if answer.clients.is_empty() {
        return;
    }
    let mut rows = vec![heading([
        "CLIENT",
        "HOST",
        "MOUNT POINT",
        "VERSION",
        "FEATURES",
        "ENCRYPTED",
        "STATE",
    ])];
    for client in &answer.clients {
        let left = duration(Duration::from_millis(client.awaited_ms.get().into()));
        let is_up = client.is_connected();
        let state = match ClientLifecycle::parse(client.standing) {
            Some(ClientLifecycle::Greeting) => "joining".to_owned(),
            Some(ClientLifecycle::Mounted) if is_up => "active".to_owned(),
            Some(ClientLifecycle::Mounted) if answer.is_courtesy(client) => {
                format!("courtesy, eviction on conflict or in {left}")
            }
            Some(ClientLifecycle::Mounted) => {
                format!("unresponsive, evictable in {}", silence::evictable_in(answer, client))
            }
            Some(ClientLifecycle::Leaving) => "leaving".to_owned(),
            Some(ClientLifecycle::Evicting | ClientLifecycle::Evicted) | None => {
                "evicted".to_owned()
            }
        };
        let at = names.client_info(client).map_or(String::new(), |info| plain(info.at()));
        let [version, features] = names.client_version(client).cells();
        let (id, host) = (client.client.to_string(), names.host(client));
        rows.push(vec![id, host, at, version, features, yes_or_no(client.is_encrypted()), state]);
    }
    text.push('\n');
    table(text, &rows);
}

fn replicas(text: &mut String, observations: &Observations<'_>) {
    let mut rows = vec![heading(["REPLICA", "BEHIND", "OLDEST SNAPSHOT"])];
    rows.extend(replicas::rows(observations));
    if rows.len() > 1 {
        text.push('\n');
        table(text, &rows);
    }
}

fn incidents(text: &mut String, observations: &Observations<'_>) {
    let list = &observations.health.incidents;
    if !list.is_empty() {
        text.extend(["\n", &crate::cli::incidents::text(list, &observations.names)]);
    }
}

fn retained(text: &mut String, all: &[Retained]) {
    if all.is_empty() {
        return;
    }
    let mut rows = vec![heading(["WRITES WAIT FOR", "AT MOST", "INODES"])];
    rows.extend(all.iter().map(Retained::cells));
    text.push('\n');
    table(text, &rows);
}

fn journals(text: &mut String, journals: &[Journal], observations: &Observations<'_>) {
    if journals.is_empty() {
        return;
    }
    let bytes = |blocks: u64| size::show(blocks * BLOCK_BYTES as u64);
    let mut rows = vec![heading(["JOURNAL OF", "SIZE", "FILLED", "OLDEST UNCOMMITTED"])];
    for journal in journals {
        let info = observations
            .names
            .client_infos
            .iter()
            .find(|info| info.client.get() == journal.client.0);
        let clock_ms = info.map_or(observations.clock_ms, |info| info.clock_ms.get());
        let age = journal.since_ms().map(|since_ms| Age::of_ms(since_ms, clock_ms).past());
        rows.push(vec![
            format!("client {}", journal.client),
            bytes(journal.blocks.len()),
            bytes(journal.blocks_filled()),
            age.map_or("-".to_owned(), |age| age.map_or("unknown".to_owned(), duration)),
        ]);
    }
    text.push('\n');
    table(text, &rows);
}

/// Appends a line for each local mount that has met corrupt data. That is no reason in the verdict,
/// because the count stays when the files are replaced.
fn checksum_errors(text: &mut String, mounts: &[LocalMount]) {
    for LocalMount { at, health } in mounts {
        if let MountHealth::Responsive { corrupt: count @ 1.., .. } = health {
            let name = plain(at.as_os_str().as_encoded_bytes());
            let _ = writeln!(
                text,
                "\nchecksum errors at {name}: {count}; `{scrub}` lists the files that are still \
                 corrupt",
                scrub = command!("outrider scrub --data {}", at)
            );
        }
    }
}

/// Appends the memory of each local mount that has cached file data.
fn data_caches(text: &mut String, mounts: &[LocalMount]) {
    let mut rows = vec![heading(["DATA CACHE AT", "LOCKED", "RECLAIMABLE"])];
    for LocalMount { at, health } in mounts {
        if let MountHealth::Responsive { cached: [locked @ (1..), reclaimable], .. } = *health {
            let at = plain(at.as_os_str().as_encoded_bytes());
            rows.push(vec![at, size::show(locked), size::show(reclaimable)]);
        }
    }
    if rows.len() > 1 {
        text.push('\n');
        table(text, &rows);
    }
}

/// Appends the counts of flock and fcntl locks for each local mount that has any.
fn file_locks(text: &mut String, mounts: &[LocalMount]) {
    let mut rows = vec![heading(["FILE LOCKS AT", "HELD", "AWAITED"])];
    for LocalMount { at, health } in mounts {
        if let MountHealth::Responsive { held, awaited, .. } = health
            && held + awaited > 0
        {
            let at = plain(at.as_os_str().as_encoded_bytes());
            rows.push(vec![at, held.to_string(), awaited.to_string()]);
        }
    }
    if rows.len() > 1 {
        text.push('\n');
        table(text, &rows);
    }
}

fn waits(text: &mut String, answer: &LeaderStatus, names: &Names) {
    let mut waits: Vec<&LockWaitRecord> = answer.waits.iter().collect();
    waits.sort_by_key(|wait| std::cmp::Reverse(wait.waits_ms.get()));
    if waits.is_empty() {
        return;
    }
    let mut rows = vec![heading(["WAITER", "HOLDER", "WAITING", "REQUEST"])];
    for wait in waits.iter().take(WAITS_SHOWN) {
        let holder = match wait.holder.get() {
            0 => "the leader".to_owned(),
            holder => format!("client {holder}"),
        };
        let since = duration(Duration::from_millis(wait.waits_ms.get().into()));
        let what = if wait.wanted == 1 { "read" } else { "write" };
        let lock = names.wait_paths.text(wait);
        rows.push(vec![format!("client {}", wait.waiter), holder, since, format!("{what} {lock}")]);
    }
    text.push('\n');
    table(text, &rows);
    if let Some(more) = waits.len().checked_sub(WAITS_SHOWN).filter(|more| *more > 0) {
        let _ = writeln!(text, "and {more} more");
    }
}
