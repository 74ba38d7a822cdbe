//! The order of service, and the use of the index of queues.

use super::{MountLimits, Park, Queue, Slots, Stage, all_of};
use crate::arena::tests::carved;
use proptest::prelude::{prop, proptest};

const COUNT: usize = 12;
const STAGES: [Stage; 4] =
    [Stage::Ready, Stage::Answering, Stage::Transferring, Stage::Parked(Park::Durable)];

/// Operations whose slots are in the order of their ages.
fn slots() -> Slots<'static> {
    let mut slots = carved(|arena| Slots::carve(arena, &MountLimits::small()));
    (0..COUNT).for_each(|at| assert_eq!(slots.enter(None, false), at));
    slots
}

#[test]
fn operations_that_keep_their_order_are_not_indexed_by_queue() {
    let mut slots = slots();
    let queues = *all_of(Queue::Running).start()..=*all_of(Queue::Mixed).end();
    for stage in [Stage::Answering, Stage::Transferring, Stage::Ready, Stage::Answering] {
        for at in 0..COUNT {
            slots.start_oldest_ready();
            slots.set_stage(at, stage);
            assert_eq!(slots.states.count(queues.clone()), 0);
        }
    }
}

proptest! {
    #[test]
    fn oldest_is_served_first(moves in prop::collection::vec((0..COUNT, 0..STAGES.len()), 0..80)) {
        let mut slots = slots();
        (0..COUNT).for_each(|at| slots.body(at).unleased = at % 3 == 0);
        for (at, stage) in moves {
            slots.set_stage(at, STAGES[stage]);
            let oldest = STAGES.map(|stage| (0..COUNT).find(|at| slots.stage(*at) == stage));
            assert_eq!(STAGES.map(|stage| slots.oldest(|it| *it == stage)), oldest);
            assert_eq!([slots.start_oldest_ready(), slots.oldest_answering()], oldest[..2]);
            let unleased = (0..COUNT).step_by(3).find(|at| slots.stage(*at) == Stage::Answering);
            assert_eq!(slots.oldest_unleased(), unleased);
        }
    }
}
