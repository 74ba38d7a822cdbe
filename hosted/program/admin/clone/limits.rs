//! The quotas of a clone: whether its result fits, and the projects that its snapshot had.
//!
//! A replacement in place must not stop halfway at a quota, so its growth is checked first. And a
//! deleted project should get its limits back with its files. See `docs/reference/clones.md`.
//!
//! # Invariants
//!
//! * A directory gets limits back only if the volume records its twin as their top, and that is
//!   deleted. So no two trees get one project's limits.

use super::explain;
use super::node::{Node, Result};
use super::unchanged::Comparison;
use crate::admin::quotas::request;
use crate::admin::snapshots::kind_of;
use crate::size;
use outrider_api::quota::nesting::{self, Nested};
use outrider_api::quota::{Account, AccountState, PROJECT_XATTR, Usage};
use outrider_api::{BLOCK_BYTES, Errno, Volume};
use outrider_core::client::op::quota::ProjectRecord;
use outrider_core::format::snapshots::InoKind;
use outrider_hosted::sys::log::warn;
use outrider_util::command;
use outrider_util::plural::plural;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use zerocopy::{FromZeros, IntoBytes};

fn record(node: &Node) -> Result<ProjectRecord> {
    let mut found = ProjectRecord::new_zeroed();
    match rustix::fs::getxattr(node.path(), PROJECT_XATTR, found.as_mut_bytes()) {
        Err(Errno::OPNOTSUPP | Errno::NODATA) => Ok(found),
        result => node.check(result).map(|_| found),
    }
}

/// The project of an inode; 0 for none.
pub(super) fn project_of(node: &Node) -> Result<u32> {
    Ok(record(node)?.project.get())
}

/// The project of a directory, if its parent has another.
pub(super) fn top_of(dir: &Node) -> Result<Option<u32>> {
    let found = record(dir)?;
    Ok((found.project != found.parent_project).then_some(found.project.get()))
}

/// What a replacement adds to each account.
#[derive(Default)]
pub(super) struct Growth(BTreeMap<Account, Usage>);

impl Growth {
    /// Counts an inode as added with the sign 1, and as deleted with -1.
    pub(super) fn count(&mut self, account: Account, node: &Node, sign: i64) {
        let blocks = if node.stat.is_file() { node.stat.blocks() / (BLOCK_BYTES / 512) } else { 0 };
        let usage = Usage { inodes: sign, blocks: sign * blocks.cast_signed(), offline_blocks: 0 };
        let sum = self.0.entry(account).or_default();
        *sum = sum.plus(usage);
    }

    /// Fails if an account would grow, and then be above its limit.
    pub(super) fn check(&self, volume: &Volume) -> Result<()> {
        // The first call waits for this mount's deletions.
        let accounts = volume.space().and_then(|_| volume.accounts()).map_err(explain)?;
        for AccountState { account, limits, usage } in accounts {
            let more = self.0.get(&account).copied().unwrap_or_default();
            let excess = |limit: u64, used: i64, more: i64| {
                let after = used.saturating_add(more).max(0).cast_unsigned();
                (more > 0 && (1..after).contains(&limit)).then(|| after - limit)
            };

            let bytes = excess(limits.blocks, usage.blocks, more.blocks)
                .map(|blocks| size::show(blocks.saturating_mul(BLOCK_BYTES)));
            let inodes = excess(limits.inodes, usage.inodes, more.inodes)
                .map(|count| plural(count, "inode"));
            if let Some(excess) = bytes.or(inodes) {
                let why = explain(Errno::DQUOT.into());
                return Err(format!(
                    "the result would exceed the limit of {account} by {excess}: {why}"
                ));
            }
        }
        Ok(())
    }
}

/// The directories that were tops of projects in a snapshot, and whose clones are not.
pub(super) struct Projects<'a> {
    comparison: &'a Comparison<'a>,
    /// The volume's projects, once one is needed. The next quota command forgets the deleted ones.
    stored: Option<BTreeMap<u32, Nested>>,
    /// Each path below the top with its ID, and what it gets back. Parents come first.
    lost: Vec<(PathBuf, u32, Option<Nested>)>,
}

impl<'a> Projects<'a> {
    pub(super) fn new(comparison: &'a Comparison<'a>) -> Projects<'a> {
        Projects { comparison, stored: None, lost: Vec::new() }
    }

    /// Notes a source whose clone joins the enclosing project. Returns the ID that it gets back.
    pub(super) fn note(&mut self, source: &Node, path: &Path) -> Result<Option<u32>> {
        let Comparison { volume, is_admin, .. } = *self.comparison;
        if !source.stat.is_dir() {
            return Ok(None);
        }
        let Some(twin) = self.comparison.twin(source) else { return Ok(None) };
        let Some(id @ 1..) = top_of(source)? else { return Ok(None) };
        // A snapshot does not show the parent of its top.
        if kind_of(&source.existing("..")?.stat) != InoKind::InView {
            return Ok(None);
        }

        if is_admin && self.stored.is_none() {
            let limits = volume.limits().map_err(explain)?;
            self.stored = Some(nesting::projects(&limits.into_iter().collect()));
        }
        let project = match self.stored.as_ref().and_then(|all| all.get(&id)) {
            Some(stored) if stored.top == twin && source.check(volume.paths(twin))?.is_empty() => {
                Some(*stored)
            }
            Some(_) | None => None,
        };
        self.lost.push((path.to_owned(), id, project));
        Ok(project.map(|_| id))
    }

    /// Gives the directories of a finished clone their limits back, or says that they have none.
    pub(super) fn restore(&self, top: &Node) -> Result<()> {
        let mut failures = Vec::new();
        for (path, id, project) in &self.lost {
            let shown: PathBuf = top.shown.iter().chain(path).collect();
            let name = shown.display();
            let Some(project) = project else {
                warn(&format!(
                    "{name} was the top of project {id} in the snapshot, and now has no limits of \
                     its own; outrider quota set gives it some"
                ));
                continue;
            };

            let restored = top.descend(path).and_then(|dir| {
                request::restore(&dir.path(), *id, project).map_err(|failure| failure.what)
            });
            if let Err(why) = restored {
                let bytes = project.whole[0].saturating_mul(BLOCK_BYTES);
                let inodes = project.whole[1];
                failures.push(format!(
                    "{why}; then run {set}",
                    set = command!(
                        "outrider quota set --bytes {} --inodes {} {}",
                        bytes,
                        inodes,
                        shown
                    )
                ));
            }
        }

        if failures.is_empty() {
            return Ok(());
        }
        Err(format!("the clone is in place, but lacks limits: {}", failures.join("; ")))
    }
}
