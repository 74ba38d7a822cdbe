//! The text form of a report: tables of mounts, contended files, exports and mapped files.

use super::fit::{narrow_table, wrap};
use super::rates::{Contended, Export, Mount, Rates, Reread, Traffic, Unknown, percent};
use super::terminal::Size;
use crate::output::{heading, table};
use outrider_hosted::sys::escape::plain;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::IpAddr;

/// The most hosts or paths in one cell.
const LISTED_MAX: usize = 3;
const TRAFFIC: [&str; 4] = ["OPS/s", "READ MiB/s", "WRITE MiB/s", "LATENCY"];

/// The lines of the report, with as many rows as fit on the terminal.
pub(super) fn fitted(rates: &Rates, size: Size) -> Vec<String> {
    let lines = |rows_max| wrap(&page(rates, rows_max, Some(size.columns)), size.columns);
    let fitting = (2..size.lines).rev().map(lines).find(|lines| lines.len() <= size.lines);
    fitting.unwrap_or_else(|| lines(1))
}

/// Removes the domains from the hosts' names, unless that would give two hosts one name.
pub(super) fn drop_domains(rates: &mut Rates) {
    fn short(name: &str) -> &str {
        name.split_once('.').filter(|_| name.parse::<IpAddr>().is_err()).map_or(name, |it| it.0)
    }
    let names = || rates.mounts.iter().filter_map(|mount| mount.host_name.as_deref());
    if names().map(short).collect::<BTreeSet<_>>().len() == names().collect::<BTreeSet<_>>().len() {
        let names = rates.mounts.iter_mut().filter_map(|mount| mount.host_name.as_mut());
        names.for_each(|name| name.truncate(short(name).len()));
    }
}

/// The report, with at most `rows_max` rows and this many columns in each table.
pub(super) fn page(rates: &Rates, rows_max: usize, columns: Option<usize>) -> String {
    let (device, read) = (plain(&rates.device), time(rates.device_read_us));
    let mut text = format!("{device}: reading a block takes {read} from this host\n");
    let mut section = |heading: Vec<String>, mut rows: Vec<Vec<String>>| {
        let more = rows.len().saturating_sub(rows_max);
        if !rows.is_empty() {
            rows.truncate(rows_max);
            rows.insert(0, heading);
            text.push('\n');
            match columns {
                Some(columns) => narrow_table(&mut text, rows, columns),
                None => table(&mut text, &rows),
            }
        }
        if more > 0 {
            let _ = writeln!(text, "and {more} more");
        }
    };
    let mut mounts: Vec<&Mount> = rates.mounts.iter().collect();
    if mounts.len() > rows_max {
        mounts.sort_by_key(|mount| Reverse(busy_us(mount)));
    }
    section(
        [heading(["HOST"]), heading(TRAFFIC), heading(["DEVICE", "LOCKS", "LEADER"])].concat(),
        mounts.iter().map(|mount| mount_row(rates, mount)).collect(),
    );
    section(
        heading(["WAITED", "WAITS", "HOSTS", "CONTENDED PATH"]),
        rates.contended.iter().map(|lock| lock_row(rates, lock)).collect(),
    );
    section(
        [heading(["HOST"]), heading(TRAFFIC), heading(["EXPORT"])].concat(),
        rates.exports.iter().map(|export| export_row(rates, export)).collect(),
    );
    section(
        heading(["HOST", "REREAD MiB", "MAPPED FILE"]),
        rates.reread.iter().map(|file| reread_row(rates, file)).collect(),
    );
    if !rates.reread.is_empty() {
        text.push_str(
            "To keep a mapped file's pages, mount without nopagecache, and open the file over \
             3 s after its last change.\n",
        );
    }
    if rates.mounts.is_empty() {
        text.push_str("\nThe volume has no mounts.\n");
    }
    for unknown in rates.mounts.iter().filter_map(|it| it.unknown).collect::<BTreeSet<_>>() {
        let mounts = rates.mounts.iter().filter(|mount| mount.unknown == Some(unknown));
        let hosts = list(mounts.map(|mount| host(rates, mount.client)).collect());
        let why = match unknown {
            Unknown::Unresponsive => "the mount does not respond; see outrider status",
            Unknown::New => "the mount has only begun to measure",
        };
        let _ = writeln!(text, "\nNo figures for {hosts}: {why}.");
    }
    text
}

/// The time of a mount's completed requests, and of its waits, which may not have ended.
fn busy_us(mount: &Mount) -> Option<u64> {
    let waited = mount.waited?;
    Some(mount.traffic?.latency_sum_us + waited.device_us + waited.locks_us + waited.leader_us)
}

fn mount_row(rates: &Rates, mount: &Mount) -> Vec<String> {
    let mut row = vec![host(rates, mount.client)];
    if let Some((traffic, waited)) = mount.traffic.zip(mount.waited) {
        let share = |time_us| format!("{}%", percent(time_us, traffic.interval_us));
        row.extend(traffic_cells(&traffic));
        row.extend([waited.device_us, waited.locks_us, waited.leader_us].map(share));
    } else {
        row.extend(heading(["?"; TRAFFIC.len() + 3]));
    }
    row
}

fn lock_row(rates: &Rates, lock: &Contended) -> Vec<String> {
    vec![
        lock.waited_percent.map_or("?".to_owned(), |share| format!("{share}%")),
        lock.waits.map_or("?".to_owned(), |waits| waits.to_string()),
        list(lock.clients.iter().map(|client| host(rates, *client)).collect()),
        if lock.paths.is_empty() { lock.covers.clone() } else { plain(list(lock.paths.clone())) },
    ]
}

fn export_row(rates: &Rates, export: &Export) -> Vec<String> {
    let mut row = vec![host(rates, export.client)];
    row.extend(traffic_cells(&export.traffic));
    row.push(export.path.as_ref().map_or_else(|| format!("inode {}", export.ino), plain));
    row
}

fn reread_row(rates: &Rates, file: &Reread) -> Vec<String> {
    let name = file.path.as_ref().map_or_else(|| format!("inode {}", file.ino), plain);
    vec![host(rates, file.client), (file.bytes_reread >> 20).to_string(), name]
}

fn traffic_cells(traffic: &Traffic) -> [String; TRAFFIC.len()] {
    let rate = |count: u64| count as f64 * 1e6 / traffic.interval_us as f64;
    let mib = |bytes| format!("{:.1}", rate(bytes) / f64::from(1 << 20));
    [
        format!("{:.0}", rate(traffic.operations)),
        mib(traffic.bytes_read),
        mib(traffic.bytes_written),
        traffic.latency_sum_us.checked_div(traffic.operations).map_or("-".to_owned(), time),
    ]
}

/// A client's host, with the client's ID if that host has several mounts.
fn host(rates: &Rates, client: u64) -> String {
    let mount = rates.mounts.iter().find(|mount| mount.client == client);
    let name = mount.and_then(|mount| mount.host_name.as_ref()).filter(|name| !name.is_empty());
    let is_twin = |other: &Mount| other.client != client && other.host_name.as_ref() == name;
    match name {
        Some(name) if rates.mounts.iter().any(is_twin) => format!("{name}#{client}"),
        Some(name) => name.clone(),
        None => format!("client {client}"),
    }
}

fn list(mut names: Vec<String>) -> String {
    match names.split_off(LISTED_MAX.min(names.len())).len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

fn time(us: u64) -> String {
    match us {
        0..1000 => format!("{us} us"),
        1000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}
