//! Tests that cut the connection at every byte of an exchange, in both directions.

use super::world::{World, with_world};
use crate::format::wire::Kind;
use core::time::Duration;

/// Sends requests of several kinds from both sides, pauses, and sends more.
fn exchange(world: &mut World<'_>) {
    for round in 0..2 {
        for kind in [
            Kind::LockRequest,
            Kind::Transaction,
            Kind::LockRequest,
            Kind::LockRequest,
            Kind::Transaction,
        ] {
            world.client_requests(kind);
            world.flow();
            world.server_requests(world.leader, [Kind::LockNotify, Kind::Recover][round]);
        }
        for _ in 0..10 {
            world.flow();
            world.tick(Duration::from_millis(30));
        }
    }
}

fn cut_everywhere(fail_over_on_cut: bool, farewell: bool) {
    let total = with_world(|world| {
        world.connect(0);
        exchange(world);
        world.settle();
        if farewell {
            world.client_requests(Kind::Farewell);
            world.settle();
        }
        assert!(world.asked.len() >= 6 && world.block_frames > 0);
        world.delivered
    });
    for (direction, total) in total.into_iter().enumerate() {
        for at in 0..total {
            with_world(|world| {
                world.cut_at[direction] = Some(at);
                world.fail_over_on_cut = fail_over_on_cut;
                world.connect(0);
                exchange(world);
                world.settle();
                if farewell {
                    world.client_requests(Kind::Farewell);
                    world.settle();
                    assert!(world.client.is_farewell_done());
                }
                assert_eq!(world.cut_at[direction], None, "cut at {at} of {direction}");
            });
        }
    }
}

#[test]
fn session_survives_disconnect_at_any_byte() {
    cut_everywhere(false, false);
}

#[test]
fn session_survives_failover_at_any_byte() {
    cut_everywhere(true, false);
}

#[test]
fn farewell_completes_despite_disconnect_at_any_byte() {
    cut_everywhere(false, true);
}
