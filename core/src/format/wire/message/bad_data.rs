//! The payload that names an entry of the list of bad data.

use super::super::{Malformed, exact, reserved};
use super::content::{Bytes, Content, Emitter, Structure};
use crate::format::bad_data::{BadRange, BadRangeRecord};

impl Content<'_> for BadRange {
    const BYTES: Bytes = Bytes::of::<BadRangeRecord>();
    const RECORDS: &'static [Structure] = &[Structure::of::<BadRangeRecord>()];

    fn parse(payload: &[u8]) -> Result<BadRange, Malformed> {
        let record: &BadRangeRecord = exact(payload)?;
        reserved(&record.reserved)?;
        BadRange::parse(record).map_err(|_| Malformed::Value)
    }

    fn emit(&self, to: &mut Emitter<'_>) {
        to.put(&BadRange::emit(self));
    }
}
