//! Which of the readers has the turn to take requests from the kernel, and how far it is.
//!
//! ```text
//!   spare -- a request comes, and nobody has the turn --> has the turn: reads, hands over, ...
//!     ^                                                      | steps aside        ^
//!     +-------- another has it --------- waits for a device <+--- nobody has it --+
//! ```
//!
//! The core does one thing at a time, so a second thread that reads would only have to be woken.
//!
//! # Invariants
//!
//! * One thread has the turn from before it reads a request until the file system has that. So the
//!   file system gets requests in the kernel's order: the end of a file before the lock that is
//!   asked for next, the parts of an append one after the other.
//! * Nobody waits with the turn but for a request. One who steps aside leaves a spare, which the
//!   next request wakes; a turn that was only laid down is taken up within [`LOOK`].
//!
//! What this module deliberately doesn't know: what was asked.

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::thread::sleep;
use std::time::Duration;

/// How often a spare looks whether the turn lies about.
const LOOK: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };
/// How often, and for how long each time, a queue that is never empty is waited for, or a reader.
const LOOKS: u32 = 10_000;
const PAUSE: Duration = Duration::from_micros(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    /// It is no reader, or a spare.
    None,
    HasTurn,
    LaidDown,
    Aside,
}

std::thread_local! {
    static ROLE: Cell<Role> = const { Cell::new(Role::None) };
}

/// The readers of one device.
#[derive(Debug)]
pub(super) struct Intake {
    is_taken: AtomicBool,
    /// Where spares sleep. It tells one of them of a request, once after each passing of the turn.
    alarm: OwnedFd,
    /// How many more may step aside. Two never do: one reads, and one takes up what that lays down.
    places_aside: AtomicUsize,
    /// Odd while a request is read and handed over.
    steps: AtomicU64,
}

impl Intake {
    /// For so many readers.
    pub(super) fn new(readers: usize) -> io::Result<Intake> {
        let alarm = epoll::create(CreateFlags::CLOEXEC)?;
        let places_aside = readers.saturating_sub(2).into();
        Ok(Intake { is_taken: false.into(), alarm, places_aside, steps: 0.into() })
    }

    /// Returns when this thread has the turn.
    pub(super) fn await_turn(&self, device: &OwnedFd) {
        let before = ROLE.replace(Role::HasTurn);
        if before == Role::HasTurn {
            return;
        }
        self.places_aside.fetch_add(usize::from(before == Role::Aside), SeqCst);
        let mut is_armed = before == Role::Aside;
        while self.is_taken.swap(true, SeqCst) {
            // Whatever has ended the sleep, it looks.
            let _ = epoll::wait(&self.alarm, &mut [MaybeUninit::uninit()], Some(&LOOK));
            is_armed = false;
        }
        if is_armed {
            // The device wakes even who waits for none of its events.
            let _ = epoll::delete(&self.alarm, device);
        }
    }

    /// It begins to read.
    pub(super) fn begin(&self) {
        self.steps.fetch_add(1, SeqCst);
    }

    /// It has handed over what it has read.
    pub(super) fn end(&self) {
        if ROLE.get() == Role::HasTurn {
            self.steps.fetch_add(1, SeqCst);
        }
    }

    /// The same, and it does something that hardly ever waits. Nobody is woken for that.
    pub(super) fn lay_down(&self) {
        if ROLE.get() == Role::HasTurn {
            self.end();
            ROLE.set(Role::LaidDown);
            self.is_taken.store(false, SeqCst);
        }
    }

    /// The same, and it wants to wait. Says whether it may: it is a reader, and another reads on.
    pub(super) fn step_aside(&self, device: &OwnedFd) -> bool {
        let take = |places: usize| places.checked_sub(1);
        if matches!(ROLE.get(), Role::HasTurn | Role::LaidDown)
            && self.places_aside.fetch_update(SeqCst, SeqCst, take).is_ok()
        {
            self.lay_down();
            ROLE.set(Role::Aside);
            self.arm(device);
        }
        ROLE.get() == Role::Aside
    }

    /// The calling reader exits: releases the token if it holds it, and wakes a spare.
    pub(super) fn pass_turn(&self, device: &OwnedFd) {
        if ROLE.replace(Role::None) == Role::HasTurn {
            self.steps.fetch_add(self.steps.load(SeqCst) % 2, SeqCst);
            self.is_taken.store(false, SeqCst);
        }
        self.arm(device);
    }

    fn arm(&self, device: &OwnedFd) {
        let (data, once) = (EventData::new_u64(0), EventFlags::IN | EventFlags::ONESHOT);
        // If neither works, a spare looks by itself.
        let _ = epoll::modify(&self.alarm, device, data, once)
            .or_else(|_| epoll::add(&self.alarm, device, data, once));
    }

    /// Waits until what the device has now was handed over.
    pub(super) fn catch_up(&self, device: &OwnedFd) {
        let mut asked = [PollFd::new(device, PollFlags::IN)];
        let at_once = Some(&Timespec { tv_sec: 0, tv_nsec: 0 });
        wait_until(|| poll(&mut asked, at_once).is_ok() && asked[0].revents() != PollFlags::IN);
        let handed_over = self.steps.load(SeqCst).next_multiple_of(2);
        wait_until(|| self.steps.load(SeqCst) >= handed_over);
    }
}

fn wait_until(mut is_so: impl FnMut() -> bool) {
    (0..LOOKS).take_while(|_| !is_so()).for_each(|_| sleep(PAUSE));
}

#[cfg(test)]
mod tests {
    use super::Intake;
    use rustix::event::{EventfdFlags, eventfd};
    use std::sync::mpsc::channel;
    use std::thread;
    use std::time::Duration;

    #[test]
    fn one_reads_at_a_time_and_one_always_does() {
        // It can always be read.
        let device = eventfd(1, EventfdFlags::empty()).unwrap();
        let intake = Intake::new(3).unwrap();
        assert!(!intake.step_aside(&device), "it is no reader yet");
        intake.await_turn(&device);
        let (say, hear) = channel();
        thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    intake.await_turn(&device);
                    say.send(intake.step_aside(&device)).unwrap();
                    intake.lay_down();
                });
            }
            assert!(hear.recv_timeout(Duration::from_millis(50)).is_err());
            assert!(intake.step_aside(&device));
            assert_eq!([hear.recv(), hear.recv()], [Ok(false); 2]);
        });
    }
}
