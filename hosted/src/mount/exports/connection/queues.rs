//! The setups of all queues of a connection, and how they are saved.
//!
//! The peer sends several messages for each queue, and the state is saved after each. Many queues
//! are therefore saved in groups, each in its own slot. Only a changed group is sent again.

use super::queue::QueueSetup;
use crate::sys::bundle::{Bundle, Slot};
use serde::{Deserialize, Serialize, Serializer};
use std::collections::BTreeSet;
use std::io;
use std::ops::Deref;

/// The queues in a group: the square root of the most that a connection has.
const GROUP: usize = 16;

/// The setups, by their indices.
#[derive(Debug, Default, Deserialize)]
#[serde(from = "Saved")]
pub(super) struct Queues {
    all: Vec<QueueSetup>,
    groups: Vec<Slot>,
    /// The groups whose slots are up to date.
    stored: BTreeSet<usize>,
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Saved<Q = Vec<QueueSetup>, G = Vec<Slot>> {
    Whole(Q),
    Grouped { groups: G },
}

#[derive(Serialize, Deserialize)]
struct Group<Q = Vec<QueueSetup>> {
    queues: Q,
}

impl Queues {
    /// A queue's setup, which is added if it is new.
    pub(super) fn change(&mut self, index: usize) -> &mut QueueSetup {
        // The queues that are added before this one change their groups too.
        let first = index.min(self.all.len()) / GROUP;
        self.stored.retain(|group| !(first..=index / GROUP).contains(group));
        self.all.resize_with(self.all.len().max(index + 1), QueueSetup::default);
        &mut self.all[index]
    }

    /// Prepares to be serialized.
    pub(super) fn store(&mut self) -> io::Result<()> {
        if self.all.len() <= GROUP {
            self.groups = Vec::new();
            self.stored.clear();
            return Ok(());
        }

        for (group, queues) in self.all.chunks(GROUP).enumerate() {
            if group == self.groups.len() {
                self.groups.push(Slot::new()?);
            }
            if !self.stored.contains(&group) {
                self.groups[group].replace(&Bundle::of(&Group { queues })?)?;
                self.stored.insert(group);
            }
        }
        Ok(())
    }

    /// Completes its deserialization.
    pub(super) fn load(&mut self) -> io::Result<()> {
        for slot in &self.groups {
            self.all.extend(slot.read()?.parse::<Group>()?.queues);
        }
        Ok(())
    }
}

impl Deref for Queues {
    type Target = [QueueSetup];

    fn deref(&self) -> &[QueueSetup] {
        &self.all
    }
}

impl From<Saved> for Queues {
    fn from(saved: Saved) -> Queues {
        match saved {
            Saved::Whole(all) => Queues { all, ..Queues::default() },
            Saved::Grouped { groups } => Queues { groups, ..Queues::default() },
        }
    }
}

impl Serialize for Queues {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let Queues { all, groups, .. } = self;
        let saved = if groups.is_empty() { Saved::Whole(all) } else { Saved::Grouped { groups } };
        saved.serialize(to)
    }
}

#[cfg(test)]
mod tests {
    use super::{Bundle, Group, Queues};
    use crate::sys::bundle::Fd;

    #[test]
    fn only_changed_groups_are_stored_and_a_successor_gets_all() {
        let mut queues = Queues::default();
        let summary =
            |all: &Queues| all.iter().map(|it| (it.size, it.kick.is_some())).collect::<Vec<_>>();
        for (index, unchanged) in [(3, 0), (20, 0), (70, 1), (4, 4), (255, 4), (17, 15)] {
            let queue = queues.change(index);
            (queue.size, queue.kick) = (index as u16, Some(Fd::with_contents(&[]).unwrap()));
            assert_eq!(queues.stored.len(), unchanged);
            queues.store().unwrap();
            let bundle = Bundle::of(&Group { queues: &queues }).unwrap();
            let mut successor = bundle.parse::<Group<Queues>>().unwrap().queues;
            successor.load().unwrap();
            assert_eq!(summary(&successor), summary(&queues));
        }
    }
}
