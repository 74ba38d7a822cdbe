//! The reads of searches, of the index and of totals. Like a listing of quota accounts, each is
//! read from the newest root, a window at a time. Its attempt has made sure that the root is new
//! enough.

use super::slots::{Park, Stage};
use crate::client::mount::Mount;
use crate::client::op::{Op, OpError, Reply};
use crate::error::Error;
use crate::format::key::Key;
use crate::node::More;

/// The wait for the reader, with no need for a newer root.
pub(super) const AWAITS_READER: Stage = Stage::Parked(Park::Feed { question: 0 });

impl Mount<'_> {
    /// The keys that the request has yet to read, if it is a prepared scan.
    pub(super) fn next_tag_scan(&mut self, at: usize) -> Option<(Key, Key)> {
        let body = self.ops.slots.body(at);
        let Op::Tags { query, .. } = &body.request.op else { return None };
        self.fs.next_tag_scan(&body.task, query)
    }

    /// Handles the result of the request's read.
    pub(super) fn on_tags_scanned(&mut self, at: usize, result: Result<(), Error>) {
        let body = self.ops.slots.body(at);
        let request = &mut body.request;
        let more = match (&request.op, &mut request.buffer, result, self.reader.scanned()) {
            (Op::Tags { query, .. }, Some(buffer), Ok(()), Some(found)) => {
                let through = (*found.last()).into();
                self.fs.take_tag_items(&mut body.task, query, buffer, found.items(), through)
            }
            _ => Err(OpError::Io),
        };
        match more {
            Ok(More::Yes) => self.ops.slots.set_stage(at, AWAITS_READER),
            ended => self.finish(at, ended.map(|_| Reply::Bytes)),
        }
    }
}
