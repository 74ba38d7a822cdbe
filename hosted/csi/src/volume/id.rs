//! Volume ids: `UUID/NAME` for a claim, and `UUID:/PATH` for a static volume. A snapshot
//! has the id `UUID@NAME`.
//!
//! # Invariants
//!
//! * A [`Name`] is one file name, and different texts give different names.
//! * A static volume is neither above nor below the driver's own directory, or a snapshot's copy
//!   of that.

use crate::error::Result;
use outrider_core::format::snapshots::DIRECTORY_NAME;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use tonic::Status;
use uuid::Uuid;

/// The driver's directory in the volume's root.
pub(crate) const TOP: &str = "kubernetes";
pub(super) const CLAIMS: &str = "claims";
const SNAPSHOTS: &str = "snapshots";
pub(super) const BUILDING: &str = "building";
pub(super) const TRASH: &str = "trash";
pub(super) const EXPIRED: &str = "expired";
pub(super) const DATA: &str = "data";
/// Leaves room in a file name for the time of the deletion.
const NAME_BYTES_MAX: usize = 230;

/// The name of the directory of a claim or a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Name(String);

impl TryFrom<String> for Name {
    type Error = &'static str;

    fn try_from(text: String) -> std::result::Result<Name, &'static str> {
        Name::parse(&text).ok_or("the name is invalid")
    }
}

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_'
}

impl Name {
    /// The name for any text. Unusual bytes are percent-encoded.
    pub(crate) fn encode(text: &str) -> Result<Name> {
        let encode = |byte| match is_plain(byte) {
            true => char::from(byte).to_string(),
            false => format!("%{byte:02X}"),
        };
        Name::parse(&text.bytes().map(encode).collect::<String>())
            .ok_or_else(|| Status::invalid_argument("the name is empty or too long"))
    }

    pub(crate) fn parse(name: &str) -> Option<Name> {
        let is_safe = name.bytes().all(|byte| is_plain(byte) || byte == b'%');
        (is_safe && (1..=NAME_BYTES_MAX).contains(&name.len())).then(|| Name(name.to_owned()))
    }

    /// The claim of this volume that an id names, however it spells the UUID.
    pub(crate) fn of_id(id: &str, uuid: Uuid) -> Option<Name> {
        match Source::parse(id, uuid).ok()? {
            Source::Claim(name) => Some(name),
            Source::Static(_) => None,
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn volume_id(&self, uuid: Uuid) -> String {
        format!("{uuid}/{}", self.0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Kind {
    Claim,
    Snapshot,
}

impl Kind {
    pub(super) fn dir_name(self) -> &'static str {
        match self {
            Kind::Claim => CLAIMS,
            Kind::Snapshot => SNAPSHOTS,
        }
    }
}

/// A claim or a snapshot, as the source or the target of a job.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) struct Tree {
    pub(crate) kind: Kind,
    pub(crate) name: Name,
}

impl Tree {
    pub(crate) fn claim(name: Name) -> Tree {
        Tree { kind: Kind::Claim, name }
    }

    pub(crate) fn snapshot(name: Name) -> Tree {
        Tree { kind: Kind::Snapshot, name }
    }

    /// The claim with a volume id. It fails as [`Source::parse`] does, and for a static volume.
    pub(crate) fn of_volume_id(id: &str, uuid: Uuid) -> Result<Tree> {
        match Source::parse(id, uuid)? {
            Source::Claim(name) => Ok(Tree::claim(name)),
            Source::Static(_) => Err(Status::invalid_argument(
                "a static volume has no snapshots or clones; copy its files instead",
            )),
        }
    }

    /// The snapshot with an id. It fails as [`Source::parse`] does.
    pub(crate) fn of_snapshot_id(id: &str, uuid: Uuid) -> Result<Tree> {
        if id.is_empty() {
            return Err(Status::invalid_argument("the snapshot id is missing"));
        }
        let malformed = || Status::not_found(format!("{id:?} is not UUID@NAME"));
        let (head, name) = id.split_once('@').ok_or_else(malformed)?;
        check_volume(id, Uuid::parse_str(head).map_err(|_| malformed())?, uuid)?;
        Name::parse(name).map(Tree::snapshot).ok_or_else(malformed)
    }

    /// Its volume id or its snapshot id.
    pub(crate) fn id(&self, uuid: Uuid) -> String {
        match self.kind {
            Kind::Claim => self.name.volume_id(uuid),
            Kind::Snapshot => format!("{uuid}@{}", self.name.0),
        }
    }

    /// Its directory, relative to the volume's root.
    pub(super) fn path(&self) -> String {
        [TOP, self.kind.dir_name(), &self.name.0].join("/")
    }

    /// That of its job.
    pub(super) fn building_path(&self) -> String {
        [TOP, BUILDING, self.kind.dir_name(), &self.name.0].join("/")
    }

    pub(crate) fn not_found(&self) -> Status {
        Status::not_found(format!("the volume has no {self}"))
    }
}

impl fmt::Display for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.kind == Kind::Claim { "claim" } else { "snapshot" };
        write!(f, "{kind} {}", self.name.0)
    }
}

fn check_volume(id: &str, found: Uuid, uuid: Uuid) -> Result<()> {
    if found == uuid {
        return Ok(());
    }
    let why = format!("{id:?} is not on volume {uuid}, which this driver serves");
    Err(Status::failed_precondition(why))
}

/// What a volume id names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Claim(Name),
    /// A directory that the driver never changes, by its path from the volume's root.
    Static(PathBuf),
}

impl Source {
    /// Fails with NOT_FOUND for an id that nothing can have. The id of another volume fails with
    /// FAILED_PRECONDITION, because its claim may well exist.
    pub(crate) fn parse(id: &str, uuid: Uuid) -> Result<Source> {
        if id.is_empty() {
            return Err(Status::invalid_argument("the volume id is missing"));
        }
        let malformed = || Status::not_found(format!("{id:?} is neither UUID/NAME nor UUID:/PATH"));
        let (head, rest) = id.split_once('/').ok_or_else(malformed)?;
        let static_uuid = head.strip_suffix(':');
        let found = Uuid::parse_str(static_uuid.unwrap_or(head)).map_err(|_| malformed())?;
        check_volume(id, found, uuid)?;
        if static_uuid.is_none() {
            return Name::parse(rest).map(Source::Claim).ok_or_else(malformed);
        }
        let parts: Vec<&str> = rest.trim_end_matches('/').split('/').collect();
        let is_odd = |part: &&str| matches!(*part, "" | "." | "..") || part.contains('\0');
        if shows_claims(&parts) || parts.iter().any(is_odd) {
            let why = format!(
                "{id:?} needs a plain path below the root and outside /{TOP}, also in a snapshot"
            );
            return Err(Status::invalid_argument(why));
        }
        Ok(Source::Static(parts.iter().collect()))
    }

    /// The directory that pods see, relative to the volume's root.
    pub(crate) fn path(&self) -> PathBuf {
        match self {
            Source::Claim(name) => [TOP, CLAIMS, name.as_str(), DATA].iter().collect(),
            Source::Static(path) => path.clone(),
        }
    }
}

/// Whether a path from the root is above or below [`TOP`], in the live volume or in a snapshot.
fn shows_claims(parts: &[&str]) -> bool {
    matches!(
        parts,
        [TOP, ..] | [DIRECTORY_NAME] | [DIRECTORY_NAME, _] | [DIRECTORY_NAME, _, TOP, ..]
    )
}
