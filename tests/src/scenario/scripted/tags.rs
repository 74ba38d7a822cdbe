//! Scripts in which tagged attributes are changed and queried.

use super::calls::{begin, begin_with, call, end, fsync, outcome};
use super::journals::stage::{OTHER, WRITER, writer};
use super::quotas::allocate;
use super::{Script, run};
use crate::check::Violation;
use crate::model::{User, name};
use crate::scenario::configurer::Configurer;
use crate::scenario::events::reloads::try_reload;
use crate::sim::cluster::Cluster;
use crate::sim::cluster::volume::BLOCKS;
use crate::sim::platform::{Call, Platform};
use crate::sim::time::{MILLI, MINUTE, SECOND};
use crate::sim::trace::HostId;
use crate::sim::world::World;
use outrider_core::client::fs::ROOT;
use outrider_core::client::node::{self, MountLimits, MountState};
use outrider_core::client::op::tags::{TagPage, TagQuery};
use outrider_core::client::op::{Op, OpError, SetAttr, XattrMode, XattrNameBuf};
use outrider_core::format::Ino;
use outrider_core::format::account::Account;
use outrider_core::format::item::Time;
use outrider_core::format::tag_key::{IndexEntry, TotalName};
use outrider_core::format::tags::{COPY_PREFIX, OWNER_NAMES, PIN, RELEASE_ANSWER};

const FOUND: &str = "scoutfs.srch.found";

fn xattr(name: &str) -> XattrNameBuf {
    XattrNameBuf::parse(name.as_bytes()).expect("a name")
}

fn counters(world: &World, host: HostId) -> node::Counters {
    world.guest::<Platform>(host).expect("it runs").mount.counters()
}

/// All that the scans answer: the inodes with [`FOUND`], the index, and the totals.
#[derive(Debug, Default, PartialEq, Eq)]
struct Answers {
    found: Vec<Ino>,
    index: Vec<(u8, u64, Ino)>,
    /// The last number of each name, the sum and the count.
    totals: Vec<(u64, u64, u64)>,
}

impl Cluster {
    fn begin_set(&mut self, host: HostId, ino: Ino, name: &str, value: &[u8]) -> u64 {
        let op = Op::Setxattr { ino, name: xattr(name), mode: XattrMode::Any };
        begin_with(&mut self.world, host, op, value)
    }

    fn set(&mut self, host: HostId, ino: Ino, name: &str, value: &str) -> Result<(), Violation> {
        let id = self.begin_set(host, ino, name, value.as_bytes());
        end(&mut self.world, host, id).map(drop)
    }

    fn unset(&mut self, host: HostId, ino: Ino, name: &str) -> Result<(), Violation> {
        call(&mut self.world, host, Op::Removexattr { ino, name: xattr(name) }).map(drop)
    }

    /// The answer to a query, which must fit one page.
    fn query<T>(
        &mut self,
        host: HostId,
        query: TagQuery,
        parse: impl Fn(TagPage<'_>) -> T,
    ) -> Result<T, Violation> {
        let bytes = call(&mut self.world, host, Op::Tags { query, from: None })?.data;
        let page = TagPage::parse(&bytes).expect("a page");
        self.require("the answer has one page", page.next.is_none())?;
        Ok(parse(page))
    }

    fn search(&mut self, host: HostId) -> Result<Vec<Ino>, Violation> {
        self.query(host, TagQuery::Search(xattr(FOUND), Ino(0)), |page| page.inodes().collect())
    }

    /// Requires these answers at once.
    fn expect_answers(&mut self, host: HostId, wanted: &Answers) -> Result<(), Violation> {
        let index = TagQuery::Index(IndexEntry::FIRST, IndexEntry::LAST);
        let totals = TagQuery::Totals(TotalName::FIRST, TotalName::LAST);
        let found = Answers {
            found: self.search(host)?,
            index: self.query(host, index, |page| {
                page.entries().map(|it| (it.major, it.minor, it.ino)).collect()
            })?,
            totals: self.query(host, totals, |page| {
                page.totals().map(|(name, sum, count)| (name.0[2], sum, count)).collect()
            })?,
        };
        self.require(&format!("{host} answers {wanted:?}, not {found:?}"), found == *wanted)
    }
}

/// Two mounts set, replace and remove attributes by turns. Each sees every change at once.
/// Then an inode is deleted.
pub const BY_TURNS: Script = Script { name: "two mounts change tags by turns", run: by_turns };

fn by_turns() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(2, false)?;
    let (a, b) = (cluster.mkdir(WRITER, "a")?, cluster.mkdir(WRITER, "b")?);
    let mut wanted = Answers::default();
    cluster.expect_answers(OTHER, &wanted)?;
    cluster.set(WRITER, a, FOUND, "")?;
    cluster.set(OTHER, b, FOUND, &"long".repeat(16_384))?;
    cluster.set(WRITER, b, FOUND, "replaced")?;
    cluster.set(WRITER, b, "scoutfs.srch.other", "")?;
    cluster.set(OTHER, a, "scoutfs.indx.one.7.9", "")?;
    cluster.set(WRITER, a, "scoutfs.hide.srch.indx.two.7.9", "")?;
    cluster.set(WRITER, b, "scoutfs.indx.7.8", "")?;
    cluster.set(WRITER, a, "scoutfs.totl.0.0.1", "10")?;
    cluster.set(OTHER, b, "scoutfs.hide.totl.b.0.0.1", "0x20")?;
    cluster.set(OTHER, a, "scoutfs.totl.0.0.1", "3")?;
    cluster.set(OTHER, a, "scoutfs.totl.0.0.2", "0")?;
    wanted = Answers {
        found: vec![a.min(b), a.max(b)],
        index: vec![(7, 8, b), (7, 9, a)],
        totals: vec![(1, 35, 2), (2, 0, 1)],
    };
    cluster.expect_answers(WRITER, &wanted)?;
    cluster.expect_answers(OTHER, &wanted)?;

    cluster.unset(WRITER, a, "scoutfs.indx.one.7.9")?;
    cluster.unset(OTHER, a, FOUND)?;
    cluster.unset(WRITER, a, "scoutfs.totl.0.0.2")?;
    (wanted.found, wanted.totals) = (vec![b], vec![(1, 35, 2)]);
    cluster.expect_answers(OTHER, &wanted)?;
    cluster.set(WRITER, a, FOUND, "")?;
    cluster.unset(OTHER, a, "scoutfs.hide.srch.indx.two.7.9")?;
    (wanted.found, wanted.index) = (vec![a.min(b), a.max(b)], vec![(7, 8, b)]);
    cluster.expect_answers(WRITER, &wanted)?;

    call(&mut cluster.world, WRITER, Op::Rmdir { dir: ROOT, name: name("b") })?;
    begin(&mut cluster.world, WRITER, Op::Forget { ino: b, lookups: 1 });
    cluster.until("the directory is deleted", |world| counters(world, WRITER).deleted > 0)?;
    wanted = Answers { found: vec![a], index: Vec::new(), totals: vec![(1, 3, 1)] };
    cluster.expect_answers(OTHER, &wanted)?;
    cluster.verify()
}

/// Users try the hidden attributes of a file, whose owner changes on another mount.
pub const OWNERS: Script = Script { name: "only the owner pins a file", run: owners };

fn owners() -> Result<(), Violation> {
    const REFUSED: Result<(), OpError> = Err(OpError::NotPermitted);
    const ABSENT: Result<(), OpError> = Err(OpError::NoData);
    let mut cluster = Cluster::for_quotas(2, false)?;
    let ino = cluster.create(WRITER, ROOT, "file")?.ino;
    let records = [0, 1].map(|version| format!("{COPY_PREFIX}{version}"));
    records.iter().try_for_each(|name| cluster.set(WRITER, ino, name, "record"))?;
    let set = |name: &str| Op::Setxattr { ino, name: xattr(name), mode: XattrMode::Any };
    let get = |name: &str| Op::Getxattr { ino, name: xattr(name) };
    let remove = |name: &str| Op::Removexattr { ino, name: xattr(name) };
    for (owner, other) in [(7, 8), (8, 7)] {
        let chown = SetAttr { uid: Some(owner), ..SetAttr::default() };
        call(&mut cluster.world, WRITER, Op::Setattr { ino, handle: None, set: chown })?;
        let mut cases = vec![
            (owner, get(&records[0]), "", Ok(())),
            (owner, get(&records[1]), "", ABSENT),
            (other, get(&records[0]), "", ABSENT),
            (owner, set(&records[0]), "", REFUSED),
            (owner, remove(&records[0]), "", REFUSED),
            (owner, set(FOUND), "", REFUSED),
            (other, Op::Getxattr { ino: ROOT, name: xattr(PIN) }, "", ABSENT),
            (
                other,
                Op::Setxattr { ino: ROOT, name: xattr(PIN), mode: XattrMode::Any },
                "",
                REFUSED,
            ),
        ];
        for name in OWNER_NAMES {
            cases.extend([
                (other, set(name), "", REFUSED),
                (other, get(name), "", REFUSED),
                (owner, set(name), "value", REFUSED),
                (owner, set(name), "", Ok(())),
                (other, get(name), "", REFUSED),
                (other, remove(name), "", REFUSED),
                (owner, get(name), "", Ok(())),
                (owner, remove(name), "", Ok(())),
                (owner, get(name), "", ABSENT),
            ]);
        }
        for (uid, op, value, wanted) in cases {
            let what = format!("{op:?} of user {uid} gives {wanted:?}");
            let user = User { uid, gid: uid, groups: Vec::new() };
            let call = Call { user, now: Time { sec: 1, nsec: 0 }, op, data: value.into() };
            let id = cluster.world.with(OTHER, |at: &mut Platform, _| at.call_checked(call, 1));
            let result = outcome(&mut cluster.world, OTHER, id.expect("it runs"), MINUTE)?;
            cluster.require(&what, result.map(|result| result.map(drop)) == Some(wanted))?;
        }
    }
    cluster.verify()
}

/// Data and then attributes fill the volume. Only the archiver can add more, and when it has taken
/// all that it may, a file is still deleted.
pub const FULL: Script = Script { name: "the archiver works on a full volume", run: full };

fn full() -> Result<(), Violation> {
    const NO_SPACE: Result<(), OpError> = Err(OpError::NoSpace);
    let mut cluster = Cluster::for_quotas(2, false)?;
    let file = cluster.create(WRITER, ROOT, "file")?;
    let ino = file.ino;
    let chown = SetAttr { uid: Some(7), ..SetAttr::default() };
    call(&mut cluster.world, WRITER, Op::Setattr { ino, handle: None, set: chown })?;
    let mut at = 0;
    for step in [BLOCKS / 8, BLOCKS / 128, 16] {
        while cluster.attempt(WRITER, allocate(file, at, step), &[])?.is_ok() {
            at += step;
        }
    }
    let set = |cluster: &mut Cluster, uid, name: &str, bytes| {
        let op = Op::Setxattr { ino, name: xattr(name), mode: XattrMode::Any };
        let user = User { uid, gid: uid, groups: Vec::new() };
        let call = Call { user, now: Time { sec: 1, nsec: 0 }, op, data: vec![1; bytes] };
        let id = cluster.world.with(WRITER, |at: &mut Platform, _| at.call_checked(call, 1));
        let result = outcome(&mut cluster.world, WRITER, id.expect("it runs"), MINUTE)?;
        cluster.require(&format!("setting {name} ends"), result.is_some())?;
        Ok::<_, Violation>(result.expect("it has ended").map(drop))
    };
    let fill = |cluster: &mut Cluster, prefix: &str| {
        let mut count = 0;
        for bytes in [30_000, 0] {
            while set(cluster, 0, &format!("{prefix}{count}"), bytes)? != NO_SPACE {
                count += 1;
            }
        }
        Ok::<_, Violation>(())
    };
    fill(&mut cluster, "user.")?;
    for (uid, name, wanted) in [
        (0, "scoutfs.hide.srch.archive", Ok(())),
        (0, "scoutfs.hide.archive.copy.1", Ok(())),
        (0, "scoutfs.hide.indx.archive.v1.250.1", Ok(())),
        (0, "scoutfs.hide.other", NO_SPACE),
        (0, PIN, NO_SPACE),
        (7, RELEASE_ANSWER, NO_SPACE),
        (0, RELEASE_ANSWER, Ok(())),
    ] {
        let result = set(&mut cluster, uid, name, 0)?;
        cluster.require(&format!("{name} of user {uid} gives {wanted:?}"), result == wanted)?;
    }
    fill(&mut cluster, "scoutfs.hide.archive.")?;
    cluster.close(file)?;
    call(&mut cluster.world, OTHER, Op::Unlink { dir: ROOT, name: name("file") })?;
    run(&mut cluster.world, 25 * SECOND)?;
    cluster.create(OTHER, ROOT, "next")?;
    cluster.verify()
}

/// A mount crashes with synced changes in its journal, and is restarted and reloaded.
pub const REPLAYED: Script = Script { name: "a search waits for a replay", run: replayed };

fn replayed() -> Result<(), Violation> {
    const TOTAL: &str = "scoutfs.totl.0.0.1";
    let mut cluster = Cluster::for_quotas(2, false)?;
    let mut wanted = Answers::default();
    let mut put = |cluster: &mut Cluster| {
        let count = wanted.found.len() as u64 + 1;
        let file = cluster.create(WRITER, ROOT, &count.to_string())?;
        cluster.set(WRITER, file.ino, FOUND, "")?;
        cluster.set(WRITER, file.ino, TOTAL, "5")?;
        wanted.found.push(file.ino);
        wanted.found.sort();
        wanted.totals = vec![(1, 5 * count, count)];
        call(&mut cluster.world, WRITER, fsync(file))?;
        Ok(Answers {
            found: wanted.found.clone(),
            index: Vec::new(),
            totals: wanted.totals.clone(),
        })
    };
    (0..3).try_for_each(|_| put(&mut cluster).map(drop))?;
    let before = writer(&cluster.world).counters().journal.entries;
    let synced = put(&mut cluster)?;
    let is_logged = writer(&cluster.world).counters().journal.entries > before;
    cluster.require("the last change is only in the journal", is_logged)?;
    cluster.world.crash(WRITER);
    cluster.expect_answers(OTHER, &synced)?;
    cluster.boot()?;
    put(&mut cluster)?;
    while !try_reload(&mut cluster.world, WRITER, MountLimits::small(), true) {
        run(&mut cluster.world, MILLI)?;
    }
    let all = put(&mut cluster)?;
    let leader = cluster.leader();
    cluster.world.crash(leader);
    cluster.expect_answers(OTHER, &all)?;
    cluster.verify()
}

/// A mount dies while it deletes an inode with many tagged attributes, and more totals than its
/// table holds. Another finishes the deletion.
pub const DELETED: Script = Script { name: "a mount dies while it deletes tags", run: deleted };

fn deleted() -> Result<(), Violation> {
    const EACH: u64 = 70;
    let mut cluster = Cluster::for_quotas(2, false)?;
    let (kept, file) = (cluster.mkdir(OTHER, "kept")?, cluster.create(WRITER, ROOT, "file")?);
    cluster.set(OTHER, kept, "scoutfs.totl.0.0.1", "4")?;
    cluster.set(WRITER, file.ino, FOUND, &"x".repeat(40_000))?;
    cluster.set(WRITER, file.ino, "user.long", &"x".repeat(40_000))?;
    for at in 0..EACH {
        cluster.set(WRITER, file.ino, &format!("scoutfs.srch.indx.1.{at}"), "")?;
        cluster.set(WRITER, file.ino, &format!("scoutfs.totl.0.0.{at}"), "1")?;
    }
    let mut wanted = Answers {
        found: vec![file.ino],
        index: (0..EACH).map(|at| (1, at, file.ino)).collect(),
        totals: (0..EACH).map(|at| if at == 1 { (1, 5, 2) } else { (at, 1, 1) }).collect(),
    };
    call(&mut cluster.world, WRITER, Op::Unlink { dir: ROOT, name: name("file") })?;
    cluster.expect_answers(OTHER, &wanted)?;

    cluster.close(file)?;
    let asked = writer(&cluster.world).counters().orphan_questions;
    cluster.until("it may be deleted", |world| counters(world, WRITER).orphan_questions > asked)?;
    let before = writer(&cluster.world).counters().transactions_durable;
    cluster
        .until("a part is committed", |it| counters(it, WRITER).transactions_durable > before)?;
    cluster.require("the deletion has not ended", counters(&cluster.world, WRITER).deleted == 0)?;
    cluster.world.crash(WRITER);
    let index = TagQuery::Index(IndexEntry::FIRST, IndexEntry::LAST);
    let left = cluster.query(OTHER, index, |page| page.entries().count() as u64)?;
    cluster.require("some entries are left", (1..EACH).contains(&left))?;
    cluster.verify()?;

    cluster.boot()?;
    let deleted = |world: &World| counters(world, WRITER).deleted + counters(world, OTHER).deleted;
    cluster.until("the deletion ends", |world| deleted(world) > 0)?;
    wanted = Answers { totals: vec![(1, 4, 1)], ..Answers::default() };
    cluster.expect_answers(OTHER, &wanted)?;
    cluster.verify()
}

/// A mount gets its shard for a total. Later it scans the volume for quotas, which must include the
/// inodes that were created in between.
pub const QUOTAS_LATER: Script = Script { name: "quotas follow totals", run: quotas_later };

fn quotas_later() -> Result<(), Violation> {
    let mut cluster = Cluster::for_quotas(1, false)?;
    cluster.set(WRITER, ROOT, "scoutfs.totl.0.0.1", "1")?;
    let late = cluster.add_mount();
    cluster.boot()?;
    let dir = cluster.mkdir(late, "late")?;
    cluster.create(late, dir, "file")?;
    let operator = cluster.begin_enabling();
    let answer = |world: &World| world.guest::<Configurer>(operator)?.obstacles.clone();
    cluster.until("the change is answered", |world| answer(world).is_some())?;
    run(&mut cluster.world, SECOND)?;
    while !cluster.scan(WRITER)? {}
    cluster.expect(Account::user(0), 3, 0)?;
    cluster.set(WRITER, dir, "scoutfs.totl.0.0.1", "2")?;
    cluster.expect_answers(late, &Answers { totals: vec![(1, 3, 2)], ..Answers::default() })?;
    cluster.verify()
}

/// Ten inodes are found while other entries are written and merged. With an empty cache, that takes
/// few of the blocks that the entries fill.
pub const FEW_READS: Script = Script { name: "a search reads few blocks", run: few_reads };

fn few_reads() -> Result<(), Violation> {
    /// The other entries fill 50 blocks, and their attributes as many again.
    const ROUNDS: usize = 10;
    const EACH: usize = 700;
    /// A manifest block, and an index block and one or two item blocks of a few runs.
    const READS_MAX: u64 = 16;
    let mut cluster = Cluster::for_quotas(1, false)?;
    let mut wanted = Vec::new();
    for round in 0..ROUNDS {
        let ino = cluster.mkdir(WRITER, &round.to_string())?;
        cluster.set(WRITER, ino, FOUND, "")?;
        wanted.push(ino);
        wanted.sort();
        let mut set =
            |at| cluster.begin_set(WRITER, ino, &format!("scoutfs.srch.{round}.{at}"), &[]);
        let calls: Vec<u64> = (0..EACH).map(&mut set).collect();
        calls.into_iter().try_for_each(|id| end(&mut cluster.world, WRITER, id).map(drop))?;
        let found = cluster.search(WRITER)?;
        cluster.require("a search finds each inode once", found == wanted)?;
        begin(&mut cluster.world, WRITER, Op::Forget { ino, lookups: 1 });
    }
    run(&mut cluster.world, 3 * SECOND)?;
    let cold = cluster.add_mount();
    cluster.world.boot(cold);
    cluster.await_state(cold, MountState::Mounted)?;
    run(&mut cluster.world, SECOND)?;
    let before = counters(&cluster.world, cold).blocks_read;
    let found = cluster.search(cold)?;
    let reads = counters(&cluster.world, cold).blocks_read - before;
    let is_cheap = found == wanted && (1..=READS_MAX).contains(&reads);
    cluster.require(&format!("{reads} reads find the ten inodes"), is_cheap)?;
    cluster.verify()
}
