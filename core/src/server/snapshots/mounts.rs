//! The holds of the clients that have mounted one snapshot.
//!
//! # Invariants
//!
//! * Of a mount and an unforced deletion, only the first to arrive succeeds. `Member::snapshot` is
//!   set on arrival, and not while a `request` is in progress.
//! * The client is answered when its record has the era, so the next leader knows the hold.
//! * The hold ends when the client's farewell or eviction is durable.

use super::Snapshots;
use crate::format::snapshots::{Era, SnapshotState};
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{ServerAnswer, SnapshotMount};
use crate::format::{ClientId, Ino};
use crate::mutant;
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::clients::members::{Member, Members};

impl Snapshots<'_> {
    /// Lets a client hold the snapshot that has this inode. The caller records the era.
    pub(in crate::server) fn on_mount(
        &self,
        ino: Ino,
        member: Option<&mut Member>,
    ) -> Result<Era, ErrorCode> {
        let found = self.all()?.iter().find(|it| it.view_with(ino).is_some());
        let snapshot = found.ok_or(ErrorCode::NotFound)?;
        let is_changing = self.request.is_some();
        mutant!(SnapshotMountedDuringDeletion => let is_changing = false);
        match snapshot.state {
            SnapshotState::Ready if !is_changing => {
                member.ok_or(ErrorCode::Invalid)?.snapshot = snapshot.era;
                Ok(snapshot.era)
            }
            SnapshotState::Creating | SnapshotState::Ready => Err(ErrorCode::Busy),
            SnapshotState::Closing | SnapshotState::Deleting => Err(ErrorCode::NotFound),
        }
    }
}

fn holders(members: &Members<'_>) -> impl Iterator<Item = (ClientId, Era)> {
    let all = members.all().iter().filter(|it| it.snapshot != Era(0) && !it.was_evicted());
    all.map(|it| (it.client, it.snapshot))
}

/// Whether a client holds this snapshot.
pub(super) fn is_mounted(era: Era, members: &Members<'_>) -> bool {
    mutant!(MountedSnapshotDeleted => return false);
    holders(members).any(|(_, held)| held == era)
}

/// Answers with the first such client whose id is at least `from`.
pub(in crate::server) fn report(asked: Asked, from: ClientId, clients: &mut Clients<'_>) {
    let later = holders(&clients.members).filter(|(client, _)| *client >= from);
    let (client, era) = later.min().unwrap_or_default();
    clients.answer(asked, Ok(ServerAnswer::NextSnapshotMount(SnapshotMount::new(client, era))));
}
