//! Client information for reports: host name, mount point and clock. A client sends it after it is
//! welcomed, and then every minute. A client in trouble also reports that, every few seconds.
//!
//! # Invariants
//!
//! * No decision depends on this information, and nothing waits for it.
//! * The table has an entry for each client with a record. The entry of a departed client is reused
//!   when needed.

use super::Clients;
use super::members::Members;
use crate::arena::{Arena, ArenaFull};
use crate::format::ClientId;
use crate::format::wire::message::{
    CLIENT_INFOS_MAX, ClientInfo, ClientInfoList, ServerAnswer, TroubleRecord,
};
use crate::server::asked::Asked;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;
use zerocopy::FromZeros;

/// The lifetime of a report of trouble. After a reload, a mount does not know to withdraw it.
const TROUBLE_TTL: Duration = Duration::from_secs(10);

/// A client's information and its time of arrival. Unused if the client id is 0.
#[derive(Clone, Copy)]
struct Entry {
    info: ClientInfo,
    received_at: Instant,
    /// The last report of trouble, and when it expires.
    trouble: Option<(TroubleRecord, Instant)>,
}

/// The client information received in this term.
pub(in crate::server) struct ClientInfoTable<'m>(&'m mut [Entry]);

impl<'m> ClientInfoTable<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        clients: u32,
    ) -> Result<ClientInfoTable<'m>, ArenaFull> {
        let none = Entry { info: ClientInfo::new_zeroed(), received_at: Instant(0), trouble: None };
        Ok(ClientInfoTable(arena.slice(clients, |_| none)?))
    }

    /// Clears the table at the end of a term.
    pub(in crate::server) fn reset(&mut self) {
        self.0.iter_mut().for_each(|entry| entry.info.client = 0.into());
    }

    /// Stores a client's information. Replaces its previous entry, or else that of a departed
    /// client.
    pub(in crate::server) fn insert(
        &mut self,
        now: Instant,
        client: ClientId,
        client_info: &ClientInfo,
        members: &Members<'_>,
    ) {
        let is_in_use = |entry: &Entry| {
            members.all().iter().any(|member| member.client.0 == entry.info.client.get())
        };
        let own = self.0.iter().position(|entry| entry.info.client.get() == client.0);
        let place = own.or_else(|| self.0.iter().position(|entry| !is_in_use(entry)));
        if let Some(place) = place {
            self.0[place] = Entry {
                info: ClientInfo { client: client.into(), ..*client_info },
                received_at: now,
                trouble: own.and(self.0[place].trouble),
            };
        }
    }

    /// Stores a client's report of trouble, if it has sent its information.
    pub(in crate::server) fn on_trouble(
        &mut self,
        now: Instant,
        client: ClientId,
        report: &TroubleRecord,
    ) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.info.client.get() == client.0) {
            let report = TroubleRecord { client: client.into(), ..*report };
            entry.trouble = (!report.is_empty()).then_some((report, now.plus(TROUBLE_TTL)));
        }
    }

    /// The first valid report of a client whose id is at least `from`; zeros if there is none.
    pub(in crate::server) fn next_trouble(&self, now: Instant, from: ClientId) -> TroubleRecord {
        let reports = self.0.iter().filter_map(|entry| entry.trouble);
        let valid = reports.filter(|(it, until)| now < *until && it.client.get() >= from.0);
        let first = valid.map(|(it, _)| it).min_by_key(|it| it.client.get());
        first.unwrap_or_else(TroubleRecord::new_zeroed)
    }

    /// A client's information, with its clock advanced to `now`.
    pub(in crate::server) fn find(&self, now: Instant, client: ClientId) -> Option<ClientInfo> {
        let entry = self.0.iter().find(|entry| entry.info.client.get() == client.0)?;
        Some(entry.info.after(now.since(entry.received_at)))
    }

    /// The information of any client that has a clock.
    pub(in crate::server) fn any_with_clock(&self, now: Instant) -> Option<ClientInfo> {
        let has_clock = |info: &&ClientInfo| info.client != 0 && info.clock_ms != 0;
        let info = self.0.iter().map(|entry| &entry.info).find(has_clock)?;
        self.find(now, ClientId(info.client.get()))
    }

    /// Answers with the information of the clients whose id is at least `from`.
    pub(in crate::server) fn report(
        &self,
        now: Instant,
        asked: Asked,
        from: ClientId,
        clients: &mut Clients<'_>,
    ) {
        let (mut list, mut from) = (Vec::<_, CLIENT_INFOS_MAX>::new(), from);
        if from.0 == 0 {
            // The leader's own entry, which carries its version.
            list.extend([ClientInfo::new(b"", b"", 0)]);
        }
        while let Some(member) = clients.members.first_from(from) {
            if let Some(client_info) = self.find(now, member.client)
                && list.push(client_info).is_err()
            {
                break;
            }
            from = member.client.next();
        }
        let list = ClientInfoList::new(&list).expect("the server built this list");
        clients.answer(asked, Ok(ServerAnswer::ListClientInfo(list)));
    }
}
