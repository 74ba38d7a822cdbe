//! The greeting: the four records that open a connection.
//!
//! ```text
//!   client                                        server
//!     Hello      identity, volume, versions   ->
//!                <-  versions, a random number      Challenge
//!     Proof      MAC over all of the above    ->
//!                <-  term, id, MAC over all         Welcome
//! ```
//!
//! A server that refuses the connection puts the error in its next record and closes. An error in a
//! challenge is unauthenticated, and thus only a hint. An error in a welcome carries a MAC, unless
//! the error is that the client's MAC was wrong.
//!
//! Client and server prove that they know the cluster key with MACs over both random numbers and
//! with different labels, so neither a replayed nor a reflected greeting is accepted.

use super::{ErrorCode, Malformed, exact, nonzero, reserved};
use crate::format::quorum::{BootId, HostId};
use crate::format::{ClientId, Term};
use crate::record;
use zerocopy::little_endian::{U16, U64};

/// Size of a challenge's random number, in bytes.
pub const RANDOM_BYTES: usize = 16;

/// Size of a message authentication code (keyed BLAKE2s-256, RFC 7693), in bytes.
pub const MAC_BYTES: usize = 32;

/// Size of the largest greeting record. No more is buffered for an unauthenticated peer.
pub const GREETING_BYTES_MAX: usize = size_of::<Hello>();

record! {
    /// Opens a connection.
    pub struct Hello [136] {
        /// 1.
        step: u8,
        /// The purpose of the connection: a [`Role`].
        role: u8,
        /// [`HELLO_FAREWELL`], [`HELLO_READ_ONLY`].
        flags: u8,
        /// Zero.
        reserved: u8,
        /// Oldest protocol version that the client supports.
        version_min: U16,
        /// Newest protocol version that the client supports.
        version_max: U16,
        /// Features that the client supports.
        features: U64,
        /// The subset of `features` that the client requires.
        features_required: U64,
        /// The volume.
        fsid: U64,
        /// Generated once per mount and stored in the client's record, so that a repeated first
        /// greeting finds the ID already assigned.
        nonce: [u8; 16],
        /// Generated for this connection.
        random: [u8; RANDOM_BYTES],
        /// The ID from an earlier welcome; 0 if none.
        client: U64,
        /// The newest term that has admitted the client; 0 if none.
        term: U64,
        /// The last message that the client took from the server of that term.
        received: U64,
        /// Counts the client's connections. Of two, the one with the higher number wins.
        attempt: U64,
        /// Host ID, stable across reboots; 0 if there is no reliable one.
        host_id: [u8; 16],
        /// The host's boot ID.
        boot_id: [u8; 16],
        /// Maximum number of the client's outstanding requests in the shared window.
        requests_max: U16,
        /// Zero.
        reserved_end: [u8; 6],
    }

    /// The reply to a hello.
    pub struct Challenge [48] {
        /// 2.
        step: u8,
        /// The reason for a refusal: an [`ErrorCode`], or 0.
        error: u8,
        /// The negotiated version.
        version: U16,
        /// Oldest version that the server supports.
        version_min: U16,
        /// Newest version that the server supports.
        version_max: U16,
        /// The negotiated features or, with an error, those that the server supports.
        features: U64,
        /// Features that the server requires.
        features_required: U64,
        /// The server's volume.
        fsid: U64,
        /// Generated for this connection.
        random: [u8; RANDOM_BYTES],
    }

    /// Proves that the client knows the key.
    pub struct Proof [40] {
        /// 3.
        step: u8,
        /// Zero.
        reserved: [u8; 7],
        /// MAC over the hello and the challenge.
        mac: [u8; MAC_BYTES],
    }

    /// Proves that the server knows the key, and opens the session.
    pub struct Welcome [64] {
        /// 4.
        step: u8,
        /// The reason for a refusal: an [`ErrorCode`], or 0.
        error: u8,
        /// [`WELCOME_FRESH`].
        flags: u8,
        /// Zero.
        reserved: u8,
        /// Maximum number of the server's outstanding requests in the shared window.
        requests_max: U16,
        /// Zero.
        reserved_mid: [u8; 2],
        /// The server's term; 0 while it does not serve.
        term: U64,
        /// The client's id.
        client: U64,
        /// The last message that the server took from the client in this term.
        received: U64,
        /// MAC over the hello, challenge, proof and the fields above; zero if the client's MAC was
        /// wrong.
        mac: [u8; MAC_BYTES],
    }
}

/// In [`Hello::features`]: the parts of the protocol that every peer must know. Each was a feature
/// of its own, and no bit is used again. A peer that lacks one is too old.
pub const FEATURES_REQUIRED: u64 = 0x1ffa_4cdf;
/// In [`Hello::features`]: the server's tables of file locks have room for 16 mounts, or all that
/// the volume allows, at their large limits. A server with small tables does not offer it.
pub const FEATURE_LARGE_LOCK_TABLES: u64 = 1 << 5;
/// In [`Hello::features`]: the leader may send [block frames](super::blocks).
pub const FEATURE_BLOCKS: u64 = 1 << 16;
/// In [`Hello::features`]: all records after the greeting are encrypted and authenticated.
pub const FEATURE_ENCRYPTION: u64 = 1 << 18;
/// In [`Hello::features`]: a scrub may report [one part](super::message::ScrubScope) at a time.
pub const FEATURE_SCRUB_PARTS: u64 = 1 << 30;
/// In [`Hello::flags`]: the client is leaving, and may have left already.
pub const HELLO_FAREWELL: u8 = 1;
/// In [`Hello::flags`]: the mount is read-only.
pub const HELLO_READ_ONLY: u8 = 2;
/// In [`Welcome::flags`]: the server has no session of this client; both begin at message 1.
pub const WELCOME_FRESH: u8 = 1;

const STEP_HELLO: u8 = 1;
const STEP_CHALLENGE: u8 = 2;
const STEP_PROOF: u8 = 3;
const STEP_WELCOME: u8 = 4;

/// The purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Role {
    /// A mount's session with the leader.
    Mount = 1,
    /// A reachability probe from a client that has lost the leader. Ends with the welcome.
    ReachProbe = 2,
    /// An admin connection. Its session ends with the connection.
    Admin = 3,
}

impl Role {
    fn from_wire(raw: u8) -> Result<Role, Malformed> {
        match raw {
            1 => Ok(Role::Mount),
            2 => Ok(Role::ReachProbe),
            3 => Ok(Role::Admin),
            _ => Err(Malformed::Value),
        }
    }
}

/// The host and boot on which a client runs. A reboot ends all I/O of earlier boots, so a client
/// from a later boot confirms that those from an earlier one are fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Machine {
    /// The host ID; 0 if there is no reliable one.
    pub host: HostId,
    /// The boot ID.
    pub boot: BootId,
}

impl Machine {
    /// Whether `other` is a different boot of the same host.
    #[must_use]
    pub fn has_rebooted(&self, other: &Machine) -> bool {
        self.host != HostId::default() && self.host == other.host && self.boot != other.boot
    }
}

/// The validated contents of a hello.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Greeting {
    /// The purpose of the connection.
    pub role: Role,
    /// The client is leaving, and may have left already.
    pub farewell: bool,
    /// The mount is read-only.
    pub read_only: bool,
    /// Generated once per mount.
    pub nonce: [u8; 16],
    /// The client's ID, if it has received one.
    pub client: Option<ClientId>,
    /// The newest term that has admitted the client.
    pub term: Term,
    /// The last message that the client took in that term.
    pub received: u64,
    /// Counts the client's connections.
    pub attempt: u64,
    /// The client's host and boot.
    pub machine: Machine,
    /// Maximum number of the client's outstanding requests in the shared window.
    pub requests_max: u16,
}

/// The contents of a successful welcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    /// The client's ID; 0 for probes and admin connections.
    pub client: ClientId,
    /// The last message that the server took from the client in this term.
    pub received: u64,
    /// The session is new.
    pub fresh: bool,
    /// Maximum number of the server's outstanding requests in the shared window.
    pub requests_max: u16,
}

impl Hello {
    /// Checks everything but the version, the volume and the features.
    pub fn parse(body: &[u8]) -> Result<(&Hello, Greeting), Malformed> {
        let hello: &Hello = exact(body)?;
        step(hello.step, STEP_HELLO)?;
        reserved(&[hello.reserved])?;
        reserved(&hello.reserved_end)?;
        if hello.flags & !(HELLO_FAREWELL | HELLO_READ_ONLY) != 0 {
            return Err(Malformed::Value);
        }
        if hello.version_min > hello.version_max {
            return Err(Malformed::Range);
        }
        let client = match hello.client.get() {
            0 => None,
            id => Some(ClientId(id)),
        };
        let greeting = Greeting {
            role: Role::from_wire(hello.role)?,
            farewell: hello.flags & HELLO_FAREWELL != 0,
            read_only: hello.flags & HELLO_READ_ONLY != 0,
            nonce: hello.nonce,
            client,
            term: hello.term.into(),
            received: hello.received.get(),
            attempt: nonzero(hello.attempt)?,
            machine: Machine { host: HostId(hello.host_id), boot: BootId(hello.boot_id) },
            requests_max: hello.requests_max.get(),
        };
        Ok((hello, greeting))
    }

    /// Builds a hello. The caller fills in the versions, features, volume and random number.
    #[must_use]
    pub fn new(greeting: &Greeting) -> Hello {
        let farewell = if greeting.farewell { HELLO_FAREWELL } else { 0 };
        let read_only = if greeting.read_only { HELLO_READ_ONLY } else { 0 };
        Hello {
            step: STEP_HELLO,
            role: greeting.role as u8,
            flags: farewell | read_only,
            reserved: 0,
            version_min: 0.into(),
            version_max: 0.into(),
            features: 0.into(),
            features_required: 0.into(),
            fsid: 0.into(),
            nonce: greeting.nonce,
            random: [0; RANDOM_BYTES],
            client: greeting.client.unwrap_or_default().into(),
            term: greeting.term.into(),
            received: greeting.received.into(),
            attempt: greeting.attempt.into(),
            host_id: greeting.machine.host.0,
            boot_id: greeting.machine.boot.0,
            requests_max: greeting.requests_max.into(),
            reserved_end: [0; 6],
        }
    }
}

impl Challenge {
    /// Parses a challenge, and returns it with its error, if any.
    pub fn parse(body: &[u8]) -> Result<(&Challenge, Option<ErrorCode>), Malformed> {
        let challenge: &Challenge = exact(body)?;
        step(challenge.step, STEP_CHALLENGE)?;
        Ok((challenge, ErrorCode::from_wire(challenge.error)))
    }

    /// Builds a challenge whose other fields are zero.
    #[must_use]
    pub fn new(error: Option<ErrorCode>) -> Challenge {
        Challenge {
            step: STEP_CHALLENGE,
            error: error.map_or(0, ErrorCode::to_wire),
            version: 0.into(),
            version_min: 0.into(),
            version_max: 0.into(),
            features: 0.into(),
            features_required: 0.into(),
            fsid: 0.into(),
            random: [0; RANDOM_BYTES],
        }
    }
}

impl Proof {
    /// Parses a proof without verifying its MAC.
    pub fn parse(body: &[u8]) -> Result<&Proof, Malformed> {
        let proof: &Proof = exact(body)?;
        step(proof.step, STEP_PROOF)?;
        reserved(&proof.reserved)?;
        Ok(proof)
    }

    /// Builds a proof with this MAC.
    #[must_use]
    pub fn new(mac: [u8; MAC_BYTES]) -> Proof {
        Proof { step: STEP_PROOF, reserved: [0; 7], mac }
    }
}

impl Welcome {
    /// Parses a welcome. Its contents must not be trusted until its MAC is verified.
    pub fn parse(body: &[u8]) -> Result<(&Welcome, Result<Admission, ErrorCode>), Malformed> {
        let welcome: &Welcome = exact(body)?;
        step(welcome.step, STEP_WELCOME)?;
        reserved(&[welcome.reserved])?;
        reserved(&welcome.reserved_mid)?;
        if welcome.flags & !WELCOME_FRESH != 0 {
            return Err(Malformed::Value);
        }
        let outcome = match ErrorCode::from_wire(welcome.error) {
            Some(error) => Err(error),
            None => Ok(Admission {
                client: welcome.client.into(),
                received: welcome.received.get(),
                fresh: welcome.flags & WELCOME_FRESH != 0,
                requests_max: welcome.requests_max.get(),
            }),
        };
        Ok((welcome, outcome))
    }

    /// Builds a welcome for this term. The caller fills in the MAC.
    #[must_use]
    pub fn new(term: Term, outcome: Result<&Admission, ErrorCode>) -> Welcome {
        let mut welcome = Welcome {
            step: STEP_WELCOME,
            error: 0,
            flags: 0,
            reserved: 0,
            requests_max: 0.into(),
            reserved_mid: [0; 2],
            term: term.into(),
            client: 0.into(),
            received: 0.into(),
            mac: [0; MAC_BYTES],
        };
        match outcome {
            Ok(admission) => {
                welcome.flags = if admission.fresh { WELCOME_FRESH } else { 0 };
                welcome.requests_max = admission.requests_max.into();
                welcome.client = admission.client.into();
                welcome.received = admission.received.into();
            }
            Err(error) => welcome.error = error.to_wire(),
        }
        welcome
    }
}

fn step(got: u8, wanted: u8) -> Result<(), Malformed> {
    if got == wanted { Ok(()) } else { Err(Malformed::Kind) }
}
