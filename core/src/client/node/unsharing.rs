//! The requests that ask the leader whether cloned blocks are still shared, one at a time.
//!
//! # Invariants
//!
//! * An answer reaches only the task that has asked, and only if that has kept its lock since.
//! * No task waits for an answer while the mount has no leader.

use super::link::Link;
use super::slots::{Park, Slots, Stage};
use crate::format::extent::Extent;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::ClientRequest;
use crate::node::Next;

/// Sends the question of the oldest task that has one.
pub(super) fn step(slots: &mut Slots<'_>, link: &mut Link<'_>) -> Next {
    let Some(at) = slots.oldest_parked(|it| *it == Park::Unshare) else { return Next::Idle };
    let state = slots.body(at).task.unsharing();
    if link.is_up() {
        state.send(|request| link.send(&ClientRequest::Unshare(request)));
        return Next::Idle;
    }
    state.answer(None);
    slots.set_stage(at, Stage::Ready);
    Next::Again
}

/// Handles the end of the request.
pub(super) fn on_answer(result: Result<Extent, ErrorCode>, slots: &mut Slots<'_>) {
    let answer = (result != Err(ErrorCode::Busy)).then(|| result.unwrap_or(Extent::NONE));
    for at in 0..slots.high_water() {
        if slots.stage(at) != Stage::Free && slots.body(at).task.unsharing().is_sent() {
            slots.body(at).task.unsharing().answer(answer);
        }
    }
    slots.wake(|it| *it == Park::Unshare);
}
