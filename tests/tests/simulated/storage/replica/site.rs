//! A source and its replica, and what the replica must have.

use super::super::repair::disk::{Disk, OPTIONS, contents, contents_of, root, spoiled};
use super::source::{Link, Source, Tap, data, metadata};
use outrider_core::format::admin_block::AdminState;
use outrider_core::format::extent::Extent;
use outrider_core::format::health_block::HealthState;
use outrider_core::format::incident::IncidentList;
use outrider_core::format::replica::STATE_BLKNOS;
use outrider_core::format::slot_copies::SlotCopies;
use outrider_core::format::snapshots::{Era, Snapshot};
use outrider_core::format::super_block::Super;
use outrider_core::format::{Block, BlockNo, quorum::Slot};
use outrider_direct::repair::report::Report;
use outrider_direct::replica::{
    BadBlock, Error, Host, Listing, Owner, Promotion, Remote, Replica, State, SyncOptions, Synced,
    Verified, VerifyOptions, promote,
};
use outrider_direct::{Device, Memory, Options, Overlay, Progress};
use outrider_tests::check::checksums::scrub;
use outrider_tests::check::image::check;
use outrider_tests::scenario::scripted::snapshots::history::History;
use outrider_tests::sim::cluster::volume::{snapshots, volume};
use outrider_tests::sim::disk_image::DiskImage;
use outrider_tests::sim::rng::Rng;
use std::collections::BTreeMap;
use std::rc::Rc;

type Run<T> = Result<T, Error>;
pub(super) type Outcome = Result<(), String>;

pub(super) fn require(is_so: bool, what: impl Into<String>) -> Outcome {
    if is_so { Ok(()) } else { Err(what.into()) }
}

pub(super) fn owner() -> Owner {
    Owner { id: [1; 16], name: "host".to_owned(), key: [2; 32] }
}

/// A host whose clock runs so fast that progress is stored every few requests.
#[derive(Clone)]
pub(super) struct FastHost {
    now_s: i64,
    rng: Rng,
    pub(super) warnings: Vec<String>,
    /// What comparisons have found for the replica's clones.
    pub(super) bad_blocks: Vec<BadBlock>,
}

impl Host for FastHost {
    fn now_s(&mut self) -> i64 {
        self.now_s += 3;
        self.now_s
    }

    fn random(&mut self) -> u32 {
        self.rng.number() as u32
    }

    fn on_progress(&mut self, progress: Progress) {
        assert!(progress.done <= progress.total, "{progress:?}");
    }

    fn warn(&mut self, what: &str) {
        self.warnings.push(what.to_owned());
    }

    fn on_bad_blocks(&mut self, found: &[BadBlock]) {
        self.bad_blocks.extend_from_slice(found);
    }
}

/// The blocks that each snapshot reaches, by its era and the root of its manifest.
type Truth = BTreeMap<(Era, BlockNo, u64), Rc<Vec<(u64, Rc<Block>)>>>;

fn key(snapshot: &Snapshot) -> (Era, BlockNo, u64) {
    (snapshot.era, snapshot.manifest.node.blkno(), snapshot.manifest.node.seq())
}

/// A replica and its source at one moment.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) source: Source,
    pub(super) replica: DiskImage,
    pub(super) name: &'static str,
    pub(super) host: FastHost,
    /// The bytes that the last run has received.
    pub(super) bytes: usize,
    pub(super) truth: Truth,
}

impl Site {
    /// A simulated cluster with some files, and a blank device.
    pub(super) fn start(seed: u64) -> (History, Site) {
        let mut history = History::start(seed, None).unwrap();
        history.change(8).unwrap();
        let (image, rng) = (history.image(), Rng::new(seed));
        let site = Site {
            replica: DiskImage::new(image.blocks()),
            source: Source::new(image, Vec::new()),
            name: "main",
            host: FastHost { now_s: 1000, rng, warnings: Vec::new(), bad_blocks: Vec::new() },
            bytes: 0,
            truth: Truth::new(),
        };
        (history, site)
    }

    /// The same after a first update.
    pub(super) fn synced(seed: u64) -> (History, Site) {
        let (mut history, mut site) = Site::start(seed);
        site.update(&mut history).unwrap();
        (history, site)
    }

    /// Creates an ordinary snapshot.
    pub(super) fn snapshot(&mut self, history: &mut History, name: &str) -> Snapshot {
        self.retire(history);
        let snapshot = history.create(name).unwrap();
        self.source.shown.push(snapshot);
        snapshot
    }

    /// Deletes the snapshots that the source does not show, so that their blocks are used again.
    pub(super) fn retire(&mut self, history: &mut History) {
        let all = records(&history.image());
        all.iter().filter(|it| !self.source.has(it)).for_each(|it| history.delete(it).unwrap());
        self.source.spare.clear();
    }

    /// Serves the cluster's present state, from which a replica can create some snapshots.
    pub(super) fn publish(&mut self, history: &mut History) {
        self.retire(history);
        let first = root(&history.image()).fields().era.get();
        let spare = (first..first + 3).map(|it| history.create(&format!("spare-{it}")).unwrap());
        self.source.spare = spare.collect();
        self.serve(history.image());
    }

    /// Serves this image of the volume, in which the snapshots may have other manifests.
    pub(super) fn serve(&mut self, image: DiskImage) {
        let all = records(&image);
        for own in self.source.shown.iter_mut().chain(&mut self.source.spare) {
            *own = Snapshot { spec: own.spec, ..*all.iter().find(|it| it.era == own.era).unwrap() };
            let blocks = metadata(&image, own).into_iter().chain(data(&image, own, None));
            let blocks = blocks.map(|blkno| (blkno, Rc::clone(image.block(blkno)))).collect();
            self.truth.insert(key(own), Rc::new(blocks));
        }
        self.source.image = image;
    }

    /// Runs an operation on `disk`, which is made a replica if it is none.
    pub(super) fn connect<T>(
        &mut self,
        disk: &mut dyn Device,
        tap: &mut Tap<'_>,
        act: impl FnOnce(&mut Replica<'_>, &mut Remote<'_>, &Listing, &mut FastHost) -> Run<T>,
    ) -> Result<T, Error> {
        let mut tap = |source: &Source, request: Option<&[u8]>, frame: &mut Vec<u8>| {
            tap(source, request, frame);
        };
        let mut link = Link::new(&mut self.source, self.name, &mut tap);
        let mut remote = Remote::new(
            &mut link,
            [self.host.random().to_le_bytes(); 4].concat().try_into().unwrap(),
        );
        let result = remote.list().and_then(|listing| {
            if Replica::open(disk)?.is_none() {
                let key = [self.host.random().to_le_bytes(); 8].concat().try_into().unwrap();
                Replica::create(disk, &listing, &Owner { key, ..owner() })?;
            }
            act(&mut Replica::open(disk)?.unwrap(), &mut remote, &listing, &mut self.host)
        });
        self.bytes = link.bytes_received;
        result
    }

    pub(super) fn sync_on(
        &mut self,
        disk: &mut dyn Device,
        options: SyncOptions,
        tap: &mut Tap<'_>,
    ) -> Result<Synced, Error> {
        self.connect(disk, tap, |replica, remote, listing, host| {
            replica.sync(remote, listing, options, host)
        })
    }

    /// Runs an operation on a disk with the replica's contents.
    pub(super) fn with_disk<T>(&mut self, act: impl FnOnce(&mut Site, &mut Disk) -> T) -> T {
        let mut disk = Disk::new(&self.replica);
        let result = act(self, &mut disk);
        self.replica = disk.image;
        result
    }

    pub(super) fn sync_with(&mut self, options: SyncOptions) -> Result<Synced, Error> {
        self.with_disk(|site, disk| site.sync_on(disk, options, &mut |_, _, _| ()))
    }

    pub(super) fn sync(&mut self) -> Result<Synced, Error> {
        self.sync_with(SyncOptions::default())
    }

    /// Requires that an update succeeds, and leaves the source's newest snapshot as its only one.
    pub(super) fn follows(&mut self) -> Outcome {
        let synced = self.sync().map_err(|error| format!("the update fails: {error}"))?;
        require(synced == Synced::default(), format!("the update reports {synced:?}"))?;
        self.is_current()
    }

    pub(super) fn is_current(&self) -> Outcome {
        let state = self.complete(&self.replica)?;
        let own = self.source.shown.iter().filter(|it| it.spec.replica() == Some(self.name));
        require(own.eq(state.base()), "the source does not have just the base")?;
        require(state.base() == self.source.shown.last(), "the base is not the newest snapshot")
    }

    pub(super) fn update(&mut self, history: &mut History) -> Outcome {
        self.publish(history);
        self.follows()
    }

    /// Abandons a failed update. Returns the blocks that it discards.
    pub(super) fn abandon_on(&mut self, disk: &mut Disk) -> (Vec<Extent>, Result<(), Error>) {
        let mut discarded = Vec::new();
        let result = self.connect(disk, &mut |_, _, _| (), |replica, remote, listing, host| {
            replica.abandon_update(remote, listing, host, &mut |unused| discarded.push(unused))
        });
        (discarded, result)
    }

    pub(super) fn verify_on(
        &mut self,
        disk: &mut Disk,
        options: VerifyOptions,
    ) -> Result<Verified, Error> {
        self.connect(disk, &mut |_, _, _| (), |replica, remote, listing, host| {
            replica.verify(remote, listing, options, host)
        })
    }

    pub(super) fn verify(&mut self, options: VerifyOptions) -> Result<Verified, Error> {
        self.with_disk(|site, disk| site.verify_on(disk, options))
    }

    pub(super) fn state(&self) -> State {
        state(&self.replica).unwrap().unwrap()
    }

    /// The state of a replica that has all blocks which it claims to have, whichever copy is read.
    pub(super) fn complete(&self, image: &DiskImage) -> Result<State, String> {
        let newest = state(image).map_err(|it| it.to_string())?.ok_or("it is no replica")?;
        let others = STATE_BLKNOS.map(|copy| state(&spoiled(image, [copy.0])).ok().flatten());
        for state in others.iter().flatten().chain([&newest]) {
            let listed = state.listed().iter().map(|it| (it, u64::MAX));
            let fetched = state.record().update.fetched.get();
            let pending = state.pending().iter().filter(|it| self.source.has(it));
            for (snapshot, end) in listed.chain(pending.map(|it| (it, fetched))) {
                let truth = self.truth.get(&key(snapshot)).ok_or("a snapshot never existed")?;
                let is_wrong =
                    |(at, good): &&(u64, Rc<Block>)| *at < end && image.block(*at).0 != good.0;
                if let Some((blkno, _)) = truth.iter().find(is_wrong) {
                    return Err(format!("block {blkno} of {:?} is wrong", snapshot.spec.name));
                }
            }
        }
        Ok(newest)
    }

    pub(super) fn promotion(&self, keep: usize) -> Promotion {
        let source = volume(&self.source.image);
        let source = source
            .unwrap_or_else(|| *Replica::open(&mut self.source.clone()).unwrap().unwrap().volume());
        let voters = Slot::ALL.map(|slot| source.voter(slot.number()));
        Promotion { voters, uuid: None, label: None, keep }
    }

    pub(super) fn promote_on(&self, disk: &mut Disk, keep: usize) -> Result<Report, Error> {
        let options = Options { cluster_key: [self.host.now_s as u8; 32], ..OPTIONS };
        self.promote_with(disk, keep, &options)
    }

    pub(super) fn promote_with(
        &self,
        disk: &mut Disk,
        keep: usize,
        options: &Options,
    ) -> Result<Report, Error> {
        let (mut store, how) = (Memory::default(), (&self.promotion(keep), options));
        promote(disk, &mut Overlay::new(&mut store), how, &mut |_| true, &mut |_| ())
    }

    /// Requires that an image is a clean volume with these snapshots, and the files of the last.
    pub(super) fn is_promoted(
        &self,
        image: &DiskImage,
        kept: &[Snapshot],
    ) -> Result<Super, String> {
        let volume = volume(image).ok_or("it is no volume")?;
        let findings = check(image, &volume);
        require(findings.is_empty(), format!("check finds {findings:?}"))?;
        scrub(image, &volume)?;
        let expected =
            Vec::from_iter(kept.iter().map(|it| contents_of(&self.replica, &it.manifest)));
        require(Some(&contents(image)) == expected.last(), "the files are not those of the base")?;
        let found = records(image);
        require(
            found.iter().map(|it| it.spec).eq(kept.iter().map(|it| it.spec)),
            "snapshots differ",
        )?;
        let found = found.iter().map(|it| contents_of(image, &it.manifest));
        require(found.eq(expected), "a snapshot has other files").map(|()| volume)
    }

    /// The volume that the replica becomes.
    pub(super) fn promoted(&self) -> Result<(DiskImage, Super), String> {
        let mut disk = Disk::new(&self.replica);
        let report = self.promote_on(&mut disk, usize::MAX).map_err(|it| it.to_string())?;
        require(report.is_empty(), format!("the promotion reports {report:?}"))?;
        self.is_promoted(&disk.image, self.state().listed()).map(|volume| (disk.image, volume))
    }
}

pub(super) fn records(image: &DiskImage) -> Vec<Snapshot> {
    snapshots(image, &volume(image).unwrap(), &root(image))
}

pub(super) fn state(image: &DiskImage) -> Result<Option<State>, Error> {
    let mut device = Source::new(image.clone(), Vec::new());
    Ok(Replica::open(&mut device)?.map(|it| it.state().clone()))
}

/// The incidents of a volume.
pub(super) fn incidents(image: &DiskImage) -> IncidentList {
    let mut state = HealthState::default();
    for blkno in Slot::ALL.into_iter().flat_map(HealthState::copies) {
        state.keep_if_newer(image.block(blkno.0), &volume(image).unwrap().volume(), blkno);
    }
    state.stored.incidents
}

/// The admin block of a volume.
pub(super) fn admin_state(image: &DiskImage, volume: &Super) -> AdminState {
    let mut state = AdminState::default();
    for blkno in Slot::ALL.into_iter().flat_map(AdminState::copies) {
        state.keep_if_newer(image.block(blkno.0), &volume.volume(), blkno);
    }
    state
}
