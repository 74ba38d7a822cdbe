//! The cipher of records, ChaCha20-Poly1305 (RFC 8439), and the derivation of its keys.
//!
//! # Invariants
//!
//! * A key belongs to one direction of one connection. It is derived from the cluster key and the
//!   welcome's MAC, which covers the whole greeting, and so a random number of each side.
//! * A record's nonce is its number in that direction, so no nonce repeats under one key.
//! * A key is never saved. A resumed session and a reloaded mount greet again, and encrypt their
//!   queued messages with the new keys.
//! * A body is decrypted only after its tag has been verified.
//!
//! There is no forward secrecy: the cluster key and a captured welcome give the keys.

use super::ClusterKey;
use crate::format::wire::greeting::{MAC_BYTES, Welcome};
use crate::format::wire::{CipherHeader, Party};
use crate::mutant;
use blake2::Blake2sMac256;
use blake2::digest::Mac;
use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit};
use core::fmt;
use core::mem::offset_of;
use zerocopy::IntoBytes;

type Nonce = [u8; 12];
type Tag = [u8; 16];

/// The key of one direction of a connection. `Debug` does not print it.
#[derive(Clone, Copy)]
pub struct RecordKey([u8; 32]);

impl RecordKey {
    /// Derives the key of the records that `sender` sends after this welcome.
    #[must_use]
    pub fn derive(cluster: &ClusterKey, welcome: &Welcome, sender: Party) -> RecordKey {
        mutant!(OneKeyBothWays => let sender = Party::Client);
        let greeting = welcome.mac;
        mutant!(KeysIgnoreGreeting => let greeting = [0; MAC_BYTES]);
        let mut mac = Blake2sMac256::new(&cluster.0.into());
        mac.update(match sender {
            Party::Client => b"outrider records: client to server: key",
            Party::Server => b"outrider records: server to client: key",
        });
        mac.update(&greeting);
        RecordKey(mac.finalize().into_bytes().into())
    }

    /// Encrypts the body of record `number` in place, and sets the header's tag.
    pub(super) fn seal(&self, number: u64, header: &mut CipherHeader, body: &mut [u8]) {
        header.tag = self.encrypt(&nonce(number), associated_data(header), body);
    }

    /// Decrypts the body of record `number` in place. Returns false if it is not authentic.
    #[must_use]
    pub fn open(&self, number: u64, header: &CipherHeader, body: &mut [u8]) -> bool {
        self.decrypt(&nonce(number), associated_data(header), body, &header.tag)
    }

    // Not inlined, so that the generic cipher is compiled once.
    #[inline(never)]
    fn encrypt(&self, nonce: &Nonce, associated: &[u8], body: &mut [u8]) -> Tag {
        let cipher = ChaCha20Poly1305::new((&self.0).into());
        let tag = cipher.encrypt_inout_detached(nonce.into(), associated, body.into());
        tag.expect("a record is far below the cipher's limit").into()
    }

    #[inline(never)]
    fn decrypt(&self, nonce: &Nonce, associated: &[u8], body: &mut [u8], tag: &Tag) -> bool {
        let cipher = ChaCha20Poly1305::new((&self.0).into());
        cipher.decrypt_inout_detached(nonce.into(), associated, body.into(), tag.into()).is_ok()
    }
}

impl fmt::Debug for RecordKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecordKey(..)")
    }
}

fn nonce(number: u64) -> Nonce {
    mutant!(NonceRepeated => let number = 0);
    let mut nonce = Nonce::default();
    nonce[4..].copy_from_slice(&u64::to_le_bytes(number));
    nonce
}

fn associated_data(header: &CipherHeader) -> &[u8] {
    &header.as_bytes()[..offset_of!(CipherHeader, tag)]
}

#[cfg(test)]
mod tests;
