//! A recording of a disk's writes and flushes, from which crash tests derive power cuts.

use super::RequestId;
use crate::sim::disk_image::DiskImage;
use crate::sim::trace::HostId;
use outrider_hal::Block;
use std::rc::Rc;

/// One step of a workload.
#[derive(Debug, Clone)]
pub enum Step {
    /// A write was submitted.
    Write {
        /// Identifies the write.
        id: RequestId,
        /// The writing host.
        host: HostId,
        /// The target block.
        blkno: u64,
        /// The data.
        data: Rc<Block>,
    },
    /// A flush completed.
    Flushed {
        /// The writes it made durable.
        covers: Vec<RequestId>,
    },
    /// From here on, the workload relies on the state with this label being durable.
    Mark(u64),
}

/// A workload's writes, flushes and marks.
#[derive(Clone)]
pub struct Recording {
    start: DiskImage,
    steps: Vec<Step>,
}

impl Recording {
    /// An empty recording that starts from this disk.
    #[must_use]
    pub fn new(mut start: DiskImage) -> Recording {
        start.merge_overlay();
        Recording { start, steps: Vec::new() }
    }

    /// Adds a step.
    pub fn push(&mut self, step: Step) {
        self.steps.push(step);
    }

    /// Marks that the workload relies on `label` being durable from here on.
    pub fn mark(&mut self, label: u64) {
        self.push(Step::Mark(label));
    }

    /// Adds a write, for workloads without a simulated disk.
    pub fn write(&mut self, blkno: u64, data: Block) {
        let id = RequestId(self.steps.len() as u64);
        self.push(Step::Write { id, host: HostId(0), blkno, data: Rc::new(data) });
    }

    /// Adds a flush that covers every write so far, for workloads without a simulated disk.
    pub fn flush(&mut self) {
        let written = |step: &Step| match step {
            Step::Write { id, .. } => Some(*id),
            Step::Flushed { .. } | Step::Mark(_) => None,
        };
        let covers = self.steps.iter().filter_map(written).collect();
        self.push(Step::Flushed { covers });
    }

    /// The block that this step writes.
    #[must_use]
    pub fn blkno(&self, step: usize) -> Option<u64> {
        match self.steps.get(step)? {
            Step::Write { blkno, .. } => Some(*blkno),
            Step::Flushed { .. } | Step::Mark(_) => None,
        }
    }

    /// The disk before the first step.
    #[must_use]
    pub fn start(&self) -> &DiskImage {
        &self.start
    }

    /// The steps, in order.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }
}
