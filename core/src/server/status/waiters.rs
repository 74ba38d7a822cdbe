//! The leader's table of the requests that wait for offline data, on all clients.
//!
//! # Invariants
//!
//! * The table is only in memory. An entry that its client has not renewed for [`LIFETIME`] is
//!   gone, so those of a dead client need no cleanup.
//! * Its size is fixed. The last quarter is for clients that have few entries, so one client cannot
//!   hide the others' waiters. A waiter that finds no room gets in with a later report.
//! * A refused entry is no longer listed, and stays until its client's next report gets the error.
//! * Each report is followed by [`Waiters::answer_watches`], which passes its events on.

use crate::arena::{Arena, ArenaFull, LazyVec};
use crate::format::ClientId;
use crate::format::wire::message::{
    Refusal, ServerAnswer, WAITERS_MAX, WaiterKey, WaiterList, WaiterRecord,
};
use crate::server::asked::Asked;
use crate::server::clients::Clients;
use crate::server::clients::members::Member;
use core::time::Duration;
use heapless::Vec;
use outrider_hal::Instant;

/// Three of a client's intervals between reports.
const LIFETIME: Duration = Duration::from_secs(3);

/// The records of one message.
type Page = Vec<WaiterRecord, WAITERS_MAX>;

#[derive(Debug, Clone, Copy)]
struct Entry {
    key: WaiterKey,
    renewed_at: Instant,
    /// The time that it had waited by then.
    waited_ms: u32,
    /// The error with which it was refused, or 0.
    errno: u16,
    /// Another client has staged blocks of its file, and its own has not been told.
    is_staged: bool,
}

impl Entry {
    fn is_live(&self, now: Instant) -> bool {
        now.since(self.renewed_at) < LIFETIME
    }

    fn waited_ms(&self, now: Instant) -> u32 {
        self.waited_ms.saturating_add(now.since(self.renewed_at).as_millis() as u32)
    }
}

/// The waiters that clients have reported in this term.
pub(in crate::server) struct Waiters<'m> {
    /// The first `len` are in use, in the order of their keys.
    entries: LazyVec<'m, Entry>,
    len: usize,
    /// A waiter was entered, and the watches have not been told.
    has_new: bool,
}

impl<'m> Waiters<'m> {
    pub(in crate::server) fn carve(
        arena: &mut Arena<'m>,
        capacity: u32,
    ) -> Result<Waiters<'m>, ArenaFull> {
        Ok(Waiters { entries: arena.lazy(capacity)?, len: 0, has_new: false })
    }

    pub(in crate::server) fn reset(&mut self) {
        self.len = 0;
    }

    /// Handles a client's report. An empty one ends its watch.
    pub(in crate::server) fn on_report(
        &mut self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        report: &WaiterList<'_>,
        clients: &mut Clients<'_>,
    ) {
        let refused = self.report(now, client, report);
        self.answer_watches(clients, report.bytes().is_empty().then_some(client));
        clients.answer(asked, Ok(ServerAnswer::ReportWaiters(list(&refused))));
    }

    /// Answers with the first waiters from this key on.
    pub(in crate::server) fn on_list(
        &self,
        now: Instant,
        asked: Asked,
        client: ClientId,
        from: WaiterKey,
        clients: &mut Clients<'_>,
    ) {
        if let Some(member) = clients.members.find(client) {
            member.watch.on_listed();
        }
        clients.answer(asked, Ok(ServerAnswer::ListWaiters(list(&self.page(now, from)))));
    }

    /// Keeps a client's request until there is an event for it.
    pub(in crate::server) fn on_watch(
        &mut self,
        asked: Asked,
        client: ClientId,
        clients: &mut Clients<'_>,
    ) {
        if let Some(member) = clients.members.find(client) {
            member.watch.on_request(asked);
        }
        self.answer_watches(clients, None);
    }

    /// Takes a client's report. Returns those of its waiters that were refused.
    fn report(&mut self, now: Instant, client: ClientId, report: &WaiterList<'_>) -> Page {
        self.expire(now);
        let mut own = self.entries[..self.len].iter().filter(|it| it.key.client == client).count();
        let mut refused = Page::new();
        for (reported, record) in report.iter() {
            let key = WaiterKey { client, ..reported };
            if record.flags == WaiterRecord::STAGED {
                self.mark_staged(key);
                continue;
            }
            let has_ended = record.flags == WaiterRecord::ENDED;
            let entry = Entry {
                key,
                renewed_at: now,
                waited_ms: record.waited_ms.get(),
                errno: 0,
                is_staged: false,
            };
            match self.entries[..self.len].binary_search_by_key(&key, |entry| entry.key) {
                Ok(at) if has_ended || self.entries[at].errno != 0 => {
                    let errno = self.entries[at].errno.into();
                    refused
                        .extend((!has_ended).then(|| WaiterRecord { errno, ..reported.record() }));
                    self.entries.copy_within(at + 1..self.len, at);
                    (self.len, own) = (self.len - 1, own - 1);
                }
                Ok(at) => {
                    let old = self.entries[at];
                    // A renewal has waited longer. This is another request for the same block.
                    self.has_new |= entry.waited_ms <= old.waited_ms;
                    let waited_ms = entry.waited_ms.max(old.waited_ms(now));
                    self.entries[at] = Entry { waited_ms, renewed_at: now, ..old };
                }
                Err(_) if has_ended || !self.has_room(own) => {}
                // Several requests can have one key, and the refusal is for all of them.
                Err(_) if refused.iter().any(|other| other.key() == Some(reported)) => {}
                Err(at) => {
                    (self.len, own) = (self.len + 1, own + 1);
                    self.entries.grow_to(self.len, || entry);
                    self.entries.copy_within(at..self.len - 1, at + 1);
                    self.entries[at] = entry;
                    self.has_new = true;
                }
            }
        }
        refused
    }

    /// Marks the waiters for a file, except those of the client that has staged it.
    fn mark_staged(&mut self, WaiterKey { ino, client, .. }: WaiterKey) {
        let first = self.entries[..self.len].partition_point(|entry| entry.key.ino < ino);
        for entry in self.entries[first..self.len].iter_mut().take_while(|it| it.key.ino == ino) {
            entry.is_staged |= entry.key.client != client;
        }
    }

    /// Answers the watches that have an event, and that of the client `ending`.
    fn answer_watches(&mut self, clients: &mut Clients<'_>, ending: Option<ClientId>) {
        let has_new = core::mem::take(&mut self.has_new);
        let entries = &mut self.entries[..self.len];
        let staged = entries.iter().filter(|entry| entry.is_staged).map(|entry| entry.key.client);
        for client in staged.chain(ending) {
            let member = clients.members.find(client);
            member.into_iter().for_each(|member| member.watch.make_due());
        }
        for at in 0..clients.members.all().len() {
            let Member { client, watch, .. } = &mut clients.members.all_mut()[at];
            let is_own = |entry: &Entry| entry.is_staged && entry.key.client == *client;
            if has_new {
                watch.on_new_waiter();
            }
            let Some(asked) = watch.take_due() else { continue };
            let mut staged = Page::new();
            for entry in entries.iter_mut().filter(|entry| is_own(entry)).take(WAITERS_MAX) {
                entry.is_staged = false;
                staged.extend([entry.key.record()]);
            }
            // If the session has ended, the client takes its next greeting for an event.
            clients.answer(asked, Ok(ServerAnswer::WatchWaiters(list(&staged))));
        }
    }

    /// Whether a client with this many entries may have another.
    fn has_room(&self, own: usize) -> bool {
        let capacity = self.entries.capacity();
        self.len < capacity && (self.len < capacity - capacity / 4 || own <= capacity / 32)
    }

    fn expire(&mut self, now: Instant) {
        let mut kept = 0;
        for at in 0..self.len {
            if self.entries[at].is_live(now) {
                self.entries[kept] = self.entries[at];
                kept += 1;
            }
        }
        self.len = kept;
    }

    fn listed(&self, now: Instant, from: WaiterKey) -> impl Iterator<Item = &Entry> {
        let first = self.entries[..self.len].partition_point(|entry| entry.key < from);
        self.entries[first..self.len].iter().filter(move |it| it.is_live(now) && it.errno == 0)
    }

    /// The first waiters from this key on.
    fn page(&self, now: Instant, from: WaiterKey) -> Page {
        let record = |entry: &Entry| WaiterRecord {
            waited_ms: entry.waited_ms(now).into(),
            ..entry.key.record()
        };
        self.listed(now, from).take(WAITERS_MAX).map(record).collect()
    }

    /// The number of waiters, and the longest wait in milliseconds.
    pub(in crate::server) fn summary(&self, now: Instant) -> (u32, u32) {
        let add =
            |(count, ms): (u32, u32), entry: &Entry| (count + 1, ms.max(entry.waited_ms(now)));
        self.listed(now, WaiterKey::FIRST).fold((0, 0), add)
    }

    /// Marks waiters as refused, and returns their number.
    pub(in crate::server) fn refuse(&mut self, now: Instant, refusal: &Refusal) -> u64 {
        let mut count = 0;
        for entry in &mut self.entries[..self.len] {
            if entry.is_live(now) && refusal.covers(&entry.key) {
                (entry.errno, count) = (refusal.errno, count + 1);
            }
        }
        count
    }
}

fn list(page: &Page) -> WaiterList<'_> {
    WaiterList::new(page).expect("the server built this list")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arena::tests::carved;
    use crate::format::Ino;

    fn report(table: &mut Waiters<'_>, now: Instant, client: u64, inos: &[u64]) -> Page {
        let record = |ino: &u64| WaiterKey { ino: Ino(*ino), ..WaiterKey::FIRST }.record();
        let records: Page = inos.iter().map(record).collect();
        table.report(now, ClientId(client), &WaiterList::new(&records).unwrap())
    }

    #[test]
    fn full_table_admits_other_clients_and_entries_expire() {
        let (mut table, now) = (carved(|arena| Waiters::carve(arena, 32)), Instant(1));
        report(&mut table, now, 1, &core::array::from_fn::<_, 40, _>(|at| 100 - at as u64));
        assert_eq!(table.summary(now).0, 24);
        report(&mut table, now.plus(LIFETIME / 3), 2, &[7, 5, 6]);
        let page = table.page(now.plus(LIFETIME / 3), WaiterKey::FIRST);
        assert_eq!([0, 1, 2].map(|at| page[at].ino.get()), [5, 7, 77]);
        assert_eq!(table.summary(now.plus(LIFETIME)), (2, 2000));
    }

    #[test]
    fn refusal_is_delivered_once_for_all_requests_of_a_key() {
        let (mut table, now) = (carved(|arena| Waiters::carve(arena, 32)), Instant(1));
        report(&mut table, now, 1, &[5, 6]);
        let refusal = Refusal { ino: Ino(5), first: 0, last: 0, kinds: 1, errno: 5 };
        assert_eq!(table.refuse(now, &Refusal { kinds: 6, ..refusal }), 0);
        assert_eq!((table.refuse(now, &refusal), table.summary(now).0), (1, 1));
        let refused = report(&mut table, now, 1, &[5, 6, 5]);
        assert_eq!((refused.len(), refused[0].errno.get(), table.summary(now).0), (1, 5, 1));
        assert!(report(&mut table, now, 1, &[5]).is_empty());
    }
}
