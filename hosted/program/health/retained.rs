//! The files whose data cannot be changed because an evicted client may still write them.
//!
//! The leader reports how long it waits for each client. The files are read from the device.

use super::names::duration;
use crate::failure::Failure;
use crate::volume::metadata::declarations::{self, Declarations};
use crate::volume::metadata::reader::Volume;
use outrider_core::format::wire::message::ClientStatusRecord;
use serde_json::{Value, json};
use std::time::Duration;

/// The files that are retained for one client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Retained {
    pub(crate) client: u64,
    /// The first and last inode of each range.
    inodes: Vec<[u64; 2]>,
    /// The time until they are released without a fence; `None` if they never are.
    left_ms: Option<u32>,
}

impl Retained {
    /// The retained files of these clients.
    pub(crate) fn read(
        volume: &Volume,
        clients: &[ClientStatusRecord],
    ) -> Result<Vec<Retained>, Failure> {
        if clients.iter().all(|client| client.locked_ms.get() == 0) {
            return Ok(Vec::new());
        }
        // A busy leader may overwrite the blocks being read; the retry uses a newer root.
        let read = || declarations::read(volume, &volume.newest_root()?);
        Ok(Retained::of(read().or_else(|_| read())?, clients))
    }

    fn of(mut declarations: Declarations, clients: &[ClientStatusRecord]) -> Vec<Retained> {
        let retained = |record: &ClientStatusRecord| {
            let client = record.client.get();
            let left_ms = record.locked_ms.get();
            let inodes = declarations.remove(&client)?;
            if left_ms == 0 || inodes.is_empty() {
                return None;
            }
            Some(Retained { client, inodes, left_ms: (left_ms < u32::MAX).then_some(left_ms) })
        };
        clients.iter().filter_map(retained).collect()
    }

    /// A sentence that follows the remedy for an unfenced client.
    pub(crate) fn consequence(&self) -> String {
        let limit = match self.left() {
            Some(left) => format!("for at most {left}"),
            None => "because nothing else would rule out a late write".to_owned(),
        };
        format!("Until then, writes to the files that it was writing wait, {limit}")
    }

    fn left(&self) -> Option<String> {
        self.left_ms.map(|ms| duration(Duration::from_millis(ms.into())))
    }

    /// The client, the time limit and the inodes, for a table.
    pub(crate) fn cells(&self) -> Vec<String> {
        let range = |[first, last]: &[u64; 2]| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        };
        vec![
            format!("client {}", self.client),
            self.left().unwrap_or_else(|| "until fenced".to_owned()),
            self.inodes.iter().map(range).collect::<Vec<_>>().join(" "),
        ]
    }

    pub(crate) fn value(&self) -> Value {
        json!({ "client": self.client, "inodes": self.inodes, "left_ms": self.left_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::Retained;
    use outrider_core::format::wire::message::ClientStatusRecord;
    use zerocopy::FromZeros;

    #[test]
    fn retained_files_are_shown_with_their_time_limit() {
        let clients = [(1, 0), (2, 43_000), (3, u32::MAX), (4, 9), (5, 9)].map(|(id, ms)| {
            let zeroed = ClientStatusRecord::new_zeroed();
            ClientStatusRecord { client: id.into(), locked_ms: ms.into(), ..zeroed }
        });
        let some = vec![[7, 7], [9, 12]];
        let declared = [(1, some.clone()), (2, some.clone()), (3, some), (4, Vec::new())];
        let all = Retained::of(declared.into(), &clients);
        assert_eq!(all.iter().map(|it| it.client).collect::<Vec<_>>(), [2, 3]);
        assert!(all[0].consequence().ends_with("for at most 43 s"), "{}", all[0].consequence());
        assert!(all[1].consequence().ends_with("would rule out a late write"));
        assert!(all[1].value()["left_ms"].is_null());
        assert_eq!(all[1].cells(), ["client 3", "until fenced", "7 9-12"]);
    }
}
