//! The incidents that a server has met itself, until a leader stores them.
//!
//! They outlive a term, because many of them end one. A server stores them when it next leads,
//! unless its platform has passed them to another leader before.

use crate::format::incident::{Condition, Incident, IncidentList};
use crate::format::wire::message::ClientInfo;
use crate::server::clients::client_info::ClientInfoTable;
use crate::server::log::Log;
use core::fmt::{self, Write};
use outrider_hal::Instant;

/// The incidents that wait, and the name and the clock of the server's host.
#[derive(Default)]
pub(in crate::server) struct OwnIncidents {
    pub(super) waiting: IncidentList,
    /// The time at which the platform has given it, and its value then.
    host: Option<(Instant, ClientInfo)>,
}

impl OwnIncidents {
    pub(in crate::server) fn set_host(&mut self, now: Instant, host: &ClientInfo) {
        self.host = Some((now, *host));
    }

    /// The wall clock of this host, or else of a client; 0 if there is none.
    pub(super) fn clock_ms(&self, now: Instant, clients: &ClientInfoTable<'_>) -> u64 {
        let own = self.host.map(|(given_at, host)| host.after(now.since(given_at)));
        own.or_else(|| clients.any_with_clock(now)).map_or(0, |info| info.clock_ms.get())
    }

    /// Takes the errors that the server has logged.
    pub(in crate::server) fn collect(
        &mut self,
        now: Instant,
        clients: &ClientInfoTable<'_>,
        log: &mut Log<'_>,
    ) {
        while let Some(event) = log.pop_error() {
            let Some(Condition::Incident(kind)) = event.condition() else { continue };
            let (client, file) = event.subject();
            let host = match client {
                Some(client) => clients.find(now, client),
                None => self.host.map(|(_, host)| host),
            };

            let name = host.as_ref().map_or(&[][..], ClientInfo::host);
            let mut incident = Incident::new(kind, name, self.clock_ms(now, clients), b"");
            write!(Cut(&mut incident.text), "{event}").expect("a long text is cut");
            self.waiting.add(&incident.with_files(file));
        }
    }

    pub(in crate::server) fn pop(&mut self) -> Option<Incident> {
        self.waiting.pop()
    }
}

/// Fills a field with the start of a text.
struct Cut<'a>(&'a mut [u8]);

impl Write for Cut<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let len = text.len().min(self.0.len());
        let (filled, rest) = core::mem::take(&mut self.0).split_at_mut(len);
        filled.copy_from_slice(&text.as_bytes()[..len]);
        self.0 = rest;
        Ok(())
    }
}
