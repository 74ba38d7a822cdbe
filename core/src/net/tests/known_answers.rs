//! Known answers of the greeting, which all releases must give.
//! They were computed with `blake2` 0.10.

use super::std::format;
use super::std::string::String;
use crate::format::wire::greeting::{Admission, Greeting, Role};
use crate::format::{ClientId, Term};
use crate::net::greeting::{Initiator, Responder};
use crate::net::{Cluster, ClusterKey};
use zerocopy::IntoBytes;

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn greeting_has_fixed_proofs_and_seeds() {
    let mut cluster = Cluster::new(7, ClusterKey([3; 32]));
    cluster.features = 1;
    cluster.features_required = 0;
    cluster.server.0 = [4; 16];
    let greeting = Greeting {
        role: Role::Mount,
        farewell: false,
        read_only: false,
        nonce: [5; 16],
        client: None,
        term: Term::NONE,
        received: 0,
        attempt: 1,
        machine: Default::default(),
        requests_max: 3,
    };
    let admission = Admission { client: ClientId(9), received: 0, fresh: true, requests_max: 3 };

    let (mut client, hello) = Initiator::hello(&cluster, &greeting, [1; 16]);
    let (challenge, server) = Responder::on_hello(&cluster, [2; 16], hello.as_bytes()).unwrap();
    let mut server = server.unwrap();
    let proof = client.on_challenge(&cluster, challenge.as_bytes()).unwrap();
    assert!(server.on_proof(&cluster, proof.as_bytes()).unwrap());
    let (welcome, keys) = server.welcome(&cluster, Term::new(4, 2), Ok(&admission));

    assert_eq!(hex(&proof.mac), "3eff4c69db39a5def6d00835f1a0fb4ae039a33e77265007677918c7f9535621");
    assert_eq!(
        hex(&welcome.mac),
        "5c1cbc1f21a94f8d593d64af0bc24fd03593b74f1019e0dea98498dec35897ae"
    );
    assert_eq!(
        format!("{:?} {:?}", keys.to_server, keys.to_client),
        "Checksum(3856424856) Checksum(4025238956)"
    );
}
