//! Both sides of the greeting, a mutual authentication handshake of four records.
//!
//! Each side keeps a running hash (the transcript) of all records so far. A proof is a MAC under
//! the cluster key over a direction label and the transcript, which includes both sides' random
//! numbers. It is therefore invalid on any other connection and in the other direction. The
//! transcript includes the offered and the negotiated features, so no third party can turn
//! encryption off. The keys or checksum seeds for later records are derived from it too.
//!
//! The transcript also includes the server's incarnation. The server uses its own, and the client
//! uses the one it read from the server's quorum block. If the client reads a different device than
//! the server writes, neither side accepts the other's proof. A reachability probe omits the
//! incarnation, because it may go to a voter whose block the client has not read.
//!
//! ```text
//!   Initiator: hello -> Hello    on_challenge -> Proof     on_welcome -> Admitted
//!   Responder: on_hello -> Challenge    on_proof    welcome -> Welcome, Keys
//! ```
//!
//! # Invariants
//!
//! * Nothing that the client sent is trusted before `on_proof` succeeds, and nothing that the
//!   server sent before `on_welcome` succeeds.
//! * MACs are compared in constant time.

use super::cipher::RecordKey;
use super::record::Protection;
use super::{Cluster, End};
use crate::format::Term;
use crate::format::wire::greeting::{
    Admission, Challenge, FEATURE_ENCRYPTION, Greeting, Hello, MAC_BYTES, Proof, RANDOM_BYTES,
    Role, Welcome,
};
use crate::format::wire::{ErrorCode, Party};
use crate::mutant;
use blake2::digest::{FixedOutput, KeyInit, Mac, Update};
use blake2::{Blake2s256, Blake2sMac256};
use zerocopy::IntoBytes;

/// The protection of all records after the greeting.
#[derive(Debug, Clone, Copy)]
pub(super) struct Keys {
    pub(super) to_server: Protection,
    pub(super) to_client: Protection,
}

/// The result of a successful greeting on the client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Admitted {
    pub(super) term: Term,
    /// The negotiated features.
    pub(super) features: u64,
    pub(super) admission: Admission,
    pub(super) keys: Keys,
}

/// The client side of a greeting.
#[derive(Debug, Clone, Copy)]
pub(super) struct Initiator {
    transcript: Transcript,
    role: Role,
    /// The negotiated features, once the challenge has been received.
    features: u64,
}

/// The server side of a greeting.
#[derive(Debug, Clone, Copy)]
pub(super) struct Responder {
    transcript: Transcript,
    greeting: Greeting,
    features: u64,
}

impl Initiator {
    /// Begins a greeting.
    pub(super) fn hello(
        cluster: &Cluster,
        greeting: &Greeting,
        random: [u8; RANDOM_BYTES],
    ) -> (Initiator, Hello) {
        let hello = Hello {
            version_min: cluster.version_min.into(),
            version_max: cluster.version_max.into(),
            features: cluster.features.into(),
            features_required: cluster.features_required.into(),
            fsid: cluster.fsid.into(),
            random,
            ..Hello::new(greeting)
        };
        let transcript = Transcript::begin(&hello);
        (Initiator { transcript, role: greeting.role, features: 0 }, hello)
    }

    /// Validates the server's challenge and returns the client's proof.
    pub(super) fn on_challenge(&mut self, cluster: &Cluster, body: &[u8]) -> Result<Proof, End> {
        let (challenge, error) = Challenge::parse(body)?;
        if let Some(error) = error {
            return Err(End::Refused { error, proven: false });
        }
        let version = challenge.version.get();
        let features = challenge.features.get();
        if challenge.fsid.get() != cluster.fsid {
            return Err(End::Refusing(ErrorCode::WrongVolume));
        }
        if version < cluster.version_min || version > cluster.version_max {
            return Err(End::Refusing(ErrorCode::BadVersion));
        }
        let needed = cluster.features_required | challenge.features_required.get();
        if features & !cluster.features != 0 || needed & !features != 0 {
            return Err(End::Refusing(ErrorCode::BadFeature));
        }
        self.features = features;
        self.transcript.add(body);
        self.transcript.add_server(cluster, self.role);
        let proof = Proof::new(self.transcript.mac(cluster, Label::Proof, &[]));
        self.transcript.add(proof.as_bytes());
        Ok(proof)
    }

    /// Authenticates the server's welcome, then returns its contents.
    pub(super) fn on_welcome(mut self, cluster: &Cluster, body: &[u8]) -> Result<Admitted, End> {
        let (welcome, outcome) = Welcome::parse(body)?;
        let unsigned = Welcome { mac: [0; MAC_BYTES], ..*welcome };
        let proven = self.transcript.verify(cluster, Label::Welcome, &unsigned, &welcome.mac);
        let admission = match outcome {
            Err(error) => return Err(End::Refused { error, proven }),
            Ok(_) if !proven => return Err(End::Refusing(ErrorCode::BadMac)),
            Ok(admission) => admission,
        };
        self.transcript.add(body);
        let keys = self.transcript.keys(cluster, self.features, welcome);
        Ok(Admitted { term: welcome.term.into(), features: self.features, admission, keys })
    }
}

impl Responder {
    /// Checks that the client's volume, version and features are compatible. The returned challenge
    /// is sent in either case.
    pub(super) fn on_hello(
        cluster: &Cluster,
        random: [u8; RANDOM_BYTES],
        body: &[u8],
    ) -> Result<(Challenge, Result<Responder, ErrorCode>), End> {
        let (hello, greeting) = Hello::parse(body)?;
        let offer = Challenge {
            version_min: cluster.version_min.into(),
            version_max: cluster.version_max.into(),
            features: cluster.features.into(),
            features_required: cluster.features_required.into(),
            fsid: cluster.fsid.into(),
            ..Challenge::new(None)
        };
        let version = match common_version(cluster, hello) {
            Ok(version) => version,
            Err(error) => return Ok((Challenge { error: error.to_wire(), ..offer }, Err(error))),
        };
        let features = cluster.features & hello.features.get();
        let (version, agreed) = (version.into(), features.into());
        let challenge = Challenge { version, features: agreed, random, ..offer };
        let mut transcript = Transcript::begin(hello);
        transcript.add(challenge.as_bytes());
        transcript.add_server(cluster, greeting.role);
        Ok((challenge, Ok(Responder { transcript, greeting, features })))
    }

    /// Verifies the client's proof. Returns false if authentication fails.
    pub(super) fn on_proof(&mut self, cluster: &Cluster, body: &[u8]) -> Result<bool, End> {
        let proof = Proof::parse(body)?;
        let proven = self.transcript.verify(cluster, Label::Proof, &(), &proof.mac);
        self.transcript.add(body);
        Ok(proven)
    }

    /// Returns the negotiated features.
    pub(super) fn features(&self) -> u64 {
        self.features
    }

    /// Returns true if encryption was negotiated.
    pub(super) fn is_encrypted(&self) -> bool {
        self.features & FEATURE_ENCRYPTION != 0
    }

    /// Returns the contents of the client's hello.
    pub(super) fn greeting(&self) -> &Greeting {
        &self.greeting
    }

    /// Builds the authenticated welcome that completes the greeting.
    pub(super) fn welcome(
        mut self,
        cluster: &Cluster,
        term: Term,
        outcome: Result<&Admission, ErrorCode>,
    ) -> (Welcome, Keys) {
        let mut welcome = Welcome::new(term, outcome);
        welcome.mac = self.transcript.mac(cluster, Label::Welcome, welcome.as_bytes());
        self.transcript.add(welcome.as_bytes());
        (welcome, self.transcript.keys(cluster, self.features, &welcome))
    }
}

fn common_version(cluster: &Cluster, hello: &Hello) -> Result<u16, ErrorCode> {
    if hello.fsid.get() != cluster.fsid {
        return Err(ErrorCode::WrongVolume);
    }
    let version = cluster.version_max.min(hello.version_max.get());
    if version < cluster.version_min.max(hello.version_min.get()) {
        return Err(ErrorCode::BadVersion);
    }
    let needed = cluster.features_required | hello.features_required.get();
    if needed & !(cluster.features & hello.features.get()) != 0 {
        return Err(ErrorCode::BadFeature);
    }
    Ok(version)
}

/// The domain separation label of a MAC. Each use has its own.
#[derive(Debug, Clone, Copy)]
enum Label {
    Proof,
    Welcome,
    Seeds,
}

impl Label {
    fn text(self) -> &'static [u8] {
        match self {
            Label::Proof => b"outrider greeting: client to server: proof",
            Label::Welcome => b"outrider greeting: server to client: welcome",
            Label::Seeds => b"outrider greeting: seeds of the checksums",
        }
    }
}

/// A running hash of the records of a greeting.
#[derive(Debug, Clone, Copy)]
struct Transcript([u8; 32]);

impl Transcript {
    fn begin(hello: &Hello) -> Transcript {
        let mut transcript = Transcript([0; 32]);
        mutant!(HelloNotCovered => return transcript);
        transcript.add(hello.as_bytes());
        transcript
    }

    fn add(&mut self, record: &[u8]) {
        let mut hash = Blake2s256::default();
        Update::update(&mut hash, &self.0);
        Update::update(&mut hash, record);
        self.0 = hash.finalize_fixed().into();
    }

    /// Adds the server's incarnation, except for reachability probes, whose sender need not know
    /// it.
    fn add_server(&mut self, cluster: &Cluster, role: Role) {
        let knows = match role {
            Role::Mount | Role::Admin => true,
            Role::ReachProbe => false,
        };
        mutant!(AnyServer => let knows = false);
        if knows {
            self.add(&cluster.server.0);
        }
    }

    fn keyed(&self, cluster: &Cluster, label: Label, more: &[u8]) -> Blake2sMac256 {
        let mut mac = <Blake2sMac256 as KeyInit>::new_from_slice(&cluster.key.0)
            .expect("the key has a valid length for the MAC");
        Update::update(&mut mac, label.text());
        Update::update(&mut mac, &self.0);
        Update::update(&mut mac, more);
        mac
    }

    fn mac(&self, cluster: &Cluster, label: Label, more: &[u8]) -> [u8; MAC_BYTES] {
        self.keyed(cluster, label, more).finalize_fixed().into()
    }

    fn verify<T: IntoBytes + zerocopy::Immutable>(
        &self,
        cluster: &Cluster,
        label: Label,
        more: &T,
        mac: &[u8; MAC_BYTES],
    ) -> bool {
        self.keyed(cluster, label, more.as_bytes()).verify(mac.into()).is_ok()
    }

    fn keys(&self, cluster: &Cluster, features: u64, welcome: &Welcome) -> Keys {
        if features & FEATURE_ENCRYPTION != 0 {
            let of = |sender| Protection::Cipher(RecordKey::derive(&cluster.key, welcome, sender));
            return Keys { to_server: of(Party::Client), to_client: of(Party::Server) };
        }
        let [a, b, c, d, e, f, g, h, ..] = self.mac(cluster, Label::Seeds, &[]);
        Keys {
            to_server: Protection::Checksum(u32::from_le_bytes([a, b, c, d])),
            to_client: Protection::Checksum(u32::from_le_bytes([e, f, g, h])),
        }
    }
}
