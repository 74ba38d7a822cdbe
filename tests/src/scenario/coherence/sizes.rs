//! The size that stat(2) shows beside a truncation on its own host.
//!
//! One thread truncates a file to rising even sizes, and after each call asks for the size through
//! the other host. A second thread there truncates it to a large odd size. So each answer must be
//! odd, or the even size that was just set.

use super::calls::uncached;
use super::host::Host;
use super::{BUSY, SCENARIO, world_of};
use crate::check::Violation;
use crate::model::kernel::threads::{Threads, until};
use crate::model::name;
use crate::sim::rng::Rng;
use crate::sim::time::{MICRO, MILLI};
use outrider_core::client::fs::ROOT;
use outrider_core::client::op::{NewMode, NewNode, Op, Reply};
use outrider_core::format::Ino;
use outrider_hosted::mount::coherence::Kernel;
use std::cell::Cell;
use std::rc::Rc;

const SEEDS: u64 = 4;
const ODD_SIZE: u64 = 1_000_001;
/// The threads: one on the first host, and two on the second.
const RAISER: u32 = 2;
const READER: u32 = 4;
const RESIZER: u32 = 5;

/// What the threads share.
#[derive(Default)]
struct File {
    ino: Cell<Option<Ino>>,
    /// The second host is in a truncation, and the number of those that it has begun.
    is_resizing: Cell<bool>,
    resizes: Cell<u64>,
}

/// Runs a few seeds.
pub(in crate::scenario) fn first_seeds() -> Result<(), Violation> {
    (0..SEEDS).try_for_each(|seed| {
        let mut world = world_of((seed, Rng::new(seed).fork("sizes")), 0, 2, false, spawn);
        SCENARIO.run(&mut world).violation.map_or(Ok(()), Err)
    })
}

fn spawn(hosts: &[Rc<Host>], rng: &mut Rng, threads: &mut Threads) {
    let file = Rc::new(File::default());
    let both = [Rc::clone(&hosts[0]), Rc::clone(&hosts[1])];
    threads.spawn(raise(both, Rc::clone(&file), Rng::new(rng.number())));
    threads.spawn(resize(Rc::clone(&hosts[1]), file, Rng::new(rng.number())));
}

async fn raise([here, there]: [Rc<Host>; 2], file: Rc<File>, mut rng: Rng) {
    let (mode, node) = (NewMode { permissions: 0o644, umask: 0 }, NewNode::Regular);
    let made = uncached(&here, Op::Mknod { dir: ROOT, name: name("file"), mode, node }).await;
    let Reply::Entry(attr) = made else { panic!("{made:?}") };
    let (ino, end) = (attr.ino, here.now().plus(BUSY));
    file.ino.set(Some(ino));
    here.attributes(RAISER, ino).await;
    for size in (2..).step_by(2).take_while(|_| here.now() < end) {
        there.idle.borrow_mut().insert(READER);
        here.idle.borrow_mut().remove(&RAISER);
        here.truncate(RAISER, ino, size).await;
        here.idle.borrow_mut().insert(RAISER);
        here.sleep(rng.span(MICRO, MILLI)).await;
        there.idle.borrow_mut().remove(&READER);
        let (was_resizing, resizes) = (file.is_resizing.get(), file.resizes.get());
        let seen = there.size(READER, ino).await;
        // The mount cannot hold a reply for a truncation that begins after it is written.
        let is_known = was_resizing || file.resizes.get() == resizes;
        if is_known && ![size, ODD_SIZE].contains(&seen) {
            there.log.borrow_mut().fail(format!("stat shows {seen} after a truncation to {size}"));
        }
    }
    there.idle.borrow_mut().insert(READER);
}

async fn resize(host: Rc<Host>, file: Rc<File>, mut rng: Rng) {
    let ino = until(|| file.ino.get()).await;
    let end = host.now().plus(BUSY);
    host.attributes(RESIZER, ino).await;
    while host.now() < end {
        file.resizes.update(|count| count + 1);
        file.is_resizing.set(true);
        host.truncate(RESIZER, ino, ODD_SIZE).await;
        file.is_resizing.set(false);
        host.idle.borrow_mut().insert(RESIZER);
        host.sleep(rng.span(MICRO, 2 * MILLI)).await;
        host.idle.borrow_mut().remove(&RESIZER);
    }
}
