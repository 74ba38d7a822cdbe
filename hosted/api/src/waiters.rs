//! The programs that wait for offline data, on all hosts.

use crate::call::Call;
use crate::error::{Error, Result};
use crate::inode::BLOCK_BYTES;
use crate::volume::{Volume, number};
use outrider_core::client::op::archive::ByteRange;
use outrider_core::format::wire::message::{Refusal, WaitKind, WaiterKey, WaiterList};
use outrider_core::format::{ClientId, Ino};
use rustix::io::Errno;
use std::time::Duration;

/// The requests of one mount that wait for one block, for one purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Waiter {
    /// The file.
    pub ino: Ino,
    /// The first offline block that they need. Once that is online they may wait for a later one.
    pub block: u64,
    /// The purpose. All but a read need the whole file.
    pub kind: WaitKind,
    /// The mount, as `outrider status` shows it.
    pub client: ClientId,
    /// The time for which the oldest of them has waited.
    pub waited: Duration,
}

/// What a caller of [`Volume::await_waiters`] has been told. The default is nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WaiterCursor(u64);

impl Volume {
    /// The waiters of all mounts, ordered by inode and block. A waiter is listed within
    /// milliseconds, and for up to a second after its data has come back. If the leader's table is
    /// full, the others are listed as these end.
    pub fn waiters(&self) -> Result<Vec<Waiter>> {
        let (mut waiters, mut from) = (Vec::new(), WaiterKey::FIRST);
        loop {
            let bytes = self.call(&Call::Waiters { from })?;
            let page = WaiterList::of_bytes(&bytes).ok_or(Error::Malformed)?;
            for (WaiterKey { ino, block, kind, client }, record) in page.iter() {
                let waited = Duration::from_millis(record.waited_ms.get().into());
                waiters.push(Waiter { ino, block, kind, client, waited });
            }
            match page.next_from().filter(|next| *next > from) {
                Some(next) => from = next,
                None => return Ok(waiters),
            }
        }
    }

    /// Blocks until a program on any host has begun to wait since the last call with this cursor,
    /// or for `timeout`. Then returns all [`waiters`](Self::waiters). The first call returns
    /// at once.
    ///
    /// It can return early with nothing new, as after a reload or a change of leader. Like other
    /// calls it waits while the mount has no leader. A signal ends it with EINTR.
    pub fn await_waiters(
        &self,
        cursor: &mut WaiterCursor,
        timeout: Duration,
    ) -> Result<Vec<Waiter>> {
        let timeout_ms = timeout.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u32::MAX);
        let seen = number(&self.call(&Call::AwaitWaiters { seen: cursor.0, timeout_ms })?)?;
        let waiters = self.waiters()?;
        *cursor = WaiterCursor(seen);
        Ok(waiters)
    }

    /// Makes the listed waiters of these kinds for a block in this range fail with `errno`, within
    /// two seconds. Returns their number. Later requests wait again, and so may these if the leader
    /// changes meanwhile.
    ///
    /// [`Error::Invalid`] for EINTR and ENOSYS, to which the kernel gives a meaning of its own.
    pub fn refuse(
        &self,
        ino: Ino,
        range: ByteRange,
        kinds: &[WaitKind],
        errno: Errno,
    ) -> Result<u64> {
        let Some(rest) = range.len.checked_sub(1) else { return Ok(0) };
        let refusal = Refusal {
            ino,
            first: range.at / BLOCK_BYTES,
            last: range.at.saturating_add(rest) / BLOCK_BYTES,
            kinds: kinds.iter().fold(0, |bits, kind| bits | *kind as u8),
            errno: errno.raw_os_error() as u16,
        };
        number(&self.call(&Call::Refuse(refusal))?)
    }
}
