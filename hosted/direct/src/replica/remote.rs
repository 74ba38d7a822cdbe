//! The replica's side of the protocol.
//!
//! The replica asks, and the source answers. A request for blocks has a digest of what the replica
//! has there, so equal blocks are never sent, and any step can be repeated. The source may be far
//! away, so many such requests are in flight. See `docs/internals/storage/replicas.md`.
//!
//! # Invariants
//!
//! * Answers are taken in the order of their requests, and each must fit its request.
//! * At most [`WINDOW`] requests are unanswered. Their blocks are not kept in memory.

use super::annex::SourceAdmin;
use super::disk::Disk;
use super::error::Error;
use super::frame::{self, Hash, Place};
use super::items::Blocks;
use super::message::{self, Answer, Listing, PREVIOUS_VERSION, Piece, Request, UNKNOWN, VERSION};
use crate::read::device::{Device, REQUEST_BLOCKS, requests};
use outrider_core::format::bad_data::BadRange;
use outrider_core::format::extent::Extent;
use outrider_core::format::incident::IncidentList;
use outrider_core::format::snapshots::Era;
use outrider_core::format::{Block, BlockNo};
use std::collections::VecDeque;
use std::io::{Read, Write};

/// The requests in flight, of up to 1 MiB each. That fills 10 Gbit/s at a round trip of 50 ms.
const WINDOW: usize = 64;

const UNEXPECTED: Error = Error::Malformed("an answer does not fit its request");

/// The connection to a [`Server`](super::Server). A write must not wait for the other side, which
/// may itself be waiting until its answers are read.
pub trait Pipe: Read + Write {}

impl<T: Read + Write> Pipe for T {}

/// The source of a replica.
pub struct Remote<'p> {
    pipe: &'p mut dyn Pipe,
    nonce: [u8; 16],
    /// The version of the protocol, once the source has answered.
    version: Option<u32>,
    /// The hash of the last request.
    last: Hash,
    request: Vec<u8>,
    answer: Vec<u8>,
    scratch: Vec<u8>,
    blocks: Vec<Block>,
}

/// Blocks that have been compared.
pub(super) struct Compared<'a> {
    pub(super) extent: Extent,
    /// The source's blocks, unless they equal the replica's.
    pub(super) theirs: Option<&'a [Block]>,
    /// Those that the source cannot read. They are zero in `theirs`.
    pub(super) unreadable: &'a [BlockNo],
}

pub(super) type Visit<'a> = dyn FnMut(Compared<'_>) -> Result<(), Error> + 'a;

impl<'p> Remote<'p> {
    /// Sends nothing yet. `nonce` is random.
    pub fn new(pipe: &'p mut dyn Pipe, nonce: [u8; 16]) -> Remote<'p> {
        Remote {
            pipe,
            nonce,
            version: None,
            last: Hash::default(),
            request: Vec::new(),
            answer: Vec::new(),
            scratch: Vec::new(),
            blocks: vec![Block::ZERO; REQUEST_BLOCKS as usize],
        }
    }

    /// What the source has now.
    pub fn list(&mut self) -> Result<Listing, Error> {
        match self.list_in(self.version.unwrap_or(VERSION)) {
            Err(Error::Refused(why)) if why.starts_with("it speaks version") => {
                self.list_in(PREVIOUS_VERSION)
            }
            listed => listed,
        }
    }

    fn list_in(&mut self, version: u32) -> Result<Listing, Error> {
        let hash = self.send(&Request::List { version, nonce: self.nonce })?;
        let Answer::Listing(listing) = receive(self.pipe, hash, &mut self.answer)? else {
            return Err(UNEXPECTED);
        };
        self.version = Some(version);
        Ok(*listing)
    }

    /// Whether the source takes reports and suspects, and tells its incidents.
    pub(super) fn takes_reports(&self) -> bool {
        self.version == Some(VERSION)
    }

    /// Has the source read these blocks of its snapshot of this era, and list the bad ones.
    pub fn suspect(&mut self, era: Era, ranges: &[BadRange]) -> Result<(), Error> {
        self.command(&Request::Suspect(era, ranges.to_vec()))
    }

    /// The source's incidents, unless its version does not tell them.
    pub(super) fn incidents(&mut self) -> Result<Option<Box<IncidentList>>, Error> {
        if !self.takes_reports() {
            return Ok(None);
        }
        let hash = self.send(&Request::Incidents)?;
        let answer = receive(self.pipe, hash, &mut self.answer)?;
        if let Answer::Incidents(list) = answer { Ok(Some(list)) } else { Err(UNEXPECTED) }
    }

    /// Has the source create the replica's snapshot with this token, unless that exists.
    pub(super) fn create(&mut self, token: u64) -> Result<(), Error> {
        self.command(&Request::Create(token))
    }

    /// Has the source delete the replica's snapshot of this era, if it has one.
    pub fn delete(&mut self, era: Era) -> Result<(), Error> {
        self.command(&Request::Delete(era))
    }

    /// What the source has in its admin block, unless it cannot read that.
    pub(super) fn admin(&mut self) -> Result<Option<SourceAdmin>, Error> {
        let hash = self.send(&Request::Admin)?;
        match receive(self.pipe, hash, &mut self.answer) {
            Ok(Answer::Admin(admin)) => Ok(Some(*admin)),
            Ok(_) => Err(UNEXPECTED),
            Err(Error::Refused(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The blocks in the source's list of bad data.
    pub(super) fn bad_blocks(&mut self) -> Result<Blocks, Error> {
        Ok(self.admin()?.map(|admin| admin.bad_blocks()).unwrap_or_default())
    }

    /// Fails if the source lists bad data.
    pub(super) fn refuse_listed_bad_data(&mut self) -> Result<(), Error> {
        if self.bad_blocks()?.is_empty() { Ok(()) } else { Err(Error::SourceListsBadData) }
    }

    pub(super) fn command(&mut self, request: &Request<'_>) -> Result<(), Error> {
        let hash = self.send(request)?;
        let answer = receive(self.pipe, hash, &mut self.answer)?;
        if matches!(answer, Answer::Done) { Ok(()) } else { Err(UNEXPECTED) }
    }

    /// Compares blocks of the disk with the source's, and visits them in the same order. An extent
    /// is split only if it has more than [`REQUEST_BLOCKS`].
    pub(super) fn compare(
        &mut self,
        disk: &Disk<'_>,
        extents: &mut dyn Iterator<Item = Extent>,
        visit: &mut Visit<'_>,
    ) -> Result<(), Error> {
        let mut left = extents.flat_map(requests).peekable();
        let mut in_flight = VecDeque::new();
        loop {
            if in_flight.len() < WINDOW && left.peek().is_some() {
                // Small extents share a request.
                let mut pieces = Vec::new();
                let mut room = REQUEST_BLOCKS;
                while let Some(extent) = left.next_if(|extent| extent.len() <= room) {
                    room -= extent.len();
                    pieces.push(self.own_piece(disk, extent));
                }
                in_flight.push_back((self.send(&Request::Compare(&pieces))?, pieces));
            } else if let Some((hash, pieces)) = in_flight.pop_front() {
                self.take_blocks(hash, &pieces, visit)?;
            } else {
                return Ok(());
            }
        }
    }

    /// Describes what the replica has in an extent. Its digest is unknown if the read fails.
    fn own_piece(&mut self, disk: &Disk<'_>, extent: Extent) -> Piece {
        let mine = &mut self.blocks[..extent.len() as usize];
        let digest = match disk.clone().read(extent.start(), mine) {
            Ok(()) => message::digest(mine, &mut self.scratch),
            Err(_) => UNKNOWN,
        };
        Piece::new(extent, digest)
    }

    /// Receives the answer to the request with this hash, and visits each of its pieces.
    fn take_blocks(
        &mut self,
        hash: Hash,
        pieces: &[Piece],
        visit: &mut Visit<'_>,
    ) -> Result<(), Error> {
        let Answer::Blocks(mut bytes) = receive(self.pipe, hash, &mut self.answer)? else {
            return Err(UNEXPECTED);
        };

        for piece in pieces {
            let extent = piece.extent();
            let blocks = &mut self.blocks[..extent.len() as usize];
            let marks = message::take_piece(&mut bytes, blocks)?;
            let unreadable = marks.iter().flatten().map(|at| extent.start().plus(*at as u64));
            let unreadable = &Vec::from_iter(unreadable);
            let theirs = marks.is_some().then_some(&*blocks);
            visit(Compared { extent, theirs, unreadable })?;
        }
        if bytes.is_empty() { Ok(()) } else { Err(UNEXPECTED) }
    }

    fn send(&mut self, request: &Request<'_>) -> Result<Hash, Error> {
        let place = Place::RequestAfter(self.last);
        self.last = frame::seal(&mut self.request, place, |body| request.emit(body));
        let written = self.pipe.write_all(&self.request).and_then(|()| self.pipe.flush());
        written.map(|()| self.last).map_err(|error| frame::broken(&error))
    }
}

/// The answer to the request with this hash, unless it is a refusal.
fn receive<'b>(
    pipe: &mut dyn Pipe,
    request: Hash,
    body: &'b mut Vec<u8>,
) -> Result<Answer<'b>, Error> {
    frame::read(pipe, Place::AnswerTo(request), body)?.ok_or_else(frame::ended)?;
    match Answer::parse(body)? {
        Answer::Refused(why) => Err(Error::Refused(why)),
        answer => Ok(answer),
    }
}
