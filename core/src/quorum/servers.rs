//! The servers of a volume and their addresses, as a reader of the quorum blocks finds them.
//!
//! # Invariants
//!
//! * A block of an earlier configuration says nothing about the set of voters.

use super::Slots;
use crate::format::address::Address;
use crate::format::quorum::{SLOTS, Slot, SlotRecord};
use crate::format::super_block::Super;
use outrider_hal::Endpoint;

/// The newest confirmed set of voters in these records, if one is of `generation` or later.
pub fn published_voters<'r>(
    generation: u64,
    records: impl Iterator<Item = &'r SlotRecord>,
) -> Option<Slots> {
    let settings = records.filter_map(|record| Some(record.published.as_ref()?.settings));
    let newest = settings.max_by_key(|settings| settings.rank())?;
    (newest.generation >= generation).then_some(Slots::from_mask(newest.voters))
}

/// The last address of a slot, given its record. The slot need not be a voter's.
#[must_use]
pub fn slot_address(volume: &Super, slot: Slot, record: Option<&SlotRecord>) -> Option<Address> {
    choose_address(volume.generation(), volume.voter(slot.number()), record)
}

/// Like [`slot_address`], given the super block's generation and its endpoint for the slot.
#[must_use]
pub fn choose_address(
    generation: u64,
    configured: Option<Endpoint>,
    record: Option<&SlotRecord>,
) -> Option<Address> {
    let published = record.and_then(|record| {
        let address = record.published.as_ref()?.address?;
        (record.config_gen >= generation || Some(address.endpoint) == configured).then_some(address)
    });
    published.or(configured.map(Address::from))
}

/// The voters for the next super block: those of the settings in effect, at their last addresses. A
/// voter whose address was lost with its block is left out. `None` if that leaves no voter.
#[must_use]
pub fn folded_voters(
    volume: &Super,
    records: &[Option<SlotRecord>; SLOTS],
) -> Option<[Option<Endpoint>; SLOTS]> {
    let voters = Slot::ALL.map(|slot| {
        let address = slot_address(volume, slot, records[slot.index()].as_ref());
        address.filter(|_| Slots::of(volume).contains(slot)).map(|address| address.endpoint)
    });
    voters.iter().any(Option::is_some).then_some(voters)
}
