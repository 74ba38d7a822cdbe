//! Replies to the status attributes, which need no request slot in the client.

use super::pending::RequestKind;
use super::{Client, ClientHandle, Dispatcher};
use crate::fuse::{Buffer, token};
use crate::mount::continuity::NO_FILE;
use crate::mount::control::status::{
    COUNTERS_XATTR, EXPORT_LATENCIES_XATTR, FILE_LOCKS_XATTR, FileLockCounts, LATENCIES_XATTR,
    LOCKS_XATTR, PID_XATTR, READ_ONLY_XATTR, SNAPSHOT_XATTR, SPACE_XATTR, STATFS_XATTR,
    SYNC_POLICY_XATTR, report_file_locks, report_locks,
};
use crate::sync::locked;
use crate::sys::mountinfo::UNCHECKED_XATTR_PREFIX;
use blake2::{Blake2b256, Digest};
use outrider_api::xattr::{
    HELD_XATTR, HIDES_SNAPSHOTS_XATTR, IDENTITY_XATTR, IdentityRecord, SAVED_XATTR, TOKEN_XATTR,
};
use outrider_core::client::op::query::QUERY_BYTES_MAX;
use outrider_core::client::op::{Op, OpError, Reply, Request, RequestId};
use outrider_core::format::features::INCOMPAT_CLOSED;
use outrider_core::format::super_block::Super;
use zerocopy::IntoBytes;

/// Archives store a hash of this, so it is the same in all releases.
fn key_hash(key: &[u8; 32]) -> [u8; 32] {
    Blake2b256::new_with_prefix(b"outrider volume identity").chain_update(key).finalize().into()
}

/// The value of [`IDENTITY_XATTR`].
fn identity(volume: &Super) -> Vec<u8> {
    let mark = if volume.is_closed() { INCOMPAT_CLOSED } else { 0 };
    let record = IdentityRecord {
        uuid: volume.fields().uuid,
        fsid: volume.fsid().into(),
        features: (volume.settings().features | mark).into(),
        key_hash: key_hash(&volume.fields().cluster_key),
    };
    record.as_bytes().to_vec()
}

impl<H: ClientHandle> Dispatcher<H> {
    /// The value of a status attribute. `None` for any other request. Every inode has them, because
    /// any may be the root of a mount.
    pub(super) fn status_xattr(
        &self,
        request: &Request<Buffer>,
    ) -> Option<Result<Vec<u8>, OpError>> {
        let Op::Getxattr { name, .. } = &request.op else { return None };
        let name = std::str::from_utf8(name.bytes()).ok()?;
        // Only under this very name has the kernel checked the caller.
        if name == TOKEN_XATTR {
            return Some(token().map(Vec::from).ok_or(OpError::NoData));
        }
        let name = name.trim_prefix(UNCHECKED_XATTR_PREFIX);
        if name == PID_XATTR {
            return Some(Ok(std::process::id().to_string().into_bytes()));
        }
        if name == IDENTITY_XATTR {
            let value = self.client.with(|client, _| client.volume().map(identity));
            return Some(value.filter(|_| request.caller.uid == 0).ok_or(OpError::NoData));
        }
        if name == SNAPSHOT_XATTR {
            // A mount with a server has its client id before it serves any request.
            let is_serverless =
                self.client.with(|client, _| client.volume_status().client.is_none());
            return Some(Ok(vec![if is_serverless { b'1' } else { b'0' }]));
        }
        if name == READ_ONLY_XATTR {
            let read_only = self.client.with(|client, _| client.volume_status().read_only);
            return Some(Ok(vec![if read_only { b'1' } else { b'0' }]));
        }
        if name == HIDES_SNAPSHOTS_XATTR {
            let hides = self.client.with(|client, _| client.hides_snapshots());
            return Some(Ok(vec![if hides { b'1' } else { b'0' }]));
        }
        if name == SYNC_POLICY_XATTR {
            let policy = self.client.with(|client, _| client.volume_status().sync_policy);
            return Some(Ok(vec![b'0' + policy as u8]));
        }
        if name == SPACE_XATTR {
            let (blocks, free) = self.client.with(|client, _| client.volume_status().space);
            return Some(Ok(format!("{blocks} {free}").into_bytes()));
        }
        if name == SAVED_XATTR || name == HELD_XATTR {
            let blocks = self.client.with(|client, _| match name {
                SAVED_XATTR => client.blocks_saved(),
                _ => client.blocks_held(),
            });
            return Some(blocks.map(|it| it.to_string().into_bytes()).ok_or(OpError::NoData));
        }
        let skip = |list| name.strip_prefix(list)?.parse().ok();
        let (locks, file_locks) = (skip(LOCKS_XATTR), skip(FILE_LOCKS_XATTR));
        let exports = skip(EXPORT_LATENCIES_XATTR);
        let known = [COUNTERS_XATTR, LATENCIES_XATTR, STATFS_XATTR].contains(&name);
        if !known && locks.or(file_locks).or(exports).is_none() {
            return None;
        }
        if request.caller.uid != 0 {
            return Some(Err(OpError::NoData));
        }
        let text = if let Some(skip) = locks {
            report_locks(&self.client.with(|client, _| client.locks()), skip)
        } else if let Some(skip) = file_locks {
            let mut locks = self.client.with(|client, _| client.file_locks());
            locks.retain(|lock| lock.handle != NO_FILE.0);
            report_file_locks(&locks, skip)
        } else if let Some(skip) = exports {
            self.export_latencies(skip)
        } else if name == LATENCIES_XATTR {
            self.latencies()
        } else if name == STATFS_XATTR {
            self.client.with(|client, _| client.volume_status()).report()
        } else {
            self.counters()
        };
        Some(Ok(text.into_bytes()))
    }

    /// The text of [`COUNTERS_XATTR`].
    pub fn counters(&self) -> String {
        let (state, counters) = self.client.with(|client, _| (client.state(), client.counters()));
        let held = self.client.with(|client, _| client.file_locks().len());
        let awaited = locked(&self.pending)
            .values()
            .filter(|it| matches!(it.kind, RequestKind::Lock))
            .count();
        let rejoins = self.client.with(|client, _| client.rejoin_counters());
        let text = self.stats.report(state, &counters, &rejoins, FileLockCounts { held, awaited });
        let text = text + &self.workers.device().cache.counters();
        format!("{text}offline.waiting {}\n{}", self.waiters.count(), self.disks.counters())
    }

    /// The text of [`LATENCIES_XATTR`].
    pub fn latencies(&self) -> String {
        self.stats.report_latencies()
    }

    /// The text of [`EXPORT_LATENCIES_XATTR`]: as many lines as fit.
    fn export_latencies(&self, skip: usize) -> String {
        let mut text = String::new();
        for histogram in self.disks.latencies().iter().skip(skip) {
            let line = format!("{}\n", serde_json::json!(histogram));
            if text.len() + line.len() > QUERY_BYTES_MAX {
                break;
            }
            text += &line;
        }
        text
    }

    pub(super) fn reply_xattr(
        &self,
        id: RequestId,
        value: Result<Vec<u8>, OpError>,
        capacity: Option<usize>,
    ) {
        let Some(replies) = self.replies.get() else { return };
        let _ = match (value, capacity) {
            (Err(error), _) => replies.reply(id, Err(error), &[]),
            (Ok(text), None) => replies.reply(id, Ok(Reply::Size(text.len() as u32)), &[]),
            (Ok(text), Some(capacity)) if text.len() > capacity => {
                replies.reply(id, Err(OpError::Range), &[])
            }
            (Ok(text), Some(_)) => replies.reply(id, Ok(Reply::Bytes), &text),
        };
    }

    /// Replies to a query's size probe with the maximum, because the size can change between calls.
    pub(super) fn reply_query_size(&self, id: RequestId) {
        if let Some(replies) = self.replies.get() {
            let _ = replies.reply(id, Ok(Reply::Size(QUERY_BYTES_MAX as u32)), &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    /// The value was computed with `blake2` 0.10.
    #[test]
    fn key_hash_has_a_fixed_value() {
        let expected = "773824539aae9ebc4481301aac161dd163b52d2a2918c4ab85e5ebcff371921a";
        assert_eq!(hex::encode(super::key_hash(&[9; 32])), expected);
    }
}
