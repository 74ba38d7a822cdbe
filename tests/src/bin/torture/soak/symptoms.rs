//! The signs of a fault that the soak can see, and the conditions that explain each.
//!
//! They come from the workers' replies and the nodes' logs, never from the reports that they test.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;

/// How the agents, SQLite and a virtual disk word EIO.
const EIO: [&str; 3] = ["Input/output error", "disk I/O error", "virtio-blk status"];
/// Parts of the messages that admit a loss.
const LOSSES: [&str; 5] =
    ["data was lost", "were lost", "may be lost", "syncs are lost", "after a lost write"];
/// The message of an eviction has a number after this.
const INODES_LOST: &str = "may have lost unsynced changes: ";
/// No event corrupts file data, so this is a false alarm, even on a host that may get errors.
const MISMATCH: &str = "checksum mismatch in inode";
/// The start of an error in a log that stands for the journal.
const ERROR_PRIORITY: &str = "<3>";
/// The start of a line of any level in another log.
const NO_PRIORITY: &str = "outrider: ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Symptom {
    /// An acknowledged change is gone, or a node has logged that.
    Loss,
    /// A program has got EIO.
    Eio,
    /// A node has logged any other error.
    Error,
}

impl Symptom {
    /// The symptom in the error of a request. On a full volume, SQLite and a virtual disk report
    /// ENOSPC as they report EIO.
    pub(super) fn of_reply(error: &str, is_full: bool) -> Option<Symptom> {
        let wordings = if is_full { &EIO[..1] } else { &EIO };
        wordings.iter().any(|wording| error.contains(wording)).then_some(Symptom::Eio)
    }

    /// The symptom in a logged error.
    pub(super) fn of_error(line: &str) -> Symptom {
        let has_inodes = line.split_once(INODES_LOST).is_some_and(|(_, n)| !n.starts_with('0'));
        match has_inodes || LOSSES.iter().any(|part| line.contains(part)) {
            true => Symptom::Loss,
            false => Symptom::Error,
        }
    }

    /// The conditions that explain it. Those that any outage causes, such as `no-leader` and
    /// `recent-eviction`, are not among them.
    pub(super) fn conditions(self) -> &'static [&'static str] {
        match self {
            Symptom::Loss => &["data-lost"],
            Symptom::Eio => &["calls-failing", "path-failing", "data-lost", "node-error"],
            Symptom::Error => &[
                "node-error",
                "calls-failing",
                "path-failing",
                "data-lost",
                "metadata-lost",
                "data-unconfirmed",
            ],
        }
    }

    /// The name under which it is counted.
    pub(super) fn label(self) -> &'static str {
        match self {
            Symptom::Loss => "(signs of a loss)",
            Symptom::Eio => "(EIO)",
            Symptom::Error => "(other logged errors)",
        }
    }
}

/// The growing log of a node, whose lines begin with their syslog priority.
pub(super) struct NodeLog {
    pub(super) host: usize,
    path: PathBuf,
    bytes_read: u64,
}

impl NodeLog {
    pub(super) fn new(host: usize, path: PathBuf) -> NodeLog {
        NodeLog { host, path, bytes_read: 0 }
    }

    /// The errors since the last call. Fails if a line has no priority, because it could be one.
    /// Fails too if a read has met a mismatch.
    pub(super) fn poll_errors(&mut self) -> Result<Vec<String>, String> {
        let text = self.read_lines().map_err(|error| format!("{:?}: {error}", self.path))?;
        if let Some(line) = text.lines().find(|line| line.starts_with(NO_PRIORITY)) {
            return Err(format!("host {} has logged without a priority: {line}", self.host));
        }
        if let Some(line) = text.lines().find(|line| line.contains(MISMATCH)) {
            return Err(format!("host {} has refused file data: {line}", self.host));
        }

        let errors = text.lines().filter_map(|line| line.strip_prefix(ERROR_PRIORITY));
        Ok(errors.map(String::from).collect())
    }

    /// The new lines that are complete.
    fn read_lines(&mut self) -> io::Result<String> {
        let mut file = File::open(&self.path)?;
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(self.bytes_read))?;
        file.read_to_end(&mut bytes)?;

        let len = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        self.bytes_read += len as u64;
        Ok(String::from_utf8_lossy(&bytes[..len]).into())
    }
}

#[cfg(test)]
mod tests {
    use super::{NodeLog, Symptom};
    use std::io::Write;

    #[test]
    fn only_eio_is_a_symptom_of_a_reply() {
        let eio = "Uncategorized: Input/output error (os error 5)";
        assert_eq!(Symptom::of_reply(eio, true), Some(Symptom::Eio));
        assert_eq!(Symptom::of_reply("Other: virtio-blk status 1", false), Some(Symptom::Eio));
        assert_eq!(Symptom::of_reply("Other: virtio-blk status 1", true), None);
        assert_eq!(Symptom::of_reply("Stale file handle (os error 116)", false), None);
    }

    #[test]
    fn eviction_is_a_loss_if_it_counts_inodes() {
        let evicted = |count| format!("Inodes that may have lost unsynced changes: {count}. Open");
        assert_eq!(Symptom::of_error(&evicted(0)), Symptom::Error);
        assert_eq!(Symptom::of_error(&evicted(10)), Symptom::Loss);
        assert_eq!(Symptom::of_error("file data was lost; check the device"), Symptom::Loss);
    }

    #[test]
    fn each_error_is_read_once_and_whole() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut log = NodeLog::new(0, file.path().into());
        let mut append = |text: &str| {
            file.write_all(text.as_bytes()).unwrap();
            log.poll_errors()
        };

        assert_eq!(append("<4>a warning\n<3>one\n<3>tw").unwrap(), ["one"]);
        assert_eq!(append("o\n").unwrap(), ["two"]);
        assert!(append("outrider: of any level\n").is_err());
        assert!(append("<4>checksum mismatch in inode 5 at offset 0\n").is_err());
    }
}
