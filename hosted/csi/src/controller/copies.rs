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
use crate::kubernetes::objects::{Holder, Holders, holders};
use crate::volume::id::Name;
use serde_json::Value;
use std::sync::Mutex;
use tonic::Status;
use uuid::Uuid;

#[derive(Default)]
pub(super) struct Copies {
    /// The volumes of the last list.
    listed: Mutex<Holders>,
}

impl Copies {
    /// Fails if a PersistentVolume other than this one names the claim.
    pub(super) fn check_none(
        &self,
        api: &Api,
        uuid: Uuid,
        claim: &Name,
        volume: &Value,
    ) -> Result<()> {
        let own = Holder::of(volume);
        let mut listed = self.listed.lock().expect("a panic ends the process");
        if !listed.get(claim).is_some_and(|all| all.contains(&own)) {
            *listed = holders(api, uuid)?;
        }
        // A retry thus gets a new list.
        let all = listed.remove(claim).unwrap_or_default();
        let Some(copy) = all.iter().find(|it| it.name != own.name) else { return Ok(()) };
        let why = format!(
            "PersistentVolume {:?} has the same directory; delete that, or set the reclaim policy \
             of this one to Retain",
            copy.name
        );
        Err(Status::failed_precondition(why))
    }
}
