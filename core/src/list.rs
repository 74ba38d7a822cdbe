//! Doubly linked lists of slots, so that one can be taken out of the middle without a search.
//!
//! A slot is a place in an array. Its [`Link`] stands either in the element itself, which is then
//! [`Linked`], or in an array of links beside it: one array for all lists of a kind.
//!
//! # Invariants
//!
//! * By one link a slot is in at most one list at a time. Whether it is in any, the link knows;
//!   in which, its owner.
//! * Every call on a list is given the same array.
//!
//! What this module deliberately doesn't know: what is listed, and why.

/// No slot.
pub(crate) const NONE: u32 = u32::MAX;

/// What stands for the previous slot in the link of one that is in no list.
const UNLISTED: u32 = NONE - 1;

/// A slot's neighbours in the list it is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Link {
    prev: u32,
    next: u32,
}

impl Link {
    /// Of a slot that is in no list.
    pub(crate) const FREE: Link = Link { prev: UNLISTED, next: NONE };

    /// Whether the slot is in a list.
    pub(crate) fn is_listed(&self) -> bool {
        self.prev != UNLISTED
    }
}

/// Something that has a link.
pub(crate) trait Linked {
    /// Its link.
    fn link(&self) -> &Link;
    /// Its link, to change it.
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
    /// The list of nothing.
    pub(crate) const EMPTY: List = List { head: NONE, tail: NONE, len: 0 };

    /// How many slots are in it.
    pub(crate) fn len(&self) -> u32 {
        self.len
    }

    /// Whether nothing is in it.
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

    /// The slot behind this one, in whatever list that is.
    pub(crate) fn next<T: Linked>(slots: &[T], at: u32) -> Option<u32> {
        let next = slots[at as usize].link().next;
        (next != NONE).then_some(next)
    }

    /// The slots, from the first.
    pub(crate) fn iter<'s, T: Linked>(
        &self,
        slots: &'s [T],
    ) -> impl Iterator<Item = u32> + use<'s, T> {
        core::iter::successors(self.front(), |at| List::next(slots, *at))
    }

    /// Puts a slot that is in no list behind the last.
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

    /// Puts a slot that is in no list before the first.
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

    /// Takes out a slot that is in this list.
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

    /// Takes the first slot out.
    pub(crate) fn pop_front<T: Linked>(&mut self, slots: &mut [T]) -> Option<u32> {
        let at = self.front()?;
        self.remove(slots, at);
        Some(at)
    }

    /// Puts a slot that is in this list behind the others.
    pub(crate) fn move_to_back<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        if self.tail != at {
            self.remove(slots, at);
            self.push_back(slots, at);
        }
    }

    /// Puts a slot behind the last, unless it is in this list.
    pub(crate) fn include<T: Linked>(&mut self, slots: &mut [T], at: u32) {
        if !slots[at as usize].link().is_listed() {
            self.push_back(slots, at);
        }
    }

    /// Takes a slot out, if it is in this list.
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

    /// An element that has its link in itself.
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

    /// What to do, with which of two lists, and with which slot.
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
        /// Two lists over one array are two queues that share no slot. A step that a list may not
        /// be asked for is left out.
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
    fn a_slot_is_in_one_list() {
        let (mut links, mut lists) = ([Link::FREE; 2], [List::EMPTY; 2]);
        lists[0].push_back(&mut links, 1);
        lists[1].push_back(&mut links, 1);
    }

    #[test]
    #[should_panic = "in no list"]
    fn only_what_is_listed_is_removed() {
        let mut list = List::EMPTY;
        list.remove(&mut [Link::FREE], 0);
    }
}
