//! The records that a mount's process leaves to the next.
//!
//! As bytes, each is its number, the count of its fields, and the fields: 64-bit, little-endian.

use super::record::Record;
use outrider_core::format::reload::{self, RestoreError, byte_fields, field_bytes};

/// The client's records, and those of what the kernel holds.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct State {
    pub(in crate::mount) client: Vec<reload::Record>,
    pub(in crate::mount) records: Vec<Record>,
}

impl State {
    /// The state with these bytes. An error names the record that was refused.
    pub fn parse(bytes: &[u8]) -> Result<State, String> {
        let mut state = State::default();
        for_each(&byte_fields(bytes).collect::<Vec<_>>(), |number, fields| {
            match Record::parse(number, fields)? {
                Some(record) => state.records.push(record),
                None => {
                    let record = reload::Record::parse(number, fields)?;
                    state.client.push(record.ok_or(RestoreError::Unknown)?);
                }
            }
            Ok(())
        })?;
        Ok(state)
    }

    /// Its bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut words = Vec::new();
        self.client.iter().for_each(|record| push(&mut words, |to| record.emit(to)));
        self.records.iter().for_each(|record| push(&mut words, |to| record.emit(to)));
        field_bytes(&words).collect()
    }

    /// Passes each record of the client to `restore`. An error names the record that was refused.
    pub(in crate::mount) fn restore_client(
        &self,
        mut restore: impl FnMut(&reload::Record) -> Result<(), RestoreError>,
    ) -> Result<(), String> {
        self.client.iter().try_for_each(|record| {
            restore(record).map_err(|error| refusal(record.emit(&mut Vec::new()), error))
        })
    }
}

fn push(words: &mut Vec<u64>, emit: impl FnOnce(&mut Vec<u64>) -> u64) {
    let mut fields = Vec::new();
    words.extend([emit(&mut fields), fields.len() as u64]);
    words.extend(fields);
}

fn refusal(number: u64, error: RestoreError) -> String {
    format!("a record of type {number} in the state {error}")
}

fn for_each(
    mut words: &[u64],
    mut visit: impl FnMut(u64, &[u64]) -> Result<(), RestoreError>,
) -> Result<(), String> {
    while let [number, after @ ..] = words {
        let refused = |error| refusal(*number, error);
        let parts = after
            .split_first()
            .and_then(|(len, fields)| fields.split_at_checked(usize::try_from(*len).ok()?));
        let (fields, next) = parts.ok_or_else(|| refused(RestoreError::Invalid))?;
        visit(*number, fields).map_err(refused)?;
        words = next;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Record, State, field_bytes, reload};
    use outrider_core::format::Ino;

    #[test]
    fn unknown_and_truncated_records_are_refused() {
        let (mut state, bytes) = (State::default(), |words| Vec::from_iter(field_bytes(words)));
        state.client.push(reload::Record::Loans { number: 7, serves: 0 });
        state.records.push(Record::Acls { first: Ino(64), bits: 5 });
        assert_eq!(state.to_bytes(), bytes(&[5, 2, 7, 0, 69, 2, 64, 5]));
        let of_earlier_release = bytes(&[5, 1, 7, 69, 2, 64, 5]);
        assert_eq!(State::parse(&of_earlier_release).as_ref(), Ok(&state));
        assert_eq!(State::parse(&state.to_bytes()), Ok(state));
        for invalid in [&[69, 2, 64][..], &[69], &[1 << 40, 0]] {
            assert!(State::parse(&bytes(invalid)).is_err());
        }
    }
}
