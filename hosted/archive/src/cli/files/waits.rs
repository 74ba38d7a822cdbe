//! Recalling and releasing files, for which a command waits for the agent.

use super::tree::Node;
use super::{Failure, Outcome};
use crate::mounted::Mounted;
use crate::record::WINDOW_BYTES_MAX;
use crate::report::log;
use crate::stage::SMALL_BYTES_MAX;
use crate::volume::BLOCK;
use indicatif::ProgressBar;
use outrider_api::owner::{self, RELEASE_ANSWER, RELEASE_REQUEST};
use outrider_api::{self as api, OFlags};
use rustix::fs::{Mode, SeekFrom};
use rustix::io::Errno;
use std::cell::Cell;
use std::collections::VecDeque;
use std::mem::replace;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// The most files that are recalled at a time, and the requests that one round looks at in vain.
const FILES_AT_A_TIME: usize = 64;
const MISSES_MAX: usize = 32;
const READER_PAUSE: Duration = Duration::from_millis(5);
/// Each round takes the files' cluster locks from the agent.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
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
        if idle >= EXPLAIN_AFTER.min(self.timeout) && !replace(&mut self.has_explained, true) {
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

/// Reads a block of each window, so that the agent stages it. Returns whether any was offline.
fn recall_file(node: &Node, advance: &dyn Fn(u64)) -> api::Result<bool> {
    let path = node.open()?;
    let before = owner::versions(&path)?;
    if before.offline_blocks == 0 {
        return Ok(false);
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
    Ok(true)
}

/// The files of a recall, which threads take in order.
///
/// One reader of small files is the fastest, since the agent stages ahead of it. More are added for
/// large files, and if the agent does not do that.
#[derive(Default)]
struct Readers {
    /// Each with its offline bytes, and then its result.
    files: Vec<(Node, u64, OnceLock<api::Result<()>>)>,
    next: AtomicUsize,
    threads: AtomicUsize,
    /// The large files in progress.
    large: AtomicUsize,
    /// The small files in a row that were not staged ahead.
    misses: AtomicUsize,
    /// The reads that have returned.
    steps: AtomicU64,
}

impl Readers {
    fn threads_wanted(&self) -> usize {
        match self.misses.load(SeqCst) {
            ..MISSES_MAX => FILES_AT_A_TIME.min(1 + self.large.load(SeqCst)),
            MISSES_MAX.. => FILES_AT_A_TIME,
        }
    }

    fn read(&self, bar: &ProgressBar) {
        while let Some((node, _, result)) = self.files.get(self.next.fetch_add(1, SeqCst)) {
            let (shown, is_large) = (Cell::new(0), node.size > SMALL_BYTES_MAX);
            let advance = |bytes| {
                shown.set(shown.get() + bytes);
                bar.inc(bytes);
                self.steps.fetch_add(1, SeqCst);
            };
            self.large.fetch_add(is_large.into(), SeqCst);
            let was_offline = recall_file(node, &advance);
            match was_offline {
                _ if is_large => self.large.fetch_sub(1, SeqCst),
                Ok(false) => self.misses.swap(0, SeqCst),
                Ok(true) | Err(_) => self.misses.fetch_add(1, SeqCst),
            };
            advance(node.size.saturating_sub(shown.get()));
            result.get_or_init(|| was_offline.map(drop));
            let leave = |threads: usize| (threads > self.threads_wanted()).then(|| threads - 1);
            if self.threads.try_update(SeqCst, SeqCst, leave).is_ok() {
                return;
            }
        }
    }

    /// Returns when all files are read, or with the reason for giving up.
    fn run(self: &Arc<Self>, mut watch: Watch<'_>) -> Option<&'static str> {
        let (mut steps, mut done) = (0, 0);
        loop {
            done += self.files[done..].iter().take_while(|file| file.2.get().is_some()).count();
            let (waiting, ..) = self.files.get(done)?;
            let is_left = self.next.load(SeqCst) < self.files.len();
            if is_left && self.threads.load(SeqCst) < self.threads_wanted() {
                let (this, bar) = (self.clone(), watch.bar.clone());
                self.threads.fetch_add(1, SeqCst);
                // Not scoped: a read that waits ends only with the process.
                std::thread::spawn(move || this.read(&bar));
            }
            if replace(&mut steps, self.steps.load(SeqCst)) != steps {
                watch.advance(0);
            } else if let Some(reason) = watch.check(&waiting.path) {
                return Some(reason);
            }
            std::thread::sleep(READER_PAUSE);
        }
    }
}

/// Brings the files online by reading them, which every user with read access may do.
pub(super) fn recall(
    nodes: Vec<Node>,
    timeout: Duration,
    bar: &ProgressBar,
    outcome: &mut Outcome,
) {
    let mut files = Vec::new();
    bar.set_length(0);
    for node in nodes {
        match node.open().and_then(|file| offline_bytes(&file)) {
            Ok(0) => {}
            Ok(bytes) => {
                bar.inc_length(node.size);
                files.push((node, bytes, OnceLock::new()));
            }
            Err(error) => outcome.failed.push(Failure::of(&node.shown, error)),
        }
    }
    let readers = Arc::new(Readers { files, ..Readers::default() });
    outcome.stopped = readers.run(Watch::new(bar, timeout));
    for (node, bytes, result) in &readers.files {
        // The later files may have taken the space of the earlier ones.
        match result.get().map(|result| result.and_then(|()| offline_bytes(&node.open()?))) {
            Some(Ok(0)) => outcome.add_moved(*bytes),
            Some(Ok(_)) => outcome.failed.push(Failure::new(&node.shown, RELEASED_AGAIN)),
            Some(Err(error)) => outcome.failed.push(Failure::of(&node.shown, error)),
            None => {}
        }
    }
    bar.finish_and_clear();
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
            Err(String::from_utf8_lossy_owned(reason))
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
        std::thread::sleep(ROUND_PAUSE);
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
    }
    // Lest a later agent release what the user was told is not released.
    for (node, _) in asked {
        if let Err(error) = node.open().and_then(|file| owner::remove(file, RELEASE_REQUEST)) {
            outcome.failed.push(Failure::of(&node.shown, error));
        }
    }
}
