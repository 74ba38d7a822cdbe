//! Saving and restoring a session. The successor resumes it as after a lost connection.

use super::ClientSession;
use crate::format::reload::{Record, RestoreError, Sink};
use crate::format::{ClientId, Term};
use zerocopy::little_endian::U64;

impl ClientSession<'_> {
    /// Whether the session is up, and every message so far is answered and acknowledged.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.is_up() && self.up.is_none() && self.session.numbers().is_some()
    }

    /// Saves a session that is [at rest](Self::is_at_rest).
    pub fn save(&self, sink: &mut Sink<'_>) {
        let (Some(client), Some(numbers)) = (self.client, self.session.numbers()) else { return };
        let (term, greeting) = (U64::from(self.term).get(), self.attempt);
        sink(Record::Session {
            client: client.0,
            term,
            greeting,
            features: self.features,
            numbers,
        });
    }

    /// Restores it into a session that has never connected.
    pub fn restore(&mut self, record: &Record) -> Result<(), RestoreError> {
        let Record::Session { client, term, greeting, features, numbers } = *record else {
            return Err(RestoreError::Unknown);
        };
        let term = Term::from(U64::new(term));
        if client == 0 || term == Term::NONE || self.client.is_some() {
            return Err(RestoreError::Invalid);
        }
        (self.client, self.attempt, self.features) = (Some(ClientId(client)), greeting, features);
        (self.term, self.session_term) = (term, term);
        self.session.continue_from(numbers);
        Ok(())
    }
}
