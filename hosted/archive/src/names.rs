//! The names of objects, and other values that are stored as strings.

use crate::error::{Error, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt::{self, Write};
use std::str::FromStr;

pub(crate) const DATA: &str = "data";
pub(crate) const CATALOGS: &str = "catalog";
pub(crate) const OWNER: &str = "owner";
pub(crate) const HORIZON: &str = "horizon";
/// It is written only to learn the time of the target.
pub(crate) const CLOCK: &str = "clock";

/// The name of a catalog: an agent's term, and a number that it uses once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Serial {
    pub(crate) term: u32,
    pub(crate) number: u64,
}

impl Serial {
    pub(crate) fn object(self) -> String {
        format!("{CATALOGS}/{self}")
    }

    pub(crate) fn of_object(name: &str) -> Option<Serial> {
        let serial: Serial = name.strip_prefix(CATALOGS)?.strip_prefix('/')?.parse().ok()?;
        (serial.object() == name).then_some(serial)
    }
}

impl fmt::Display for Serial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:06}-{:08}", self.term, self.number)
    }
}

impl FromStr for Serial {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Serial, &'static str> {
        let parse = |(term, number): (&str, &str)| {
            Some(Serial { term: term.parse().ok()?, number: number.parse().ok()? })
        };
        text.split_once('-').and_then(parse).ok_or("expected a catalog's name, TERM-NUMBER")
    }
}

/// Names one copy of one version of a file. It is never used for other content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CopyId {
    pub(crate) random: u128,
    /// The next catalog at the time when the copy was scheduled.
    pub(crate) begun: Serial,
}

impl CopyId {
    pub(crate) fn key(self) -> CopyKey {
        CopyKey(self.random.to_be_bytes())
    }

    /// The name of one of its objects: a window's offset, or `list`.
    pub(crate) fn object(self, part: impl fmt::Display) -> String {
        format!("{DATA}/{:02x}/{self}.{part}", self.random >> 120)
    }

    pub(crate) fn of_object(name: &str) -> Option<CopyId> {
        let (id, part) = name.rsplit_once('/')?.1.split_once('.')?;
        let id: CopyId = id.parse().ok()?;
        let is_part = part == "list" || part.parse::<u64>().is_ok();
        (is_part && id.object(part) == name).then_some(id)
    }
}

impl fmt::Display for CopyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}-{}", self.random, self.begun)
    }
}

impl FromStr for CopyId {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<CopyId, &'static str> {
        let parse = |(random, begun): (&str, &str)| {
            let random = u128::from_str_radix(random, 16).ok()?;
            Some(CopyId { random, begun: begun.parse().ok()? })
        };
        text.split_once('-').and_then(parse).ok_or("expected the id of a copy")
    }
}

/// The random part of a [`CopyId`], which tells copies apart in less memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct CopyKey([u8; 16]);

impl fmt::Display for CopyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl FromStr for CopyKey {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<CopyKey, &'static str> {
        hex::FromHex::from_hex(text).map(CopyKey).map_err(|_| "expected 32 hexadecimal digits")
    }
}

pub(crate) fn random() -> Result<u128> {
    let mut bytes = [0; 16];
    // The kernel never shortens a request of this size.
    rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty())
        .map_err(|errno| Error::Refused(format!("cannot get random bytes: {errno}")))?;
    Ok(u128::from_le_bytes(bytes))
}

/// A BLAKE3 hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Hash(blake3::Hash);

impl Hash {
    pub(crate) fn of(bytes: &[u8]) -> Hash {
        Hash(blake3::hash(bytes))
    }
}

impl fmt::Display for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.to_hex())
    }
}

impl FromStr for Hash {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Hash, &'static str> {
        blake3::Hash::from_hex(text).map(Hash).map_err(|_| "expected 64 hexadecimal digits")
    }
}

/// Any bytes. As a string, `%`, ASCII control characters and invalid UTF-8 are percent-encoded.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Text(pub(crate) Vec<u8>);

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for chunk in self.0.utf8_chunks() {
            for c in chunk.valid().chars() {
                match c == '%' || c.is_ascii_control() {
                    true => write!(f, "%{:02x}", u32::from(c))?,
                    false => f.write_char(c)?,
                }
            }
            chunk.invalid().iter().try_for_each(|byte| write!(f, "%{byte:02x}"))?;
        }
        Ok(())
    }
}

impl FromStr for Text {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Text, &'static str> {
        let mut parts = text.as_bytes().split(|byte| *byte == b'%');
        let mut bytes = parts.next().unwrap_or_default().to_vec();
        for part in parts {
            let byte = part.get(..2).and_then(|digits| hex::decode(digits).ok());
            bytes.extend(byte.ok_or("expected two hexadecimal digits after %")?);
            bytes.extend(&part[2..]);
        }
        Ok(Text(bytes))
    }
}

macro_rules! stored_as_string {
    ($($name:ty),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
                to.serialize_str(&self.to_string())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> std::result::Result<Self, D::Error> {
                String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
            }
        }
    )*};
}

stored_as_string!(Serial, CopyId, CopyKey, Hash, Text);

/// The JSON of one of the archiver's own structures.
pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the structures have no maps, and no field that can fail")
}
