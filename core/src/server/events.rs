//! Events of a server that its operator should know about, and their wording in the log.

use crate::error::Error;
use crate::format::bad_block::BadBlock;
use crate::format::features::CONVERSION_ADVICE;
use crate::format::features::FEATURES;
use crate::format::incident::{Condition, IncidentKind};
use crate::format::quorum::Slot;
use crate::format::settings::Settings;
use crate::format::wire::ErrorCode;
use crate::format::wire::message::{EvictionCause, FreezeResult, Preempt};
use crate::format::{BlockNo, ClientId, Ino, RunId, Term};
use crate::net::End;
use crate::quorum::{Loss, Refusal};
use crate::store::TakeoverError;
use crate::trace::Level;
use crate::upgrade::{OLDEST_PEER, UPGRADE_ADVICE};
use core::fmt;
use outrider_hal::{BlockResult, Endpoint};

/// The advice for a block whose contents are lost.
const REPAIR: &str = "unmount the volume everywhere, stop its servers and run outrider repair";

/// An event for the operator's log. `Display` gives the log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerEvent {
    /// The server won the election, and loads the volume's state from the device.
    Elected(Term),
    /// The server accepts clients.
    Serving(Term),
    /// The server's quorum slot durably records that it listens.
    Listening(Term, Endpoint),
    /// A mount or a command was refused, because it lacks a part of the protocol.
    OldProgramRefused,
    /// A client connected.
    Up(ClientId),
    /// A client's connection ended.
    Down(ClientId, End),
    /// A client's farewell is durable.
    Left(ClientId),
    /// A client has been silent for the recovery window, and is kept until there is a conflict.
    Courtesy(ClientId),
    /// The eviction of a courtesy client begins.
    Evicting(ClientId, EvictionCause),
    /// The network link of the server's address is down.
    LinkDown,
    /// That link is up again.
    LinkUp,
    /// The server ends its term because its link is down.
    GivingWay,
    /// The volume is frozen.
    Frozen,
    /// The freeze has ended with this result.
    Thawed(FreezeResult),
    /// A client was evicted because it was unresponsive or violated the protocol.
    Evicted(ClientId),
    /// This client, or else the server, has preempted a host, which fences the nodes there.
    Preempted(Option<ClientId>, Preempt),
    /// This many entries of a client's journal were replayed.
    Replayed(ClientId, u64),
    /// Journal replay cannot read this block. The read is retried, and the client's locks stay
    /// held.
    JournalUnreadable(ClientId, BlockNo),
    /// Journal replay has refused an entry of this client because of this block.
    JournalEntryLost(ClientId, BadBlock),
    /// Journal replay ended without entries that are corrupt or were abandoned.
    JournalCorrupt(ClientId),
    /// Two live clients on different hosts report the same machine-id.
    DuplicateMachineId(ClientId, ClientId),
    /// A client is being evicted because its file locks do not fit into this server's tables.
    FileLocksOverflow(ClientId),
    /// A client failed a compaction, returned an invalid result ([`ErrorCode::Invalid`]), or
    /// disconnected ([`ErrorCode::NotConnected`]).
    CompactionFailed(ClientId, ErrorCode),
    /// A run cannot be compacted because one of its blocks is unreadable or corrupt.
    RunUnreadable(RunId, Error),
    /// The leader has listed a bad block, or has found that the contents of a listed one are lost.
    BadBlock(BadBlock),
    /// A client's I/O has failed on blocks that the leader can read: this file's, or metadata.
    PathFails(ClientId, Option<Ino>),
    /// This server keeps failing to read the device, or to write its quorum block.
    DeviceFails,
    /// The contents of a listed block were rewritten.
    BlockHealed(BadBlock),
    /// A listed block is valid again, or no longer in use.
    BlockCleared(BadBlock),
    /// The server ends its term because its store failed with this error.
    StoreFailed(Error),
    /// The server ends its term because it cannot take over from the newest root.
    TakeoverRefused(TakeoverError),
    /// The server ends its term because it cannot hold the volume's client records.
    ClientsNotLoaded(ErrorCode),
    /// The server has stopped and released its slot, because this block ended three of its terms.
    GaveUp(BadBlock),
    /// A change to these settings is confirmed.
    Configured(Settings),
    /// The spare super block of a volume that has grown cannot be written.
    SpareNotWritten(BlockNo),
    /// The server stands by, because its device is smaller than the volume.
    SmallDevice {
        /// Blocks of the volume.
        volume: u64,
        /// Blocks of the device.
        device: u64,
    },
    /// The server's device is large enough again.
    DeviceGrown,
    /// The server's slot, this one, is not in the set of voters.
    Outside(Slot),
    /// The server's slot has been added to the set of voters.
    Added,
    /// The server gave up a term, because the newest root has voters that its election did not
    /// cover.
    VotersChanged,
    /// The server lost its term.
    Deposed(Term, Loss),
    /// The end of the server's term is durable.
    Resigned(Term),
    /// The server cannot take part in elections, and stops.
    Refused(Refusal),
    /// The server released its slot. After an error the device does not show that.
    Stopped(BlockResult),
}

impl ServerEvent {
    /// Whether the server ends with an error after this event.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        matches!(
            self,
            ServerEvent::Refused(_) | ServerEvent::GaveUp(_) | ServerEvent::Stopped(Err(_))
        )
    }

    /// The event's log level.
    #[must_use]
    pub fn level(&self) -> Level {
        self.severity().unwrap_or(Level::Error)
    }

    /// The condition of an error; `None` for any other event.
    #[must_use]
    pub fn condition(&self) -> Option<Condition> {
        self.severity().err()
    }

    /// The client and the file that an error is about. Without a client, it is about the server.
    pub(super) fn subject(&self) -> (Option<ClientId>, Option<Ino>) {
        match *self {
            ServerEvent::PathFails(client, file) => (Some(client), file),
            ServerEvent::JournalEntryLost(client, _) | ServerEvent::JournalCorrupt(client) => {
                (Some(client), None)
            }
            _ => (None, None),
        }
    }

    /// The level of an event, or the condition of an error.
    fn severity(&self) -> Result<Level, Condition> {
        match self {
            ServerEvent::Elected(_) | ServerEvent::Up(_) => Ok(Level::Info),
            ServerEvent::Serving(_)
            | ServerEvent::Listening(..)
            | ServerEvent::Down(..)
            | ServerEvent::Left(_)
            | ServerEvent::Preempted(..)
            | ServerEvent::Replayed(..)
            | ServerEvent::CompactionFailed(..)
            | ServerEvent::TakeoverRefused(_)
            | ServerEvent::BlockHealed(_)
            | ServerEvent::BlockCleared(_)
            | ServerEvent::LinkUp
            | ServerEvent::Frozen
            | ServerEvent::Thawed(FreezeResult::Done)
            | ServerEvent::Resigned(_)
            | ServerEvent::Configured(_)
            | ServerEvent::DeviceGrown
            | ServerEvent::Outside(_)
            | ServerEvent::Added
            | ServerEvent::VotersChanged
            | ServerEvent::Stopped(Ok(())) => Ok(Level::Notice),
            ServerEvent::Evicted(_)
            | ServerEvent::DuplicateMachineId(..)
            | ServerEvent::Courtesy(_)
            | ServerEvent::Evicting(..)
            | ServerEvent::LinkDown
            | ServerEvent::GivingWay
            | ServerEvent::OldProgramRefused
            | ServerEvent::Thawed(_)
            | ServerEvent::FileLocksOverflow(_)
            | ServerEvent::RunUnreadable(..)
            | ServerEvent::SpareNotWritten(_)
            | ServerEvent::SmallDevice { .. }
            | ServerEvent::BadBlock(BadBlock { is_recovered: true, .. })
            | ServerEvent::Deposed(..) => Ok(Level::Warning),
            ServerEvent::JournalUnreadable(..) | ServerEvent::BadBlock(_) => {
                Err(Condition::MetadataLost)
            }
            ServerEvent::JournalCorrupt(_) | ServerEvent::JournalEntryLost(..) => {
                Err(IncidentKind::LostJournal.into())
            }
            ServerEvent::PathFails(..) | ServerEvent::DeviceFails => {
                Err(IncidentKind::FailedIo.into())
            }
            ServerEvent::StoreFailed(_)
            | ServerEvent::ClientsNotLoaded(_)
            | ServerEvent::GaveUp(_) => Err(IncidentKind::Error.into()),
            ServerEvent::Refused(_) | ServerEvent::Stopped(Err(_)) => Err(Condition::ServerDown),
        }
    }
}

impl fmt::Display for ServerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            ServerEvent::Elected(term) => write!(f, "elected in term {term}"),
            ServerEvent::Serving(term) => write!(f, "serves in term {term}"),
            ServerEvent::Listening(term, at) => write!(f, "listens at {at} in term {term}"),
            ServerEvent::Preempted(None, Preempt { key, .. }) => {
                write!(f, "this server has preempted the host with key {key}")
            }
            ServerEvent::Preempted(Some(client), Preempt { key, .. }) => {
                write!(f, "client {client} has preempted the host with key {key}")
            }
            ServerEvent::Up(client) => write!(f, "client {client} is connected"),
            ServerEvent::Down(client, end) => {
                write!(f, "client {client} disconnected: ")?;
                write_end(f, end)
            }
            ServerEvent::Left(client) => write!(f, "client {client} has left the volume"),
            ServerEvent::Courtesy(client) => write!(
                f,
                "client {client} is silent; it keeps its locks until another client needs them"
            ),
            ServerEvent::Evicting(client, cause) => write!(f, "evicting client {client}: {cause}"),
            ServerEvent::LinkDown => f.write_str("the network link is down"),
            ServerEvent::LinkUp => f.write_str("the network link is up"),
            ServerEvent::GivingWay => {
                f.write_str("resigning: the network link is down, and another server can lead")
            }
            ServerEvent::OldProgramRefused => write!(
                f,
                "refused a mount or a command of a release before {OLDEST_PEER}; upgrade its host"
            ),
            ServerEvent::Frozen => f.write_str("the volume is frozen"),
            ServerEvent::Thawed(result) => write_thawed(f, result),
            ServerEvent::Evicted(client) => write!(f, "client {client} is evicted"),
            ServerEvent::Replayed(client, entries) => {
                write!(f, "replayed the journal of client {client}: {entries} entries")
            }
            ServerEvent::JournalUnreadable(client, blkno) => write!(
                f,
                "the journal of client {client} waits for block {blkno}, which cannot be read; \
                 the client's locks stay held. Repair the device, or discard the client's last \
                 syncs with outrider fenced --discard-journal PATH {client}"
            ),
            ServerEvent::JournalEntryLost(client, bad) => {
                write!(f, "{bad}; a journal entry of client {client} is not replayed")
            }
            ServerEvent::JournalCorrupt(client) => {
                write!(f, "the journal of client {client} is corrupt: its last syncs are lost")
            }
            ServerEvent::DuplicateMachineId(one, other) => write!(
                f,
                "clients {one} and {other} run on two hosts with one machine-id, so a reboot of \
                 one host does not prove that the other is fenced; give each cloned machine its \
                 own id with systemd-machine-id-setup"
            ),
            ServerEvent::FileLocksOverflow(client) => {
                write!(f, "evicting client {client}: the server's limit of file locks is reached")
            }
            ServerEvent::CompactionFailed(client, error) => {
                write!(f, "a compaction by client {client} failed: {error}")
            }
            ServerEvent::RunUnreadable(run, error) => {
                write!(f, "run {run} cannot be compacted: ")?;
                write_error(f, error)?;
                f.write_str(
                    "; its other blocks stay readable, and all other runs are still compacted",
                )
            }
            ServerEvent::BadBlock(bad) if bad.is_recovered => {
                write!(f, "{bad}; its contents are available from other blocks")
            }
            ServerEvent::BadBlock(bad) => write!(f, "{bad}; {REPAIR}"),
            ServerEvent::PathFails(client, _) => write!(
                f,
                "I/O of client {client} fails on blocks that the leader can read; check its host's \
                 path to the device"
            ),
            ServerEvent::DeviceFails => f.write_str(
                "this server keeps failing to use the device, so it cannot lead; check its host's \
                 path",
            ),
            ServerEvent::BlockHealed(bad) => {
                write!(f, "healed block {}: its contents were rewritten", bad.blkno)
            }
            ServerEvent::BlockCleared(bad) => {
                write!(f, "block {} is valid again, or no longer in use", bad.blkno)
            }
            ServerEvent::StoreFailed(error) => {
                f.write_str("resigning: ")?;
                write_error(f, error)
            }
            ServerEvent::TakeoverRefused(TakeoverError::Round) => f.write_str(
                "resigning: this round has no space for its first commit; a later one will",
            ),
            ServerEvent::TakeoverRefused(TakeoverError::Late) => {
                f.write_str("resigning: a later term has already begun")
            }
            ServerEvent::ClientsNotLoaded(error) => {
                write!(f, "resigning: the client records cannot be loaded: {error}")
            }
            ServerEvent::GaveUp(bad) => write!(f, "cannot serve the volume: {bad}; {REPAIR}"),
            ServerEvent::Configured(settings) => write_settings(f, &settings),
            ServerEvent::SpareNotWritten(blkno) => write!(
                f,
                "cannot write the spare super block to block {blkno}; check the device, then \
                 repeat outrider resize"
            ),
            ServerEvent::SmallDevice { volume, device } => write!(
                f,
                "standing by: the volume has {volume} blocks, but the device has only {device} \
                 here; rescan the device on this host"
            ),
            ServerEvent::Outside(slot) => write!(
                f,
                "not one of the volume's servers; to let it lead, run outrider servers add {slot}"
            ),
            ServerEvent::Added => f.write_str("is now one of the volume's servers"),
            ServerEvent::VotersChanged => f.write_str("resigns: the set of servers has changed"),
            ServerEvent::DeviceGrown => f.write_str("the device is large enough for the volume"),
            ServerEvent::Deposed(term, loss) => {
                write!(f, "deposed from term {term}: ")?;
                write_loss(f, loss)
            }
            ServerEvent::Resigned(term) => {
                write!(f, "resigned from term {term}; none of its I/O is still in flight")
            }
            ServerEvent::Refused(refusal) => write_refusal(f, refusal),
            ServerEvent::Stopped(Ok(())) => f.write_str("stopped and released the slot"),
            ServerEvent::Stopped(Err(error)) => write!(
                f,
                "stopped, but could not record that in the slot ({error}); the next start on \
                 another host needs the fenced option"
            ),
        }
    }
}

fn write_settings(f: &mut fmt::Formatter<'_>, settings: &Settings) -> fmt::Result {
    let Settings { sequence, blocks, features, voters, .. } = *settings;
    write!(f, "committed settings {sequence}: {blocks} blocks, features ")?;
    write_list(f, FEATURES.iter().filter(|it| features & it.bit != 0).map(|it| it.name))?;
    f.write_str(", slots ")?;
    write_list(f, Slot::ALL.iter().filter(|slot| voters & (1 << slot.number()) != 0))
}

fn write_list(
    f: &mut fmt::Formatter<'_>,
    mut items: impl Iterator<Item: fmt::Display>,
) -> fmt::Result {
    let Some(first) = items.next() else { return f.write_str("none") };
    write!(f, "{first}")?;
    items.try_for_each(|item| write!(f, ",{item}"))
}

fn write_thawed(f: &mut fmt::Formatter<'_>, result: FreezeResult) -> fmt::Result {
    f.write_str(match result {
        FreezeResult::Done => "the volume is thawed",
        FreezeResult::Expired => "the volume is thawed, because the freeze has timed out",
        FreezeResult::Evicted => "the volume is thawed, because a client is being evicted",
        _ => "the volume is thawed, and a client may have written before",
    })
}

fn write_error(f: &mut fmt::Formatter<'_>, error: Error) -> fmt::Result {
    match error {
        Error::Corrupt { blkno, what } => write!(f, "block {blkno} is corrupt ({what})"),
        Error::Io { blkno, error } => write!(f, "I/O error at block {blkno} ({error})"),
        Error::NoSpace => f.write_str("the volume has no space for a commit"),
        Error::Exists | Error::NotFound => {
            let what = if error == Error::Exists { "duplicate" } else { "missing" };
            write!(f, "the trees are inconsistent ({what} record); run outrider check")
        }
    }
}

fn write_end(f: &mut fmt::Formatter<'_>, end: End) -> fmt::Result {
    match end {
        End::Closed => f.write_str("the connection was closed"),
        End::Record(what) => write!(f, "invalid record ({what})"),
        End::Malformed(what) => write!(f, "malformed message ({what})"),
        End::Violation(what) => write!(f, "protocol violation ({what})"),
        End::IdleTimeout => f.write_str("the connection timed out"),
        End::GreetingTimeout => f.write_str("the greeting timed out"),
        End::Refused { error, .. } => write!(f, "the client ended the session ({error})"),
        End::Refusing(error) => write!(f, "the server ended the session ({error})"),
        End::OldTerm(term) => write!(f, "term {term} is outdated"),
        End::Replaced => f.write_str("it has opened a newer connection"),
        End::Farewell => f.write_str("it has unmounted"),
        End::ProbeAnswered => f.write_str("its reachability probe was answered"),
        End::Dropped => f.write_str("the server closed the connection"),
    }
}

fn write_loss(f: &mut fmt::Formatter<'_>, loss: Loss) -> fmt::Result {
    match loss {
        Loss::LeaseExpired => f.write_str("the lease was not renewed in time"),
        Loss::LaterClaim(term) => write!(f, "another server claims term {term}"),
        Loss::ScansFailing => f.write_str("the quorum slots cannot be read"),
        Loss::Restored => f.write_str("the machine was migrated, or restored from a saved state"),
        Loss::Outnumbered(slot) => write!(f, "more clients can reach the server in slot {slot}"),
        Loss::Outranked(term) => write!(f, "term {term} has already begun"),
        Loss::Refused(_) => f.write_str("this server can no longer take part in elections"),
    }
}

/// The drivers append the `fenced` option where it is the remedy, since they spell it differently.
fn write_refusal(f: &mut fmt::Formatter<'_>, refusal: Refusal) -> fmt::Result {
    match refusal {
        Refusal::SlotInUse => f.write_str(
            "the slot is in use on another host; stop that server, or give this one its own slot",
        ),
        Refusal::Unfenced { host, .. } => write!(
            f,
            "the slot's previous server ran on another host ({:032x}), was not shut down cleanly \
             and may still write; restart it there, or make sure that it is fenced",
            u128::from_be_bytes(host.0)
        ),
        Refusal::Corrupt => f.write_str(
            "the slot's quorum block is corrupt; make sure that no other server uses the slot",
        ),
        Refusal::OutdatedConfig(generation) => write!(
            f,
            "the volume's servers were reconfigured (generation {generation}); restart this server"
        ),
        Refusal::RoundsExhausted => {
            f.write_str("a quorum block holds an impossible election round; run outrider check")
        }
        Refusal::RootLost { confirmed: (term, confirmed), newest: (older, newest) } => write!(
            f,
            "the volume is corrupt: commit {confirmed} was confirmed in term {term}, but the \
             newest readable root is that of commit {newest} in term {older}; outrider repair -n \
             shows what can be recovered"
        ),
        Refusal::UnknownFeatures(bits) => write!(
            f,
            "the volume has features that this version does not support ({bits:#x}); upgrade this \
             server"
        ),
        Refusal::Unconverted => {
            write!(f, "the volume {CONVERSION_ADVICE} outrider tune -O 0.2 DEVICE")
        }
        Refusal::OldMount(client) => write!(
            f,
            "client {client} runs a release before {OLDEST_PEER}, and this server would evict it; \
             start the previous server again, so that it can unmount. {UPGRADE_ADVICE}"
        ),
        Refusal::Reverted => f.write_str(
            "this server's memory is older than the volume, as after a revert to a memory \
             snapshot; run outrider check, and restart the server",
        ),
        Refusal::VolumeGone => {
            f.write_str("the device no longer holds this volume; nothing was written to it")
        }
    }
}
