//! Field values of debug events, reduced to the few shapes that a log backend has to encode.

use crate::format::key::IndexKind;
use crate::format::quorum::{Slot, State};
use crate::format::wire::{ErrorCode, Kind};
use crate::format::{ClientId, CommitNo, Ino, Seq, Term};
use crate::lock::client::RevokePhase;
use crate::lock::{LockName, Mode, Refusal, Scope};
use crate::net::End;
use core::fmt;
use outrider_hal::{BlockNo, Endpoint, IoError, StreamId};

/// The value of a field.
#[derive(Clone, Copy)]
pub enum Value<'a> {
    /// A number.
    Number(u64),
    /// A fixed word.
    Word(&'static str),
    /// A kind and a number, shown as `inodes:1024`.
    Pair(&'static str, u64),
    /// A term, shown as `ROUND.SLOT`.
    Term(Term),
    /// A rare value that is shown through `Debug`.
    Debug(&'a dyn fmt::Debug),
    /// A rare value that is shown through `Display`.
    Display(&'a dyn fmt::Display),
}

impl fmt::Display for Value<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Number(number) => write!(f, "{number}"),
            Value::Word(word) => f.write_str(word),
            Value::Pair(kind, number) => write!(f, "{kind}:{number}"),
            Value::Term(term) => write!(f, "{term}"),
            Value::Debug(value) => write!(f, "{value:?}"),
            Value::Display(value) => write!(f, "{value}"),
        }
    }
}

/// A type that a field of an event can have.
pub trait Field {
    /// The value for the log.
    fn value(&self) -> Value<'_>;
}

macro_rules! fields {
    ($( $($type:ty),+ => |$it:ident| $value:expr; )*) => { $($(
        impl Field for $type {
            fn value(&self) -> Value<'_> {
                let $it = self;
                $value
            }
        }
    )+)* };
}

fields! {
    u64 => |it| Value::Number(*it);
    u32 => |it| Value::Number((*it).into());
    ClientId, CommitNo, Ino, Seq, BlockNo, StreamId => |it| Value::Number(it.0);
    Slot => |it| Value::Number(it.number().into());
    Term => |it| Value::Term(*it);
    &'static str => |it| Value::Word(it);
    RevokePhase => |it| Value::Word(it.name());
    Endpoint => |it| Value::Display(it);
    End, ErrorCode, IoError, Kind, Refusal, State => |it| Value::Debug(it);
    Mode => |it| Value::Word(match it {
        Mode::Null => "null",
        Mode::Read => "read",
        Mode::Write => "write",
        Mode::WriteOnly => "write-only",
    });
    // The same names as in the output of `outrider locks`.
    LockName => |it| match it.scope() {
        Scope::Group(ino) => Value::Pair("inodes", ino.0),
        Scope::Inode(ino) => Value::Pair("inode", ino.0),
        Scope::Index(IndexKind::MetaSeq, number) => Value::Pair("meta_seq", number),
        Scope::Index(IndexKind::DataSeq, number) => Value::Pair("data_seq", number),
        Scope::Index(IndexKind::Orphan, number) => Value::Pair("orphans", number),
        Scope::Index(IndexKind::Marked, number) => Value::Pair("marks", number),
        Scope::Private(client) => Value::Pair("private", client.0),
        Scope::Tags => Value::Word("tags"),
        Scope::Rename => Value::Word("rename"),
    };
}

impl<T: Field> Field for Option<T> {
    fn value(&self) -> Value<'_> {
        self.as_ref().map_or(Value::Word("-"), Field::value)
    }
}
