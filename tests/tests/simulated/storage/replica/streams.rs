//! Faults on the pipe, and requests that no replica makes.

use super::site::{Outcome, Site, require};
use super::source::Source;
use outrider_core::format::layout::SUPER_BLKNO;
use outrider_core::format::snapshots::{Era, Snapshot};
use outrider_core::format::{Block, BlockNo};
use outrider_direct::replica::{BODY_BYTES_MAX, Error, Server, SyncOptions};
use outrider_tests::sim::cluster::volume::volume;
use std::assert_matches;
use std::rc::Rc;

const HASH_BYTES: usize = 16;

/// A frame as the format's description has it. `before` is the frame that its hash depends on.
fn seal(body: &[u8], before: &[u8], is_answer: bool) -> Vec<u8> {
    let (mut key, length) = ([0; 32], body.len() as u32);
    key[..HASH_BYTES].copy_from_slice(before.last_chunk::<HASH_BYTES>().unwrap_or(&[0; _]));
    key[HASH_BYTES] = is_answer.into();
    let hash = blake3::keyed_hash(&key, body);
    [b"ORpl", &length.to_le_bytes(), &(!length).to_le_bytes(), body, &hash.as_bytes()[..HASH_BYTES]]
        .concat()
}

/// A replica before an update, and the frames of that update: each request, and then its answer.
pub(crate) struct Session {
    site: Site,
    pub(crate) frames: Vec<Vec<u8>>,
}

impl Session {
    pub(crate) fn record() -> Session {
        let (mut history, mut site) = Site::synced(0);
        history.change(4).unwrap();
        history.put("unchecked", 2, 2).unwrap();
        site.publish(&mut history);
        let mut frames = Vec::new();
        let mut tap = |_: &_, _: Option<&[u8]>, frame: &mut Vec<u8>| frames.push(frame.clone());
        site.clone()
            .with_disk(|site, disk| site.sync_on(disk, SyncOptions::default(), &mut tap))
            .unwrap();
        Session { site, frames }
    }

    /// Repeats the update, in which `change` gets each frame with its number.
    fn disturb(&self, mut change: impl FnMut(usize, &mut Vec<u8>)) -> (Site, Result<(), Error>) {
        let (mut site, mut numbers) = (self.site.clone(), 0..);
        let mut tap =
            |_: &_, _: Option<&[u8]>, frame: &mut _| change(numbers.next().unwrap(), frame);
        let result =
            site.with_disk(|site, disk| site.sync_on(disk, SyncOptions::default(), &mut tap));
        (site, result.map(drop))
    }

    /// Repeats the update with another frame, or with another body in a valid frame. Returns
    /// whether it succeeds. Only a source that lies can leave a wrong replica.
    pub(crate) fn replay(&self, nth: usize, is_body: bool, bytes: &[u8]) -> bool {
        let before = (nth + nth % 2).checked_sub(2).map_or(&[][..], |at| &self.frames[at]);
        let other = if is_body { seal(bytes, before, nth % 2 == 1) } else { bytes.to_vec() };
        let (site, result) = self.disturb(|at, frame| {
            if at == nth {
                frame.clone_from(&other);
            }
        });
        assert!(is_body || site.complete(&site.replica).unwrap().base().is_some());
        result.is_ok()
    }
}

#[test]
fn frames_are_as_the_format_describes_them() {
    let session = Session::record();
    for (nth, frame) in session.frames.iter().enumerate() {
        assert!(session.replay(nth, true, &frame[12..frame.len() - HASH_BYTES]), "frame {nth}");
    }
}

#[test]
fn update_fails_at_any_changed_lost_or_misplaced_frame_and_can_be_repeated() {
    let session = Session::record();
    for (nth, frame) in session.frames.iter().enumerate() {
        let flipped = [0, 5, 9, 12, frame.len() / 2, frame.len() - 1].map(|at| {
            let mut frame = frame.clone();
            frame[at] ^= 16;
            frame
        });
        let cut = [0, 3, 12, frame.len() - 1].map(|at| frame[..at].to_vec());
        let misplaced = session.frames[..nth].iter().rev().take(2).cloned();
        let banner = [b"Welcome!\n", &frame[..]].concat();
        for other in flipped.into_iter().chain(cut).chain(misplaced).chain([banner]) {
            let (mut site, result) = session.disturb(|at, frame| {
                if at == nth {
                    frame.clone_from(&other);
                }
            });
            assert_matches!(result, Err(Error::Pipe(_) | Error::Malformed(_)), "{result:?}");
            assert!(site.complete(&site.replica).unwrap().base().is_some());
            site.follows().unwrap();
        }
    }
}

/// The body of the answer to a request after `List`.
fn ask(source: &mut Source, request: &[u8]) -> Result<Vec<u8>, Error> {
    let (mut server, mut answer) = (Server::new("main"), Vec::new());
    let list = seal(&[&[1, 1, 0, 0, 0][..], &[0; 16]].concat(), &[], false);
    server.serve_one(source, &mut &list[..], &mut answer)?;
    answer.clear();
    server.serve_one(source, &mut &seal(request, &list, false)[..], &mut answer)?;
    Ok(answer[12..answer.len() - HASH_BYTES].to_vec())
}

fn compare(start: u64, blocks: u16) -> Vec<u8> {
    [&[4][..], &start.to_le_bytes(), &blocks.to_le_bytes(), &[0xff; 16]].concat()
}

pub(super) fn cluster_key_is_not_sent() -> Outcome {
    let Session { mut site, frames } = Session::record();
    let (volume, mut spare) = (volume(&site.source.image).unwrap(), Block::ZERO);
    volume.seal(&mut spare, BlockNo(30_000));
    site.source.image.write(30_000, Rc::new(spare));
    let places = [30_000, SUPER_BLKNO.0, volume.blocks() - 1];
    let answers = places.map(|blkno| ask(&mut site.source, &compare(blkno, 1)).unwrap());
    let has_key = |bytes: &Vec<u8>| bytes.windows(32).any(|it| it == volume.fields().cluster_key);
    require(!frames.iter().chain(&answers).any(has_key), "the cluster key is sent")
}

#[test]
fn source_refuses_what_no_replica_needs() {
    cluster_key_is_not_sent().unwrap();
    let (_, Site { mut source, .. }) = Site::synced(0);
    let (end, refused) = (source.image.blocks(), Ok(128));
    for request in [compare(255, 2), compare(end - 2, 2), compare(u64::MAX, 9), vec![1; 21]] {
        assert_eq!(ask(&mut source, &request).map(|it| it[0]), refused);
    }
    for request in [compare(300, 0), compare(300, 257), vec![], vec![4; BODY_BYTES_MAX + 1]] {
        assert_matches!(ask(&mut source, &request), Err(Error::Malformed(_)));
    }
    let last = *source.spare.back().unwrap();
    source.spare.extend([1, 2].map(|more| Snapshot { era: Era(last.era.0 + more), ..last }));
    let kinds =
        [1, 1, 2, 3, 4].map(|token| ask(&mut source, &[2, token, 0, 0, 0, 0, 0, 0, 0]).unwrap()[0]);
    assert_eq!((kinds, source.shown.len()), ([130, 130, 130, 130, 128], 4));
}
