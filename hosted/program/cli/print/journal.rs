//! JSON forms of a client's journal.

use crate::volume::metadata::journals::{Journal, as_run};
use outrider_core::format::journal::JournalEntry;
use outrider_core::format::records::Pool;
use outrider_core::format::wire::message::{PoolPart, PoolParts};
use serde_json::{Value, json};

/// The size and usage of a journal.
pub(in crate::cli) fn summary(journal: &Journal) -> Value {
    json!({
        "client": journal.client.0,
        "blocks": journal.blocks.len(),
        "blocks_filled": journal.blocks_filled(),
        "entries": journal.entries(),
        "since_ms": journal.since_ms(),
    })
}

/// The summary, and the entries that a replay would commit.
pub(super) fn details(journal: &Journal) -> Value {
    let mut value = summary(journal);
    value["blkno"] = journal.blocks.start().0.into();
    value["entries_void"] = journal.record.entries_void.get().into();
    value["unreplayed"] = journal.unreplayed().map(|entry| show_entry(&entry)).collect();
    value
}

/// The additions and drops of references in a list, and its exposed blocks, in their order.
pub(super) fn references(parts: PoolParts<'_>) -> Value {
    let show = |part: PoolPart| {
        if part.pool == Pool::Exposed {
            return format!("quarantine {}+{} era {}", part.start, part.count, part.birth);
        }
        let verb = if part.pool == Pool::Add { "add" } else { "drop" };
        let run = if part.pool == Pool::DropRun { " run" } else { "" };
        let birth = if part.birth.0 > 0 { format!(" birth {}", part.birth) } else { String::new() };
        format!("{verb}{run} {}+{}{birth}", part.start, part.count)
    };
    parts.iter().filter(|part| part.pool.is_reference()).map(show).collect()
}

fn show_entry(entry: &JournalEntry<'_>) -> Value {
    let parts = |parts: PoolParts<'_>, pool| -> Value {
        let parts = parts.iter().filter(|part| part.pool == pool);
        parts.map(|part| format!("{}+{}", part.start, part.count)).collect()
    };
    let runs = entry.runs.iter().enumerate().map(|(order, run)| as_run(order, &run.entry).show());
    json!({
        "number": entry.number,
        "base": entry.base,
        "runs": runs.collect::<Value>(),
        "used": parts(entry.used, Pool::Data),
        "inodes": parts(entry.used, Pool::Inodes),
        "freed": parts(entry.freed, Pool::Data),
        "references": references(entry.freed),
    })
}

#[cfg(test)]
mod tests {
    use super::{Pool, PoolPart, PoolParts, json, references};
    use outrider_core::format::snapshots::Era;
    use outrider_core::format::wire::message::PoolPartRecord;

    #[test]
    fn exposed_blocks_are_told_from_drops() {
        let part =
            |pool| PoolPartRecord::new(PoolPart { pool, start: 70, count: 2, birth: Era(3) });
        let parts = [Pool::Drop, Pool::Exposed].map(part);
        let shown = references(PoolParts::new(&parts).unwrap());
        assert_eq!(shown, json!(["drop 70+2 birth 3", "quarantine 70+2 era 3"]));
    }
}
