//! Bundles: a struct with open files, as one process passes it to another over a Unix socket.
//!
//! A bundle is one byte with descriptors attached. The first is a memfd with a JSON object: the
//! struct's values, and under `files` the names of the other descriptors. If they do not fit into
//! one message, its last is a socket with the rest.
//!
//! A descriptor is a field of the type [`Fd`], or one with `#[serde(with = "bundle::descriptor")]`,
//! at any depth. Its name is its path in the struct, such as `listener` or `queues/0/kick`.
//!
//! # Invariants
//!
//! * A bundle arrives whole or not at all, and sending one to an empty socket does not block.
//! * Its files stay open while it is in the socket, also across execve(2).
//! * No key contains a slash, and the outermost struct has no key `files`.

mod slot;

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
pub use slot::Slot;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

/// The most descriptors that Linux passes in one message.
const FILES_MAX: usize = 253;
/// The key of the object that stands for a descriptor in serde. Its value is an index in `FILES`.
const PLACEHOLDER: &str = "$descriptor";

thread_local! {
    /// The descriptors of the struct that is being converted, since serde passes no context.
    static FILES: RefCell<Vec<Option<OwnedFd>>> = const { RefCell::new(Vec::new()) };
}

/// A descriptor in a struct that is passed as a bundle.
#[derive(Debug, Serialize, Deserialize)]
pub struct Fd(#[serde(with = "descriptor")] pub OwnedFd);

impl Fd {
    /// A copy of a descriptor.
    pub fn copy(file: impl AsFd) -> io::Result<Fd> {
        file.as_fd().try_clone_to_owned().map(Fd)
    }

    /// A file in memory with these contents.
    pub fn with_contents(bytes: &[u8]) -> io::Result<Fd> {
        let mut file = File::from(memfd_create("outrider-bundle", MemfdFlags::CLOEXEC)?);
        file.write_all(bytes).map(|()| Fd(file.into()))
    }

    /// The contents of the file. Does not move the offset, which the sender shares.
    pub fn into_contents(self) -> io::Result<Vec<u8>> {
        let file = File::from(self.0);
        let mut bytes = vec![0; file.metadata()?.len().try_into().map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, 0).map(|()| bytes)
    }
}

/// The encoding of a field that owns a descriptor, such as a `File`. It works only in a bundle.
pub mod descriptor {
    use super::{AsFd, FILES, OwnedFd, PLACEHOLDER, Value, json, take_file};
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};

    /// Adds a copy of the descriptor to the bundle.
    pub fn serialize<S: Serializer>(file: &impl AsFd, to: S) -> Result<S::Ok, S::Error> {
        let copy = file.as_fd().try_clone_to_owned().map_err(ser::Error::custom)?;
        let index = FILES.with_borrow(Vec::len);
        FILES.with_borrow_mut(|files| files.push(Some(copy)));
        json!({ PLACEHOLDER: index }).serialize(to)
    }

    /// Returns a copy of the bundle's descriptor.
    pub fn deserialize<'de, D: Deserializer<'de>, T: From<OwnedFd>>(
        from: D,
    ) -> Result<T, D::Error> {
        let file = take_file(&Value::deserialize(from)?);
        file.map(T::from).ok_or_else(|| de::Error::custom("a descriptor is missing"))
    }
}

/// A bundle.
#[derive(Debug)]
pub struct Bundle {
    /// A JSON object, with null or nothing in the place of each descriptor.
    values: Value,
    files: BTreeMap<String, OwnedFd>,
}

impl Bundle {
    /// A bundle with a struct's values, and copies of its descriptors.
    pub fn of(contents: &impl Serialize) -> io::Result<Bundle> {
        let bundle = serde_json::to_value(contents).map(|mut values| {
            let mut files = BTreeMap::new();
            extract_files(&mut values, "", &mut files);
            Bundle { values, files }
        });
        FILES.take();
        Ok(bundle?)
    }

    /// The struct in it, with copies of the descriptors. What the struct lacks is ignored.
    pub fn parse<T: DeserializeOwned>(&self) -> io::Result<T> {
        let (mut values, mut files) = (self.values.clone(), Vec::new());
        for (name, file) in &self.files {
            let place = name.split('/').try_fold(&mut values, |parent, key| match parent {
                Value::Object(fields) => Some(fields.entry(key).or_insert(Value::Null)),
                Value::Array(items) => items.get_mut(key.parse::<usize>().ok()?),
                _ => None,
            });
            *place.ok_or_else(|| missing(name))? = json!({ PLACEHOLDER: files.len() });
            files.push(Some(file.try_clone()?));
        }
        FILES.set(files);
        let parsed = serde_json::from_value(values);
        FILES.take();
        Ok(parsed?)
    }

    /// Sends a copy.
    pub fn send(&self, socket: impl AsFd) -> io::Result<()> {
        let mut values = self.values.clone();
        values["files"] = self.files.keys().cloned().collect();
        let Fd(label) = Fd::with_contents(values.to_string().as_bytes())?;
        let files: Vec<_> =
            [label.as_fd()].into_iter().chain(self.files.values().map(AsFd::as_fd)).collect();
        send_files(socket.as_fd(), &files)
    }

    /// Waits for a bundle, and removes it from the socket.
    pub fn receive(socket: impl AsFd) -> io::Result<Bundle> {
        Bundle::read(socket, RecvFlags::empty())
    }

    /// A copy of the bundle that is in the socket now.
    pub fn peek(socket: impl AsFd) -> io::Result<Bundle> {
        Bundle::read(socket, RecvFlags::PEEK | RecvFlags::DONTWAIT)
    }

    fn read(socket: impl AsFd, flags: RecvFlags) -> io::Result<Bundle> {
        let mut files = receive_files(socket.as_fd(), flags)?.into_iter();
        let label = files.next().ok_or(ErrorKind::UnexpectedEof)?;
        Bundle::assemble(serde_json::from_slice(&Fd(label).into_contents()?)?, files)
    }

    fn assemble(
        mut label: Map<String, Value>,
        mut files: impl Iterator<Item = OwnedFd>,
    ) -> io::Result<Bundle> {
        let names = label.remove("files").ok_or_else(|| missing("files"))?;
        let (names, values) = (Vec::<String>::deserialize(names)?, Value::Object(label));
        let named = |name: String| {
            let file = files.next().ok_or_else(|| missing(&name))?;
            Ok((name, file))
        };
        Ok(Bundle { files: names.into_iter().map(named).collect::<io::Result<_>>()?, values })
    }
}

fn send_files(socket: BorrowedFd<'_>, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    if files.len() < FILES_MAX {
        return send_message(socket, files);
    }
    let ((first, rest), (ours, theirs)) = (files.split_at(FILES_MAX - 1), UnixStream::pair()?);
    send_files(ours.as_fd(), rest)?;
    send_message(socket, &[first, &[theirs.as_fd()]].concat())
}

fn send_message(socket: BorrowedFd<'_>, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(ErrorKind::ArgumentListTooLong.into());
    }
    sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn receive_files(socket: BorrowedFd<'_>, flags: RecvFlags) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let (mut control, mut byte) = (RecvAncillaryBuffer::new(&mut space), [0]);
    let flags = flags | RecvFlags::CMSG_CLOEXEC;
    recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut control, flags)?;
    let files = control.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => files.collect(),
        _ => Vec::new(),
    });
    let mut files: Vec<OwnedFd> = files.collect();
    if files.len() == FILES_MAX
        && let Some(rest) = files.pop()
    {
        files.extend(receive_files(rest.as_fd(), flags | RecvFlags::DONTWAIT)?);
    }
    Ok(files)
}

fn missing(name: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the state has no valid \"{name}\""))
}

/// The descriptor for which a value stands, if it is a placeholder.
fn take_file(value: &Value) -> Option<OwnedFd> {
    let index = usize::try_from(value[PLACEHOLDER].as_u64()?).ok()?;
    FILES.with_borrow_mut(|files| files.get_mut(index)?.take())
}

/// Replaces the placeholders below `parent` by null, and lists their descriptors by path.
fn extract_files(parent: &mut Value, prefix: &str, files: &mut BTreeMap<String, OwnedFd>) {
    let mut visit = |key: &dyn Display, value: &mut Value| {
        if let Some(file) = take_file(value) {
            *value = Value::Null;
            files.insert(format!("{prefix}{key}"), file);
        } else {
            extract_files(value, &format!("{prefix}{key}/"), files);
        }
    };
    match parent {
        Value::Object(fields) => fields.iter_mut().for_each(|(key, it)| visit(key, it)),
        Value::Array(items) => items.iter_mut().enumerate().for_each(|(at, it)| visit(&at, it)),
        _ => {}
    }
}

#[cfg(test)]
pub(crate) mod tests;
