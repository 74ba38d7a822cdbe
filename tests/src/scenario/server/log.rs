//! The requests of all clients and the replies to them, decoded from the simulated network.
//!
//! # Invariants
//!
//! * A message counts from the moment at which it is sent. A transaction is therefore in `planned`
//!   before a server can apply it, and a server is held to replies that never arrive.
//! * `Client::lease_end` is in simulator time, because a mount's clock may have stopped. It counts
//!   from the sending of an answered renewal, so it comes well before the leader may evict.

use super::checker::happened::{Planned, WrittenRun};
use crate::sim::net::Sent;
use crate::sim::time::Time;
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::format::records::Pool;
use outrider_core::format::super_block::Super;
use outrider_core::format::wire::greeting::{Challenge, FEATURE_ENCRYPTION, Hello, Role, Welcome};
use outrider_core::format::wire::message::{
    ClientAnswer, ClientRequest, LockNotify, Payload, PoolParts, ServerAnswer, ServerRequest,
};
use outrider_core::format::wire::{
    CipherHeader, ErrorCode, Frame, Kind, Message, Part, Party, RecordHeader,
};
use outrider_core::format::{ClientId, CommitNo, Ino, Seq, Term};
use outrider_core::lock::{LockName, Mode, ToClient, ToServer};
use outrider_core::net::{ClusterKey, RecordKey};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use zerocopy::FromBytes;

/// A connection. Index 0 is the direction from the client.
#[derive(Debug, Default)]
struct Connection {
    /// The start of an incomplete record.
    bytes: [Vec<u8>; 2],
    records: [u64; 2],
    /// The negotiated features, and the keys from the welcome on if those include encryption.
    features: u64,
    keys: Option<[RecordKey; 2]>,
    /// The host, boot count and nonce of the mount that has greeted.
    mount: Option<(HostId, u32, [u8; 16])>,
    /// The client, if it is known, and the leader's term.
    client: Option<ClientId>,
    term: Term,
}

/// The state of a client, as its messages show it.
#[derive(Debug, Default)]
pub(in crate::scenario) struct Client {
    /// Its host, the boot count of that host when it joined, and its nonce.
    pub(in crate::scenario) mount: Option<(HostId, u32, [u8; 16])>,
    /// It can no longer write: it has sent its farewell, or is fenced from the device.
    pub(in crate::scenario) is_fenced: bool,
    /// Its farewell was answered.
    pub(super) has_left: bool,
    /// The numbers of its last answered transaction and loan.
    pub(super) transaction: u64,
    pub(super) loan: u64,
    /// The blocks that it has borrowed, and has neither used nor returned.
    pub(super) unused: BTreeSet<u64>,
    pub(super) lease_end: Time,
    /// The inodes that its users have open.
    pub(super) open: Vec<Ino>,
    pub(super) grants: u64,
    /// Its newest connection.
    connection: u64,
    /// The number and sequence number of its last transaction, and the number of its last loan.
    sent: (u64, Seq),
    sent_loan: u64,
    /// When it last sent a renewal, and its last query for orphans.
    renewed: Time,
    query: Vec<Ino>,
    /// The generation of each write lock that it holds.
    writes: BTreeMap<LockName, u64>,
}

/// The log.
#[derive(Debug, Default)]
pub(in crate::scenario) struct Log {
    /// The length of a mount's lease.
    lease: Duration,
    connections: BTreeMap<u64, Connection>,
    pub(super) clients: BTreeMap<ClientId, Client>,
    /// The transactions that no checked root has shown yet.
    pub(super) planned: BTreeMap<(ClientId, u64), Planned>,
    /// The term of the newest confirmed commit.
    pub(super) term: Term,
    /// The host that last authenticated for a first greeting.
    pub(in crate::scenario) greeting: Option<HostId>,
    /// The ranges of run ids and inode numbers that were lent, by pool and start.
    numbers: BTreeMap<(u8, u64), u64>,
    seqs: BTreeSet<Seq>,
    /// The oldest manifest that the next grant of each lock may carry: the newest one announced, by
    /// the time of the release, by the leader that received it or by an earlier leader. Later terms
    /// do not count. Mounts that still hold leases from a paused leader cannot see its successor's
    /// commits, which do not touch what they have locked.
    released_at: BTreeMap<LockName, CommitNo>,
    /// The newest manifest that the leader of each term has announced to any mount.
    announced: BTreeMap<Term, CommitNo>,
    pub(super) refusals: u64,
    pub(super) evictions: u64,
    /// Inodes that a leader has called unused.
    pub(super) orphans: u64,
    /// Locks that were reported to a new leader.
    pub(super) reported: u64,
}

/// Where a message was seen.
#[derive(Clone, Copy)]
struct Origin<'w> {
    world: &'w World,
    client: ClientId,
    term: Term,
    /// The client has made no later connection, so it may still read this one.
    is_current: bool,
}

fn parse<'p, P: Payload<'p>>(message: &Message<'p>) -> Result<P, String> {
    P::parse(message.kind, message.payload).map_err(|what| format!("{message:?}: {what:?}"))
}

/// The blocks among the parts of pools.
fn blocks(parts: PoolParts<'_>) -> Vec<u64> {
    let parts = parts.iter().filter(|part| matches!(part.pool, Pool::Data | Pool::Runs));
    parts.flat_map(|part| part.start..part.start + u64::from(part.count)).collect()
}

fn require(holds: bool, what: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(what()) }
}

impl Connection {
    /// Removes the next record of a direction if it is complete, and returns its body in clear.
    fn next_body(&mut self, end: usize, volume: &Super) -> Result<Option<Vec<u8>>, String> {
        let (bytes, number) = (&mut self.bytes[end], self.records[end]);
        let Ok((header, _)) = RecordHeader::read_from_prefix(bytes) else { return Ok(None) };
        let start = self.keys.map_or(size_of::<RecordHeader>(), |_| size_of::<CipherHeader>());
        let len = start + header.body_bytes.get() as usize;
        let Some(mut body) = bytes.get(start..len).map(<[u8]>::to_vec) else { return Ok(None) };
        if let Some(keys) = &self.keys {
            let (header, _) = CipherHeader::ref_from_prefix(bytes).expect("it is complete");
            let is_authentic = keys[end].open(number, header, &mut body);
            require(is_authentic, || format!("record {number} has a wrong tag"))?;
        } else if let (0, Ok((challenge, _))) = (number, Challenge::parse(&body)) {
            self.features = challenge.features.get();
        } else if let (1, Ok((welcome, Ok(_)))) = (number, Welcome::parse(&body))
            && self.features & FEATURE_ENCRYPTION != 0
        {
            let key = ClusterKey(volume.fields().cluster_key);
            let derive = |sender| RecordKey::derive(&key, welcome, sender);
            self.keys = Some([Party::Client, Party::Server].map(derive));
        }
        bytes.drain(..len);
        self.records[end] += 1;
        Ok(Some(body))
    }
}

impl Client {
    /// Whether it runs, has a lease, and has not begun its farewell.
    pub(super) fn is_live(&self, world: &World) -> bool {
        let runs = |(host, boots, _)| world.is_running(host) && world.boots(host) == boots;
        !self.is_fenced && self.lease_end > world.now() && self.mount.is_some_and(runs)
    }
}

impl Log {
    pub(super) fn of_lease(lease: Duration) -> Log {
        Log { lease, ..Log::default() }
    }

    pub(in crate::scenario) fn client(&mut self, client: ClientId) -> &mut Client {
        self.clients.entry(client).or_default()
    }

    /// Whether any number of this range was lent.
    pub(super) fn is_lent(&self, pool: Pool, start: u64, count: u64) -> bool {
        let mut before = self.numbers.range((pool as u8, 0)..(pool as u8, start + count));
        before.next_back().is_some_and(|((_, first), len)| first + len > start)
    }

    /// Decodes and checks the records that these bytes complete.
    pub(super) fn observe(
        &mut self,
        world: &World,
        volume: &Super,
        sent: &Sent,
    ) -> Result<(), String> {
        let (id, end) = (sent.connection, usize::from(!sent.is_dialer));
        let mut link = self.connections.remove(&id).unwrap_or_default();
        link.bytes[end].extend(&sent.bytes);
        while let Some(body) = link.next_body(end, volume)? {
            if link.records[end] <= 2 {
                self.on_greeting(world, sent, &mut link, &body)?;
            } else if let Some(client) = link.client
                && let Ok(Frame { message: Some(message), .. }) = Frame::parse(&body)
            {
                let is_current = self.client(client).connection == id;
                let at = Origin { world, client, term: link.term, is_current };
                let checked = match sent.is_dialer {
                    true => self.on_client(at, volume, &message),
                    false => self.on_server(at, &message),
                };
                checked.map_err(|what| format!("client {client}: {what}"))?;
            } else if sent.is_dialer && link.mount.is_none() {
                self.on_operator(&body);
            }
        }
        self.connections.insert(id, link);
        Ok(())
    }

    fn on_greeting(
        &mut self,
        world: &World,
        sent: &Sent,
        link: &mut Connection,
        body: &[u8],
    ) -> Result<(), String> {
        if let Ok((_, hello)) = Hello::parse(body)
            && hello.role == Role::Mount
        {
            link.mount = Some((sent.host, world.boots(sent.host), hello.nonce));
            link.client = hello.client.inspect(|it| self.client(*it).connection = sent.connection);
        } else if link.mount.is_some() && sent.is_dialer && link.client.is_none() {
            self.greeting = Some(sent.host);
        } else if link.mount.is_some()
            && let Ok((welcome, outcome)) = Welcome::parse(body)
        {
            if let Ok(admission) = outcome {
                (link.client, link.term) = (Some(admission.client), welcome.term.into());
                let client = self.client(admission.client);
                client.connection = client.connection.max(sent.connection);
                client.mount = client.mount.or(link.mount);
                require(client.mount == link.mount, || format!("two mounts have {admission:?}"))?;
            } else if let (Err(ErrorCode::Evicted), Some(client)) = (outcome, link.client) {
                self.evictions += 1;
                let is_live = self.client(client).is_live(world);
                require(!is_live, || format!("client {client} was evicted during its lease"))?;
            }
        }
        Ok(())
    }

    /// Records a fence that an operator has made, whether or not the leader accepts that.
    fn on_operator(&mut self, body: &[u8]) {
        if let Ok(Frame { message: Some(message), .. }) = Frame::parse(body)
            && message.part == Part::Request
            && let Ok(ClientRequest::Fence(confirmation)) = parse(&message)
        {
            self.client(confirmation.client).is_fenced = true;
        }
    }

    fn on_client(
        &mut self,
        at: Origin<'_>,
        volume: &Super,
        message: &Message<'_>,
    ) -> Result<(), String> {
        if message.part != Part::Request {
            if let Ok(ClientAnswer::Recover(held)) = parse(message) {
                self.reported += held.records().len() as u64;
            }
            return Ok(());
        }
        let client = self.clients.entry(at.client).or_default();
        match parse(message)? {
            ClientRequest::Root => client.renewed = at.world.now(),
            ClientRequest::Farewell => client.is_fenced = true,
            ClientRequest::Orphans(inos) => client.query = inos.iter().collect(),
            ClientRequest::Loan(loan) if loan.number > client.loan => {
                client.sent_loan = loan.number;
                blocks(loan.returned).iter().for_each(|blkno| _ = client.unused.remove(blkno));
            }
            // A transaction is resent unchanged.
            ClientRequest::Transaction(sent) if sent.number > client.sent.0 => {
                client.sent = (sent.number, sent.seq);
                let (used, freed) = (blocks(sent.used), blocks(sent.freed));
                let of_runs =
                    sent.runs().flat_map(|run| run.extent().start().0..run.extent().end().0);
                of_runs.chain(used.clone()).for_each(|blkno| _ = client.unused.remove(&blkno));
                let runs = sent.runs().map(|run| WrittenRun::read(at.world, volume, run));
                let runs = runs.collect::<Result<_, _>>()?;
                let references = sent.freed.iter().filter(|it| it.pool.is_reference()).collect();
                let planned = Planned { runs, used, freed, references, opened: None };
                self.planned.insert((at.client, sent.number), planned);
            }
            ClientRequest::LockRequest(record) => {
                if let Ok(ToServer::Release { name, generation, .. }) = ToServer::parse(&record)
                    && client.writes.remove(&name) == Some(generation)
                {
                    self.released(name, at.term);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_server(&mut self, at: Origin<'_>, message: &Message<'_>) -> Result<(), String> {
        match (message.part, message.kind) {
            (Part::Request, _) => match parse(message)? {
                ServerRequest::LockNotify(notify) => self.on_lock(at, &notify),
                ServerRequest::PartialGrant(grant) => self.on_lock(at, &grant.notice()),
                _ => Ok(()),
            },
            (Part::Answer(None), _) => self.on_answer(at, &parse(message)?),
            (Part::Answer(_), Kind::CompactReady | Kind::Compacted) => Ok(()),
            (Part::Answer(Some(error)), kind) => {
                use ErrorCode::{Busy, Io, NoSpace, TooMany};
                self.refusals += u64::from(error != Busy);
                let is_expected = matches!(error, Busy | Io | NoSpace | TooMany);
                require(is_expected, || format!("{kind:?} was refused: {error}"))
            }
        }
    }

    fn on_lock(&mut self, at: Origin<'_>, notify: &LockNotify) -> Result<(), String> {
        if let Ok(ToClient::Grant { name, generation, mode }) = ToClient::parse(&notify.lock)
            && let Some(root) = notify.root.filter(|_| at.is_current)
        {
            let client = self.client(at.client);
            client.grants += 1;
            client.writes.extend((mode == Mode::Write).then_some((name, generation)));
            if client.is_live(at.world) {
                return self.granted(name, at.term, root.commit);
            }
        }
        Ok(())
    }

    fn on_answer(&mut self, at: Origin<'_>, answer: &ServerAnswer<'_>) -> Result<(), String> {
        let client = self.clients.entry(at.client).or_default();
        // If a leader and a mount were both paused with their clocks while another server took
        // over, the old leader goes on answering that mount.
        let is_valid = at.is_current && at.term >= self.term;
        match answer {
            ServerAnswer::Root(_) if is_valid => client.lease_end = client.renewed.plus(self.lease),
            ServerAnswer::Farewell => (client.has_left, client.unused) = (true, BTreeSet::new()),
            ServerAnswer::Orphans(unused) if is_valid => {
                let query = std::mem::take(&mut client.query);
                for (_, ino) in query.iter().enumerate().filter(|(at, _)| unused.contains(*at)) {
                    self.orphans += 1;
                    let mut others = self.clients.iter().filter(|(id, _)| **id != at.client);
                    let is_used =
                        others.any(|(_, it)| it.is_live(at.world) && it.open.contains(ino));
                    require(!is_used, || format!("may delete inode {ino}, which is open"))?;
                }
            }
            ServerAnswer::Loan(loan) if loan.number > client.loan => {
                client.loan += 1;
                let is_next = [client.loan, client.sent_loan] == [loan.number; 2];
                require(is_next, || format!("loan {} is answered out of turn", loan.number))?;
                client.unused.extend(blocks(loan.lent));
                for part in
                    loan.lent.iter().filter(|it| matches!(it.pool, Pool::Inodes | Pool::RunIds))
                {
                    let is_lent = self.is_lent(part.pool, part.start, part.count.into());
                    require(!is_lent, || format!("{part:?} is lent twice"))?;
                    self.numbers.insert((part.pool as u8, part.start), part.count.into());
                }
            }
            ServerAnswer::Transaction(done) if done.number > client.transaction => {
                client.transaction += 1;
                let ((number, closed), opened) = (client.sent, done.seq_next);
                let is_next = [client.transaction, number] == [done.number; 2];
                let is_new = self.seqs.insert(opened) && opened > closed.max(done.seq_stable);
                require(is_next && is_new, || format!("{done:?} answers {number} of {closed}"))?;
                self.planned.entry((at.client, number)).and_modify(|it| it.opened = Some(opened));
                self.manifest_announced(at.term, done.root.commit);
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that the leader of this term announced this manifest to a mount.
    fn manifest_announced(&mut self, term: Term, root: CommitNo) {
        let announced = self.announced.entry(term).or_default();
        *announced = root.max(*announced);
    }

    /// Records the release of a lock to the leader of this term.
    fn released(&mut self, name: LockName, term: Term) {
        let announced =
            self.announced.range(..=term).map(|(_, root)| *root).max().unwrap_or_default();
        let left = self.released_at.entry(name).or_default();
        *left = announced.max(*left);
    }

    /// Checks a grant by the leader of this term, with this manifest.
    fn granted(&self, name: LockName, term: Term, root: CommitNo) -> Result<(), String> {
        let left = self.released_at.get(&name).copied().unwrap_or_default();
        require(root >= left, || format!("{name} is granted in {term} with {root}, not {left}"))
    }
}

#[cfg(test)]
mod tests {
    use super::Log;
    use outrider_core::format::{CommitNo, Term};
    use outrider_core::lock::LockName;

    #[test]
    fn grant_with_manifest_older_than_release_is_flagged() {
        let (before, after) = (Term::new(1, 0), Term::new(2, 0));
        let granted = |log: &mut Log, term, root| {
            log.granted(LockName::RENAME, term, CommitNo(root)).is_err()
        };
        let mut log = Log::default();
        log.manifest_announced(before, CommitNo(5));
        log.released(LockName::RENAME, before);
        assert!(granted(&mut log, before, 4) && !granted(&mut log, before, 5));
        assert!(granted(&mut log, after, 4), "a release also binds the next leader");
        // Mounts of a paused leader pass a lock on without the successor's knowledge.
        log.manifest_announced(after, CommitNo(9));
        log.released(LockName::RENAME, before);
        assert!(!granted(&mut log, before, 5));
        // Once the successor has passed the lock on, the old leader must not grant it.
        log.released(LockName::RENAME, after);
        assert!(granted(&mut log, before, 5) && !granted(&mut log, after, 9));
        log.released(LockName::RENAME, before);
        assert!(granted(&mut log, before, 5), "the minimum manifest never decreases");
    }
}
