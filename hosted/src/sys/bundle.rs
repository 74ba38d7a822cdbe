//! Bundles: named values and open files that one process passes to another over a Unix socket.
//!
//! A bundle is one byte with descriptors attached. The first is a memfd with a JSON object: the
//! values, and under `files` the names of the other descriptors.
//!
//! # Invariants
//!
//! * A bundle arrives whole or not at all, and sending one to an empty socket does not block.
//! * Its files stay open while it is in the socket, also across execve(2).

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;

const FILES_MAX: usize = 64;

/// A bundle.
#[derive(Debug)]
pub struct Bundle {
    /// A JSON object.
    pub values: Value,
    files: BTreeMap<String, OwnedFd>,
}

impl Bundle {
    /// A bundle with this JSON object, and no files.
    #[must_use]
    pub fn new(values: Value) -> Bundle {
        Bundle { values, files: BTreeMap::new() }
    }

    /// Adds a copy of a descriptor.
    pub fn add(&mut self, name: &str, file: impl AsFd) -> io::Result<()> {
        self.files.insert(name.to_owned(), file.as_fd().try_clone_to_owned()?);
        Ok(())
    }

    /// Adds a file with these contents.
    pub fn add_bytes(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.add(name, memfd_with(bytes)?)
    }

    /// Removes and returns a file, if there is one of this name.
    pub fn take(&mut self, name: &str) -> Option<OwnedFd> {
        self.files.remove(name)
    }

    /// Closes the files that have not been taken.
    pub fn close_files(&mut self) {
        self.files.clear();
    }

    /// A copy of a descriptor.
    pub fn file(&self, name: &str) -> io::Result<OwnedFd> {
        self.files.get(name).ok_or_else(|| missing(name))?.try_clone()
    }

    /// The contents of a file.
    pub fn bytes(&self, name: &str) -> io::Result<Vec<u8>> {
        contents(&self.file(name)?.into())
    }

    /// A number that must be present.
    pub fn number<T: TryFrom<u64>>(&self, name: &str) -> io::Result<T> {
        let number = self.values[name].as_u64().and_then(|number| number.try_into().ok());
        number.ok_or_else(|| missing(name))
    }

    /// A flag, which is false if it is absent.
    #[must_use]
    pub fn flag(&self, name: &str) -> bool {
        self.values[name] == true
    }

    /// Sets a list of strings that need not be UTF-8.
    pub fn set_strings(&mut self, name: &str, strings: &[impl AsRef<OsStr>]) {
        let bytes = strings.iter().map(|string| json!(string.as_ref().as_encoded_bytes()));
        self.values[name] = bytes.collect();
    }

    /// Such a list.
    pub fn strings(&self, name: &str) -> io::Result<Vec<OsString>> {
        let lists = serde_json::from_value::<Vec<Vec<u8>>>(self.values[name].clone());
        Ok(lists.map_err(|_| missing(name))?.into_iter().map(OsString::from_vec).collect())
    }

    /// The first string of such a list.
    pub fn string(&self, name: &str) -> io::Result<OsString> {
        self.strings(name)?.into_iter().next().ok_or_else(|| missing(name))
    }

    /// Sends a copy.
    pub fn send(&self, socket: impl AsFd) -> io::Result<()> {
        let mut values = self.values.clone();
        values["files"] = self.files.keys().cloned().collect();
        let label = memfd_with(values.to_string().as_bytes())?;
        let files: Vec<_> =
            [label.as_fd()].into_iter().chain(self.files.values().map(AsFd::as_fd)).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !control.push(SendAncillaryMessage::ScmRights(&files)) {
            return Err(ErrorKind::ArgumentListTooLong.into());
        }
        sendmsg(socket, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
        Ok(())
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
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let (mut control, mut byte) = (RecvAncillaryBuffer::new(&mut space), [0]);
        let flags = flags | RecvFlags::CMSG_CLOEXEC;
        recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut control, flags)?;
        let mut files = control.drain().flat_map(|message| match message {
            RecvAncillaryMessage::ScmRights(files) => files.collect(),
            _ => Vec::new(),
        });
        let label = files.next().ok_or(ErrorKind::UnexpectedEof)?;
        let values = Value::Object(serde_json::from_slice(&contents(&label.into())?)?);
        let names: Vec<String> = serde_json::from_value(values["files"].clone())?;
        let named = |name: String| {
            let file = files.next().ok_or_else(|| missing(&name))?;
            Ok((name, file))
        };
        Ok(Bundle { files: names.into_iter().map(named).collect::<io::Result<_>>()?, values })
    }
}

fn missing(name: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("the state has no valid \"{name}\""))
}

fn memfd_with(bytes: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("outrider-bundle", MemfdFlags::CLOEXEC)?);
    file.write_all(bytes).map(|()| file)
}

/// Does not move the offset, which the sender shares.
fn contents(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; file.metadata()?.len().try_into().map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::{Bundle, OsString, OsStringExt, json};
    use std::os::unix::net::UnixStream;

    #[test]
    fn bundle_can_be_peeked_at_until_it_is_received() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let (mut sent, name) = (Bundle::new(json!({ "n": 300 })), OsString::from_vec(vec![0xff]));
        sent.set_strings("name", &[&name]);
        sent.add_bytes("file", b"contents").unwrap();
        sent.send(sender).unwrap();
        for bundle in [Bundle::peek(&receiver).unwrap(), Bundle::receive(&receiver).unwrap()] {
            assert_eq!(bundle.bytes("file").unwrap(), b"contents");
            assert_eq!(bundle.string("name").unwrap(), name);
            assert_eq!(bundle.number::<u16>("n").unwrap(), 300);
            assert!(bundle.number::<u8>("n").is_err() && !bundle.flag("absent"));
        }
        assert!(Bundle::peek(&receiver).is_err());
    }
}
