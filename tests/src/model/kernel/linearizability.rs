//! Linearizability checker: can a single file system have given the replies of several mounts, with
//! each operation taking effect at one instant between its request and its reply?
//!
//! The search is that of Wing and Gong (1993), with Lowe's memoization of dead ends (2017). It
//! repeatedly picks an operation that began before any remaining one ended, executes it on the
//! [`Model`], and continues if the result matches. The history is not partitioned by object,
//! because a rename or a link involves several. The search uses no linearization points from the
//! core, since those would need checking too. It stays short because each request has a unique
//! timestamp, so an inode's attributes identify its last change.
//!
//! # Invariants
//!
//! * An operation with an unknown outcome takes effect at one instant after its start, or never.
//! * A failed or short operation may leave any part of its data in a file's blocks. Each byte read
//!   is either the model's, or one that such an operation wrote at that offset.
//! * A write that takes several transfers, as over shared blocks, grows its file in steps. As on a
//!   local file system, attributes on its own host may show that. Reads and other hosts may not.
//! * A write or a zeroing *marks* its file with its time before it changes a byte. Its own host can
//!   see that at once, and other hosts when it has ended, even if it has failed.
//! * A request that changes names or attributes succeeds only at an instant at which its caller has
//!   permission. Other requests name an inode that the kernel has checked, and run as root.
//! * A search that exceeds `TRIES_MAX` is reported as undecided, never as linearizable.

use super::instance::MountInstance;
use crate::model::{Model, ModelRequest, OpOutput, ROOT, User};
use outrider_core::client::op::{
    Attr, EntryReader, FallocateMode, Handle, Op, OpError, Reply, SetAttr, SetTime, WriteAt,
};
use outrider_core::format::Ino;
use outrider_core::format::item::{FileKind, Time};
use outrider_hal::BLOCK_BYTES;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::rc::Rc;

/// Maximum number of operations that one search executes.
const TRIES_MAX: usize = 100_000;

/// The outcome of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// It completed with this result.
    Known(Result<OpOutput, OpError>),
    /// It failed with an I/O error, or never completed.
    Unknown,
}

/// A recorded operation.
#[derive(Debug, Clone)]
pub struct Operation {
    /// Its mount. A later mount on the same host reuses handle numbers.
    pub mount: MountInstance,
    /// The caller.
    pub user: User,
    /// The operation.
    pub op: Op,
    /// Its payload.
    pub data: Vec<u8>,
    /// The time for timestamps.
    pub now: Time,
    /// Size of the reply buffer.
    pub reply_capacity: Option<usize>,
    /// Logical time of the request.
    pub begun: u64,
    /// Logical time of the reply.
    pub ended: u64,
    /// Its outcome.
    pub outcome: Outcome,
}

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists. Describes where the longest attempt failed.
    NotLinearizable(String),
    /// The search exceeded its limit.
    Undecided,
}

/// One possible state of the file system.
#[derive(Debug, Clone, PartialEq, Eq)]
struct State {
    model: Model,
    /// Maps the mounts' inode numbers to the model's. The next field is the inverse.
    inos: BTreeMap<Ino, Ino>,
    mount_inos: BTreeMap<Ino, Ino>,
    handles: BTreeMap<(MountInstance, Handle), (Ino, Handle)>,
}

/// A search node: the state after the `taken` operations, and the candidates for the next one.
struct Frame {
    state: Rc<State>,
    taken: Vec<bool>,
    candidates: Vec<usize>,
    next: usize,
}

/// Searches for a valid order of these operations, starting from an empty directory `dir` with
/// these permissions and creation time `made`.
#[must_use]
pub fn check(operations: &[Operation], dir: Ino, permissions: u16, made: Time) -> Verdict {
    let mut operations: Vec<&Operation> = operations.iter().filter(|of| matters(of)).collect();
    let partials: Vec<PartialWrite<'_>> =
        operations.iter().copied().filter_map(PartialWrite::of).collect();
    let marks: Vec<Mark> =
        (0..operations.len()).filter_map(|at| Mark::of(&operations, at)).collect();
    operations.extend(marks.iter().map(|mark| &mark.operation));

    let state = Rc::new(State {
        model: Model::new(permissions, made),
        inos: BTreeMap::from([(dir, ROOT)]),
        mount_inos: BTreeMap::from([(ROOT, dir)]),
        handles: BTreeMap::new(),
    });
    let taken = vec![false; operations.len()];
    let mut dead: BTreeMap<Vec<bool>, Vec<Rc<State>>> = BTreeMap::new();
    let mut longest = (0, String::new());
    let mut tries = 0;
    let candidates = candidates(&operations, &marks, &taken);
    let mut stack = vec![Frame { state, taken, candidates, next: 0 }];
    while let Some(frame) = stack.last_mut() {
        let is_left = |(at, of): (usize, &&Operation)| !frame.taken[at] && is_known(of);
        if !operations.iter().enumerate().any(is_left) {
            return Verdict::Linearizable;
        }
        let Some(at) = frame.candidates.get(frame.next).copied() else {
            let taken = frame.taken.iter().filter(|taken| **taken).count();
            if longest.1.is_empty() || taken > longest.0 {
                longest = (taken, describe(&operations, frame));
            }
            dead.entry(frame.taken.clone()).or_default().push(Rc::clone(&frame.state));
            stack.pop();
            continue;
        };
        frame.next += 1;
        tries += 1;
        if tries > TRIES_MAX {
            return Verdict::Undecided;
        }
        let within_write = || {
            let mut others = frame.candidates.iter().map(|other| operations[*other]);
            let fits = others.any(|other| frame.state.fits_within(operations[at], other));
            fits.then(|| State::clone(&frame.state))
        };
        let Some(state) = frame.state.after(operations[at], &partials).or_else(within_write) else {
            continue;
        };
        let mut taken = frame.taken.clone();
        taken[at] = true;
        if dead.get(&taken).is_some_and(|dead| dead.iter().any(|dead| **dead == state)) {
            continue;
        }
        let candidates = self::candidates(&operations, &marks, &taken);
        stack.push(Frame { state: Rc::new(state), taken, candidates, next: 0 });
    }
    Verdict::NotLinearizable(longest.1)
}

/// Whether the operation's result is compared with the model's.
#[must_use]
pub fn is_compared(operation: &Operation) -> bool {
    is_known(operation) && matters(operation)
}

fn is_known(operation: &Operation) -> bool {
    matches!(operation.outcome, Outcome::Known(_))
}

fn is_short(operation: &Operation) -> bool {
    match (&operation.op, &operation.outcome) {
        (Op::Write { len, .. }, Outcome::Known(Ok(done))) => done.reply != Reply::Count(*len),
        (_, _) => false,
    }
}

/// Whether the operation observed or may have changed the state.
fn matters(operation: &Operation) -> bool {
    match &operation.outcome {
        Outcome::Known(Ok(_)) => true,
        Outcome::Known(Err(error)) => {
            !has_no_effect(*error) && !is_estale_retry(&operation.op, *error)
        }
        Outcome::Unknown => !is_read_only(&operation.op),
    }
}

/// Whether the error implies only that the operation had no effect.
fn has_no_effect(error: OpError) -> bool {
    use OpError as E;
    matches!(error, E::Interrupted | E::NoMemory | E::Again | E::TooManyOpen | E::NoSpace | E::Busy)
}

/// Whether a change of names failed with ESTALE only to make the VFS retry the lookup.
fn is_estale_retry(op: &Op, error: OpError) -> bool {
    let changes_names = matches!(
        op,
        Op::Symlink { .. }
            | Op::Mknod { .. }
            | Op::Mkdir { .. }
            | Op::Create { .. }
            | Op::Unlink { .. }
            | Op::Rmdir { .. }
            | Op::Rename { .. }
            | Op::Link { .. }
    );
    changes_names && error == OpError::Stale
}

fn is_read_only(op: &Op) -> bool {
    match op {
        Op::Open { how, .. } => !how.truncate,
        Op::Lookup { .. }
        | Op::Forget { .. }
        | Op::Find { .. }
        | Op::Getattr { .. }
        | Op::Access { .. }
        | Op::Readlink { .. }
        | Op::Release { .. }
        | Op::Opendir { .. }
        | Op::Readdir { .. }
        | Op::Releasedir { .. }
        | Op::Read { .. }
        | Op::ReadPages { .. }
        | Op::Flush { .. }
        | Op::Fsync { .. }
        | Op::Lseek { .. }
        | Op::Getxattr { .. }
        | Op::Listxattr { .. }
        | Op::Tags { .. }
        | Op::Query(_)
        | Op::Statfs { .. } => true,
        Op::Quota(op) => !op.writes(),
        Op::Archive(op) => !op.writes(),
        Op::Checksums(op) => !op.writes(),
        Op::Clone(_) => false,
        Op::UpdateAtime { .. }
        | Op::Setattr { .. }
        | Op::Symlink { .. }
        | Op::Mknod { .. }
        | Op::Mkdir { .. }
        | Op::Create { .. }
        | Op::Tmpfile { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::Rename { .. }
        | Op::Link { .. }
        | Op::Write { .. }
        | Op::Fallocate { .. }
        | Op::Setxattr { .. }
        | Op::Removexattr { .. } => false,
    }
}

/// The first effect of a write or a zeroing, as an operation of its own with an unknown outcome.
struct Mark {
    /// The index of that write or zeroing.
    call: usize,
    ino: Ino,
    operation: Operation,
}

impl Mark {
    /// The mark of an operation, if that can overwrite bytes.
    fn of(operations: &[&Operation], call: usize) -> Option<Mark> {
        use FallocateMode::{PunchHole, Zero, ZeroKeepSize};
        let marking = operations[call];
        let ino = match marking.op {
            Op::Write { at: WriteAt::End, .. } => return None,
            Op::Write { ino, .. }
            | Op::Fallocate { ino, mode: PunchHole | Zero | ZeroKeepSize, .. } => ino,
            _ => return None,
        };

        let set = SetAttr { mtime: Some(SetTime::Now), ..SetAttr::default() };
        let operation = Operation {
            user: User::ROOT,
            op: Op::Setattr { ino, handle: None, set },
            data: Vec::new(),
            outcome: Outcome::Unknown,
            ..*marking
        };
        Some(Mark { call, ino, operation })
    }
}

/// Whether an operation can come next, as far as the marks go. Those end `operations`.
fn marks_allow(operations: &[&Operation], marks: &[Mark], taken: &[bool], at: usize) -> bool {
    let first_mark = operations.len() - marks.len();
    if let Some(mark) = at.checked_sub(first_mark) {
        return !taken[marks[mark].call];
    }

    // A call keeps its lock from its mark on, so no other mount gets the attributes meanwhile.
    let Outcome::Known(Ok(done)) = &operations[at].outcome else { return true };
    let (Reply::Attr(attr) | Reply::Entry(attr)) = done.reply else { return true };
    !marks.iter().zip(&taken[first_mark..]).any(|(mark, is_taken)| {
        let is_in_progress = *is_taken && !taken[mark.call] && is_known(operations[mark.call]);
        is_in_progress && mark.ino == attr.ino && mark.operation.mount != operations[at].mount
    })
}

/// Bytes that an unknown or short operation may have left in a file's blocks, regardless of its
/// effect on size and times.
struct PartialWrite<'o> {
    ino: Ino,
    since: u64,
    at: u64,
    bytes: Cow<'o, [u8]>,
}

impl<'o> PartialWrite<'o> {
    /// The bytes that this operation may have left. An append leaves nothing visible: it changes
    /// nothing before EOF, and any operation that extends the file zeroes or overwrites the new
    /// range.
    fn of(operation: &'o Operation) -> Option<PartialWrite<'o>> {
        if is_known(operation) && !is_short(operation) {
            return None;
        }
        let (ino, at, bytes) = match &operation.op {
            Op::Write { ino, at: WriteAt::Offset(at), .. } => {
                (*ino, *at, Cow::Borrowed(&operation.data[..]))
            }
            // A truncation first zeroes the rest of the new last block.
            Op::Setattr { ino, set: SetAttr { size: Some(size), .. }, .. } => {
                let rest = size.next_multiple_of(BLOCK_BYTES as u64) - size;
                (*ino, *size, Cow::Owned(vec![0; rest as usize]))
            }
            Op::Fallocate {
                ino,
                at,
                len,
                mode: FallocateMode::PunchHole | FallocateMode::Zero | FallocateMode::ZeroKeepSize,
                ..
            } => (*ino, *at, Cow::Owned(vec![0; *len as usize])),
            _ => return None,
        };
        Some(PartialWrite { ino, since: operation.begun, at, bytes })
    }

    /// The byte that it may have left at this offset.
    fn byte(&self, at: u64) -> Option<u8> {
        let within = usize::try_from(at.checked_sub(self.at)?).ok()?;
        self.bytes.get(within).copied()
    }
}

/// Whether `read` is valid although the model returns `expected`.
fn may_read(
    operation: &Operation,
    read: &[u8],
    expected: &[u8],
    partials: &[PartialWrite<'_>],
) -> bool {
    let Op::Read { ino, at, .. } = operation.op else { return read == expected };
    let concerns =
        |partial: &&PartialWrite<'_>| partial.ino == ino && partial.since < operation.ended;
    let left =
        |at, byte| partials.iter().filter(concerns).any(|partial| partial.byte(at) == Some(byte));
    let mut bytes = (at..).zip(read.iter().zip(expected));
    read.len() == expected.len()
        && bytes.all(|(at, (byte, expected))| byte == expected || left(at, *byte))
}

/// The operations that can come next: those that began before any remaining one ended. Operations
/// with unknown outcomes are tried last.
fn candidates(operations: &[&Operation], marks: &[Mark], taken: &[bool]) -> Vec<usize> {
    let left = || operations.iter().enumerate().filter(|(at, _)| !taken[*at]);
    let known = left().filter(|(_, of)| is_known(of));
    let first_end = known.map(|(_, of)| of.ended).min().unwrap_or(u64::MAX);
    let mut all: Vec<(bool, u64, usize)> = left()
        .filter(|(_, of)| of.begun < first_end)
        .filter(|(at, _)| marks_allow(operations, marks, taken, *at))
        .map(|(at, of)| (!is_known(of), of.ended, at))
        .collect();
    all.sort_unstable();
    all.into_iter().map(|(_, _, at)| at).collect()
}

fn describe(operations: &[&Operation], frame: &Frame) -> String {
    let mut text = String::from("none of these operations can come next:");
    for at in &frame.candidates {
        let Operation { mount, user, op, begun, ended, outcome, now, .. } = operations[*at];
        let MountInstance { host, number } = mount;
        let mut model = (*frame.state).clone();
        let expected =
            model.execute(operations[*at], caller(operations[*at])).map(
                |expected| match expected {
                    Ok(done) => format!("{:?}", done.reply),
                    Err(error) => format!("{error:?}"),
                },
            );
        let outcome = match outcome {
            Outcome::Known(Ok(done)) => format!("{:?}, {} bytes", done.reply, done.data.len()),
            Outcome::Known(Err(error)) => format!("{error:?}"),
            Outcome::Unknown => String::from("unknown"),
        };
        let _ = write!(
            text,
            "\n  {host}, mount {number}, {begun}..{ended} at {}, user {}: {op:?}\n    \
             got {outcome}\n    expected {expected:?}",
            now.sec, user.uid
        );
    }
    let taken = frame.taken.iter().filter(|taken| **taken).count();
    let _ = write!(text, "\n  after {taken} of {}", operations.len());
    text
}

/// The credentials with which the model runs an operation.
fn caller(operation: &Operation) -> &User {
    static ROOT_USER: User = User::ROOT;
    let op = &operation.op;
    let is_checked = op.changed_dirs() != [None; 2] || matches!(op, Op::Setattr { .. });
    if is_checked { &operation.user } else { &ROOT_USER }
}

fn is_denial(error: OpError) -> bool {
    matches!(error, OpError::AccessDenied | OpError::NotPermitted)
}

impl State {
    /// The state after this operation, if its recorded outcome is possible here.
    fn after(&self, operation: &Operation, partials: &[PartialWrite<'_>]) -> Option<State> {
        if operation.outcome == Outcome::Known(Err(OpError::Stale)) {
            return self.may_be_stale(operation).then(|| self.clone());
        }
        let mut state = self.clone();
        let expected = state.execute(operation, caller(operation))?;
        let fits = match (&operation.outcome, &expected) {
            (Outcome::Unknown, expected) => expected.is_ok(),
            // A call that is denied may fail for another reason that holds, as it may on Linux.
            (Outcome::Known(Err(error)), Err(denial))
                if is_denial(*denial) && operation.user.uid != 0 =>
            {
                is_denial(*error) || self.clone().execute(operation, &User::ROOT)? == Err(*error)
            }
            (Outcome::Known(Err(error)), expected) => *expected == Err(*error),
            (Outcome::Known(Ok(_)), Err(_)) => false,
            (Outcome::Known(Ok(done)), Ok(expected)) => {
                state.fits(operation, done, expected, partials)
            }
        };
        fits.then_some(state)
    }

    /// Whether an operation has read the attributes that a write of its own mount has left at the
    /// end of a block.
    fn fits_within(&self, reader: &Operation, write: &Operation) -> bool {
        let Op::Write { ino, at, len, .. } = write.op else { return false };
        let is_stat =
            matches!(reader.op, Op::Lookup { .. } | Op::Getattr { .. } | Op::Readdir { .. });
        if !is_stat || reader.mount != write.mount {
            return false;
        }
        let start = match at {
            WriteAt::Offset(at) | WriteAt::Mapped(at) | WriteAt::Disk(at) => at,
            WriteAt::End => {
                let stat = Operation { op: Op::Getattr { ino }, ..reader.clone() };
                match self.clone().execute(&stat, &User::ROOT) {
                    Some(Ok(OpOutput { reply: Reply::Attr(attr), .. })) => attr.size,
                    _ => return false,
                }
            }
        };
        let first = BLOCK_BYTES as u32 - (start % BLOCK_BYTES as u64) as u32;
        (first..len).step_by(BLOCK_BYTES).any(|count| {
            let outcome = Outcome::Known(Ok(Reply::Count(count).into()));
            let midway = self.after(&Operation { outcome, ..write.clone() }, &[]);
            midway.is_some_and(|state| state.after(reader, &[]).is_some())
        })
    }

    /// Whether ESTALE is valid: the operation names an unlinked inode that its mount does not have
    /// open.
    fn may_be_stale(&self, operation: &Operation) -> bool {
        let inos = named(&operation.op);
        let gone = |ino: &Ino| {
            let Some(known) = self.inos.get(ino) else { return false };
            let open = self
                .handles
                .iter()
                .any(|((mount, _), (of, _))| *mount == operation.mount && of == known);
            !open && self.model.links(*known) == Some(0)
        };
        inos.iter().any(gone)
    }

    /// Executes an operation on the model. Returns `None` if its inodes or handle do not exist yet.
    fn execute(&mut self, operation: &Operation, user: &User) -> Option<Result<OpOutput, OpError>> {
        let mut op = self.translated(operation)?;
        // Execute a short write as a complete write of the bytes written.
        if let (Op::Write { len, .. }, Outcome::Known(Ok(done))) = (&mut op, &operation.outcome)
            && let Reply::Count(count) = done.reply
            && count > 0
        {
            *len = count.min(*len);
        }
        let asked = ModelRequest {
            user,
            now: operation.now,
            op: &op,
            data: &operation.data,
            reply_capacity: operation.reply_capacity,
        };
        Some(self.model.execute(&asked))
    }

    /// The operation with the model's inode numbers and handle.
    fn translated(&self, operation: &Operation) -> Option<Op> {
        let mut op = operation.op.clone();
        for ino in numbers(&mut op) {
            *ino = *self.inos.get(ino)?;
        }
        if let Some(handle) = handle(&mut op) {
            *handle = self.handles.get(&(operation.mount, *handle))?.1;
        }
        Some(op)
    }

    /// Whether the reply matches the expected one. Records new inode numbers and handles.
    fn fits(
        &mut self,
        operation: &Operation,
        done: &OpOutput,
        expected: &OpOutput,
        partials: &[PartialWrite<'_>],
    ) -> bool {
        let mount = operation.mount;
        match (&done.reply, &expected.reply) {
            (Reply::Entry(attr), Reply::Entry(expected))
            | (Reply::Attr(attr), Reply::Attr(expected)) => self.same(attr, expected),
            (Reply::Opened(handle), Reply::Opened(expected)) => {
                let Some(ino) = named(&operation.op).first().and_then(|ino| self.inos.get(ino))
                else {
                    return false;
                };
                self.handles.insert((mount, *handle), (*ino, *expected)).is_none()
            }
            (Reply::Created(attr, handle), Reply::Created(wanted, expected)) => {
                let opened = (wanted.ino, *expected);
                self.same(attr, wanted) && self.handles.insert((mount, *handle), opened).is_none()
            }
            (Reply::Bytes, Reply::Bytes) => match operation.op {
                Op::Readdir { from: 0, .. } => self.same_list(&done.data, &expected.data, false),
                Op::Readdir { .. } => self.same_list(&done.data, &expected.data, true),
                Op::Listxattr { .. } => is_same_set(&done.data, &expected.data),
                _ => done.data == expected.data,
            },
            (Reply::Count(count), Reply::Count(expected_count)) => {
                count == expected_count && may_read(operation, &done.data, &expected.data, partials)
            }
            (Reply::Empty, Reply::Empty) => {
                if let Op::Release { handle, .. } | Op::Releasedir { handle, .. } = operation.op {
                    self.handles.remove(&(mount, handle));
                }
                true
            }
            (reply, expected) => reply == expected,
        }
    }

    /// Whether the attributes match. Records a new inode number.
    fn same(&mut self, attr: &Attr, expected: &Attr) -> bool {
        self.same_ino(attr.ino, expected.ino) && {
            let is_directory = attr.kind == FileKind::Directory;
            // Block counts and directory sizes depend on the implementation.
            let size = if is_directory { attr.size } else { expected.size };
            let expected = Attr { ino: attr.ino, sectors: attr.sectors, size, ..*expected };
            *attr == expected
        }
    }

    fn same_ino(&mut self, ino: Ino, expected: Ino) -> bool {
        match (self.inos.get(&ino), self.mount_inos.get(&expected)) {
            (None, None) => {
                self.inos.insert(ino, expected);
                self.mount_inos.insert(expected, ino);
                true
            }
            (known, inverse) => known == Some(&expected) && inverse == Some(&ino),
        }
    }

    /// Whether a listing is a prefix of the expected one. It may be empty only if that is.
    fn same_list(&mut self, list: &[u8], expected: &[u8], may_omit: bool) -> bool {
        let wanted: Vec<_> = EntryReader::new(expected).collect();
        let listed: Vec<_> = EntryReader::new(list).collect();
        if listed.is_empty() != wanted.is_empty() || listed.len() > wanted.len() {
            return false;
        }
        listed.iter().zip(&wanted).all(|(entry, wanted)| {
            let dots = entry.name == b"." || entry.name == b"..";
            let alike =
                entry.name == wanted.name && entry.kind == wanted.kind && entry.next == wanted.next;
            let same = match (&entry.attr, &wanted.attr) {
                // The directory's parent is not part of the model.
                _ if dots => true,
                (Some(attr), Some(wanted)) => self.same(attr, wanted),
                (None, None) => self.same_ino(entry.ino, wanted.ino),
                // The mount withholds those of a file in use, unless its kernel has them already.
                (None, Some(_)) => {
                    (may_omit || entry.kind == FileKind::Regular)
                        && self.same_ino(entry.ino, wanted.ino)
                }
                (Some(_), None) => false,
            };
            alike && same
        })
    }
}

/// Whether two xattr lists have the same names. Their order depends on the implementation.
fn is_same_set(list: &[u8], expected: &[u8]) -> bool {
    let sorted = |list: &[u8]| {
        let mut names: Vec<Vec<u8>> = list.split(|byte| *byte == 0).map(<[u8]>::to_vec).collect();
        names.sort_unstable();
        names
    };
    sorted(list) == sorted(expected)
}

/// The inodes that an operation names.
fn named(op: &Op) -> Vec<Ino> {
    numbers(&mut op.clone()).into_iter().map(|ino| *ino).collect()
}

fn numbers(op: &mut Op) -> Vec<&mut Ino> {
    match op {
        Op::Lookup { dir, .. }
        | Op::Symlink { dir, .. }
        | Op::Mknod { dir, .. }
        | Op::Mkdir { dir, .. }
        | Op::Create { dir, .. }
        | Op::Tmpfile { dir, .. }
        | Op::Unlink { dir, .. }
        | Op::Rmdir { dir, .. } => vec![dir],
        Op::Rename { dir, to_dir, .. } => vec![dir, to_dir],
        Op::Link { ino, dir, .. } => vec![ino, dir],
        Op::Forget { ino, .. }
        | Op::Find { ino, .. }
        | Op::Getattr { ino }
        | Op::Setattr { ino, .. }
        | Op::Access { ino, .. }
        | Op::UpdateAtime { ino }
        | Op::Readlink { ino }
        | Op::Open { ino, .. }
        | Op::Release { ino, .. }
        | Op::Opendir { ino }
        | Op::Readdir { ino, .. }
        | Op::Releasedir { ino, .. }
        | Op::Read { ino, .. }
        | Op::ReadPages { ino, .. }
        | Op::Write { ino, .. }
        | Op::Flush { ino, .. }
        | Op::Fsync { ino, .. }
        | Op::Fallocate { ino, .. }
        | Op::Lseek { ino, .. }
        | Op::Getxattr { ino, .. }
        | Op::Setxattr { ino, .. }
        | Op::Listxattr { ino }
        | Op::Removexattr { ino, .. } => vec![ino],
        Op::Query(_)
        | Op::Tags { .. }
        | Op::Quota(_)
        | Op::Archive(_)
        | Op::Checksums(_)
        | Op::Clone(_)
        | Op::Statfs { .. } => Vec::new(),
    }
}

fn handle(op: &mut Op) -> Option<&mut Handle> {
    match op {
        Op::Setattr { handle, .. } => handle.as_mut(),
        Op::Release { handle, .. }
        | Op::Readdir { handle, .. }
        | Op::Releasedir { handle, .. }
        | Op::Read { handle, .. }
        | Op::ReadPages { handle, .. }
        | Op::Write { handle, .. }
        | Op::Flush { handle, .. }
        | Op::Fsync { handle, .. }
        | Op::Fallocate { handle, .. }
        | Op::Lseek { handle, .. } => Some(handle),
        Op::Lookup { .. }
        | Op::Forget { .. }
        | Op::Find { .. }
        | Op::Getattr { .. }
        | Op::Access { .. }
        | Op::UpdateAtime { .. }
        | Op::Readlink { .. }
        | Op::Symlink { .. }
        | Op::Mknod { .. }
        | Op::Mkdir { .. }
        | Op::Create { .. }
        | Op::Tmpfile { .. }
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::Rename { .. }
        | Op::Link { .. }
        | Op::Open { .. }
        | Op::Opendir { .. }
        | Op::Getxattr { .. }
        | Op::Setxattr { .. }
        | Op::Listxattr { .. }
        | Op::Removexattr { .. }
        | Op::Tags { .. }
        | Op::Query(_)
        | Op::Quota(_)
        | Op::Archive(_)
        | Op::Checksums(_)
        | Op::Clone(_)
        | Op::Statfs { .. } => None,
    }
}

#[cfg(test)]
mod tests;
