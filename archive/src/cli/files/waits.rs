//! Recalling and releasing files, for which a command waits for the agent.

use super::tree::Node;
use super::{Failure, Outcome};
use crate::mounted::Mounted;
use crate::parallel;
use crate::record::WINDOW_BYTES_MAX;
use crate::report::log;
use crate::volume::BLOCK;
use indicatif::ProgressBar;
use outrider_api::owner::{self, RELEASE_ANSWER, RELEASE_REQUEST};
use outrider_api::{self as api, OFlags};
use rustix::fs::{Mode, SeekFrom};
use rustix::io::Errno;
use std::collections::VecDeque;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// The files that are recalled at a time, and the requests that one round looks at in vain.
const FILES_AT_A_TIME: usize = 64;
const PAUSE: Duration = Duration::from_millis(50);
/// The time without progress after which a command asks for the reason, or says that it waits.
const EXPLAIN_AFTER: Duration = Duration::from_secs(3);
const RELEASED_AGAIN: &str = "it was released again; recall less at a time, or pin it";

/// Tells a slow agent from a missing one.
struct Watch<'a> {
    bar: &'a ProgressBar,
    timeout: Duration,
    progress_at: Instant,
    has_explained: bool,
}

impl<'a> Watch<'a> {
    fn new(bar: &'a ProgressBar, timeout: Duration) -> Watch<'a> {
        Watch { bar, timeout, progress_at: Instant::now(), has_explained: false }
    }

    fn advance(&mut self, amount: u64) {
        self.bar.inc(amount);
        (self.progress_at, self.has_explained) = (Instant::now(), false);
    }

    /// The reason to stop waiting for this file, if there is one.
    fn check(&mut self, path: &Path) -> Option<&'static str> {
        let idle = self.progress_at.elapsed();
        if idle >= EXPLAIN_AFTER.min(self.timeout)
            && !std::mem::replace(&mut self.has_explained, true)
        {
            // Only root can look at the agents' lock.
            if Mounted::open(path, false).and_then(|volume| volume.is_locked()) == Ok(false) {
                return Some("no agent is running; start outrider archive run");
            }
            let text = "waiting: no agent is running, or it is busy or cannot reach its target";
            self.bar.suspend(|| log(text));
        }
        (idle >= self.timeout)
            .then_some("no agent has answered in time; ask root to run outrider archive status")
    }
}

fn offline_bytes(file: &OwnedFd) -> api::Result<u64> {
    Ok(owner::versions(file)?.offline_blocks * BLOCK)
}

/// Reads a block of data after every `step` bytes. Returns the offset of the last.
fn touch(file: &OwnedFd, range: Range<u64>, step: u64, advance: &dyn Fn(u64)) -> api::Result<u64> {
    let (mut from, mut last) = (range.start, range.start);
    while from < range.end {
        last = match rustix::fs::seek(file, SeekFrom::Data(from)) {
            Err(Errno::NXIO) => break,
            at => at? / BLOCK * BLOCK,
        };
        rustix::io::pread(file, &mut [0; BLOCK as usize], last)?;
        let next = range.end.min(last.saturating_add(step)).max(from + 1);
        advance(next - from);
        from = next;
    }
    Ok(last)
}

/// Reads a block of each window, so that the agent stages it. Returns the bytes that were offline.
fn recall_file(node: &Node, advance: &dyn Fn(u64)) -> api::Result<u64> {
    let path = node.open()?;
    let before = owner::versions(&path)?;
    if before.offline_blocks == 0 {
        return Ok(0);
    }
    // The page cache can outlast a release.
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::CLOEXEC;
    let file = rustix::fs::open(owner::path_of(&path), flags, Mode::empty())?;
    let last = touch(&file, 0..node.size, WINDOW_BYTES_MAX, advance)?;
    // The last window can be shorter than a step.
    if node.size > WINDOW_BYTES_MAX && offline_bytes(&path)? > 0 {
        touch(&file, last..node.size, BLOCK, &|_| advance(0))?;
    }
    // A part of a window was online.
    if before.online_blocks > 0 && offline_bytes(&path)? > 0 {
        touch(&file, 0..node.size, BLOCK, &|_| advance(0))?;
    }
    Ok(before.offline_blocks * BLOCK)
}

enum Event {
    Advanced(u64),
    Ended(usize, api::Result<u64>),
}

/// Brings the files online by reading them, which every user with read access may do.
pub(super) fn recall(
    files: Vec<Node>,
    timeout: Duration,
    bar: &ProgressBar,
    outcome: &mut Outcome,
) {
    bar.set_length(files.iter().fold(0, |sum, node| node.size.saturating_add(sum)));
    let (files, (send, events)) = (Arc::new(files), mpsc::channel());
    let (shared, indices) = (files.clone(), (0..files.len()).collect::<Vec<_>>());
    // Not scoped: a read that waits ends only with the process.
    std::thread::spawn(move || {
        parallel::map(FILES_AT_A_TIME, &indices, |index| {
            let (node, shown) = (&shared[*index], std::cell::Cell::new(0));
            // Sending fails only after the command has given up.
            let advance = |bytes| {
                shown.set(shown.get() + bytes);
                drop(send.send(Event::Advanced(bytes)));
            };
            let result = recall_file(node, &advance);
            advance(node.size.saturating_sub(shown.get()));
            drop(send.send(Event::Ended(*index, result)));
            Ok(())
        })
    });
    let (mut watch, mut results) = (Watch::new(bar, timeout), vec![None; files.len()]);
    while outcome.stopped.is_none() {
        match events.recv_timeout(PAUSE) {
            Ok(Event::Advanced(bytes)) => watch.advance(bytes),
            Ok(Event::Ended(index, result)) => results[index] = Some(result),
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                let waiting = results.iter().position(Option::is_none);
                outcome.stopped = waiting.and_then(|at| watch.check(&files[at].path));
            }
        }
    }
    for (node, result) in files.iter().zip(results) {
        // The later files may have taken the space of the earlier ones.
        match result.map(|result| Ok((result?, offline_bytes(&node.open()?)?))) {
            Some(Ok((bytes, 0))) => outcome.add_moved(bytes),
            Some(Ok(_)) => outcome.failed.push(Failure::new(&node.shown, RELEASED_AGAIN)),
            Some(Err(error)) => outcome.failed.push(Failure::of(&node.shown, error)),
            None => {}
        }
    }
}

/// Asks for a release. Returns the bytes that are online.
fn request(node: &Node) -> api::Result<u64> {
    let file = node.open()?;
    let bytes = owner::versions(&file)?.online_blocks * BLOCK;
    if bytes > 0 {
        owner::remove(&file, RELEASE_ANSWER)?;
        owner::set(&file, RELEASE_REQUEST)?;
    }
    Ok(bytes)
}

/// `None` until the agent has answered. Then its reason, if the file is not offline.
fn answer(node: &Node) -> api::Result<Option<Result<(), String>>> {
    let file = node.open()?;
    if owner::get(&file, RELEASE_REQUEST)?.is_some() {
        return Ok(None);
    }
    Ok(Some(match owner::get(&file, RELEASE_ANSWER)? {
        Some(reason) => {
            owner::remove(&file, RELEASE_ANSWER)?;
            Err(String::from_utf8_lossy(&reason).into_owned())
        }
        None if owner::versions(&file)?.online_blocks == 0 => Ok(()),
        None => Err("it is online again; try again when it is not in use".into()),
    }))
}

/// Asks the agent to release the files, and collects its answers.
pub(super) fn release(
    mut files: Vec<Node>,
    timeout: Duration,
    bar: &ProgressBar,
    outcome: &mut Outcome,
) {
    bar.set_length(files.len() as u64);
    // The agent's order.
    files.sort_by_key(|node| node.id);
    let mut asked = VecDeque::new();
    for node in &files {
        match request(node) {
            Ok(0) => {}
            Ok(bytes) => asked.push_back((node, bytes)),
            Err(error) => outcome.failed.push(Failure::of(&node.shown, error)),
        }
    }
    let mut watch = Watch::new(bar, timeout);
    watch.advance((files.len() - asked.len()) as u64);
    while outcome.stopped.is_none() && !asked.is_empty() {
        let mut at = 0;
        while let Some((node, bytes)) = asked.get(at).filter(|_| at < FILES_AT_A_TIME) {
            match answer(node) {
                Ok(None) => {
                    at += 1;
                    continue;
                }
                Ok(Some(Ok(()))) => outcome.add_moved(*bytes),
                Ok(Some(Err(reason))) => outcome.failed.push(Failure::new(&node.shown, &reason)),
                Err(error) => outcome.failed.push(Failure::of(&node.shown, error)),
            }
            asked.remove(at);
            watch.advance(1);
        }
        outcome.stopped = asked.front().and_then(|(node, _)| watch.check(&node.path));
        std::thread::sleep(PAUSE);
    }
    // Lest a later agent release what the user was told is not released.
    for (node, _) in asked {
        if let Err(error) = node.open().and_then(|file| owner::remove(file, RELEASE_REQUEST)) {
            outcome.failed.push(Failure::of(&node.shown, error));
        }
    }
}
