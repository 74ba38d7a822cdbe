//! Presents the runs to the decisions about items, and reads their blocks ahead.

use super::context::Context;
use super::error::Error;
use super::items::{ItemBlocks, Source};
use super::run::Run;
use crate::read::device::read_each;
use outrider_core::format::run::{Items, RunBlock};
use outrider_core::format::{Block, BlockNo};
use std::collections::{BTreeMap, VecDeque};

/// The size of a sequential read, in blocks.
const WINDOW_BLOCKS: u16 = 64;
/// The number of blocks in all windows.
const CACHED_BLOCKS_MAX: usize = 2048;

pub(crate) fn source(run: &Run) -> Source {
    Source {
        age: run.age(),
        run: run.entry.run(),
        start: run.entry.extent().start(),
        range: run.range,
        blocks: run.blocks.clone(),
        holes: run.holes.clone(),
        filter: run.filter.clone(),
    }
}

/// The last read of a run.
struct Window {
    run: BlockNo,
    first: u16,
    blocks: Vec<Block>,
}

pub(crate) struct Reader<'r, 'a, 'm> {
    cx: &'r mut Context<'a, 'm>,
    /// The blocks that were computed from parity.
    recovered: BTreeMap<BlockNo, &'r Block>,
    /// The most recently used last.
    windows: VecDeque<Window>,
    window_blocks: u16,
}

impl<'r, 'a, 'm> Reader<'r, 'a, 'm> {
    pub(crate) fn new(cx: &'r mut Context<'a, 'm>, runs: &'r [Run]) -> Reader<'r, 'a, 'm> {
        let recovered = runs.iter().flat_map(|run| &run.recovered).map(|(at, it)| (*at, &**it));
        // A merge reads one run of each age at a time.
        let ages = runs.chunk_by(|a, b| a.age() == b.age()).count().max(1);
        let window_blocks = (CACHED_BLOCKS_MAX / ages / 2).clamp(1, WINDOW_BLOCKS.into()) as u16;
        Reader { cx, recovered: recovered.collect(), windows: VecDeque::new(), window_blocks }
    }

    /// Makes the last window one that has this block.
    fn load(&mut self, source: &Source, index: u16) {
        let at = self.windows.iter().rposition(|window| window.run == source.start);
        let old = at.and_then(|at| self.windows.remove(at));
        let end = old.as_ref().map_or(0, |old| old.first + old.blocks.len() as u16);
        if let Some(old) = old.filter(|old| (old.first..end).contains(&index)) {
            self.windows.push_back(old);
            return;
        }
        let wanted = if index == end { self.window_blocks } else { 1 };
        let usable =
            (index..index + wanted).take_while(|at| source.blocks.binary_search(at).is_ok());
        let mut blocks = vec![Block::ZERO; usable.count().max(1)];
        read_each(self.cx.device, source.start.plus(index.into()), &mut blocks);
        self.cx.meter.advance(blocks.len() as u64);
        if self.windows.len() >= CACHED_BLOCKS_MAX / usize::from(self.window_blocks) {
            self.windows.pop_front();
        }
        self.windows.push_back(Window { run: source.start, first: index, blocks });
    }
}

impl ItemBlocks for Reader<'_, '_, '_> {
    fn read(&mut self, source: &Source, index: u16, into: &mut Block) -> Result<(), Error> {
        let blkno = source.start.plus(index.into());
        let (at, volume) =
            (RunBlock { blkno, run: source.run, index: index.into() }, self.cx.volume.volume());
        if let Some(block) = self.recovered.get(&blkno)
            && Items::open(block, &volume, &at).is_ok()
        {
            into.0 = block.0;
            return Ok(());
        }
        self.load(source, index);
        let window = self.windows.back().expect("a window was loaded");
        into.0 = window.blocks[usize::from(index - window.first)].0;
        Items::open(into, &volume, &at).map(drop).map_err(|_| Error::Unstable(blkno))
    }
}
