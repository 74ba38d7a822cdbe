//! The [records](outrider_core::format::handover) that a mount's process leaves to the next.
//!
//! As bytes, each is its tag, the number of its fields, and the fields: all 64-bit, little-endian.

use outrider_core::format::handover::{ImportError, Tag, byte_fields, field_bytes};

/// A sequence of records.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct State(Vec<u64>);

impl State {
    /// The state with these bytes.
    #[must_use]
    pub fn of_bytes(bytes: &[u8]) -> State {
        State(byte_fields(bytes).collect())
    }

    /// Its bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        field_bytes(&self.0).collect()
    }

    /// Appends a record.
    pub fn push(&mut self, tag: Tag, fields: &[u64]) {
        self.0.extend([tag as u64, fields.len() as u64]);
        self.0.extend(fields);
    }

    /// Passes each record to `import`. An error names the record that was refused.
    pub fn import(
        &self,
        mut import: impl FnMut(Tag, &[u64]) -> Result<(), ImportError>,
    ) -> Result<(), String> {
        let mut rest = &self.0[..];
        while let [number, after @ ..] = rest {
            let refused = |error| format!("a record of type {number} in the state {error}");
            let parts = after
                .split_first()
                .and_then(|(len, fields)| fields.split_at_checked(usize::try_from(*len).ok()?));
            let (fields, next) = parts.ok_or_else(|| refused(ImportError::Invalid))?;
            let tag = Tag::parse(*number).ok_or(ImportError::Unknown);
            tag.and_then(|tag| import(tag, fields)).map_err(refused)?;
            rest = next;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{State, Tag};

    #[test]
    fn unknown_and_truncated_records_are_refused() {
        let mut state = State::default();
        state.push(Tag::Acls, &[64, 5]);
        let (bytes, mut seen) = (state.to_bytes(), Vec::new());
        let note = |tag, fields: &[u64]| {
            seen.push((tag, fields.to_vec()));
            Ok(())
        };
        assert_eq!(State::of_bytes(&bytes).import(note), Ok(()));
        assert_eq!(seen, [(Tag::Acls, vec![64, 5])]);
        for invalid in [State::of_bytes(&bytes[..24]), State(vec![69]), State(vec![1 << 40, 0])] {
            assert!(invalid.import(|_, _| Ok(())).is_err());
        }
    }
}
