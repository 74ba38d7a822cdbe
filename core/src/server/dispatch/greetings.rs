//! Greetings: which connections are admitted, and as which client.

use crate::format::ClientId;
use crate::format::wire::ErrorCode;
use crate::format::wire::greeting::{Greeting, Role};
use crate::mutant;
use crate::quorum::Refusal;
use crate::server::Server;
use crate::server::clients::members::{Member, MemberState};
use crate::server::clients::version_notices::Recipient;
use crate::server::events::ServerEvent;
use crate::server::request::table::{Stage, Work};
use outrider_hal::{Instant, StreamId};

impl Server<'_> {
    pub(super) fn on_greeted(&mut self, now: Instant, stream: StreamId, greeting: &Greeting) {
        match greeting.role {
            Role::Mount | Role::Admin if self.serving().is_none() => {
                self.clients.sessions.refuse(now, stream, ErrorCode::NotLeader);
            }
            Role::Mount | Role::Admin if self.clients.sessions.is_too_old(stream) => {
                self.refuse_old_program(now, stream, greeting);
            }
            Role::Mount => {
                if let Err(error) = self.greet(now, stream, greeting) {
                    self.log.counters.refused += 1;
                    self.clients.sessions.refuse(now, stream, error);
                }
            }
            Role::ReachProbe => {
                self.log.counters.reach_probes += 1;
                if self.probes.record(now, greeting.nonce, greeting.term) {
                    self.voter.start_fast_polling(now);
                }
                match self.serving() {
                    None => self.clients.sessions.answer_probe(now, stream),
                    Some(_) => {
                        if !self.probes.wait(stream, self.voter.write_again()) {
                            self.clients.sessions.refuse(now, stream, ErrorCode::Busy);
                        }
                    }
                }
            }
            Role::Admin => {
                // If the limit is reached, the connection has been refused with a reason.
                let _ = self.clients.sessions.admit_admin(now, stream);
            }
        }
    }

    /// Refuses a peer that lacks a part of the protocol.
    ///
    /// A client that is already mounted could never join this term, so the leader would evict it
    /// and discard its changes. The server stops instead, and leaves the volume to one of the
    /// client's own release.
    fn refuse_old_program(&mut self, now: Instant, stream: StreamId, greeting: &Greeting) {
        self.log.counters.refused += 1;
        self.clients.sessions.refuse(now, stream, ErrorCode::BadFeature);

        let mut members = self.clients.members.all().iter();
        let mounted = members.find(|member| member.is_mounted() && member.nonce == greeting.nonce);
        mutant!(OldMountEvicted => let mounted = None::<&Member>);
        match mounted {
            Some(member) => self.voter.stop_serving(now, Refusal::OldMount(member.client)),
            None if greeting.attempt == 1 => self.log.push(ServerEvent::OldProgramRefused),
            None => {}
        }
    }

    /// Handles a client's greeting. A known client is admitted; a new one gets a record first.
    fn greet(
        &mut self,
        now: Instant,
        stream: StreamId,
        greeting: &Greeting,
    ) -> Result<(), ErrorCode> {
        // A later leader has welcomed the client, so this leader's record of it is stale.
        if self.serving().is_none_or(|term| greeting.term > term) {
            return Err(ErrorCode::Stale);
        }
        let is_it = |known: &&Member| match greeting.client {
            Some(client) => known.client == client,
            None => known.nonce == greeting.nonce,
        };
        let known = self.clients.members.all().iter().find(is_it).copied();
        mutant!(GreetingWithoutNonce if greeting.client.is_none() => let known = None);
        let Some(Member { client, nonce, state, .. }) = known else {
            return match greeting.client {
                // Its farewell was executed, but the answer was lost.
                Some(client) if greeting.farewell => {
                    let _ = self.clients.sessions.admit(now, stream, client);
                    Ok(())
                }
                Some(_) => Err(ErrorCode::Evicted),
                None if self.settings.lacks_encryption(stream, &self.clients) => {
                    Err(ErrorCode::BadFeature)
                }
                None => self.begin_greeting(now, stream, greeting),
            };
        };
        if nonce != greeting.nonce {
            return Err(ErrorCode::Invalid);
        }
        match state {
            MemberState::Greeting | MemberState::Leaving(_) | MemberState::Evicting(_) => {
                Err(ErrorCode::Busy)
            }
            MemberState::Evicted(_) if greeting.farewell => {
                // The client reports that it has stopped, which ends its quarantine.
                let _ = self.clients.sessions.admit(now, stream, client);
                Ok(())
            }
            MemberState::Evicted(_) => Err(ErrorCode::Evicted),
            MemberState::Mounted { .. } => {
                self.admit(now, stream, client, greeting.read_only);
                Ok(())
            }
        }
    }

    /// Begins to create the record of a new client, unless that is already in progress.
    fn begin_greeting(
        &mut self,
        now: Instant,
        stream: StreamId,
        greeting: &Greeting,
    ) -> Result<(), ErrorCode> {
        let is_pending = self.requests.table.slots.iter().any(|slot| {
            slot.stage != Stage::Free
                && matches!(slot.work, Work::Greet { nonce, .. } if nonce == greeting.nonce)
        });
        if is_pending || self.freeze.is_active() {
            return Err(ErrorCode::Busy);
        }
        if self.clients.members.is_full() {
            self.courtesy.on_record_needed();
            self.clients.on_booted_without_record(now, &greeting.machine);
        }
        let (nonce, machine, client) = (greeting.nonce, greeting.machine, ClientId(0));
        let work = Work::Greet { stream, nonce, machine, is_read_only: greeting.read_only, client };
        self.requests.table.begin(work, client).map(drop)
    }

    /// Admits a client to the lock server and its session, or refuses it with a reason.
    pub(super) fn admit(
        &mut self,
        now: Instant,
        stream: StreamId,
        client: ClientId,
        is_read_only: bool,
    ) {
        if self.settings.lacks_encryption(stream, &self.clients) {
            return self.clients.sessions.refuse(now, stream, ErrorCode::BadFeature);
        }
        if let Some(member) = self.clients.members.find(client) {
            member.notices.on_greeted();
            member.versions = Recipient::Owed;
            member.is_read_only = is_read_only;
        }
        match self.locks.on_greeting(client) {
            Ok(()) => {
                // If admission fails, the connection has been refused with a reason.
                let _ = self.clients.sessions.admit(now, stream, client);
                self.settings.send_notices(&self.config.volume, &mut self.clients);
            }
            Err(error) => self.clients.sessions.refuse(now, stream, error),
        }
    }
}
