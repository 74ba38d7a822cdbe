//! `outrider replica verify`: the options, the report and the exit code of a comparison with the
//! source. See `docs/protect/replicas.md`.

use super::Owned;
use super::command::{self, Connection};
use super::files::Report;
use super::history::History;
use super::sync::warn_if_untold;
use super::terminal::Terminal;
use crate::failure::Failure;
use crate::volume::offline::replica::{Locked, claim, explain, no_replica};
use crate::volume::random::random;
use crate::{output, size};
use clap::Args;
use outrider_direct::Retrying;
use outrider_direct::replica::{Difference, Fix, Remote, Replica, Verified, VerifyOptions};
use outrider_hal::BLOCK_BYTES;
use outrider_hosted::duration;
use outrider_hosted::sys::escape::plain;
use outrider_util::plural::plural;
use serde_json::json;

const CORRECTED: u8 = 1;
const ERRORS_LEFT: u8 = 4;

/// Compare a replica with its source, and name the files that differ.
///
/// Both sides read all data of the replica's snapshots, but only hashes and differing blocks are
/// sent. The replica's metadata is verified by its own checksums. No update can run meanwhile.
///
/// The source lists the bad data that it turns out to have. The clones of the replica's history get
/// the same corrections, and list the blocks for which no checksum tells.
///
/// Exit codes follow fsck(8): 0 no differences, 1 all were corrected, 4 some are left, 8 the
/// command failed. With --for, the differences that earlier runs have left count too, until a
/// complete pass has found none.
#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    owned: Owned,
    /// Stop comparing file data after this time, such as 1m or 2h. The next such run goes on there.
    #[arg(long = "for", value_name = "TIME", value_parser = duration::seconds)]
    time_s: Option<u32>,
    /// Replace the replica's bad blocks with the source's, where a checksum confirms those.
    #[arg(long)]
    fix: bool,
    /// Also where no checksum tells which side is right.
    #[arg(short, long, requires = "fix")]
    force: bool,
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    source: command::Options,
}

/// Returns the exit code.
pub(super) fn run(options: &Options) -> Result<u8, Failure> {
    let path = &options.owned.replica;
    let mut locked = Locked::take(path, false)?;
    let mut device = Retrying::new(&mut locked.device);
    let replica = Replica::open(&mut device).map_err(|error| explain(path, &error))?;
    let mut replica = replica.ok_or_else(|| no_replica(path))?;
    claim(path, &mut replica, options.owned.fenced)?;

    let fix = match (options.fix, options.force) {
        (false, _) => Fix::No,
        (true, false) => Fix::Confirmed,
        (true, true) => Fix::Forced,
    };
    let how = VerifyOptions { fix, time_s: options.time_s.map(u64::from) };

    let mut connection = Connection::start(&options.source)?;
    let mut terminal = Terminal::new()?;
    terminal.history = History::noted(path)?.map(|history| (history, replica.volume().fsid()));
    let mut remote = Remote::new(&mut connection, random()?);
    let verified = remote.list().and_then(|source| {
        let verified = replica.verify(&mut remote, &source, how, &mut terminal)?;
        warn_if_untold(replica.report(&mut remote, &source, None, None));
        Ok(verified)
    });
    let has_missed_clone = terminal.has_missed_clone;
    drop(terminal);
    let verified = verified.map_err(|error| explain(path, &connection.explain(error)))?;

    report(options, &replica, &verified, fix)?;
    Ok(match verified {
        Verified { left: 1.., .. } => ERRORS_LEFT,
        _ if has_missed_clone => ERRORS_LEFT,
        _ if options.time_s.is_some() && replica.state().differing_blocks() > 0 => ERRORS_LEFT,
        Verified { fixed: 1.., .. } => CORRECTED,
        Verified { .. } => 0,
    })
}

fn report(
    options: &Options,
    replica: &Replica<'_>,
    verified: &Verified,
    fix: Fix,
) -> Result<(), Failure> {
    let path = &options.owned.replica;
    let mut files = Report::new(path, replica.volume())?;
    for (difference, found) in &verified.files {
        let (kind, what) = match difference {
            _ if fix.corrects(*difference) => ("corrected", "corrected on the replica"),
            Difference::ReplicaBad => ("replica_bad", "bad on the replica; --fix corrects it"),
            Difference::SourceBad => {
                ("source_bad", "bad on the source; restore it there from a mount of the replica")
            }
            Difference::SourceBadInOlder => (
                "source_bad_in_older",
                "bad in older snapshots of the source; the replica's copy of those is not",
            ),
            Difference::BothBad => (
                "both_bad",
                "bad on the source, and bad or doubtful on the replica; prefer a backup",
            ),
            Difference::Undecided => (
                "undecided",
                "differs, and no checksum tells which side is right; --fix -f takes the source's",
            ),
        };
        files.add(found, kind, what);
    }

    let bytes = verified.blocks * BLOCK_BYTES as u64;
    if options.json {
        let report = json!({
            "replica": path.display().to_string(),
            "bytes_compared": bytes,
            "complete": verified.is_complete,
            "bad_metadata_blocks": verified.metadata_blocks,
            "blocks_corrected": verified.fixed,
            "blocks_differing": verified.left,
        });
        return output::show(&files.extend(report), true);
    }

    let mut text = files.text().to_owned();
    if verified.metadata_blocks > 0 {
        let what = if fix == Fix::No { "--fix corrects that" } else { "corrected" };
        let blocks = plural(verified.metadata_blocks, "bad block");
        text += &format!("the replica's metadata has {blocks}; {what}\n");
    }
    let name = plain(path.display());
    let compared = size::show(bytes);
    let left = plural(verified.left, "differing block");
    let fixed = verified.fixed;
    let rest = if verified.is_complete { "" } else { "; the pass is not complete" };
    text += &format!("{name}: compared {compared}: {left}, {fixed} corrected{rest}\n");

    let earlier = replica.state().differing_blocks();
    if earlier > 0 && verified.left == 0 && options.time_s.is_some() {
        let blocks = plural(earlier, "differing block");
        text += &format!("an earlier run has left {blocks}; a run without --for names the files\n");
    }
    output::put(text.as_bytes())
}
