//! The frames on the pipe between a replica and its source.
//!
//! The pipe is any command, which may add output of its own, or lose or change bytes. So each
//! message travels in a frame that shows that. See `docs/internals/format/replicas.md`.
//!
//! ```text
//!   | "ORpl" | length | complement of the length | body | hash |
//!       4        4                 4                       16
//! ```
//!
//! # Invariants
//!
//! * The length is checked before anything is allocated or awaited for it.
//! * The hash is BLAKE3 of the body, keyed with the frame's direction and its *predecessor*: for a
//!   request the hash of the previous request, and for an answer that of its request. The first
//!   request has a nonce. So no frame passes in another place, or in another connection.

use super::error::Error;
use std::io::{self, ErrorKind, Read};

/// The longest body of a frame.
pub const BODY_BYTES_MAX: usize = 2 << 20;

const MAGIC: [u8; 4] = *b"ORpl";
const HEADER_BYTES: usize = 12;

/// The hash of a frame.
pub(super) type Hash = [u8; 16];

/// The place of a frame in its connection.
#[derive(Clone, Copy)]
pub(super) enum Place {
    /// The request after the one with this hash; all zero for the first.
    RequestAfter(Hash),
    /// The answer to the request with this hash.
    AnswerTo(Hash),
}

impl Place {
    fn hash(self, body: &[u8]) -> Hash {
        let (Place::RequestAfter(before) | Place::AnswerTo(before)) = self;
        let mut key = [0; 32];
        key[..before.len()].copy_from_slice(&before);
        key[before.len()] = u8::from(matches!(self, Place::AnswerTo(_)));

        let mut hash = Hash::default();
        hash.copy_from_slice(&blake3::keyed_hash(&key, body).as_bytes()[..size_of::<Hash>()]);
        hash
    }
}

/// Replaces the contents of `frame` with a frame whose body `emit` appends, and returns its hash.
pub(super) fn seal(frame: &mut Vec<u8>, place: Place, emit: impl FnOnce(&mut Vec<u8>)) -> Hash {
    frame.clear();
    frame.resize(HEADER_BYTES, 0);
    emit(frame);

    let (header, body) = frame.split_at_mut(HEADER_BYTES);
    assert!(body.len() <= BODY_BYTES_MAX, "every message fits in a frame");
    let length = body.len() as u32;
    header.copy_from_slice([MAGIC, length.to_le_bytes(), (!length).to_le_bytes()].as_flattened());

    let hash = place.hash(body);
    frame.extend(hash);
    hash
}

/// Reads a frame's body into `body`, and returns its hash. `None` if the stream ends before it.
pub(super) fn read(
    stream: &mut dyn Read,
    place: Place,
    body: &mut Vec<u8>,
) -> Result<Option<Hash>, Error> {
    // The first byte is read alone, because only an end before it is no error.
    let mut header = [[0; 4]; 3];
    let (first, rest) = header.as_flattened_mut().split_at_mut(1);
    match stream.read_exact(first) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(broken(&error)),
        Ok(()) => {}
    }
    stream.read_exact(rest).map_err(|error| broken(&error))?;

    let [length, complement] = [header[1], header[2]].map(u32::from_le_bytes);
    if header[0] != MAGIC {
        return Err(Error::Malformed("it has other output than that of outrider replica"));
    }
    if length != !complement || length as usize > BODY_BYTES_MAX {
        return Err(Error::Malformed("a frame has an invalid length"));
    }

    let mut hash = Hash::default();
    body.resize(length as usize, 0);
    stream.read_exact(body).map_err(|error| broken(&error))?;
    stream.read_exact(&mut hash).map_err(|error| broken(&error))?;
    if hash != place.hash(body) {
        return Err(Error::Malformed("a frame is corrupt or out of place"));
    }
    Ok(Some(hash))
}

/// The error for a failed read or write of the pipe.
pub(super) fn broken(error: &io::Error) -> Error {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe => ended(),
        _ => Error::Pipe(format!("the connection has failed: {error}")),
    }
}

pub(super) fn ended() -> Error {
    Error::Pipe("the connection has ended early".to_owned())
}
