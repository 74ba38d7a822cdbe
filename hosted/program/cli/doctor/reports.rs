//! The fields that the checks use of the JSON reports of other commands.
//!
//! # Invariants
//!
//! * A missing field is an error, even if it may be null. Only a [`Voter`] can lack some.

use super::queries::Answer;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// A report's fields, or the reason why they are unknown.
pub(super) fn parse<T: DeserializeOwned>(answer: &Answer) -> Result<T, String> {
    T::deserialize(answer.as_ref()?).map_err(|error| format!("the report is malformed: {error}"))
}

/// `outrider status`.
#[derive(Debug, Deserialize)]
pub(super) struct Status {
    pub(super) state: String,
    pub(super) reasons: Vec<String>,
    pub(super) conditions: Vec<Condition>,
    features: Vec<String>,
    pub(super) io_lifetime_ms: u64,
    pub(super) voters: Vec<Voter>,
    pub(super) slots_running: Vec<u8>,
    pub(super) slots_unreachable: Vec<u8>,
    /// `None` unless a leader answers.
    #[serde(deserialize_with = "answering_leader")]
    pub(super) leader: Option<Leader>,
}

impl Status {
    pub(super) fn has_feature(&self, name: &str) -> bool {
        self.features.iter().any(|feature| feature == name)
    }

    /// Whether overwrites are marked, which makes the late writes of an evicted client harmless.
    pub(super) fn has_marks(&self) -> bool {
        self.has_feature("checksums") && self.has_feature("overwrite-checksums")
    }

    pub(super) fn connected_mounts(&self) -> impl Iterator<Item = &Client> {
        self.leader.iter().flat_map(|leader| &leader.mounts).filter(|mount| mount.connected)
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct Condition {
    pub(super) severity: String,
    pub(super) text: String,
    pub(super) remedy: String,
}

#[derive(Debug, Deserialize)]
pub(super) struct Voter {
    pub(super) slot: u8,
    /// A blank or corrupt slot has none.
    pub(super) host: Option<String>,
    /// Nor has it these, and neither has a server of an early version.
    pub(super) features_known: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Leader {
    #[serde(flatten)]
    pub(super) program: Program,
    mounts: Vec<Client>,
}

fn answering_leader<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Leader>, D::Error> {
    #[derive(Deserialize)]
    struct Elected {
        answers: bool,
        #[serde(flatten)]
        answer: Value,
    }
    let leader = Option::<Elected>::deserialize(input)?.filter(|it| it.answers);
    leader.map(|it| Leader::deserialize(it.answer).map_err(D::Error::custom)).transpose()
}

#[derive(Debug, Deserialize)]
pub(super) struct Client {
    connected: bool,
    pub(super) host: String,
    pub(super) boot: String,
    #[serde(deserialize_with = "Option::deserialize")]
    host_name: Option<String>,
    #[serde(flatten)]
    pub(super) program: Program,
}

impl Client {
    pub(super) fn host_name(&self) -> &str {
        self.host_name.as_deref().unwrap_or("unknown")
    }
}

/// What a node has reported of its program.
#[derive(Debug, Deserialize)]
pub(super) struct Program {
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) version: Option<String>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) features: Option<Vec<String>>,
}

/// `outrider reserve status`.
#[derive(Debug, Deserialize)]
pub(super) struct Reservations {
    pub(super) setting: String,
    pub(super) supported: bool,
    pub(super) tested: bool,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) problem: Option<String>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) registered: Option<bool>,
    #[serde(deserialize_with = "Option::deserialize")]
    pub(super) persists: Option<bool>,
}

/// `outrider print DEVICE super`.
#[derive(Debug, Deserialize)]
pub(super) struct Printed {
    #[serde(rename = "super")]
    pub(super) super_block: SuperBlock,
}

#[derive(Debug, Deserialize)]
pub(super) struct SuperBlock {
    pub(super) limits: Limits,
}

#[derive(Debug, Deserialize)]
pub(super) struct Limits {
    pub(super) io_lifetime_ms: u32,
}
