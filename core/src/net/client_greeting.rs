//! The client side of the greeting, run over a connection's buffers.
//!
//! ```text
//!   begin --hello--> Challenge --proof--> Welcome --> Admitted
//! ```
//!
//! # Invariants
//!
//! * Only greeting records are read or written until the greeting is complete.
//!
//! The caller enforces the greeting timeout.

use super::framed_stream::Line;
use super::greeting::{Admitted, Asker};
use super::{Cluster, End};
use crate::format::wire::greeting::{Greeting, RANDOM_BYTES};
use outrider_hal::Instant;
use zerocopy::IntoBytes;

/// A greeting in progress.
#[derive(Debug, Clone, Copy)]
pub(super) enum Asking {
    /// Waiting for the challenge.
    Challenge(Asker),
    /// Waiting for the welcome.
    Welcome(Asker),
}

impl Asking {
    /// Sends the hello on a new connection.
    pub(super) fn begin(
        now: Instant,
        cluster: &Cluster,
        greeting: &Greeting,
        random: [u8; RANDOM_BYTES],
        line: &mut Line<'_>,
    ) -> Asking {
        let (asker, hello) = Asker::ask(cluster, greeting, random);
        line.reset(now);
        let fits = line.push(now, hello.as_bytes(), &[]);
        assert!(fits, "the buffer is empty and holds any record of a greeting");
        Asking::Challenge(asker)
    }

    /// Processes received records. Returns the result once the greeting is complete.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        line: &mut Line<'_>,
    ) -> Result<Option<Admitted>, End> {
        if let Asking::Challenge(asker) = self {
            let Some(body) = line.body(now)? else { return Ok(None) };
            let proof = asker.on_challenge(cluster, body)?;
            line.consume();
            let fits = line.push(now, proof.as_bytes(), &[]);
            assert!(fits, "the buffer holds hello and proof");
            *self = Asking::Welcome(*asker);
        }
        let Asking::Welcome(asker) = *self else { return Ok(None) };
        let Some(body) = line.body(now)? else { return Ok(None) };
        let admitted = asker.on_welcome(cluster, body)?;
        line.consume();
        Ok(Some(admitted))
    }
}
