//! Incidents: the faults that nodes have met, as the [health block](super::health_block) has them.
//!
//! A fault often leaves nothing that a later `outrider status` could observe: the program that got
//! EIO has ended, and a file with a lost write reads its old data. So the node that meets a fault
//! reports an *incident* to the leader. A *loss* is an incident in which data or metadata was lost.
//!
//! # Invariants
//!
//! * No report is dropped. A list has one entry for each kind and host. When it is full, it joins
//!   two entries of one kind, and only the name of a host is lost.
//! * A report that is repeated counts once, so a reporter repeats it until it is durable.

mod snapshots;

use super::Ino;
use crate::record;
use zerocopy::FromZeros;
use zerocopy::little_endian::{U32, U64};

/// The entries of a list. There are fewer kinds, so a full list has two entries of one kind.
pub const INCIDENTS_MAX: usize = 14;
const _: () = assert!(IncidentKind::ALL.len() < INCIDENTS_MAX);

record! {
    /// The incidents of one kind on one host. An unused entry is all zeros.
    pub struct Incident [232] {
        /// The time of the first, in milliseconds since the Unix epoch; 0 if unknown.
        first_ms: U64,
        /// The time of the last.
        last_ms: U64,
        /// Their number.
        count: U32,
        /// 1: a lost write; 2: lost unsynced changes; 3: a lost journal entry; 4: lost metadata; 5:
        /// errors that a scrub has found; 6: failed I/O on one host's path; 7: a failed call; 8: a
        /// failure of the archiver; 9: any other error; 10: a corrupt health block; 11: corrupt
        /// snapshots; 12: a failed update of a replica, whose name is the `host`; 13: data in a
        /// doubt that has got new checksums. A reader takes an unknown kind for a loss.
        kind: u8,
        /// 1: more files are affected; 2: more hosts are affected.
        flags: u8,
        /// Zero.
        reserved: [u8; 2],
        /// The host name, padded with zeros; empty if unknown.
        host: [u8; 64],
        /// The inodes of the first files that are affected, then zeros. For kind 11, pairs of the
        /// `first_ino` of two snapshots, which stand for those and all between them.
        files: [U64; 6],
        /// The start of the last one's message, padded with zeros.
        text: [u8; 96],
    }

    /// A list of incidents.
    pub struct IncidentList [3248] {
        /// In no order, and with unused entries anywhere.
        entries: [Incident; INCIDENTS_MAX],
    }
}

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum IncidentKind {
    /// The device has not stored a write that was acknowledged.
    LostWrite = 1,
    /// A mount has lost unsynced changes, by an eviction, a withdrawal or a crash.
    LostChanges = 2,
    /// Synced changes of a dead client could not be replayed.
    LostJournal = 3,
    /// The leader lists metadata blocks as lost.
    LostMetadata = 4,
    /// The last scrub has found errors.
    ScrubErrors = 5,
    /// A host's I/O keeps failing, or has failed on blocks that the leader can read.
    FailedIo = 6,
    /// A mount has failed a call with EIO.
    FailedCall = 7,
    /// The archiver cannot do its work.
    ArchiverError = 8,
    /// A node has logged any other error.
    Error = 9,
    /// Both copies of a slot's health block were corrupt.
    LostIncidents = 10,
    /// A repair or a scrub has found snapshots that have lost items.
    CorruptSnapshots = 11,
    /// An update of a replica has failed. The policy decides whether that is a problem.
    ReplicaError = 12,
    /// Data in a doubt did not match its checksums, and has got new ones.
    UnconfirmedData = 13,
}

/// The condition under which `outrider status` shows a fault.
///
/// A list of known problems would call every other fault healthy. So code that logs an error must
/// name its condition. Most faults are stored as incidents, and [`IncidentKind::Error`] serves
/// where no other kind does. A few can be observed for as long as they last, and need no report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// It is reported to the leader, which stores it.
    Incident(IncidentKind),
    /// The leader lists the block.
    MetadataLost,
    /// The mount is dead, or is missing.
    MountBroken,
    /// The server is not running.
    ServerDown,
}

impl From<IncidentKind> for Condition {
    fn from(kind: IncidentKind) -> Condition {
        Condition::Incident(kind)
    }
}

impl IncidentKind {
    /// All kinds, losses first.
    pub const ALL: [IncidentKind; 13] = [
        IncidentKind::LostWrite,
        IncidentKind::LostChanges,
        IncidentKind::LostJournal,
        IncidentKind::LostMetadata,
        IncidentKind::ScrubErrors,
        IncidentKind::LostIncidents,
        IncidentKind::CorruptSnapshots,
        IncidentKind::FailedIo,
        IncidentKind::FailedCall,
        IncidentKind::ArchiverError,
        IncidentKind::ReplicaError,
        IncidentKind::UnconfirmedData,
        IncidentKind::Error,
    ];

    /// Its name in commands, JSON and labels.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            IncidentKind::LostWrite => "lost-write",
            IncidentKind::LostChanges => "lost-changes",
            IncidentKind::LostJournal => "lost-journal",
            IncidentKind::LostMetadata => "lost-metadata",
            IncidentKind::ScrubErrors => "scrub-errors",
            IncidentKind::LostIncidents => "lost-incidents",
            IncidentKind::CorruptSnapshots => "corrupt-snapshots",
            IncidentKind::FailedIo => "failed-io",
            IncidentKind::FailedCall => "failed-call",
            IncidentKind::ArchiverError => "archiver-error",
            IncidentKind::ReplicaError => "replica-error",
            IncidentKind::UnconfirmedData => "unconfirmed-data",
            IncidentKind::Error => "error",
        }
    }

    /// Whether it is a loss, which no passing of time ends.
    #[must_use]
    pub fn is_loss(self) -> bool {
        !matches!(
            self,
            IncidentKind::FailedIo
                | IncidentKind::FailedCall
                | IncidentKind::ArchiverError
                | IncidentKind::ReplicaError
                | IncidentKind::UnconfirmedData
                | IncidentKind::Error
        )
    }
}

impl Incident {
    /// In `flags`: more files are affected than `files` has.
    pub const MORE_FILES: u8 = 1;
    /// In `flags`: the entry also stands for other hosts.
    pub const MORE_HOSTS: u8 = 2;

    /// One incident. The host and the text are cut to fit.
    #[must_use]
    pub fn new(kind: IncidentKind, host: &[u8], time_ms: u64, text: &[u8]) -> Incident {
        Incident {
            first_ms: time_ms.into(),
            last_ms: time_ms.into(),
            count: 1.into(),
            kind: kind as u8,
            host: padded(host),
            text: padded(text),
            ..Incident::new_zeroed()
        }
    }

    /// Adds files that are affected. Inode 0 stands for files that are not known.
    #[must_use]
    pub fn with_files(mut self, files: impl IntoIterator<Item = Ino>) -> Incident {
        for Ino(ino) in files {
            let place = self.files.iter_mut().find(|known| **known == ino || **known == 0);
            match place {
                Some(place) if ino != 0 => place.set(ino),
                Some(_) | None => self.flags |= Incident::MORE_FILES,
            }
        }
        self
    }

    /// Its kind, unless a later version has reported it.
    #[must_use]
    pub fn kind(&self) -> Option<IncidentKind> {
        IncidentKind::ALL.into_iter().find(|kind| *kind as u8 == self.kind)
    }

    /// Whether it is, or may be, a loss.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        self.kind().is_none_or(IncidentKind::is_loss)
    }

    /// The host name, as its reporter has sent it.
    #[must_use]
    pub fn host(&self) -> &[u8] {
        unpadded(&self.host)
    }

    /// The message, as its reporter has sent it.
    #[must_use]
    pub fn text(&self) -> &[u8] {
        unpadded(&self.text)
    }

    /// The files that it names.
    pub fn files(&self) -> impl Iterator<Item = Ino> + '_ {
        let has_files = self.kind() != Some(IncidentKind::CorruptSnapshots);
        self.files.iter().map(|ino| Ino(ino.get())).filter(move |ino| has_files && ino.0 != 0)
    }

    /// Adds the incidents of a later entry. The later one's time counts even if it is smaller, so a
    /// clock that was ahead is forgotten.
    fn absorb(&mut self, later: &Incident) {
        let mut sum = self.with_files(later.files());
        sum.count = self.count.get().saturating_add(later.count.get()).into();
        sum.flags |= later.flags;
        if later.host != self.host {
            sum.flags |= Incident::MORE_HOSTS;
        }

        sum.first_ms = self.first_ms.min(later.first_ms);
        sum.last_ms = later.last_ms;
        sum.text = later.text;
        *self = sum;
    }
}

impl Default for IncidentList {
    fn default() -> IncidentList {
        IncidentList::new_zeroed()
    }
}

impl IncidentList {
    /// The entries that are in use.
    pub fn iter(&self) -> impl Iterator<Item = &Incident> {
        self.entries.iter().filter(|entry| entry.kind != 0)
    }

    /// Whether it has no incident.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// The first entry of a kind.
    #[must_use]
    pub fn find(&self, kind: IncidentKind) -> Option<&Incident> {
        self.iter().find(|entry| entry.kind == kind as u8)
    }

    /// Adds a report that may be a repetition of the last one from its host.
    pub fn add_report(&mut self, report: &Incident) {
        let is_repeated = |entry: &Incident| {
            (entry.kind, entry.last_ms, entry.text) == (report.kind, report.last_ms, report.text)
                && entry.host == report.host
                && entry.with_files(report.files()) == *entry
        };
        if !self.iter().any(is_repeated) {
            self.add(report);
        }
    }

    /// Adds new incidents.
    pub fn add(&mut self, new: &Incident) {
        let is_same = |entry: &&mut Incident| (entry.kind, entry.host) == (new.kind, new.host);
        if let Some(entry) = self.entries.iter_mut().find(is_same) {
            return entry.absorb(new);
        }

        let unused = self.entries.iter().position(|entry| entry.kind == 0);
        let at = unused.unwrap_or_else(|| self.join_two());
        self.entries[at] = *new;
    }

    /// Joins two entries of a full list, and returns the index that has become free.
    fn join_two(&mut self) -> usize {
        let pairs = (0..INCIDENTS_MAX).flat_map(|one| (0..one).map(move |other| [one, other]));
        // The host of a loss matters more than that of another incident, and a new one more than an
        // old one. Kinds differ only if a later version has filled the list with its own.
        let cost = |pair: &[usize; 2]| {
            let [one, other] = pair.map(|at| &self.entries[at]);
            (one.kind != other.kind, one.is_loss(), one.last_ms.max(other.last_ms))
        };
        let mut pair = pairs.min_by_key(cost).expect("a list has several entries");
        pair.sort_unstable_by_key(|at| self.entries[*at].last_ms);

        let [earlier, later] = pair;
        let joined = self.entries[later];
        self.entries[earlier].absorb(&joined);
        later
    }

    /// Removes the entries that `is_meant` selects.
    pub fn remove(&mut self, is_meant: impl Fn(&Incident) -> bool) {
        self.entries.iter_mut().filter(|entry| is_meant(entry)).for_each(FromZeros::zero);
    }

    /// Removes the entries of a kind.
    pub fn remove_kind(&mut self, kind: IncidentKind) {
        self.remove(|entry| entry.kind == kind as u8);
    }

    /// Removes and returns an entry: a loss if there is one, and else the one that began first.
    pub fn pop(&mut self) -> Option<Incident> {
        let used = self.entries.iter_mut().filter(|entry| entry.kind != 0);
        let entry = used.min_by_key(|entry| (!entry.is_loss(), entry.first_ms))?;
        Some(core::mem::replace(entry, Incident::new_zeroed()))
    }
}

/// A text as a field.
pub(super) fn padded<const N: usize>(text: &[u8]) -> [u8; N] {
    core::array::from_fn(|at| text.get(at).copied().unwrap_or(0))
}

/// The text of a field.
pub(super) fn unpadded(field: &[u8]) -> &[u8] {
    field.split(|byte| *byte == 0).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const KINDS: usize = IncidentKind::ALL.len();

    fn lost_write(host: &str, time_ms: u64, ino: u64) -> Incident {
        Incident::new(IncidentKind::LostWrite, host.as_bytes(), time_ms, b"").with_files([Ino(ino)])
    }

    #[test]
    fn repeated_report_counts_once_and_files_are_named_until_there_is_no_room() {
        let mut list = IncidentList::default();
        for ino in 1..=7 {
            assert!(list.iter().all(|entry| entry.flags == 0));
            list.add_report(&lost_write("a", 10, ino));
            list.add_report(&lost_write("a", 10, ino));
        }

        let entry = list.pop().unwrap();
        assert_eq!((entry.count.get(), entry.flags), (7, Incident::MORE_FILES));
        assert!(entry.files().eq((1..=6).map(Ino)) && list.is_empty());
    }

    #[test]
    fn full_list_keeps_the_hosts_of_losses_longest() {
        let mut list = IncidentList::default();
        list.add(&lost_write("a", 1, 1));
        list.add(&lost_write("b", 2, 1));
        for host in 1..=100 {
            list.add(&Incident::new(IncidentKind::Error, &[host], 3, b""));
        }
        assert!(list.iter().filter(|entry| entry.is_loss()).map(Incident::host).eq([b"a", b"b"]));
    }

    proptest! {
        #[test]
        fn no_incident_is_dropped(reports in prop::collection::vec((0..KINDS, 1..30u8), 0..200)) {
            let mut list = IncidentList::default();
            for (time_ms, (kind, host)) in (1..).zip(&reports) {
                list.add_report(&Incident::new(IncidentKind::ALL[*kind], &[*host], time_ms, b""));
            }

            for (index, kind) in IncidentKind::ALL.into_iter().enumerate() {
                let entries = || list.iter().filter(|entry| entry.kind() == Some(kind));
                let times = (1..).zip(&reports).filter(|(_, report)| report.0 == index);
                let count: u32 = entries().map(|entry| entry.count.get()).sum();
                prop_assert_eq!(count as usize, times.clone().count());
                let last_ms = entries().map(|entry| entry.last_ms.get()).max();
                prop_assert_eq!(last_ms, times.map(|(time_ms, _)| time_ms).last());
            }
        }
    }
}
