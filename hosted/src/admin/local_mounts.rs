//! The volume's mounts on this host, asked themselves: of one that has died the leader knows
//! nothing any more, and of one that hangs no more than that it is silent.
//!
//! # Invariants
//!
//! * They are waited for no longer than [`ANSWER`], however many hang; and whoever looks again and
//!   again leaves no more than one thread behind for each.
//!
//! What this module deliberately doesn't know: what to do about it.

use crate::admin::virtual_xattr::asked;
use crate::volume::exclusive::holders::stopped_mounts;
use outrider_hosted::mount::COUNTERS_XATTR;
use outrider_hosted::sys::mountinfo::{mounts, telling_xattr};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

/// How long they may take to answer.
const ANSWER: Duration = Duration::from_secs(2);

/// How a mount answers on its own host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answers {
    /// It does, or this user may not ask. Its programs hold so many file locks, and wait for so
    /// many.
    Well { held: u64, awaited: u64 },
    /// The servers have given it up, or it has given up itself: it has nothing but errors.
    Errors,
    /// Its process is gone.
    Dead,
    /// It doesn't. These are processes of mounts that are stopped, here.
    Late(Vec<u32>),
}

/// A mount of this host.
#[derive(Debug, Clone)]
pub(crate) struct Here {
    pub(crate) at: PathBuf,
    pub(crate) answers: Answers,
}

/// Asks all mounts of this device.
pub(crate) fn ask(device: &Path) -> Vec<Here> {
    static AWAITED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let awaited = || AWAITED.lock().unwrap_or_else(PoisonError::into_inner);
    let device = device.canonicalize().unwrap_or_else(|_| device.to_owned());
    let table = mounts().unwrap_or_default().into_iter();
    let ours = table.filter(|mount| mount.is_outrider() && Path::new(&mount.source) == device);
    let places: BTreeSet<PathBuf> = ours.map(|mount| mount.path).collect();
    let (told, answers) = channel();
    for at in places.iter().filter(|at| awaited().insert((*at).clone())) {
        let (at, told) = (at.clone(), told.clone());
        thread::spawn(move || {
            let answer = look(&at);
            awaited().remove(&at);
            // Nobody may wait any more.
            let _ = told.send((at, answer));
        });
    }
    drop(told);
    let until = Instant::now() + ANSWER;
    let mut here = Vec::new();
    while let Ok((at, answers)) =
        answers.recv_timeout(until.saturating_duration_since(Instant::now()))
    {
        here.push(Here { at, answers });
    }
    let is_late = |at: &PathBuf| here.iter().all(|mount| mount.at != *at);
    let late: Vec<PathBuf> = places.into_iter().filter(is_late).collect();
    let stopped = if late.is_empty() { Vec::new() } else { stopped_mounts(&device) };
    here.extend(late.into_iter().map(|at| Here { at, answers: Answers::Late(stopped.clone()) }));
    here
}

fn look(at: &Path) -> Answers {
    match asked(at, &telling_xattr(at, COUNTERS_XATTR)) {
        Err(Errno::NOTCONN) => Answers::Dead,
        Ok(told)
            if [&b"state.evicted "[..], b"state.refused "].iter().any(|s| told.starts_with(s)) =>
        {
            Answers::Errors
        }
        told => {
            let told = String::from_utf8(told.unwrap_or_default()).unwrap_or_default();
            let count = |name| told.lines().find_map(|line| line.strip_prefix(name)?.parse().ok());
            let [held, awaited] =
                ["file_locks.held ", "file_locks.awaited "].map(|name| count(name).unwrap_or(0));
            Answers::Well { held, awaited }
        }
    }
}
