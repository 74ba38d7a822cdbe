//! The object that says which volume may write to the target.

use crate::error::{Error, Result};
use crate::names::{self, OWNER, Serial};
use crate::objects::{self, FORMAT, OWNER_BYTES_MAX, put_verified};
use crate::store::Store;
use crate::volume::Volume;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Owner {
    pub(crate) outrider_archive: u32,
    /// The archive's id, which never changes. It is usually the identity of its first volume.
    pub(crate) archive: String,
    /// The identity of the volume.
    pub(crate) volume: String,
    /// Its [`fsid`](Volume::fsid). Format 1 lacks this field and the next two.
    #[serde(default)]
    pub(crate) fsid: Option<String>,
    /// The term in which it became the owner.
    #[serde(default)]
    pub(crate) term: u32,
    /// The catalog that was current at that time.
    #[serde(default)]
    pub(crate) head: Option<Serial>,
}

impl Owner {
    /// A volume as the owner of an archive that has had no other.
    pub(crate) fn new(archive: String, volume: &dyn Volume) -> Owner {
        let (volume, fsid) = (volume.identity(), Some(volume.fsid()));
        Owner { outrider_archive: FORMAT, archive, volume, fsid, term: 0, head: None }
    }

    pub(crate) fn read(store: &dyn Store) -> Result<Option<Owner>> {
        store.get(OWNER, OWNER_BYTES_MAX)?.map(|bytes| Owner::parse(&bytes)).transpose()
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Owner> {
        match serde_json::from_slice::<Owner>(bytes) {
            Ok(owner) if (1..=FORMAT).contains(&owner.outrider_archive) => Ok(owner),
            Ok(_) => Err(Error::Refused(
                "the archive has a newer format; upgrade outrider-archive".into(),
            )),
            Err(_) => Err(Error::object(OWNER, "is corrupt; run outrider archive adopt")),
        }
    }

    /// Fails unless what was read names the volume with this identity.
    pub(crate) fn expect(found: Result<Option<Owner>>, volume: &str) -> Result<()> {
        match found {
            Ok(Some(owner)) if owner.volume == volume => Ok(()),
            Ok(Some(_)) => Err(Error::Deposed),
            Ok(None) => Err(objects::no_owner()),
            // It is no fault of the file at hand.
            Err(error @ (Error::Object { .. } | Error::Refused(_))) => {
                Err(Error::Store(error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    /// Reads it for a command that can do without an object that is corrupt.
    pub(crate) fn read_if_valid(store: &dyn Store) -> Result<Option<Owner>> {
        match Owner::read(store) {
            Err(Error::Object { .. }) => Ok(None),
            result => result,
        }
    }

    pub(crate) fn write(self, store: &dyn Store) -> Result<Owner> {
        put_verified(store, OWNER, &names::json(&self).into()).map(|()| self)
    }
}
