//! The quota limits of a restored tree.
//!
//! `outrider quota set` sets them, since it takes each out of the limit of the enclosing tree.
//!
//! # Invariants
//!
//! * A limit is not given back while its old directory exists, or another that has got it back.
//! * No limit is taken out of an enclosing one that would then be below its usage.

use super::selection::Selection;
use crate::catalog::Entry;
use crate::error::{Result, unless_stale};
use crate::mounted::{Call, Mounted};
use crate::rebuild::create::Tree;
use crate::rebuild::plan::is_uncopied;
use crate::volume::{BLOCK, Ino, Limit, Volume, parse_limit};
use indicatif::HumanBytes;
use outrider_api::owner::path_of;
use outrider_api::quota::nesting::{self, Nested};
use outrider_api::quota::place::SEPARATE;
use outrider_api::quota::{Account, AccountState};
use outrider_util::command;
use outrider_util::plural::plural;
use outrider_util::shell::Words;
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

const PROGRAM: &str = "outrider";
/// With the old project's ID, the attribute of a directory that has got its limit back.
const HEIR: &str = "scoutfs.hide.srch.restored.project.";

/// Gives the directories their limits back. Returns remarks on those that were refused, and on the
/// limits that the files in `to` now exceed.
pub(super) fn restore(
    volume: &Mounted,
    tree: &Tree<'_>,
    selection: &Selection,
    (to, shown): (&File, &Path),
) -> Result<Vec<String>> {
    let project_of = |dir: &File| {
        let ino = volume.api.ino_of(dir).call("find a directory")?;
        volume.stat(ino.0).map(|stat| Account::project(stat.project))
    };
    let (projects, path, mut remarks) =
        (projects(&selection.limits), selection.paths(), Vec::new());
    let mut charged = BTreeSet::from([project_of(to)?]);
    let sizes = sizes(selection);
    for dir in &selection.directories {
        let project = projects.get(&dir.project).filter(|it| it.top.0 == dir.ino);
        let Some(project) = project.filter(|it| it.whole != [0; 2]) else { continue };
        let (opened, options) = (tree.open_directory(dir.ino, OFlags::PATH)?, options(project));
        let accounts = volume.api.accounts().call("read the quotas")?;
        let find = |account| accounts.iter().find(|it| it.account == account);
        let top = find(Account::project(dir.project)).map(|it| it.limits.top.0);
        let result = if is_in_use(volume, selection, dir, top)? {
            Err("another directory still has it".into())
        } else {
            let must_force = may_force(project, sizes[&dir.ino], find(project_of(&opened)?));
            set(&opened, &options, must_force)
        };
        if let Err(cause) = result {
            let (name, options) = (path(dir), options.join(" "));
            remarks.push(format!(
                "{name} has not got its quota limit back: {cause}; to set it, run {set}",
                set = command!("outrider quota set {} {}", Words(&options), shown.join(&name))
            ));
        } else {
            volume.set_xattr(tree.number(dir.ino), &format!("{HEIR}{}", dir.project), &[])?;
        }
        charged.insert(project_of(&opened)?);
    }
    let inodes = selection.directories.iter().chain(&selection.files);
    charged.extend(inodes.flat_map(|it| [Account::user(it.uid), Account::group(it.gid)]));
    let accounts = volume.api.accounts().call("read the quotas")?;
    remarks.extend(accounts.iter().filter(|it| charged.contains(&it.account)).filter_map(excess));
    Ok(remarks)
}

/// Whether a project's old top directory exists, its present one, or an [`HEIR`].
fn is_in_use(
    volume: &Mounted,
    selection: &Selection,
    dir: &Entry,
    top: Option<Ino>,
) -> Result<bool> {
    // A rebuild changes the inode numbers, and keeps the projects.
    let is_same = selection.head.as_ref().is_some_and(|head| head.fsid == Some(volume.fsid()));
    let heirs = volume.search(&format!("{HEIR}{}", dir.project), 0)?;
    for ino in heirs.into_iter().chain(top).chain(is_same.then_some(dir.ino)).filter(|it| *it > 0) {
        if unless_stale(volume.stat(ino))?.is_some_and(|stat| stat.nlink > 0) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The blocks and inodes that the tree of each directory has at least.
fn sizes(selection: &Selection) -> BTreeMap<Ino, [u64; 2]> {
    let mut sizes = BTreeMap::<Ino, [u64; 2]>::new();
    for entry in selection.files.iter().chain(selection.directories.iter().rev()) {
        let own = sizes.entry(entry.ino).or_default();
        own[0] += entry.copy.as_ref().map_or(0, |copy| copy.bytes.div_ceil(BLOCK));
        own[1] += u64::from(!is_uncopied(entry));
        let (own, parent) = (*own, sizes.entry(entry.links[0].0).or_default());
        *parent = [0, 1].map(|at| parent[at].saturating_add(own[at]));
    }
    sizes
}

fn options(project: &Nested) -> Vec<String> {
    let [blocks, inodes] = project.whole;
    let options = [
        (blocks > 0).then(|| format!("--bytes={}", blocks.saturating_mul(BLOCK))),
        (inodes > 0).then(|| format!("--inodes={inodes}")),
        (project.place & SEPARATE != 0).then(|| "--separate".into()),
    ];
    options.into_iter().flatten().collect()
}

/// Whether a tree of this size exceeds the limits, and the enclosing project can spare those.
fn may_force(project: &Nested, size: [u64; 2], parent: Option<&AccountState>) -> bool {
    let has_room = |AccountState { limits, usage, .. }: &AccountState, at: usize| {
        let limit = [limits.blocks, limits.inodes][at];
        let rest = [usage.blocks, usage.inodes][at].max(0).cast_unsigned().saturating_sub(size[at]);
        limit == 0
            || project.place & SEPARATE != 0
            || rest.saturating_add(project.whole[at]) <= limit
    };
    (0..2).any(|at| (1..size[at]).contains(&project.whole[at]))
        && parent.is_none_or(|parent| (0..2).all(|at| has_room(parent, at)))
}

/// The projects by their IDs.
fn projects(limits: &[Limit]) -> BTreeMap<u32, Nested> {
    nesting::projects(&limits.iter().filter_map(parse_limit).collect())
}

fn set(dir: &File, options: &[String], must_force: bool) -> std::result::Result<(), String> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    let mut command = Command::new(beside.filter(|it| it.exists()).unwrap_or(PROGRAM.into()));
    // By its descriptor, since a user may have renamed it.
    command.current_dir(path_of(dir)).stdin(Stdio::null()).args(["quota", "set", "."]);
    command.args(options).args(must_force.then_some("--force"));
    let output = command.output().map_err(|error| format!("cannot run {PROGRAM}: {error}"))?;
    let said = || String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    output.status.success().ok_or_else(said)
}

fn excess(AccountState { account, limits, usage }: &AccountState) -> Option<String> {
    let [blocks, inodes] = [usage.blocks, usage.inodes].map(|it| it.max(0).cast_unsigned());
    let bytes = |blocks: u64| HumanBytes(blocks.saturating_mul(BLOCK));
    let figures = match (1..blocks).contains(&limits.blocks) {
        true => format!("{} of {}", bytes(blocks), bytes(limits.blocks)),
        false if (1..inodes).contains(&limits.inodes) => {
            format!("{inodes} of {}", plural(limits.inodes, "inode"))
        }
        false => return None,
    };
    Some(format!(
        "{} {} now exceeds its quota limit, with {figures}; delete files or raise the limit",
        account.kind.name(),
        account.id
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_api::quota::place::{IS_PLACE, OVERLAPS};

    #[test]
    fn overlapping_project_counts_once() {
        let (project, place) = (|id| Account::project(id).number(), IS_PLACE | OVERLAPS | 5);
        let group = (Account::group(6).number(), [0, 0, place]);
        let limits = [(project(5), [100, 0, 5]), (project(6), [40, 0, 6]), group];
        assert_eq!(projects(&limits)[&5].whole, [100, 0]);
    }
}
