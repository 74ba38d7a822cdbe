//! The quota limits of a restored tree.
//!
//! `outrider quota set` sets them, since it takes each out of the limit of the enclosing tree.

use super::selection::Selection;
use crate::error::Result;
use crate::mounted::{Call, Mounted};
use crate::rebuild::create::Tree;
use crate::volume::{BLOCK, Limit, Volume};
use indicatif::HumanBytes;
use outrider_api::owner::path_of;
use outrider_api::quota::place::{IS_PLACE, NOTHING_LEFT, SEPARATE};
use outrider_api::quota::{Account, AccountKind, AccountState};
use rustix::fs::OFlags;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::process::{Command, Stdio};

const PROGRAM: &str = "outrider";

/// A project's limits on blocks and inodes, with those of the projects nested in it.
#[derive(Debug, Clone, Copy, Default)]
struct Project {
    top: u64,
    whole: [u64; 2],
    place: u64,
}

/// Gives the directories their limits back. Returns remarks on those that were refused, and on the
/// limits that the files in `to` now exceed.
pub(super) fn restore(
    volume: &Mounted,
    tree: &Tree<'_>,
    selection: &Selection,
    to: &File,
) -> Result<Vec<String>> {
    let project_of = |dir: &File| {
        let ino = volume.api.ino_of(dir).call("find a directory")?;
        volume.stat(ino.0).map(|stat| Account::project(stat.project))
    };
    let (projects, path, mut remarks) =
        (projects(&selection.limits), selection.paths(), Vec::new());
    let mut charged = BTreeSet::from([project_of(to)?]);
    for dir in &selection.directories {
        let project = projects.get(&dir.project).filter(|it| it.top == dir.ino);
        if let Some(project) = project.filter(|it| it.whole != [0; 2]) {
            let opened = tree.open_directory(dir.ino, OFlags::PATH)?;
            if let Err(cause) = set(&opened, project) {
                remarks.push(format!("{} has not got its quota limit back: {cause}", path(dir)));
            }
            charged.insert(project_of(&opened)?);
        }
    }
    let inodes = selection.directories.iter().chain(&selection.files);
    charged.extend(inodes.flat_map(|it| [Account::user(it.uid), Account::group(it.gid)]));
    let accounts = volume.api.accounts().call("read the quotas")?;
    remarks.extend(accounts.iter().filter(|it| charged.contains(&it.account)).filter_map(excess));
    Ok(remarks)
}

/// The projects by their IDs. Stored is only what the nested projects leave of each limit.
fn projects(limits: &[Limit]) -> BTreeMap<u32, Project> {
    let stored: BTreeMap<u64, [u64; 3]> = limits.iter().copied().collect();
    let mut own = BTreeMap::new();
    for (number, [blocks, inodes, top]) in limits {
        let account = Account::parse(*number).ok().filter(|it| it.kind == AccountKind::Project);
        let Some(Account { id, .. }) = account else { continue };
        let place = stored.get(&Account::group(id).number()).map_or(0, |values| values[2]);
        let place = if place & IS_PLACE == 0 { 0 } else { place };
        let whole = [(*blocks, NOTHING_LEFT[0]), (*inodes, NOTHING_LEFT[1])]
            .map(|(limit, flag)| if limit == 1 && place & flag != 0 { 0 } else { limit });
        own.insert(id, Project { top: *top, whole, place });
    }
    let mut projects = own.clone();
    for project in own.values() {
        let parent = |child: &Project| own.get_key_value(&(child.place as u32));
        // The bound ends a cycle.
        for (id, _) in std::iter::successors(parent(project), |it| parent(it.1)).take(own.len()) {
            let limits = stored[&Account::project(*id).number()];
            let whole = &mut projects.entry(*id).or_default().whole;
            for at in (0..2).filter(|at| limits[*at] > 0) {
                whole[at] = whole[at].saturating_add(project.whole[at]);
            }
        }
    }
    projects
}

fn set(dir: &File, project: &Project) -> std::result::Result<(), String> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    let mut command = Command::new(beside.filter(|it| it.exists()).unwrap_or(PROGRAM.into()));
    // By its descriptor, since a user may have renamed it.
    command.current_dir(path_of(dir)).stdin(Stdio::null()).args(["quota", "set", "--force", "."]);
    let [blocks, inodes] = project.whole;
    command.args((blocks > 0).then(|| format!("--bytes={}", blocks.saturating_mul(BLOCK))));
    command.args((inodes > 0).then(|| format!("--inodes={inodes}")));
    command.args((project.place & SEPARATE != 0).then_some("--separate"));
    let output = command.output().map_err(|error| format!("cannot run {PROGRAM}: {error}"))?;
    let said = || String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    output.status.success().then_some(()).ok_or_else(said)
}

fn excess(AccountState { account, limits, usage }: &AccountState) -> Option<String> {
    let [blocks, inodes] = [usage.blocks, usage.inodes].map(|it| it.max(0).cast_unsigned());
    let bytes = |blocks: u64| HumanBytes(blocks.saturating_mul(BLOCK));
    let figures = match (1..blocks).contains(&limits.blocks) {
        true => format!("{} of {}", bytes(blocks), bytes(limits.blocks)),
        false if (1..inodes).contains(&limits.inodes) => {
            format!("{inodes} of {} inodes", limits.inodes)
        }
        false => return None,
    };
    Some(format!(
        "{} {} now exceeds its quota limit, with {figures}; delete files or raise the limit",
        account.kind.name(),
        account.id
    ))
}
