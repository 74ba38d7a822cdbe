//! The search for copies of a PersistentVolume, by which other namespaces use its directory.
//!
//! The API cannot select volumes by their handle, and a list for each of many deletions would take
//! quadratic time. So one list serves all the volumes that it shows as released.
//!
//! # Invariants
//!
//! * A copy that is older than the volume's release is found.

use crate::error::Result;
use crate::kubernetes::api::Api;
use crate::kubernetes::objects::volumes_of;
use serde_json::Value;
use std::sync::Mutex;
use tonic::Status;

#[derive(Default)]
pub(super) struct Copies {
    /// The volumes of the last list.
    listed: Mutex<Vec<Listed>>,
}

#[derive(PartialEq)]
struct Listed {
    name: Value,
    version: Value,
    handle: Value,
}

impl Listed {
    fn of(volume: &Value) -> Listed {
        let [name, version] =
            ["name", "resourceVersion"].map(|key| volume["metadata"][key].clone());
        Listed { name, version, handle: volume["spec"]["csi"]["volumeHandle"].clone() }
    }
}

impl Copies {
    /// Fails if another PersistentVolume has the handle of this one.
    pub(super) fn check_none(&self, api: &Api, driver: &str, volume: &Value) -> Result<()> {
        let own = Listed::of(volume);
        let mut listed = self.listed.lock().expect("a panic ends the process");
        if !listed.contains(&own) {
            *listed = volumes_of(api, driver)?.iter().map(Listed::of).collect();
        }
        // A retry thus gets a new list.
        listed.retain(|it| it.name != own.name);
        let Some(copy) = listed.iter().find(|it| it.handle == own.handle) else { return Ok(()) };
        let why = format!("PersistentVolume {} has the same directory", copy.name);
        Err(Status::failed_precondition(why))
    }
}
