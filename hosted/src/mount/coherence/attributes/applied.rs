//! What the mount knows of the attributes that the kernel has for one file.
//!
//! They follow the replies that the mount has written. But a reply is *unapplied* until its thread
//! has run, which can take any time. It ends when that thread is known to have left its call, or
//! when another call has the inode lock that it held.
//!
//! # Invariants
//!
//! * `expected` is what the kernel has once all replies are applied. It is `None` if that depends
//!   on their order.
//! * The values are *confirmed* only while no unapplied reply can change them.
//! * The kernel's size is at most `size_max`, except during a truncation.

use crate::fuse::Values;
use outrider_core::mutant;
use std::collections::BTreeMap;

/// What a thread does to the kernel's attributes with its reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// It raises the size to this end.
    Raise(u64),
    /// It sets all values.
    Set(Values),
    /// It sets the size to 0. The second time, that leaves the attributes valid.
    Empty,
}

impl Effect {
    /// Whether it leaves these values as they are.
    pub(super) fn keeps(self, values: Values) -> bool {
        match self {
            Effect::Raise(end) => end <= values.size,
            Effect::Set(set) => set == values,
            Effect::Empty => values.size == 0,
        }
    }
}

/// The last reply of a thread.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unapplied {
    pub(super) effect: Effect,
    /// Tells it from the thread's earlier replies.
    pub(super) serial: u64,
    /// The kernel has values that it keeps.
    is_harmless: bool,
    /// It has been written, and so has woken its thread.
    pub(super) is_written: bool,
    /// The thread has slept or run since, but may still be in its call.
    pub(super) has_run: bool,
    /// The thread sleeps in a copy, for which the mount may have no step in progress.
    pub(super) is_copy: bool,
}

/// The kernel's attributes of one file.
#[derive(Debug)]
pub(super) struct Applied {
    expected: Option<Values>,
    /// The mode, owner and group that the kernel was last known to have.
    access: Option<(u16, u32, u32)>,
    size_max: u64,
    unapplied: BTreeMap<u32, Unapplied>,
    serials: u64,
}

impl Applied {
    pub(super) fn new(known: Option<Values>) -> Applied {
        Applied {
            expected: known,
            access: known.map(|values| values.access),
            size_max: known.map_or(u64::MAX, |values| values.size),
            unapplied: BTreeMap::new(),
            serials: 0,
        }
    }

    /// The values that the kernel has, and keeps until the mount writes another reply.
    pub(super) fn confirmed(&self) -> Option<Values> {
        mutant!(RaiseNotAwaited => return self.expected);
        self.expected.filter(|_| self.unapplied.values().all(|reply| reply.is_harmless))
    }

    pub(super) fn expected(&self) -> Option<Values> {
        self.expected
    }

    pub(super) fn size_max(&self) -> u64 {
        self.size_max
    }

    pub(super) fn has_access(&self, values: Values) -> bool {
        self.access == Some(values.access)
    }

    /// Whether a thread may still set the size to 0.
    pub(super) fn is_being_emptied(&self) -> bool {
        self.unapplied.values().any(|reply| reply.effect == Effect::Empty)
    }

    /// Records a reply that is about to be written.
    pub(super) fn add(&mut self, thread: u32, mut effect: Effect, is_copy: bool) {
        let is_harmless = self.confirmed().is_some_and(|values| effect.keeps(values));

        // The parts of one write raise the size together, after the last.
        if let (Some(Effect::Raise(earlier)), Effect::Raise(end)) =
            (self.unapplied.get(&thread).map(|reply| reply.effect), effect)
        {
            effect = Effect::Raise(end.max(earlier));
        }

        // The inode lock orders all other effects.
        let is_unordered = match effect {
            Effect::Empty => self.unapplied.values().any(|reply| reply.effect != Effect::Empty),
            Effect::Raise(_) | Effect::Set(_) => self.is_being_emptied(),
        };
        let with_size = |size| self.expected.map(|values| Values { size, ..values });
        match effect {
            Effect::Raise(end) => {
                self.expected = with_size(self.expected.map_or(end, |values| values.size.max(end)));
                self.size_max = self.size_max.max(end);
            }
            Effect::Set(values) => {
                self.expected = Some(values);
                self.access = Some(values.access);
                self.size_max = values.size;
            }
            Effect::Empty => self.expected = with_size(0),
        }
        if is_unordered {
            self.expected = None;
        }

        mutant!(EmptyingTrusted if effect == Effect::Empty => return);
        // An open keeps no record of its file, so its reply is not reported.
        let is_written = effect == Effect::Empty;
        self.serials += 1;
        let serial = self.serials;
        let reply = Unapplied { effect, serial, is_harmless, is_written, has_run: false, is_copy };
        self.unapplied.insert(thread, reply);
    }

    /// Records that the kernel may or may not take this size.
    pub(super) fn add_doubtful(&mut self, size: u64) {
        self.expected = None;
        self.size_max = self.size_max.max(size);
    }

    /// Records that the kernel was seen to have these values.
    pub(super) fn confirm(&mut self, values: Values) {
        // No evidence will come about a thread of another pid namespace.
        self.unapplied.remove(&0);

        self.expected = Some(values);
        self.access = Some(values.access);
        self.size_max = values.size;
        for reply in self.unapplied.values_mut() {
            reply.is_harmless = reply.effect.keeps(values);
            if !reply.is_harmless {
                self.expected = None;
            }
            if let Effect::Raise(size) | Effect::Set(Values { size, .. }) = reply.effect {
                self.size_max = self.size_max.max(size);
            }
        }
    }

    /// The unapplied replies that would change these values, with their threads.
    pub(super) fn changing(&self, values: Values) -> impl Iterator<Item = (u32, Unapplied)> {
        let replies = self.unapplied.iter().map(|(thread, reply)| (*thread, *reply));
        replies.filter(move |(thread, reply)| *thread != 0 && !reply.effect.keeps(values))
    }

    pub(super) fn reply_of(&mut self, thread: u32) -> Option<&mut Unapplied> {
        self.unapplied.get_mut(&thread)
    }

    pub(super) fn awaits(&self, thread: u32) -> bool {
        self.unapplied.contains_key(&thread)
    }

    pub(super) fn threads(&self) -> impl Iterator<Item = u32> {
        self.unapplied.keys().copied()
    }

    /// Records that a thread has applied its reply. Returns the effect.
    pub(super) fn end(&mut self, thread: u32) -> Option<Effect> {
        self.unapplied.remove(&thread).map(|reply| reply.effect)
    }
}
