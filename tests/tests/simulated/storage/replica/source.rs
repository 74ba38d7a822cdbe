//! A source that serves one image, and the pipe to it.
//!
//! The image has spare snapshots, which stay hidden until a replica asks for a new one. So a source
//! can be cloned, and an update repeated from any point.

use super::super::repair::disk::{contents_of, root, runs_of, spoiled};
use outrider_core::format::bad_data::BadRange;
use outrider_core::format::btree::Node;
use outrider_core::format::incident::IncidentList;
use outrider_core::format::item::{FileExtent, Mapping};
use outrider_core::format::key::{ItemKey, Key};
use outrider_core::format::snapshots::{Era, Snapshot, SnapshotName};
use outrider_core::format::{Block, BlockNo, Ino};
use outrider_direct::Device;
use outrider_direct::replica::{Listing, Replica, Report, Served, Server, SourceAdmin};
use outrider_hal::IoError;
use outrider_tests::check::image::amended;
use outrider_tests::sim::cluster::volume::volume;
use outrider_tests::sim::disk_image::DiskImage;
use std::collections::{BTreeSet, VecDeque};
use std::io::{self, Read, Write};
use std::ops::Range;

#[derive(Clone)]
pub(super) struct Source {
    pub(super) image: DiskImage,
    /// The snapshots that it shows, unless the image is a replica.
    pub(super) shown: Vec<Snapshot>,
    pub(super) spare: VecDeque<Snapshot>,
    pub(super) unreadable: BTreeSet<u64>,
    /// A snapshot that expires when one of these blocks is first read. They are then overwritten.
    pub(super) expiring: Option<(Snapshot, BTreeSet<u64>)>,
    /// The snapshot of the last update that the replica has confirmed.
    pub(super) confirmed: Option<Era>,
    pub(super) admin: SourceAdmin,
    pub(super) incidents: IncidentList,
    /// The bad data that replicas have had it list.
    pub(super) recorded: Vec<BadRange>,
    pub(super) report: Option<Report>,
}

impl Source {
    pub(super) fn new(image: DiskImage, shown: Vec<Snapshot>) -> Source {
        Source {
            image,
            shown,
            spare: VecDeque::new(),
            unreadable: BTreeSet::new(),
            expiring: None,
            confirmed: None,
            admin: SourceAdmin::default(),
            incidents: IncidentList::default(),
            recorded: Vec::new(),
            report: None,
        }
    }

    pub(super) fn spoil(&mut self, blknos: impl IntoIterator<Item = u64>) {
        self.image = spoiled(&self.image, blknos);
    }

    pub(super) fn has(&self, snapshot: &Snapshot) -> bool {
        self.shown.iter().any(|it| it.era == snapshot.era)
    }
}

impl Served for Source {
    fn list(&mut self) -> Result<Listing, String> {
        let Some(found) = volume(&self.image) else {
            return Ok(Replica::open(self).unwrap().unwrap().listing());
        };
        let volume = amended(&self.image, &found);
        Ok(Listing::of_volume(&volume, &root(&self.image), self.shown.clone()))
    }

    fn admin(&mut self) -> Result<SourceAdmin, String> {
        match volume(&self.image) {
            Some(_) => Ok(self.admin.clone()),
            None => Ok(Replica::open(self).unwrap().unwrap().state().admin()),
        }
    }

    fn incidents(&mut self) -> Result<IncidentList, String> {
        match volume(&self.image) {
            Some(_) => Ok(self.incidents),
            None => Ok(*Replica::open(self).unwrap().unwrap().state().losses()),
        }
    }

    fn record_bad_data(&mut self, ranges: &[BadRange]) -> Result<(), String> {
        self.recorded.extend(ranges);
        Ok(())
    }

    fn note_report(&mut self, report: &Report) -> Result<(), String> {
        self.report = Some(report.clone());
        Ok(())
    }

    fn create(&mut self, name: SnapshotName, token: u64) -> Result<(), String> {
        let mut new = self.spare.pop_front().ok_or("no snapshot is left")?;
        (new.spec.name, new.spec.token) = (name, token);
        self.shown.push(new);
        Ok(())
    }

    fn hold(&mut self, _: &Snapshot) -> Result<(), String> {
        Ok(())
    }

    fn delete(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        self.shown.retain(|it| it.era != snapshot.era);
        Ok(())
    }

    fn note_attempt(&mut self, _: Option<&Snapshot>) {}

    fn note_update(&mut self, snapshot: &Snapshot) -> Result<(), String> {
        self.confirmed = Some(snapshot.era);
        Ok(())
    }

    fn device(&mut self) -> Result<&mut dyn Device, String> {
        Ok(self)
    }
}

impl Device for Source {
    fn blocks(&self) -> u64 {
        self.image.blocks()
    }

    fn read(&mut self, start: BlockNo, blocks: &mut [Block]) -> Result<(), IoError> {
        for (blkno, block) in (start.0..).zip(blocks) {
            if let Some((snapshot, own)) = self.expiring.take_if(|(_, own)| own.contains(&blkno)) {
                self.delete(&snapshot).unwrap();
                self.spoil(own);
            }
            if self.unreadable.contains(&blkno) {
                return Err(IoError::Device);
            }
            block.0 = self.image.block(blkno).0;
        }
        Ok(())
    }

    fn write(&mut self, _: BlockNo, _: &[Block]) -> Result<(), IoError> {
        panic!("a source is written")
    }

    fn flush(&mut self) -> Result<(), IoError> {
        panic!("a source is flushed")
    }
}

/// Changes a frame on its way. It gets the source, and the last request if the frame is an answer.
pub(super) type Tap<'a> = dyn FnMut(&Source, Option<&[u8]>, &mut Vec<u8>) + 'a;

/// A pipe whose other end runs when an answer is awaited.
pub(super) struct Link<'a> {
    source: &'a mut Source,
    server: Option<Server>,
    tap: &'a mut Tap<'a>,
    requests: VecDeque<Vec<u8>>,
    answers: VecDeque<u8>,
    pub(super) bytes_received: usize,
}

impl<'a> Link<'a> {
    pub(super) fn new(source: &'a mut Source, name: &str, tap: &'a mut Tap<'a>) -> Link<'a> {
        let (requests, answers) = Default::default();
        Link { source, server: Some(Server::new(name)), tap, requests, answers, bytes_received: 0 }
    }
}

impl Write for Link<'_> {
    fn write(&mut self, frame: &[u8]) -> io::Result<usize> {
        self.requests.push_back(frame.to_vec());
        Ok(frame.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Read for Link<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.answers.is_empty()
            && let Some((server, mut request)) = self.server.as_mut().zip(self.requests.pop_front())
        {
            let mut answer = Vec::new();
            (self.tap)(self.source, None, &mut request);
            match server.serve_one(self.source, &mut &request[..], &mut answer) {
                Ok(true) => (self.tap)(self.source, Some(&request), &mut answer),
                Ok(false) | Err(_) => self.server = None,
            }
            self.bytes_received += answer.len();
            self.answers.extend(answer);
        }
        self.answers.read(bytes)
    }
}

/// The blocks of a snapshot's nodes, with their mirrors, and of its runs.
pub(super) fn metadata(image: &DiskImage, snapshot: &Snapshot) -> BTreeSet<u64> {
    let (mut left, mut all) = (vec![snapshot.manifest.node.blkno().0], BTreeSet::new());
    while let Some(blkno) = left.pop() {
        let node = Node::new(image.block(blkno));
        left.extend(
            (0..node.count()).filter(|_| node.level() > 0).map(|it| node.child(it).blkno().0),
        );
        all.extend([blkno, blkno + 1]);
    }
    let runs = runs_of(image, &snapshot.manifest).into_iter().map(|(_, run)| run.extent());
    all.extend(runs.flat_map(|it| it.start().0..it.end().0));
    all
}

/// The written extents of a snapshot's files.
pub(super) fn extents(image: &DiskImage, snapshot: &Snapshot) -> Vec<(Ino, Range<u64>)> {
    let blocks = |(key, value): (Key, Vec<u8>)| {
        let Ok(ItemKey::Extent { ino, last }) = ItemKey::parse(&key) else { return None };
        // The file's data follows the value.
        let extent = FileExtent::parse(last, &value[..value.len() % size_of::<Block>()]).unwrap();
        let Mapping::Data(data) = extent.mapping else { return None };
        Some((ino, data.at.0..data.at.0 + extent.len))
    };
    contents_of(image, &snapshot.manifest).into_iter().filter_map(blocks).collect()
}

/// Their blocks, or those of one file.
pub(super) fn data(image: &DiskImage, snapshot: &Snapshot, only: Option<Ino>) -> BTreeSet<u64> {
    let all = extents(image, snapshot).into_iter();
    all.filter(|(ino, _)| only.is_none_or(|only| only == *ino)).flat_map(|it| it.1).collect()
}
