//! The greeting handler: creates a new client's record and its first open transaction.

use super::{Context, Halt, declaration, open_seq};
use crate::format::records::{ClientKey, ClientPart, ClientRecord, ClientState, OpenSeq};
use crate::format::wire::greeting::Machine;
use crate::format::{ClientId, Seq};
use zerocopy::{FromBytes, IntoBytes};

/// Records a new client, and opens its first transaction.
pub(in crate::server) fn greet(
    cx: &mut Context<'_, '_>,
    nonce: [u8; 16],
    machine: Machine,
    has_marks: bool,
) -> Result<(ClientId, Seq), Halt> {
    let (client, seq) = (cx.store.trees.next_client, cx.store.trees.next_seq);
    let mut record = ClientRecord::read_from_bytes(&[0; 128]).expect("the size of a record");
    (record.nonce, record.state) = (nonce, ClientState::Mounted as u8);
    (record.host_id, record.boot_id) = (machine.host.0, machine.boot.0);
    let floor = OpenSeq { floor: seq.0.into() };
    let mut edits = cx.store.edits();
    if has_marks {
        record.flags = ClientRecord::MARKS;
        edits.insert(declaration::key(client), &[]);
    }
    edits.insert(ClientKey::new(client, ClientPart::Client), record.as_bytes());
    edits.insert(open_seq(client, seq), floor.as_bytes());
    cx.store.apply(&edits, cx.pins)?;
    let trees = &mut cx.store.trees;
    (trees.next_client, trees.next_seq) = (client.next(), seq.next());
    Ok((client, seq))
}
