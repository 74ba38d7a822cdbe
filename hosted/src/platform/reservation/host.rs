//! This host as the core's [`Registrar`] sees it: the device, the locks and the process's barrier.

use super::command::Error;
use super::device::Device;
use super::locks::Locks;
use crate::platform::clock::BootClock;
use crate::platform::write_barrier::WriteBarrier;
use outrider_core::format::wire::message::ReservationKey;
use outrider_core::reservation::{BarrierState, Duty, Host, Lock, Mode, Passage, Registrar};
use outrider_hal::Clock;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// How long a command waits for the writes of the host's daemons.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How often, and after how long, the check of a preempt is repeated if a path cannot be read.
const REREADS: u32 = 4;
const REREAD_DELAY: Duration = Duration::from_secs(1);

/// One process's handle on its host's registration. Dropping it releases the process's locks.
pub struct LinuxHost {
    pub(super) device: Device,
    pub(super) key: ReservationKey,
    pub(super) locks: Locks,
    pub(super) barrier: Arc<WriteBarrier>,
}

impl LinuxHost {
    /// Opens the device of the volume `fsid`, for the host with this key. Sends no command.
    pub fn open(path: &Path, fsid: u64, key: ReservationKey) -> Result<LinuxHost, Error> {
        let (device, locks) = (Device::find(path)?, Locks::open(path, fsid)?);
        Ok(LinuxHost { device, key, locks, barrier: Arc::default() })
    }

    /// The device.
    #[must_use]
    pub fn device(&self) -> &Device {
        &self.device
    }

    /// The host's key.
    #[must_use]
    pub fn key(&self) -> ReservationKey {
        self.key
    }

    /// Sets the mode, in a process that has no node.
    pub fn set_mode(&mut self, mode: Mode) {
        self.barrier(|barrier| barrier.update(mode, Passage::Hold));
    }

    /// Registers the host for a command, unless it is registered. The host's daemons end their
    /// writes first.
    pub fn register_once(&mut self) -> Result<(), Error> {
        self.set_mode(Mode::Register);
        let (mut registrar, until) =
            (Registrar::new(Duty::Proxy), BootClock.now().plus(DRAIN_TIMEOUT));
        let result = loop {
            let now = BootClock.now();
            match registrar.step(now, self) {
                Ok(()) if registrar.is_registered() => break Ok(()),
                Ok(()) if now < until => std::thread::sleep(registrar.poll_interval()),
                Ok(()) => {
                    let why = "a server or mount on this host does not end its writes";
                    break Err(Error::Failed(why.to_owned()));
                }
                Err(error) => break Err(error),
            }
        };
        [Lock::Writer, Lock::Yield, Lock::Registrar].into_iter().for_each(|it| self.unlock(it));
        result
    }
}

impl Host for LinuxHost {
    type Error = Error;

    fn barrier<R>(&mut self, act: impl FnOnce(&mut BarrierState) -> R) -> R {
        self.barrier.with(act)
    }

    fn lock(&mut self, lock: Lock) -> bool {
        self.locks.lock(lock)
    }

    fn unlock(&mut self, lock: Lock) {
        self.locks.unlock(lock);
    }

    fn is_locked(&mut self, lock: Lock) -> bool {
        self.locks.is_locked(lock)
    }

    fn is_registered(&mut self, is_doubted: bool) -> Result<bool, Error> {
        self.device.is_registered(self.key, is_doubted)
    }

    fn has_one_state(&mut self) -> bool {
        self.device.was_uniform
    }

    fn register(&mut self) -> Result<(), Error> {
        self.device.register(self.key)
    }

    fn reserve(&mut self) -> Result<(), Error> {
        self.device.reserve(self.key)
    }

    fn preempt(&mut self, key: ReservationKey, aborts: bool) -> Result<bool, Error> {
        // A preempt that cannot be verified would only remove the key, which a later one needs.
        let state = self.device.state()?;
        state.check()?;
        self.device.preempt(&state, self.key, key, aborts)
    }

    fn verify_excluded(&mut self, key: ReservationKey) -> Result<(), Error> {
        // The key is gone, so no later preempt can give the proof.
        let mut state = self.device.state();
        for _ in 0..REREADS {
            match &state {
                Ok(read) if read.check_read().is_ok() || read.check_excluded(key).is_err() => break,
                Ok(_) | Err(_) => std::thread::sleep(REREAD_DELAY),
            }
            state = self.device.state();
        }
        let state = state?;
        state.check_excluded(key).and(state.check_read()).and(state.check_abort())
    }
}
