//! The *whole* limits of nested projects.
//!
//! Stored is only each project's *own* limit, which is what its children leave of its whole limit,
//! plus the own limits of the children that [overlap](OVERLAPS) it.

use super::place::{self, IS_PLACE, NOTHING_LEFT, OVERLAPS};
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};
use outrider_core::format::quota::Limits;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A project among those that it is nested with. Amounts are blocks and inodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Nested {
    /// Its limits, including those of its children; 0 for none.
    pub whole: [u64; 2],
    /// The part of them that its children take.
    pub taken: [u64; 2],
    /// The project that it is nested in; 0 for none. Parents form no cycle.
    pub parent: u32,
    /// Its top directory.
    pub top: Ino,
    /// Its [`place`], which has its flags.
    pub place: u64,
}

/// The projects that these stored limits describe, and their parents, by ID.
#[must_use]
pub fn projects(stored: &BTreeMap<Account, Limits>) -> BTreeMap<u32, Nested> {
    let read = |id| {
        let limits = |account| stored.get(&account).copied().unwrap_or_default();
        let Limits { blocks, inodes, top } = limits(Account::project(id));
        let place = limits(Account::group(id)).top.0;
        let place = if place & IS_PLACE == 0 { place::usual(id, top) } else { place };
        Nested { whole: [blocks, inodes], taken: [0; 2], parent: 0, top, place }
    };
    let is_project = |(account, limits): &(&Account, &Limits)| match account.kind {
        AccountKind::Project => true,
        AccountKind::Group => account.id != 0 && limits.top != Ino(0),
        AccountKind::User => false,
    };
    let found: BTreeMap<u32, Nested> =
        stored.iter().filter(is_project).map(|(it, _)| (it.id, read(it.id))).collect();
    let mut all = BTreeMap::new();
    for (id, project) in found {
        let parent = project.place as u32;
        let is_cycle = chain(&all, parent).contains(&id);
        all.insert(id, Nested { parent: if is_cycle { 0 } else { parent }, ..project });
    }
    let own = own_limits(&all);
    // Each own limit is a part of the whole limits above it.
    for (id, own) in &own {
        let above = chain(&all, all[id].parent);
        for at in [0, 1] {
            for id in &above {
                let above = all.entry(*id).or_insert_with(|| read(*id));
                above.taken[at] = above.taken[at].saturating_add(own[at]);
                if above.whole[at] == 0 {
                    break;
                }
            }
        }
    }
    for (id, project) in &mut all {
        project.whole = [0, 1].map(|at| match project.whole[at] {
            0 => 0,
            _ => own[id][at].saturating_add(project.taken[at]).max(1),
        });
    }
    all
}

/// The own limits of projects whose `whole` is still the stored limit.
fn own_limits(all: &BTreeMap<u32, Nested>) -> BTreeMap<u32, [u64; 2]> {
    let left = |it: &Nested, at: usize| match it.whole[at] {
        1 if it.place & NOTHING_LEFT[at] != 0 => 0,
        limit => limit,
    };
    let mut own: BTreeMap<_, _> =
        all.iter().map(|(id, it)| (*id, [0, 1].map(|at| left(it, at)))).collect();
    let mut overlapping: Vec<_> = all.iter().filter(|(_, it)| it.place & OVERLAPS != 0).collect();
    overlapping.sort_by_key(|(id, _)| Reverse(chain(all, **id).len()));
    for (id, child) in overlapping {
        let part = own[id];
        if let Some(parent) = own.get_mut(&child.parent) {
            *parent = [0, 1].map(|at| parent[at].saturating_sub(part[at]));
        }
    }
    own
}

/// A project and those that it is nested in, from the inside.
fn chain(all: &BTreeMap<u32, Nested>, id: u32) -> Vec<u32> {
    let parent = |id: &u32| all.get(id).map(|project| project.parent);
    std::iter::successors(Some(id), parent).take_while(|id| *id != 0).collect()
}
