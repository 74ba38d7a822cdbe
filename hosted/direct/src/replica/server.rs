//! The source's side of the protocol.
//!
//! The source's servers know nothing of replicas. So a separate process answers a replica: it reads
//! blocks from the device, and has [`Served`] create and delete the snapshots that keep those from
//! being reused. See `docs/internals/storage/replicas.md`.
//!
//! # Invariants
//!
//! * It never writes the device, and changes only the snapshots that have its replica's name.
//! * The source learns of a replica before it creates a snapshot for it. The replica's age starts
//!   again only when the replica has shown that an update has succeeded.
//! * It lists bad data only after its own read. A replica can remove nothing from any list.
//! * It sends only blocks of the allocatable area, and no super block, which has the cluster key.

use super::annex::SourceAdmin;
use super::error::Error;
use super::frame::{self, Hash, Place};
use super::message::{
    self, Answer, FIRST_NAMED_VERSION, Listing, PREVIOUS_VERSION, Piece, Request, UNKNOWN, VERSION,
    ZEROS,
};
use super::report::Report;
use super::suspects;
use crate::read::device::{Device, REQUEST_BLOCKS, read_each};
use outrider_core::format::bad_data::BadRange;
use outrider_core::format::incident::IncidentList;
use outrider_core::format::replica::snapshot_name;
use outrider_core::format::snapshots::{Era, Snapshot, SnapshotName};
use outrider_core::format::super_block::{Super, Unverified, is_super_of};
use outrider_core::format::{Block, BlockNo, block};
use outrider_core::mutant;
use std::io::{Read, Write};

/// The most snapshots of one replica: its base, the next one, and two that could not be deleted.
const OWN_SNAPSHOTS_MAX: usize = 4;

/// A volume or a replica that is served. Its errors are messages for the replica's operator.
pub trait Served {
    /// Reads the newest state.
    fn list(&mut self) -> Result<Listing, String>;

    /// Reads the admin block, or what a replica has of it.
    fn admin(&mut self) -> Result<SourceAdmin, String>;

    /// Reads the incidents, or what a replica has of them.
    fn incidents(&mut self) -> Result<IncidentList, String>;

    /// Adds ranges to the list of bad data.
    fn record_bad_data(&mut self, ranges: &[BadRange]) -> Result<(), String>;

    /// Remembers what the replica has reported.
    fn note_report(&mut self, report: &Report) -> Result<(), String>;

    /// Creates a private snapshot.
    fn create(&mut self, name: SnapshotName, token: u64) -> Result<(), String>;

    /// Protects a snapshot from deletion, if the volume can.
    fn hold(&mut self, snapshot: &Snapshot) -> Result<(), String>;

    /// Ends that protection, and deletes the snapshot.
    fn delete(&mut self, snapshot: &Snapshot) -> Result<(), String>;

    /// Remembers the replica, if it is new. `base` is its oldest snapshot, if it has any.
    fn note_attempt(&mut self, base: Option<&Snapshot>);

    /// Remembers that the replica has this snapshot.
    fn note_update(&mut self, snapshot: &Snapshot) -> Result<(), String>;

    /// The device, after a successful [`list`](Self::list). Fails if that is down.
    fn device(&mut self) -> Result<&mut dyn Device, String>;
}

/// One connection of a replica.
pub struct Server {
    name: String,
    /// The hash of the last request.
    last: Hash,
    /// The volume as of the last listing.
    volume: Option<Super>,
    /// The snapshot that this connection has created last, until the replica confirms it.
    unconfirmed: Option<Snapshot>,
    request: Vec<u8>,
    answer: Vec<u8>,
    differences: Vec<u8>,
    scratch: Vec<u8>,
    blocks: Vec<Block>,
}

impl Server {
    /// Begins to serve the replica with this name, which must be valid.
    #[must_use]
    pub fn new(name: &str) -> Server {
        Server {
            name: name.to_owned(),
            last: Hash::default(),
            volume: None,
            unconfirmed: None,
            request: Vec::new(),
            answer: Vec::new(),
            differences: Vec::new(),
            scratch: Vec::new(),
            blocks: vec![Block::ZERO; REQUEST_BLOCKS as usize],
        }
    }

    /// Reads a request and writes its answer. Returns false at the end of the input.
    pub fn serve_one(
        &mut self,
        served: &mut dyn Served,
        input: &mut dyn Read,
        output: &mut dyn Write,
    ) -> Result<bool, Error> {
        let mut request = std::mem::take(&mut self.request);
        let place = Place::RequestAfter(self.last);
        let Some(hash) = frame::read(input, place, &mut request)? else { return Ok(false) };
        self.last = hash;

        let answer = match Request::parse(&request)? {
            Request::List { version: FIRST_NAMED_VERSION | PREVIOUS_VERSION | VERSION, .. } => {
                self.list(served).map(|listing| Answer::Listing(Box::new(listing)))
            }
            Request::List { version, .. } => Err(format!(
                "it speaks version {VERSION} of the protocol, not {version}; upgrade it"
            )),
            Request::Create(token) => self.create(served, token).map(|()| Answer::Done),
            Request::Delete(era) => self.delete(served, era).map(|()| Answer::Done),
            Request::Confirm(era) => self.confirm(served, era).map(|()| Answer::Done),
            Request::MissBase => self.miss_base(served).map(|()| Answer::Done),
            Request::Admin => served.admin().map(|admin| Answer::Admin(Box::new(admin))),
            Request::Incidents => served.incidents().map(|list| Answer::Incidents(Box::new(list))),
            Request::Report(report) => served.note_report(&report).map(|()| Answer::Done),
            Request::Suspect(era, ranges) => {
                self.suspect(served, era, &ranges).map(|()| Answer::Done)
            }
            Request::Compare(pieces) => {
                self.compare(served, pieces).map(|()| Answer::Blocks(&self.differences))
            }
        };
        let answer = answer.unwrap_or_else(Answer::Refused);

        frame::seal(&mut self.answer, Place::AnswerTo(hash), |body| answer.emit(body));
        self.request = request;
        let written = output.write_all(&self.answer).and_then(|()| output.flush());
        written.map(|()| true).map_err(|error| frame::broken(&error))
    }

    fn list(&mut self, served: &mut dyn Served) -> Result<Listing, String> {
        let listing = Listing { name: self.name.clone(), ..served.list()? };
        self.volume = Some(listing.volume);
        Ok(listing)
    }

    /// Creates the snapshot unless it exists, and gives it a hold.
    fn create(&mut self, served: &mut dyn Served, token: u64) -> Result<(), String> {
        let find = |all: &Listing| all.named().copied().find(|own| own.spec.token == token);
        let listing = self.list(served)?;
        if listing.is_replica {
            return Ok(());
        }

        served.note_attempt(listing.named().next());
        if find(&listing).is_none() {
            if listing.named().count() >= OWN_SNAPSHOTS_MAX {
                return Err(format!(
                    "it has {OWN_SNAPSHOTS_MAX} snapshots for the replica {}; see what keeps the \
                     older ones with outrider snapshot list",
                    self.name
                ));
            }
            served.create(snapshot_name(&self.name, token).ok_or("the name is invalid")?, token)?;
        }

        let created = find(&self.list(served)?).ok_or("the new snapshot has been deleted")?;
        self.unconfirmed = Some(created);
        served.hold(&created)
    }

    /// The deletion of its base has retired a replica that is still wanted.
    fn miss_base(&mut self, served: &mut dyn Served) -> Result<(), String> {
        if !self.list(served)?.is_replica {
            served.note_attempt(None);
        }
        Ok(())
    }

    fn confirm(&mut self, served: &mut dyn Served, era: Era) -> Result<(), String> {
        match self.unconfirmed.take_if(|created| created.era == era) {
            Some(snapshot) => served.note_update(&snapshot),
            None => Err("that snapshot was not created for this update".to_owned()),
        }
    }

    fn delete(&mut self, served: &mut dyn Served, era: Era) -> Result<(), String> {
        let listing = self.list(served)?;
        let doomed = Vec::from_iter(listing.named().filter(|own| own.era == era));
        mutant!(ReplicaDeletesOthers =>
            let doomed = Vec::from_iter(listing.named().take(listing.named().count().max(1) - 1))
        );

        doomed.into_iter().try_for_each(|snapshot| served.delete(snapshot))
    }

    /// Lists those of the blocks of a snapshot that are bad.
    fn suspect(
        &mut self,
        served: &mut dyn Served,
        era: Era,
        ranges: &[BadRange],
    ) -> Result<(), String> {
        let listing = self.list(served)?;
        let snapshot = listing.snapshots.iter().find(|snapshot| snapshot.era == era);
        let Some(snapshot) = snapshot.filter(|_| !listing.is_replica) else { return Ok(()) };
        let bad = suspects::confirm(served.device()?, &listing.volume, snapshot, ranges);

        // The blocks of a device that is down look bad, and so do those of a deleted snapshot.
        served.device()?;
        if self.list(served)?.find(snapshot).is_none() {
            return Ok(());
        }
        let bad = bad.map_err(|_| "the snapshot's metadata is corrupt; run outrider scrub")?;
        served.record_bad_data(bad.all())
    }

    fn compare(&mut self, served: &mut dyn Served, pieces: &[Piece]) -> Result<(), String> {
        let volume = self.volume.ok_or("blocks were requested before the list")?;
        self.differences.clear();
        for piece in pieces {
            let extent = piece.extent();
            if !extent.is_inside(volume.blocks()) {
                return Err(format!("block {} is outside the volume's data", extent.start()));
            }

            let blocks = &mut self.blocks[..extent.len() as usize];
            let unreadable = read_each(served.device()?, extent.start(), blocks);
            for ((at, block), blkno) in blocks.iter_mut().enumerate().zip(extent.start().0..) {
                if unreadable.contains(&at) || is_spare(block, BlockNo(blkno), &volume) {
                    *block = Block::ZERO;
                }
            }

            let is_same = unreadable.is_empty()
                && match piece.digest {
                    UNKNOWN => false,
                    ZEROS => message::is_zero(blocks),
                    digest => message::digest(blocks, &mut self.scratch) == digest,
                };
            if is_same {
                self.differences.push(0);
            } else {
                message::emit_difference(&mut self.differences, blocks, &unreadable);
            }
        }

        // The errors of a device that is down say nothing about its blocks.
        served.device().map(drop)
    }
}

/// Whether a block was the volume's spare super block before it grew. A copy of a super block in a
/// file has another address in its header.
fn is_spare(block: &Block, blkno: BlockNo, volume: &Super) -> bool {
    mutant!(SuperBlockServed => return false);
    Unverified::new(block).has_signature()
        && is_super_of(block, volume.fsid())
        && block::header(block).blkno.get() == blkno.0
}
