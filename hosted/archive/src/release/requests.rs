//! Users' requests to release their files, or to count their pins.
//!
//! The mount lets only a file's owner set [`RELEASE_REQUEST`]. The agent removes it when it has
//! released the file, or has put its reason into [`RELEASE_ANSWER`].
//!
//! Users cannot search for their pins. So a request on a pinned file whose answer is present but
//! empty asks for their size.
//!
//! # Invariants
//!
//! * A request lifts no rule of a release but the watermarks and the time since the last stage.
//! * An answer is a fixed text or that size, so it reveals nothing of the target or other users.
//! * A pass counts each user's pins at most once.
//! * Requests are served a page at a time, on threads that stage nothing.
//! * A pass takes one page beyond `highest`, so no stream of new files keeps it from ending.

use super::{blame, may_release, pins, releasable, release_unless_pinned};
use crate::context::Context;
use crate::error::{Error, Result, unless_stale};
use crate::parallel::{self, lock};
use crate::record::Attributes;
use crate::volume::Ino;
use outrider_api::owner::{RELEASE_ANSWER, RELEASE_REQUEST};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::Ordering;

/// How long requests wait for a catalog that has their files.
const CATALOG_TIMEOUT_MS: u64 = 60_000;

/// The answer with the size of a user's pins, before the number.
pub(crate) const PINNED_BYTES: &str = "it is pinned; bytes that its owner has pinned: ";
const UNCOPIED: &str = "it is not copied yet; try again later, or after outrider archive sync";
const UNCATALOGUED: &str = "no catalog has its copy yet; try again later";
const OPEN: &str =
    "it is in use on the agent's host, or locked or exported; try again when it is closed";
const HELD_UP: &str =
    "the agent cannot release it now; root can see why in outrider archive status";

enum Outcome {
    Released,
    Kept(&'static str),
    AwaitsCatalog,
    Counted(u64),
    AwaitsNextPass,
}

/// An endless pass over the requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    after: Ino,
    highest: Ino,
    /// The first request that waits for a catalog, and since when.
    waiting: Option<(Ino, u64)>,
    /// The same for this pass.
    first_waiting: Option<Ino>,
    /// The users whose pins this pass has counted, with the size if that was for the current page.
    /// An earlier size may lack the pin of a later request.
    counted: Mutex<BTreeMap<u32, Option<u64>>>,
}

impl Requests {
    /// Serves one page. Returns false if there was none.
    pub(crate) fn step(&mut self, cx: &Context<'_>, now_ms: u64) -> Result<bool> {
        let inos = cx.volume.search(RELEASE_REQUEST, self.after)?;
        let Some(last) = inos.last().copied() else {
            self.end_pass(now_ms);
            return Ok(false);
        };
        self.after = last;
        lock(&self.counted).values_mut().for_each(|bytes| *bytes = None);
        let is_allowed = match may_release(cx) {
            Err(error @ Error::Volume { .. }) => return Err(error),
            // The other activities report what is wrong with the target.
            result => result.unwrap_or(false),
        };
        let may_wait =
            self.waiting.is_none_or(|(_, since_ms)| now_ms.abs_diff(since_ms) < CATALOG_TIMEOUT_MS);
        let serve = |ino: &Ino| {
            let outcome = self.count_pins(cx, *ino).transpose().unwrap_or_else(|| {
                if is_allowed { attempt(cx, *ino) } else { Ok(Outcome::Kept(HELD_UP)) }
            });
            let reason = match outcome {
                Ok(Outcome::Released) => None,
                Ok(Outcome::Counted(bytes)) => Some(&*format!("{PINNED_BYTES}{bytes}")),
                Ok(Outcome::AwaitsNextPass) => return Ok(None),
                Ok(Outcome::AwaitsCatalog) if may_wait => return Ok(Some(*ino)),
                Ok(Outcome::AwaitsCatalog) => Some(UNCATALOGUED),
                Ok(Outcome::Kept(reason)) => Some(reason),
                Err(error) if error.is_stale() => Some(UNCOPIED),
                Err(error) if error.is(Errno::BUSY) || error.is_leased() => Some(OPEN),
                Err(error) => blame(cx, now_ms, *ino, error).map(|()| Some(HELD_UP))?,
            };
            match unless_stale(answer(cx, *ino, reason)) {
                Ok(_) => Ok(None),
                Err(error) => blame(cx, now_ms, *ino, error).map(|()| None),
            }
        };
        let waiting = parallel::map(cx.policy.threads, &inos, serve)?;
        self.first_waiting = self.first_waiting.or(waiting.into_iter().flatten().next());
        if last > self.highest {
            self.highest = last;
            self.end_pass(now_ms);
        }
        // Freed blocks are usable only when that is durable.
        cx.volume.sync().map(|()| true)
    }

    /// Serves a request for the size of a user's pins. `None` for any other.
    fn count_pins(&self, cx: &Context<'_>, ino: Ino) -> Result<Option<Outcome>> {
        if cx.volume.xattr(ino, RELEASE_ANSWER.as_bytes())?.is_none_or(|it| !it.is_empty()) {
            return Ok(None);
        }
        let uid = cx.volume.stat(ino)?.uid;
        let mut counted = lock(&self.counted);
        if let Some(bytes) = counted.get(&uid) {
            return Ok(Some(bytes.map_or(Outcome::AwaitsNextPass, Outcome::Counted)));
        }
        // A count that fails is not repeated either.
        let known = counted.entry(uid).or_default();
        Ok(Some(Outcome::Counted(*known.insert(pins::count(cx.volume, uid)?))))
    }

    fn end_pass(&mut self, now_ms: u64) {
        lock(&self.counted).clear();
        let since = |ino| self.waiting.filter(|old| old.0 == ino).unwrap_or((ino, now_ms));
        (self.after, self.waiting) = (0, self.first_waiting.take().map(since));
    }
}

fn attempt(cx: &Context<'_>, ino: Ino) -> Result<Outcome> {
    let (volume, stat) = (cx.volume, cx.volume.stat(ino)?);
    if stat.online_blocks == 0 {
        return Ok(Outcome::Released);
    }
    let found = Attributes::list(volume, ino)?;
    if !found.records.contains(&stat.version) || stat.nlink == 0 {
        return Ok(Outcome::Kept(UNCOPIED));
    }
    let Some(mark) = found.marks.into_iter().find(|mark| mark.version == stat.version) else {
        cx.add_staged(ino);
        cx.is_catalog_wanted.store(true, Ordering::Release);
        return Ok(Outcome::AwaitsCatalog);
    };
    let Some(record) = releasable(volume, ino, &stat, mark)? else {
        return Ok(Outcome::Kept(UNCOPIED));
    };
    let reason = release_unless_pinned(cx, ino, &stat, mark, record)?;
    Ok(match reason {
        None => Outcome::Released,
        Some(super::IN_PROGRESS) => Outcome::AwaitsNextPass,
        Some(reason) => Outcome::Kept(reason),
    })
}

fn answer(cx: &Context<'_>, ino: Ino, reason: Option<&str>) -> Result<()> {
    let answered =
        reason.map_or(Ok(()), |it| cx.volume.set_xattr(ino, RELEASE_ANSWER, it.as_bytes()));
    // Also on a volume that is too full for the answer.
    cx.volume.remove_xattr(ino, RELEASE_REQUEST).and(answered)
}
