//! The choice of deleted claims that expire early, because the volume is nearly full.
//!
//! # Invariants
//!
//! * The trash may keep as much space as is free. Live data that nearly fills the volume thus does
//!   not empty it.
//! * Space that a removed claim has yet to return counts as free. The quota accounts show it, so
//!   this also holds after a restart, and for the removals of another controller.
//! * So does what snapshots cost. Otherwise each removal that they hold would cause another.
//! * Blocks that live files share count for no entry. Those that only entries share count once, for
//!   the newest.
//! * No entry is chosen that the others make unnecessary.

use super::clones::Clones;
use super::id::{DATA, EXPIRED, TOP, TRASH};
use super::mounted::Mounted;
use super::trash::Entry;
use crate::error::{Context, Result};
use outrider_api::quota::{AccountKind, Usage};
use outrider_api::{BLOCK_BYTES, Ino, ROOT, Space, Volume};
use std::collections::HashMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// An estimate of the space of an inode and its name.
const INODE_BYTES: u64 = 256;
/// How long space is expected to return. An unresponsive node delays it for 10 minutes by default,
/// but an open file can do so forever.
const RETURN_TIME: Duration = Duration::from_mins(15);

pub(crate) struct Pressure {
    free_min_percent: u8,
    /// Since when each removed project, by its top directory, has been seen with usage.
    returning_since: HashMap<u64, Instant>,
}

/// The figures of a volume with little free space.
pub(crate) struct Shortage {
    space: Space,
    bytes_free_min: u64,
    /// The entries with the bytes that they would free, oldest first.
    entries: Vec<(Entry, u64)>,
}

impl Pressure {
    pub(crate) fn new(free_min_percent: u8) -> Pressure {
        Pressure { free_min_percent, returning_since: HashMap::new() }
    }

    /// Whether the free space is below the threshold. This is much cheaper than `measure`.
    pub(crate) fn is_low(&self, volume: &Mounted) -> Result<bool> {
        let space = space(volume)?;
        Ok(space.bytes_free < self.bytes_free_min(space))
    }

    fn bytes_free_min(&self, space: Space) -> u64 {
        space.bytes / 100 * u64::from(self.free_min_percent)
    }

    pub(crate) fn measure(&mut self, volume: &Mounted) -> Result<Shortage> {
        let calls = volume.calls()?;
        let (mut entries, mut returning, mut bytes_returning) = (Vec::new(), HashMap::new(), 0_u64);
        for state in calls.accounts().cannot("read the quotas")? {
            let (top, bytes) = (state.limits.top, bytes(state.usage));
            if state.account.kind != AccountKind::Project || [Ino(0), ROOT].contains(&top) {
                continue;
            }
            let path = calls.paths(top).cannot(format!("find project {}", state.account.id))?.pop();
            if let Some(path) = path.filter(|it| !it.starts_with(Path::new(TOP).join(EXPIRED))) {
                entries.extend(entry_at(&path).map(|entry| ((entry, bytes), top)));
                continue;
            }
            let since = self.returning_since.get(&top.0).copied().unwrap_or_else(Instant::now);
            returning.insert(top.0, since);
            if since.elapsed() < RETURN_TIME {
                bytes_returning = bytes_returning.saturating_add(bytes);
            }
        }
        self.returning_since = returning;
        // In this order, space that returns meanwhile is counted twice, and is not missed.
        let mut space = space(volume)?;
        space.bytes_free = space.bytes_free.saturating_add(bytes_returning);
        entries.sort_by_key(|((entry, _), _)| (entry.deleted_at().is_none(), entry.deleted_at()));
        let (entries, tops): (_, Vec<_>) = entries.into_iter().unzip();
        let mut shortage = Shortage { space, bytes_free_min: self.bytes_free_min(space), entries };
        // The search for clones reads the whole trash, and can only lower its figures.
        if !shortage.choose(|_| true).is_empty() && bytes_saved(&calls)? > 0 {
            let mut clones = Clones::read(volume)?;
            for ((_, bytes), top) in shortage.entries.iter_mut().zip(tops) {
                *bytes = clones.drop_tree(top, *bytes)?;
            }
        }
        Ok(shortage)
    }
}

/// The volume's space as it would be without snapshots.
fn space(volume: &Mounted) -> Result<Space> {
    let calls = volume.calls()?;
    let held = bytes_held(&calls)?;
    let space = calls.space().cannot("read the free space")?;
    Ok(Space { bytes_free: space.bytes_free.saturating_add(held), ..space })
}

/// The volume's space, for the log.
pub(crate) fn describe(volume: &Mounted) -> Result<String> {
    let calls = volume.calls()?;
    let free = calls.space().cannot("read the free space")?.bytes_free;
    let [free, held, saved] = [free, bytes_held(&calls)?, bytes_saved(&calls)?].map(|it| it >> 20);
    Ok(format!("free: {free} MiB, held by snapshots: {held} MiB, saved by clones: {saved} MiB"))
}

fn bytes_held(calls: &Volume) -> Result<u64> {
    Ok(calls.bytes_held().cannot("read the space of snapshots")?.unwrap_or(0))
}

fn bytes_saved(calls: &Volume) -> Result<u64> {
    Ok(calls.bytes_saved().cannot("read the space of clones")?.unwrap_or(0))
}

fn bytes(usage: Usage) -> u64 {
    let counts = [usage.blocks.saturating_sub(usage.offline_blocks), usage.inodes];
    let [blocks, inodes] = counts.map(|count| count.max(0).cast_unsigned());
    blocks.saturating_mul(BLOCK_BYTES).saturating_add(inodes.saturating_mul(INODE_BYTES))
}

/// The entry whose project has its top at this path.
fn entry_at(path: &Path) -> Option<Entry> {
    match path.to_str()?.split('/').collect::<Vec<_>>()[..] {
        [TOP, TRASH, name, DATA] => Entry::parse(name),
        _ => None,
    }
}

impl Shortage {
    /// The oldest entries that end the shortage, among those that `may_expire`.
    pub(crate) fn choose(&self, may_expire: impl Fn(&Entry) -> bool) -> Vec<&Entry> {
        let candidates = self.entries.iter().filter(|(entry, _)| may_expire(entry));
        let total = candidates.clone().map(|it| it.1).fold(0, u64::saturating_add);
        // So little space would help no claim.
        if total <= self.space.bytes / 1000 {
            return Vec::new();
        }
        let free = self.space.bytes_free;
        let needed = self.bytes_free_min.saturating_sub(free).min(total.saturating_sub(free) / 2);
        let (mut bytes_to_keep, mut chosen) = (total - needed, Vec::new());
        for (entry, bytes) in candidates.rev() {
            match bytes_to_keep.checked_sub(*bytes) {
                Some(left) => bytes_to_keep = left,
                None => chosen.push(entry),
            }
        }
        chosen
    }
}

#[cfg(test)]
mod tests {
    use super::{Entry, Shortage, Space};

    /// The positions of the chosen entries, on a volume of 1000 bytes.
    fn chosen(bytes_free: u64, sizes: &[u64]) -> String {
        let entries = (0..).map_while(|n: u8| Entry::parse(&n.to_string()));
        let entries = entries.zip(sizes.iter().copied()).collect();
        let space = Space { bytes: 1000, bytes_free };
        let shortage = Shortage { space, bytes_free_min: 100, entries };
        shortage.choose(|_| true).into_iter().rev().map(Entry::name).collect()
    }

    #[test]
    fn oldest_entries_that_are_needed_are_chosen() {
        assert_eq!(chosen(100, &[400, 400]), "");
        assert_eq!(chosen(99, &[400, 400]), "0");
        assert_eq!(chosen(0, &[60, 60, 60, 60]), "01");
        assert_eq!(chosen(0, &[5, 400, 400]), "1");
    }

    #[test]
    fn live_data_does_not_empty_a_small_trash() {
        assert_eq!(chosen(50, &[20, 30]), "");
        assert_eq!(chosen(10, &[20, 30]), "0");
        assert_eq!(chosen(0, &[1]), "");
    }
}
