//! The events of a soak, in the order that its seed gives them.
//!
//! Each round has every chosen event once. The seed determines the choices, but not their timing.

use clap::ValueEnum;
use outrider_tests::sim::rng::Rng;
use std::fmt;

/// A fault, or a command of an operator. A long outage outlasts the recovery window.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Event {
    PowerCut,
    /// A power cut without a fence. The host's writes in flight land after the recovery.
    LateWrites,
    MountCrash,
    ServerCrash,
    Partition,
    LongPartition,
    Pause,
    LongPause,
    OnePath,
    AllPaths,
    SlowWrites,
    FailedWrites,
    /// Only one host's writes fail, so that a leader goes on.
    HostWrites,
    /// The device refuses a host's writes until it has lost some, and then those of all hosts.
    LostWrites,
    /// A host that keeps its network loses the device, and reads from it.
    LostDevice,
    CorruptBlock,
    FullVolume,
    Reload,
    Freeze,
    /// Several snapshots are taken and deleted while the workers and a parallel backup run.
    Snapshots,
    /// A slow update of the replica is killed, unless it ends first.
    Replicate,
    Trim,
    Resize,
    /// A server is stopped, removed, started and added.
    ServerChange,
    /// The server processes stop until the image leads.
    ImageLeads,
    /// These two last for over a minute, so that `status` must report them.
    LastingHostWrites,
    LastingFullVolume,
}

use Event::*;

/// The events that end no server and no mount.
pub(super) const STEADY: [Event; 13] = [
    Partition,
    LongPartition,
    OnePath,
    SlowWrites,
    LostWrites,
    LostDevice,
    CorruptBlock,
    FullVolume,
    Freeze,
    Snapshots,
    Replicate,
    Trim,
    Resize,
];

/// The events after which the same clients go on within seconds, and no request may fail.
pub(super) const FAILOVERS: [Event; 3] = [ServerCrash, Partition, Pause];

/// The events that need no fence, however many hosts are dead. A trim of that large volume would
/// take minutes.
pub(super) const UNFENCED: [Event; 9] = [
    LateWrites,
    MountCrash,
    ServerCrash,
    Partition,
    Pause,
    SlowWrites,
    Reload,
    Snapshots,
    Replicate,
];

impl Event {
    /// The events that can happen during this one. None of them has to wait for its end.
    fn admits(self) -> &'static [Event] {
        match self {
            FullVolume => &[
                PowerCut,
                MountCrash,
                ServerCrash,
                LongPartition,
                Reload,
                Freeze,
                Replicate,
                Trim,
                Resize,
            ],
            SlowWrites => {
                &[PowerCut, MountCrash, ServerCrash, Partition, Pause, Snapshots, Replicate, Trim]
            }
            OnePath => {
                &[MountCrash, ServerCrash, Partition, Reload, Freeze, Snapshots, Replicate, Trim]
            }
            ServerCrash => &[MountCrash, ServerCrash, Partition, SlowWrites, Snapshots, Replicate],
            Replicate => &[
                PowerCut,
                MountCrash,
                ServerCrash,
                Partition,
                LongPartition,
                Pause,
                AllPaths,
                FailedWrites,
                Reload,
                Freeze,
                Snapshots,
                Trim,
                Resize,
            ],
            PowerCut | Partition | LongPartition | Pause | LongPause => {
                &[MountCrash, ServerCrash, Partition, SlowWrites]
            }
            AllPaths | HostWrites | Freeze => &[MountCrash, ServerCrash, Partition],
            MountCrash | FailedWrites | CorruptBlock | Reload | Snapshots | Trim | Resize
            | ServerChange | ImageLeads | LastingHostWrites | LastingFullVolume | LostWrites
            | LostDevice | LateWrites => &[],
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("none is skipped").get_name())
    }
}

/// An event, and the source of its further choices.
pub(super) struct Step {
    pub(super) event: Event,
    /// What happens during it: always on a full volume, and otherwise half of the time.
    pub(super) meanwhile: Option<Event>,
    pub(super) rng: Rng,
}

/// The endless schedule of these events.
pub(super) fn schedule(events: &[Event], mut rng: Rng) -> impl Iterator<Item = Step> {
    let mut round = Vec::new();
    std::iter::from_fn(move || {
        if round.is_empty() {
            round = events.to_vec();
            rng.shuffle(&mut round);
        }
        let event = round.pop()?;
        let inner: Vec<_> =
            event.admits().iter().copied().filter(|it| events.contains(it)).collect();
        let meanwhile = rng.pick(&inner).copied().filter(|_| event == FullVolume || rng.one_in(2));
        Some(Step { event, meanwhile, rng: Rng::new(rng.number()) })
    })
}
