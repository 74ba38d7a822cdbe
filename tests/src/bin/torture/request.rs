//! The requests of the soak to its agents, and their replies. Each is one line.
//!
//! An *object* is something on the volume that stores a number in each of its *cells*.

/// The value of a cell whose bytes no request has written.
pub(crate) const GARBAGE: u64 = u64::MAX;
/// The limit on the directory of a [`Kind::Quota`].
pub(crate) const QUOTA_BLOCKS: u64 = 4;
/// The snapshot that a [`Verb::Backup`] reads.
pub(crate) const BACKUP: &str = "backup";
/// The `way` of a put that may truncate a [`Kind::Resting`].
pub(crate) const TRUNCATING: u64 = 1;

/// How an object stores its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// In the blocks of a file, with buffered and direct I/O. 0 is a hole.
    Data,
    /// In words of a file, through shared mappings and with system calls.
    Mapping,
    /// In the blocks of a file, as an exported disk and as a file.
    Disk,
    /// In a file that is replaced by a rename. 0 is no file.
    Replaced,
    /// In such a file that is then released. Its reader waits for a stage.
    Offline,
    /// In the name of a directory that moves between shared directories.
    Name,
    Symlink,
    Size,
    Xattr,
    Acl,
    Owner,
    Mtime,
    /// It has no value: a put fills a quota, and returns the blocks that fitted.
    Quota,
    /// A put appends a cell under a file lock, and returns its index.
    Locked,
    /// It has no value: a put runs `count` operations of fsx, which checks what it reads.
    Fsx,
    /// In a database that SQLite maps. A put commits `count` transactions, each with the value.
    Sqlite,
    /// In the first block of a backdated file, which readers keep open. A put also makes `count`
    /// other changes to the file. One with a sync first restores the bytes that a fault has lost.
    /// Only that and one with the way [`TRUNCATING`] truncate the file.
    Resting,
    /// In the mode of a file that all hosts append to and map. A get opens it as another user.
    Growing,
}

impl Kind {
    pub(crate) const ALL: [Kind; 18] = {
        use Kind::*;
        [
            Data, Mapping, Disk, Replaced, Offline, Name, Symlink, Size, Xattr, Acl, Owner, Mtime,
            Quota, Locked, Fsx, Sqlite, Resting, Growing,
        ]
    };

    /// Whether a program of another project carries out its requests.
    pub(crate) fn is_program(self) -> bool {
        matches!(self, Kind::Fsx | Kind::Sqlite)
    }

    /// Whether all hosts follow its objects while they change.
    pub(crate) fn is_followed(self) -> bool {
        matches!(self, Kind::Resting | Kind::Growing)
    }

    /// The cells of a new object.
    pub(crate) fn cells(self) -> u64 {
        match self {
            Kind::Data | Kind::Mapping | Kind::Disk => 16,
            Kind::Quota | Kind::Locked | Kind::Fsx => 0,
            _ => 1,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    /// Creates the object durably, with 0 in each cell.
    Create,
    /// Returns all values.
    Get,
    Put,
    PutAndSync,
    /// Reads and verifies a file of the snapshot [`BACKUP`], with many large requests in flight.
    /// It concerns no object.
    Backup,
    /// Reads a [`Kind::Resting`] again and again, beside a put. Returns the numbers of reads, of
    /// those that were paged, of zeros that a truncation can explain, of other zeros, and of other
    /// bytes that no put has written.
    ///
    /// Appends to a [`Kind::Growing`], or maps it again and again. Returns the numbers of mappings,
    /// of sizes below an earlier one, and of last bytes that were unreadable, zero or foreign.
    Follow,
    /// Truncates a [`Kind::Growing`] to nothing, durably.
    Empty,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) verb: Verb,
    /// The object's number, which determines its kind.
    pub(crate) object: u64,
    /// Chooses between the system calls that can do it.
    pub(crate) way: u64,
    /// A put stores `value` in `count` cells from `first` on.
    pub(crate) first: u64,
    pub(crate) count: u64,
    pub(crate) value: u64,
}

impl Request {
    pub(crate) fn new(verb: Verb, object: u64, way: u64) -> Request {
        Request { verb, object, way, first: 0, count: 0, value: 0 }
    }

    pub(crate) fn kind(&self) -> Kind {
        Kind::ALL[self.object as usize % Kind::ALL.len()]
    }

    /// Whether the object is the first of the two of its kind.
    pub(crate) fn is_first_of_kind(&self) -> bool {
        self.object < Kind::ALL.len() as u64
    }

    /// The object's name in the workload's directory.
    pub(crate) fn name(&self) -> String {
        format!("{:?}{}", self.kind(), self.object)
    }

    /// What the request works on, for messages.
    pub(crate) fn subject(&self) -> String {
        if self.verb == Verb::Backup { format!("the snapshot {BACKUP}") } else { self.name() }
    }

    /// The name under which such requests are counted.
    pub(crate) fn label(&self) -> String {
        match self.verb {
            Verb::Backup => BACKUP.to_owned(),
            _ => format!("{:?}", self.kind()).to_lowercase(),
        }
    }

    pub(crate) fn emit(&self) -> String {
        let Request { verb, object, way, first, count, value } = *self;
        format!("{:?}\n", [verb as u64, object, way, first, count, value])
    }

    pub(crate) fn parse(line: &str) -> Option<Request> {
        let [verb, object, way, first, count, value]: [u64; 6] = serde_json::from_str(line).ok()?;
        let verbs = {
            use Verb::*;
            [Create, Get, Put, PutAndSync, Backup, Follow, Empty]
        };
        let verb = *verbs.get(verb as usize)?;
        Some(Request { verb, object, way, first, count, value })
    }
}

/// Numbers, or the kind and text of an error. Either is sent as JSON.
pub(crate) type Reply = Result<Vec<u64>, String>;
