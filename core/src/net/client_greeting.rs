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

use super::framed_stream::FramedStream;
use super::greeting::{Admitted, Initiator};
use super::{Cluster, End};
use crate::format::wire::greeting::{Greeting, RANDOM_BYTES};
use outrider_hal::Instant;
use zerocopy::IntoBytes;

/// A greeting in progress.
#[derive(Debug, Clone, Copy)]
pub(super) enum ClientGreeting {
    /// Waiting for the challenge.
    Challenge(Initiator),
    /// Waiting for the welcome.
    Welcome(Initiator),
}

impl ClientGreeting {
    /// Sends the hello on a new connection.
    pub(super) fn begin(
        now: Instant,
        cluster: &Cluster,
        greeting: &Greeting,
        random: [u8; RANDOM_BYTES],
        line: &mut FramedStream<'_>,
    ) -> ClientGreeting {
        let (initiator, hello) = Initiator::hello(cluster, greeting, random);
        line.reset(now);
        let fits = line.push(now, hello.as_bytes(), &[]);
        assert!(fits, "the buffer is empty and holds any record of a greeting");
        ClientGreeting::Challenge(initiator)
    }

    /// Processes received records. Returns the result once the greeting is complete.
    pub(super) fn advance(
        &mut self,
        now: Instant,
        cluster: &Cluster,
        line: &mut FramedStream<'_>,
    ) -> Result<Option<Admitted>, End> {
        if let ClientGreeting::Challenge(initiator) = self {
            let Some(body) = line.body(now)? else { return Ok(None) };
            let proof = initiator.on_challenge(cluster, body)?;
            line.consume();
            let fits = line.push(now, proof.as_bytes(), &[]);
            assert!(fits, "the buffer holds hello and proof");
            *self = ClientGreeting::Welcome(*initiator);
        }
        let ClientGreeting::Welcome(initiator) = *self else { return Ok(None) };
        let Some(body) = line.body(now)? else { return Ok(None) };
        let admitted = initiator.on_welcome(cluster, body)?;
        line.consume();
        Ok(Some(admitted))
    }
}
