//! Corrupt and unreadable blocks on either side, in updates and in comparisons.

use super::super::repair::disk::{Sector, runs_of, spoiled, zeroed};
use super::site::{Outcome, Site, require};
use super::source::{data, metadata};
use super::updates::AGAIN;
use outrider_core::crc32c::crc32c;
use outrider_core::format::bad_data::{BadRange, Fault};
use outrider_core::format::key::FileBlock;
use outrider_core::format::layout::SUPER_BLKNO;
use outrider_core::format::{BLOCK_BYTES, Block, BlockNo, Ino};
use outrider_direct::replica::{
    Difference, Error, Files, Fix, Start, SyncOptions, Verified, VerifyOptions,
};
use std::assert_matches;
use std::collections::BTreeSet;
use std::rc::Rc;

const ACCEPT: SyncOptions =
    SyncOptions { start: Start::Continue, accepts_bad_data: true, accepts_stale_source: false };

fn inos(files: &Files) -> Vec<Ino> {
    files.first().iter().map(|file| file.ino).collect()
}

/// The second block of a file in the source's newest snapshot.
fn block_of(site: &Site, ino: Ino) -> u64 {
    let newest = site.source.spare.back().or(site.source.shown.last()).unwrap();
    *data(&site.source.image, newest, Some(ino)).iter().nth(1).unwrap()
}

pub(super) fn clone_of_a_corrupt_file_spares_the_good_copy() -> Outcome {
    for (seed, writes, is_unreadable) in [(0, 1, false), (1, 1, false), (0, 2, false), (0, 2, true)]
    {
        let (mut history, mut site) = Site::start(seed);
        let template = history.put("template", 20, writes).unwrap();
        site.update(&mut history)?;
        let clone = history.clone_file("template", "clone").unwrap();
        site.publish(&mut history);
        let bad = block_of(&site, template);
        match is_unreadable {
            true => _ = site.source.unreadable.insert(bad),
            false => site.source.spoil([bad]),
        }
        let synced = site.sync().map_err(|it| it.to_string())?;
        site.is_current()?;
        require(inos(&synced.kept) == [template, clone], format!("it reports {synced:?}"))?;
    }
    Ok(())
}

pub(super) fn new_start_spares_the_good_copy() -> Outcome {
    for (seed, is_unreadable) in [(0, false), (1, false), (0, true)] {
        let (mut history, mut site) = Site::start(seed);
        let [good, stale] = ["good", "stale"].map(|name| history.put(name, 20, 1).unwrap());
        site.update(&mut history)?;
        site.source.shown.clear();
        site.publish(&mut history);
        let (bad, stale) = (block_of(&site, good), block_of(&site, stale));
        match is_unreadable {
            true => _ = site.source.unreadable.insert(bad),
            false => site.source.spoil([bad]),
        }
        // These five bytes are a multiple of the polynomial, so the block keeps its checksum.
        let mut twin = Block::clone(site.replica.block(stale));
        twin.0.iter_mut().zip([0xf1, 0x76, 0xec, 0x05, 0x01]).for_each(|(it, bits)| *it ^= bits);
        assert_eq!(crc32c(&twin.0), crc32c(&site.replica.block(stale).0));
        site.replica.write(stale, Rc::new(twin));
        let synced = site.sync_with(AGAIN).map_err(|it| it.to_string())?;
        site.is_current()?;
        require(inos(&synced.kept) == [good], format!("it reports {synced:?}"))?;
    }
    Ok(())
}

/// The base is lost, and a block is overwritten in place without its checksum. That still describes
/// the replica's copy.
pub(super) fn new_start_takes_an_overwrite_in_doubt() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    let ino = history.put("table", 4, 1).unwrap();
    site.update(&mut history)?;
    let blocks = data(&site.source.image, site.source.shown.last().unwrap(), Some(ino));

    site.source.shown.clear();
    site.retire(&mut history);
    history.fail_overwrite(ino).unwrap();
    site.publish(&mut history);
    assert_eq!(data(&site.source.image, &site.source.spare[0], Some(ino)), blocks, "in place");

    let synced = site.sync_with(AGAIN).map_err(|error| error.to_string())?;
    site.is_current()?;
    require(inos(&synced.kept).is_empty(), format!("it reports {synced:?}"))
}

const FORCED: VerifyOptions = VerifyOptions { fix: Fix::Forced, time_s: None };
const AGAIN_ACCEPTING: SyncOptions = SyncOptions { accepts_bad_data: true, ..AGAIN };

/// A replica with a file without checksums. Returns that, one of its blocks, and its contents.
fn with_unchecked_file() -> Result<(Site, Ino, u64, Rc<Block>), String> {
    let (mut history, mut site) = Site::start(0);
    let ino = history.put("table", 20, 2).unwrap();
    site.update(&mut history)?;
    site.publish(&mut history);

    let blkno = block_of(&site, ino);
    let good = Rc::clone(site.replica.block(blkno));
    Ok((site, ino, blkno, good))
}

/// The source was promoted from another replica, which had accepted zeros for a block.
pub(super) fn listed_zeros_replace_no_good_copy() -> Outcome {
    let (mut site, ino, blkno, good) = with_unchecked_file()?;
    site.source.image = zeroed(&site.source.image, [blkno]);
    let entry = BadRange {
        ino,
        first: FileBlock(1),
        blkno: BlockNo(blkno),
        blocks: 1,
        fault: Fault::Doubtful,
    };
    site.source.admin.bad_data.insert(entry);

    let verified = site.verify(FORCED).map_err(|error| error.to_string())?;
    require(verified.files.keys().eq(&[Difference::SourceBad]), format!("{verified:?}"))?;
    let refused = site.sync_with(AGAIN);
    require(refused == Err(Error::SourceListsBadData), format!("a new start gives {refused:?}"))?;

    let synced = site.sync_with(AGAIN_ACCEPTING).map_err(|error| error.to_string())?;
    require(inos(&synced.kept) == [ino], format!("it reports {synced:?}"))?;
    require(site.replica.block(blkno).0 == good.0, "the good copy is gone")
}

/// A new start meets an unreadable sector, which later reads as zeros.
pub(super) fn kept_block_outlasts_a_remapped_sector() -> Outcome {
    let (mut site, _, blkno, good) = with_unchecked_file()?;
    site.source.unreadable.insert(blkno);
    site.sync_with(AGAIN_ACCEPTING).map_err(|error| error.to_string())?;

    let timer = VerifyOptions { fix: Fix::Confirmed, time_s: None };
    for _ in ["unreadable", "zeros"] {
        site.verify(timer).map_err(|error| error.to_string())?;
        require(site.replica.block(blkno).0 == good.0, "the good copy is gone")?;
        require(!site.state().admin().bad_data.all().is_empty(), "the doubt is forgotten")?;

        site.source.unreadable.clear();
        site.source.image = zeroed(&site.source.image, [blkno]);
    }
    Ok(())
}

#[test]
fn block_without_a_checksum_yields_to_no_zeros_and_stays_doubtful() {
    listed_zeros_replace_no_good_copy().unwrap();
    kept_block_outlasts_a_remapped_sector().unwrap();
}

/// A block without a checksum changes on one side, and then the source adds checksums. The replica
/// cannot tell which side that was, so it must keep its copy until the operator decides.
pub(super) fn late_checksum_replaces_no_copy() -> Outcome {
    for (seed, is_known, is_split) in
        [(0, false, false), (1, false, false), (0, true, false), (0, false, true)]
    {
        let (mut history, mut site) = Site::start(seed);
        let ino = history.put("image", 20, 2).unwrap();
        site.update(&mut history)?;

        let blkno = block_of(&site, ino);
        site.replica = spoiled(&site.replica, [blkno]);
        let own = Rc::clone(site.replica.block(blkno));
        let is_kept = |site: &Site, step: &str| {
            require(site.replica.block(blkno).0 == own.0, format!("{step} has replaced the block"))
        };
        if is_known {
            site.verify(fix(Fix::Confirmed)).map_err(|error| error.to_string())?;
        }

        if is_split {
            history.overwrite_end(ino, 20).unwrap();
        }
        history.add_checksums(ino).unwrap();
        site.publish(&mut history);
        let synced = site.sync().map_err(|error| error.to_string())?;
        is_kept(&site, "the update")?;
        require(inos(&synced.kept) == [ino], format!("it reports {synced:?}"))?;

        let verified = site.verify(fix(Fix::Confirmed)).map_err(|error| error.to_string())?;
        is_kept(&site, "the comparison")?;
        require(found(&verified) == [(Difference::Undecided, vec![ino])], "it is decided")?;

        history.clone_file("image", "clone").unwrap();
        site.publish(&mut history);
        for options in [SyncOptions::default(), AGAIN] {
            site.sync_with(options).map_err(|error| format!("{options:?}: {error}"))?;
            is_kept(&site, &format!("{options:?}"))?;
        }

        site.verify(FORCED).map_err(|error| error.to_string())?;
        site.is_current()?;
        require(site.state().admin().bad_data.all().is_empty(), "the doubt outlasts its remedy")?;
    }
    Ok(())
}

#[test]
fn checksum_that_is_younger_than_a_difference_decides_nothing() {
    late_checksum_replaces_no_copy().unwrap();
}

#[test]
fn file_with_more_bad_ranges_than_are_listed_is_sound_after_their_correction() {
    let (mut history, mut site) = Site::start(0);
    let ino = history.put("file", 20, 1).unwrap();
    site.update(&mut history).unwrap();
    let blocks = data(&site.source.image, site.source.shown.last().unwrap(), Some(ino));
    site.replica = spoiled(&site.replica, blocks.into_iter().step_by(2));

    assert_eq!(site.verify(fix(Fix::No)).unwrap().left, 10);
    assert!(site.state().admin().bad_data.all().iter().any(|entry| entry.fault == Fault::More));
    assert_eq!(site.verify(fix(Fix::Confirmed)).unwrap().fixed, 10);
    assert_eq!(site.state().admin().bad_data.all(), []);
}

pub(super) fn new_bad_data_fails_until_it_is_gone() -> Outcome {
    for (seed, writes, is_unreadable) in [(0, 1, false), (1, 1, false), (0, 1, true), (0, 2, true)]
    {
        let (mut history, mut site) = Site::synced(seed);
        let (ino, base) = (history.put("bad", 20, writes).unwrap(), site.state().base().copied());
        site.publish(&mut history);
        let (bad, mut with_file) = (block_of(&site, ino), site.clone());
        let spoil = |site: &mut Site| match is_unreadable {
            true => _ = site.source.unreadable.insert(bad),
            false => site.source.spoil([bad]),
        };
        spoil(&mut site);
        let result = site.sync();
        let is_named = matches!(&result, Err(Error::BadData(files)) if inos(files) == [ino]);
        require(is_named, format!("the update gives {result:?}"))?;
        require(site.state().base() == base.as_ref(), "the base has changed")?;

        spoil(&mut with_file);
        let accepted = with_file.sync_with(ACCEPT).map_err(|it| it.to_string())?.accepted;
        require(inos(&accepted) == [ino], "the accepted file is not named")?;
        require(with_file.state().record().accepted_blocks.get() > 0, "that is not recorded")?;
        let is_zero = with_file.replica.block(bad).0 == [0; BLOCK_BYTES];
        require(is_zero == is_unreadable, "the block has other contents")?;

        let older = site.snapshot(&mut history, "older");
        history.unlink("bad").unwrap();
        site.publish(&mut history);
        spoil(&mut site);
        site.follows()?;
        require(!site.state().listed().contains(&older), "a snapshot with bad data is listed")?;
        require(site.host.warnings.iter().any(|it| it.contains("older")), "it is not named")?;
    }
    Ok(())
}

#[test]
fn bad_metadata_of_the_source_is_healed_on_the_way_or_fails_the_update() {
    let (mut history, mut site) = Site::synced(0);
    history.change(4).unwrap();
    site.publish(&mut history);
    let (goal, known) = (site.source.spare[0], metadata(&site.source.image, &site.source.shown[0]));
    let runs = runs_of(&site.source.image, &goal.manifest).into_iter().map(|(_, run)| run.extent());
    let run = runs.into_iter().find(|run| !known.contains(&run.start().0)).unwrap();
    let node = goal.manifest.node.blkno().0;
    for (first, second) in [(node, node + 1), (run.start().0, run.last().0)] {
        let mut healed = [site.clone(), site.clone()];
        healed[0].source.spoil([first]);
        healed[1].source.unreadable.insert(first);
        healed.iter_mut().for_each(|site| site.follows().unwrap());
        let mut lost = site.clone();
        lost.source.spoil([first, second]);
        assert_matches!(lost.sync(), Err(Error::SourceCorrupt(at)) if at.0 == first);
        lost.is_current().unwrap();
    }
}

pub(super) fn lost_write_is_noticed() -> Outcome {
    let (mut history, mut site) = Site::synced(0);
    let [checked, unchecked] =
        [("a", 1), ("b", 2)].map(|(name, writes)| history.put(name, 4, writes).unwrap());
    let doubted = history.put("c", 4, 1).unwrap();
    history.fail_overwrite(doubted).unwrap();
    site.publish(&mut history);

    let node = site.source.spare[0].manifest.node.blkno().0;
    let blocks = [unchecked, checked, doubted].map(|ino| block_of(&site, ino));
    for blkno in blocks.into_iter().chain([node + 1]) {
        let mut site = site.clone();
        let result = site.with_disk(|site, disk| {
            disk.sectors.insert(blkno, Sector::DropsWrites);
            site.sync_on(disk, SyncOptions::default(), &mut |_, _, _| ())
        });
        let blames_no_file = matches!(result, Err(Error::Unstable(_) | Error::Device(_)));
        require(blames_no_file, format!("without block {blkno}, the update gives {result:?}"))?;
        site.follows()?;
    }
    Ok(())
}

fn fix(fix: Fix) -> VerifyOptions {
    VerifyOptions { fix, time_s: None }
}

fn found(verified: &Verified) -> Vec<(Difference, Vec<Ino>)> {
    verified.files.iter().map(|(difference, files)| (*difference, inos(files))).collect()
}

pub(super) fn comparison_never_replaces_a_good_block() -> Outcome {
    for seed in 0..2 {
        let (mut history, mut site) = Site::start(seed);
        let files = [("a", 1), ("b", 1), ("c", 2)]
            .map(|(name, writes)| history.put(name, 20, writes).unwrap());
        site.update(&mut history)?;
        let [mine, theirs, unchecked] = files.map(|ino| block_of(&site, ino));
        site.replica = spoiled(&site.replica, [mine]);
        site.source.spoil([theirs, unchecked]);
        let kinds = [Difference::ReplicaBad, Difference::SourceBad, Difference::Undecided];
        let expected = Vec::from_iter(kinds.into_iter().zip(files.map(|ino| vec![ino])));
        for (how, fixed) in [(Fix::No, 0), (Fix::Confirmed, 1)] {
            let verified = site.verify(fix(how)).unwrap();
            let is_right = found(&verified) == expected
                && (verified.fixed, verified.left) == (fixed, 3 - fixed);
            require(
                is_right,
                format!("{how:?} gives {:?}, {} left", found(&verified), verified.left),
            )?;
        }
        site.complete(&site.replica)?;
        require(site.state().record().verify.differed == 2, "the differences are not recorded")?;
        let good = site.replica.block(theirs).clone();
        require(site.verify(fix(Fix::Forced)).unwrap().left == 1, "force corrects too little")?;
        require(site.replica.block(theirs).0 == good.0, "force replaces a confirmed block")?;
    }
    Ok(())
}

/// A snapshot keeps a doubt about a block that matches its checksum. It then rots on the source.
pub(super) fn comparison_in_a_doubt_keeps_the_matching_copy() -> Outcome {
    let (mut history, mut site) = Site::start(0);
    let ino = history.put("image", 4, 1).unwrap();

    // The second failed write repeats the bytes of the first.
    history.fail_overwrite(ino).unwrap();
    history.add_checksums(ino).unwrap();
    history.fail_overwrite(ino).unwrap();
    site.update(&mut history)?;

    let blkno = block_of(&site, ino);
    let good = site.replica.block(blkno).clone();
    site.source.spoil([blkno]);
    for how in [Fix::Confirmed, Fix::Forced] {
        let differences = found(&site.verify(fix(how)).unwrap());
        let blames_source = differences == [(Difference::SourceBad, vec![ino])];
        require(blames_source, format!("{how:?} gives {differences:?}"))?;
        require(site.replica.block(blkno).0 == good.0, "the good copy is gone")?;
        require(site.state().admin().bad_data.all().is_empty(), "the good copy is doubted")?;
    }
    Ok(())
}

#[test]
fn comparison_finds_and_corrects_each_bad_block_of_the_replica() {
    let (mut history, mut site) = Site::start(0);
    history.put("old", 3, 1).unwrap();
    site.snapshot(&mut history, "older");
    history.unlink("old").unwrap();
    site.update(&mut history).unwrap();
    let image = &site.source.image;
    let reach = |it| metadata(image, it).into_iter().chain(data(image, it, None));
    let all = BTreeSet::from_iter(site.source.shown.iter().flat_map(reach));
    for blkno in all.iter().copied().chain([SUPER_BLKNO.0]) {
        let mut corrupt = Site { replica: spoiled(&site.replica, [blkno]), ..site.clone() };
        assert_eq!(corrupt.verify(fix(Fix::No)).unwrap().left, 1, "block {blkno}");
        assert_eq!(corrupt.verify(fix(Fix::Forced)).unwrap().fixed, 1, "block {blkno}");
        corrupt.follows().unwrap();
        let mut unreadable = site.clone();
        let verified = unreadable.with_disk(|site, disk| {
            disk.reads_left.insert(blkno, 0);
            site.verify_on(disk, fix(Fix::Confirmed)).unwrap()
        });
        assert_eq!((verified.fixed, verified.left), (1, 0), "block {blkno}");
    }
    site.replica = zeroed(&site.replica, all);
    assert!(site.verify(fix(Fix::No)).unwrap().left > 0);
    assert_eq!(site.verify(fix(Fix::Forced)).unwrap().left, 0);
    site.is_current().unwrap();
}

#[test]
fn brief_comparisons_add_up_to_a_pass() {
    let (mut history, mut site) = Site::start(0);
    // More than the requests in flight.
    let inos = Vec::from_iter((0..80).map(|it| history.put(&it.to_string(), 256, 1).unwrap()));
    site.update(&mut history).unwrap();
    let whole = site.verify(fix(Fix::No)).unwrap();
    let before = site.state().record().verify.ended_s;
    site.replica = spoiled(&site.replica, [block_of(&site, inos[0])]);
    let brief = VerifyOptions { fix: Fix::No, time_s: Some(1) };
    let [first, second] = [(); 2].map(|()| site.verify(brief).unwrap());
    assert!(whole.is_complete && !first.is_complete && second.is_complete);
    assert_eq!((first.blocks + second.blocks, first.left + second.left), (whole.blocks, 1));
    let pass = site.state().record().verify;
    assert!(pass.ended_s > before && pass.differed == 1, "{pass:?}");
}

#[test]
fn rules_of_bad_data_hold() {
    clone_of_a_corrupt_file_spares_the_good_copy().unwrap();
    new_start_spares_the_good_copy().unwrap();
    new_start_takes_an_overwrite_in_doubt().unwrap();
    new_bad_data_fails_until_it_is_gone().unwrap();
    lost_write_is_noticed().unwrap();
    comparison_never_replaces_a_good_block().unwrap();
    comparison_in_a_doubt_keeps_the_matching_copy().unwrap();
}
