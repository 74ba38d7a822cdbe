//! Intrusive doubly linked lists of array slots, with constant-time removal.
//!
//! A slot is an index into an array. Its [`Link`] is either embedded in the element, which then
//! implements [`Linked`], or stored in a parallel array of links that several lists share.
//!
//! # Invariants
//!
//! * A link puts its slot in at most one list at a time. The link records whether it is listed; the
//!   caller must know in which list.
//! * Every call on a list is given the same array.

/// No slot.
pub(crate) const NONE: u32 = u32::MAX;

/// The value of `prev` in a link that is in no list.
const UNLISTED: u32 = NONE - 1;

/// A slot's neighbours in the list it is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Link {
    prev: u32,
    next: u32,
}

impl Link {
    /// The link of a slot that is in no list.
    pub(crate) const FREE: Link = Link { prev: UNLISTED, next: NONE };

    /// Whether the slot is in a list.
    pub(crate) fn is_listed(&self) -> bool {
        self.prev != UNLISTED
    }
}

/// An element with an embedded link.
pub(crate) trait Linked {
    /// Returns the link.
    fn link(&self) -> &Link;
    /// Returns the link for modification.
    fn link_mut(&mut self) -> &mut Link;
}

impl Linked for Link {
    fn link(&self) -> &Link {
        self
    }

    fn link_mut(&mut self) -> &mut Link {
        self
    }
}

/// Both ends of a list, and its length.
#[derive(Debug, Clone, Copy)]
pub(crate) struct List {
    head: u32,
    tail: u32,
    len: u32,
}

impl List {
    /// The empty list.
    pub(crate) const EMPTY: List = List { head: NONE, tail: NONE, len: 0 };

    /// The number of slots in the list.
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// Whether the list is empty.
    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The first slot.
    pub(crate) fn front(&self) -> Option<u32> {
        (self.head != NONE).then_some(self.head)
    }

    /// The last slot.
    pub(crate) fn back(&self) -> Option<u32> {
        (self.tail != NONE).then_some(self.tail)
    }

    /// The successor of a slot in its list.
    pub(crate) fn next<T: Linked>(slots: &[T], at: u32) -> Option<u32> {
        let next = slots[at as usize].link().next;
        (next != NONE).then_some(next)
    }

    /// Iterates over the slots from front to back.
    pub(crate) fn iter<'s, T: Linked>(
        &self,
        slots: &'s [T],
    ) -> impl Iterator<Item = u32> + use<'s, T> {
        core::iter::successors(self.front(), |at| List::next(slots, *at))
    }

    /// Appends a slot that is in no list.
    pub(crate) fn push_back<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        let link = slots[at as usize].link_mut();
        assert!(!link.is_listed(), "already in a list");
        *link = Link { prev: self.tail, next: NONE };
        match self.tail {
            NONE => self.head = at,
            tail => slots[tail as usize].link_mut().next = at,
        }
        self.tail = at;
        self.len += 1;
    }

    /// Prepends a slot that is in no list.
    pub(crate) fn push_front<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        let link = slots[at as usize].link_mut();
        assert!(!link.is_listed(), "already in a list");
        *link = Link { prev: NONE, next: self.head };
        match self.head {
            NONE => self.tail = at,
            head => slots[head as usize].link_mut().prev = at,
        }
        self.head = at;
        self.len += 1;
    }

    /// Removes a slot that is in this list.
    pub(crate) fn remove<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        let link = core::mem::replace(slots[at as usize].link_mut(), Link::FREE);
        assert!(link.is_listed(), "in no list");
        match link.prev {
            NONE => self.head = link.next,
            prev => slots[prev as usize].link_mut().next = link.next,
        }
        match link.next {
            NONE => self.tail = link.prev,
            next => slots[next as usize].link_mut().prev = link.prev,
        }
        self.len -= 1;
    }

    /// Removes and returns the first slot.
    pub(crate) fn pop_front<T: Linked>(&mut self, slots: &mut [T]) -> Option<u32> {
        let at = self.front()?;
        self.remove(slots, at);
        Some(at)
    }

    /// Moves a slot of this list to the back.
    pub(crate) fn move_to_back<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        if self.tail != at {
            self.remove(slots, at);
            self.push_back(slots, at);
        }
    }

    /// Appends a slot, unless it is already in this list.
    pub(crate) fn include<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        if !slots[at as usize].link().is_listed() {
            self.push_back(slots, at);
        }
    }

    /// Removes a slot if it is in this list.
    pub(crate) fn exclude<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        if slots[at as usize].link().is_listed() {
            self.remove(slots, at);
        }
    }
}

#[cfg(test)]
mod tests {
    extern crate std;

    use super::{Link, Linked, List, NONE};
    use proptest::prelude::*;
    use std::collections::VecDeque;
    use std::vec::Vec;

    /// An element with an embedded link.
    #[derive(Debug, Clone)]
    struct Element {
        link: Link,
    }

    impl Linked for Element {
        fn link(&self) -> &Link {
            &self.link
        }

        fn link_mut(&mut self) -> &mut Link {
            &mut self.link
        }
    }

    const SLOTS: u32 = 8;

    #[derive(Debug, Clone, Copy)]
    enum Step {
        PushBack,
        PushFront,
        Remove,
        PopFront,
        MoveToBack,
        Include,
        Exclude,
    }

    /// Random steps: an operation, one of two lists, and a slot.
    fn steps() -> impl Strategy<Value = Vec<(Step, usize, u32)>> {
        use Step::{Exclude, Include, MoveToBack, PopFront, PushBack, PushFront, Remove};
        let step = prop::sample::select(std::vec![
            PushBack, PushFront, Remove, PopFront, MoveToBack, Include, Exclude,
        ]);
        prop::collection::vec((step, 0usize..2, 0..SLOTS), 0..200)
    }

    /// The slots from the last to the first.
    fn backwards<T: Linked>(list: &List, slots: &[T]) -> Vec<u32> {
        let some = |at: u32| (at != NONE).then_some(at);
        std::iter::successors(some(list.tail), |at| some(slots[*at as usize].link().prev)).collect()
    }

    proptest! {
        /// Two lists over one array behave as two queues with no slot in common. Steps that would
        /// violate a precondition are skipped.
        #[test]
        fn lists_are_queues(steps in steps()) {
            let mut slots = std::vec![Element { link: Link::FREE }; SLOTS as usize];
            let mut lists = [List::EMPTY; 2];
            let mut model = [VecDeque::new(), VecDeque::new()];
            for (step, which, at) in steps {
                let (list, queue) = (&mut lists[which], &mut model[which]);
                let listed = slots[at as usize].link.is_listed();
                let place = queue.iter().position(|other| *other == at);
                match (step, place) {
                    (Step::PushBack, None) if !listed => {
                        list.push_back(&mut slots, at);
                        queue.push_back(at);
                    }
                    (Step::PushFront, None) if !listed => {
                        list.push_front(&mut slots, at);
                        queue.push_front(at);
                    }
                    (Step::Include, None) if !listed => {
                        list.include(&mut slots, at);
                        queue.push_back(at);
                    }
                    (Step::Include, Some(_)) => list.include(&mut slots, at),
                    (Step::Exclude, None) if !listed => list.exclude(&mut slots, at),
                    (Step::Remove, Some(place)) => {
                        list.remove(&mut slots, at);
                        queue.remove(place);
                    }
                    (Step::Exclude, Some(place)) => {
                        list.exclude(&mut slots, at);
                        queue.remove(place);
                    }
                    (Step::MoveToBack, Some(place)) => {
                        list.move_to_back(&mut slots, at);
                        queue.remove(place);
                        queue.push_back(at);
                    }
                    (Step::PopFront, _) => {
                        prop_assert_eq!(list.pop_front(&mut slots), queue.pop_front());
                    }
                    _ => {}
                }
                for (list, queue) in lists.iter().zip(&model) {
                    prop_assert!(list.iter(&slots).eq(queue.iter().copied()));
                    let back: VecDeque<u32> = backwards(list, &slots).into_iter().rev().collect();
                    prop_assert_eq!(&back, queue);
                    prop_assert_eq!(list.len() as usize, queue.len());
                    prop_assert_eq!(list.is_empty(), queue.is_empty());
                    prop_assert_eq!(list.front(), queue.front().copied());
                    prop_assert_eq!(list.back(), queue.back().copied());
                }
                let listed = slots.iter().filter(|slot| slot.link.is_listed()).count();
                prop_assert_eq!(listed, model[0].len() + model[1].len());
            }
        }
    }

    #[test]
    #[should_panic = "already in a list"]
    fn pushing_listed_slot_panics() {
        let (mut links, mut lists) = ([Link::FREE; 2], [List::EMPTY; 2]);
        lists[0].push_back(&mut links, 1);
        lists[1].push_back(&mut links, 1);
    }

    #[test]
    #[should_panic = "in no list"]
    fn removing_unlisted_slot_panics() {
        let mut list = List::EMPTY;
        list.remove(&mut [Link::FREE], 0);
    }
}
