//! `outrider quota set`, `clear`, `project` and `scan`.
//!
//! # Invariants
//!
//! * Everything is checked before the first change.
//! * A directory becomes a project from its top down, and the limits, which name the top, are
//!   written last. So an interrupted command is completed by repeating it.

use super::limits_file::{self, Line};
use super::names::{Selection, amount, bytes, check_limitable, parse_blocks, parse_inodes};
use super::report::{figures, has_limits};
use crate::admin::quotas::Quotas;
use crate::admin::quotas::tree::Tree;
use crate::cli::output;
use crate::cli::progress::Progress;
use crate::failure::Failure;
use crate::size;
use crate::volume::device::system_error;
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};
use outrider_core::format::quota::{Limits, Usage};
use outrider_hosted::mount::quotas::AccountState;
use outrider_hosted::sys::escape::plain;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Limit a directory tree, a user, a group or a project.
///
/// A directory becomes a project if it is not the top of one. A limit that is not given stays as it
/// is.
#[derive(Debug, Args)]
pub(super) struct SetOptions {
    /// The limit on space, such as 10G, or none.
    #[arg(long, value_name = "SIZE", value_parser = parse_blocks)]
    bytes: Option<u64>,
    /// The limit on inodes, or none.
    #[arg(long, value_name = "COUNT", value_parser = parse_inodes)]
    inodes: Option<u64>,
    #[command(flatten)]
    selection: Selection,
    /// Set the limits in this file. Each line is: user|group|project NAME BYTES INODES.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["account", "bytes", "inodes"])]
    from: Option<PathBuf>,
    /// Set a limit even if the usage is above it. Nothing can then be added.
    #[arg(long)]
    force: bool,
    /// The directory; with an account or a file, any path in the mount.
    path: PathBuf,
}

/// Remove the limits of a directory tree, a user, a group or a project. Usage is still counted.
#[derive(Debug, Args)]
pub(super) struct ClearOptions {
    #[command(flatten)]
    selection: Selection,
    /// Remove all limits of the volume.
    #[arg(long, conflicts_with = "account")]
    all: bool,
    /// The top directory of a project; with an option, any path in the mount.
    path: PathBuf,
}

/// Give a directory tree this project, except for the projects nested in it.
#[derive(Debug, Args)]
pub(super) struct ProjectOptions {
    /// The directory.
    dir: PathBuf,
    /// The project; 0 for none.
    id: u32,
}

/// Count the files that are older than the feature `quotas`, while the volume is in use.
#[derive(Debug, Args)]
pub(super) struct ScanOptions {
    /// A path in the mount.
    path: PathBuf,
}

/// A directory in a mount.
struct Directory {
    /// Its path without symbolic links.
    path: PathBuf,
    ino: Ino,
    project: u32,
    parent_project: u32,
}

impl Directory {
    fn find(quotas: &Quotas, given: &Path) -> Result<Directory, Failure> {
        let failure = |error| system_error(given, "access", &error);
        let path = given.canonicalize().map_err(failure)?;
        let (metadata, shown) = (path.metadata().map_err(failure)?, plain(given.display()));
        if !metadata.is_dir() || Quotas::of(&path)?.at != quotas.at {
            let at = plain(quotas.at.display());
            return Err(Failure::new(format!("{shown} is not a directory in {at}; specify one")));
        }
        let found = quotas.project(&path)?;
        let (project, parent_project) = (found.project.get(), found.parent_project.get());
        Ok(Directory { path, ino: Ino(metadata.ino()), project, parent_project })
    }

    /// The project of which it is the top, if any.
    fn account(&self) -> Option<Account> {
        (![0, self.parent_project].contains(&self.project))
            .then_some(Account::project(self.project))
    }

    fn require_account(&self) -> Result<Account, Failure> {
        let shown = plain(self.path.display());
        self.account().ok_or_else(|| {
            Failure::new(format!(
                "{shown} is not the top of a project; outrider quota set {shown} makes it one"
            ))
        })
    }

    /// Its tree, without the other projects of the volume.
    fn tree(&self, projects: &[AccountState]) -> Tree<'_> {
        let tops = projects.iter().map(|project| project.limits.top);
        Tree { top: &self.path, nested: tops.filter(|top| *top != self.ino).collect() }
    }
}

fn projects(quotas: &Quotas) -> Result<Vec<AccountState>, Failure> {
    Ok(quotas.list(Account::project(1).number(), Account::project(u32::MAX).number())?.accounts)
}

fn say(line: &str) -> Result<(), Failure> {
    output::put(format!("{line}\n").as_bytes())
}

/// Refuses a new limit that is below the usage.
fn check_usage(subject: &str, usage: Usage, old: &Limits, new: &Limits) -> Result<(), String> {
    let is_below = |old: u64, new: u64, used: i64| new != old && (1..amount(used)).contains(&new);
    let (used, limit) = if is_below(old.blocks, new.blocks, usage.blocks) {
        (size::show(bytes(amount(usage.blocks))), size::show(bytes(new.blocks)))
    } else if is_below(old.inodes, new.inodes, usage.inodes) {
        (format!("{} inodes", usage.inodes), new.inodes.to_string())
    } else {
        return Ok(());
    };
    Err(format!(
        "{subject} already uses {used}, more than the limit of {limit}; choose a higher limit, or \
         add --force to stop its growth"
    ))
}

impl SetOptions {
    /// The limits that follow `old`, if the usage allows them.
    fn limits(&self, subject: &str, old: &Limits, usage: Usage) -> Result<Limits, Failure> {
        let (blocks, inodes) =
            (self.bytes.unwrap_or(old.blocks), self.inodes.unwrap_or(old.inodes));
        let new = Limits { blocks, inodes, top: old.top };
        if !self.force {
            check_usage(subject, usage, old, &new).map_err(Failure::new)?;
        }
        Ok(new)
    }
}

pub(super) fn set(options: &SetOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    quotas.await_deletions()?;
    let account = match (&options.from, options.selection.account()) {
        (Some(file), _) => return set_from(&quotas, file, options.force),
        (None, Some(account)) => check_limitable(account).map_err(Failure::new)?,
        (None, None) => return set_directory(&quotas, options),
    };
    if options.bytes.or(options.inodes).is_none() {
        return Err(Failure::new(format!(
            "no limit is given for {account}; add --bytes or --inodes"
        )));
    }
    let state = quotas.account(account)?;
    let limits = options.limits(&account.to_string(), &state.limits, state.usage)?;
    quotas.set_limits(&[(account, limits)])?;
    let note = match account.kind {
        AccountKind::User | AccountKind::Group => incomplete(&quotas, quotas.is_complete()?),
        AccountKind::Project => String::new(),
    };
    say(&format!("{account}: {}{note}", figures(&AccountState { limits, ..state })))
}

/// The end of a line about users or groups.
fn incomplete(quotas: &Quotas, is_complete: bool) -> String {
    match is_complete {
        true => String::new(),
        false => format!(
            "; older files do not count until you run outrider quota scan {}",
            plain(quotas.at.display())
        ),
    }
}

fn set_directory(quotas: &Quotas, options: &SetOptions) -> Result<(), Failure> {
    let (dir, shown) = (Directory::find(quotas, &options.path)?, plain(options.path.display()));
    let known = dir.account().map(|account| quotas.account(account)).transpose()?;
    let (account, limits) = match known {
        Some(state) if state.limits.top == dir.ino => {
            (state.account, options.limits(&shown, &state.limits, state.usage)?)
        }
        Some(_) | None => {
            let projects = projects(quotas)?;
            let tree = dir.tree(&projects);
            let is_checked = !options.force && options.bytes.or(options.inodes).is_some();
            let usage = if is_checked { tree.measure()? } else { Usage::ZERO };
            let old = known.map(|state| state.limits).unwrap_or_default();
            let limits = Limits { top: dir.ino, ..options.limits(&shown, &old, usage)? };
            let account = dir.account().unwrap_or_else(|| unused_project(dir.ino, &projects));
            assign(quotas, &tree, account.id)?;
            (account, limits)
        }
    };
    quotas.set_limits(&[(account, limits)])?;
    say(&format!("{shown}: {} in {account}", figures(&quotas.account(account)?)))
}

/// A new project for a directory: its inode number if possible, so that commands on other hosts
/// choose other IDs.
fn unused_project(top: Ino, projects: &[AccountState]) -> Account {
    let mut account = Account::project(top.0 as u32 ^ (top.0 >> 32) as u32);
    while account.id == 0 || projects.binary_search_by_key(&account, |it| it.account).is_ok() {
        account.id = account.id.wrapping_add(1);
    }
    account
}

/// Gives a tree a project, and returns the number of inodes that have changed.
fn assign(quotas: &Quotas, tree: &Tree<'_>, project: u32) -> Result<u64, Failure> {
    let (mut progress, mut visited) = (Progress::new(), 0u64);
    let changed = tree.assign(|ino, dir| {
        visited += 1;
        progress.show(|| format!("{visited} inodes visited"));
        quotas.assign(ino, dir, project)
    })?;
    let synced = std::fs::File::open(tree.top).and_then(|top| top.sync_all());
    synced.map(|()| changed).map_err(|error| system_error(tree.top, "sync", &error))
}

fn set_from(quotas: &Quotas, file: &Path, force: bool) -> Result<(), Failure> {
    let text = std::fs::read(file).map_err(|error| system_error(file, "read", &error))?;
    let (listing, shown) = (quotas.list(0, u64::MAX)?, plain(file.display()));
    let bad_line = |(number, why): (usize, String)| {
        Failure::new(format!("{shown}, line {number}: {}; nothing was changed", plain(why)))
    };
    let project = |path: &str| {
        let found = Directory::find(quotas, Path::new(path)).and_then(|dir| dir.require_account());
        found.map_err(|failure| failure.what)
    };
    let lines = limits_file::parse(&text, &project).map_err(bad_line)?;
    let known: BTreeMap<_, _> = listing.accounts.iter().map(|it| (it.account, it)).collect();
    let mut changes = Vec::new();
    for Line { number, account, blocks, inodes } in lines {
        let (old, usage) = known.get(&account).map(|it| (it.limits, it.usage)).unwrap_or_default();
        let new = Limits { blocks, inodes, top: old.top };
        if !force {
            check_usage(&account.to_string(), usage, &old, &new)
                .map_err(|it| bad_line((number, it)))?;
        }
        changes.push((account, new));
    }
    quotas.set_limits(&changes)?;
    let note = incomplete(quotas, listing.is_complete);
    say(&format!("{shown}: accounts whose limits were set: {}{note}", changes.len()))
}

pub(super) fn clear(options: &ClearOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    let states = match options.selection.account() {
        _ if options.all => quotas.list(0, u64::MAX)?.accounts,
        Some(account) => vec![quotas.account(account)?],
        None => vec![quotas.account(Directory::find(&quotas, &options.path)?.require_account()?)?],
    };
    // A project that still has inodes keeps its top, so that walks above it leave it out.
    let cleared = |state: &AccountState| {
        let top = if state.usage == Usage::ZERO { Ino(0) } else { state.limits.top };
        Some((state.account, Limits { top, ..Limits::default() })).filter(|it| it.1 != state.limits)
    };
    quotas.set_limits(&states.iter().filter_map(cleared).collect::<Vec<_>>())?;
    match &states[..] {
        [state] if !options.all => say(&format!("{}: no limits", state.account)),
        _ => {
            let count = states.iter().filter(|state| has_limits(state)).count();
            say(&format!("accounts whose limits were removed: {count}"))
        }
    }
}

pub(super) fn project(options: &ProjectOptions) -> Result<(), Failure> {
    let (quotas, id) = (Quotas::of(&options.dir)?, options.id);
    let (dir, projects) = (Directory::find(&quotas, &options.dir)?, projects(&quotas)?);
    let changed = assign(&quotas, &dir.tree(&projects), id)?;
    let former = projects.iter().filter(|it| it.limits.top == dir.ino);
    let mut tops: BTreeMap<_, _> =
        former.map(|it| (it.account, Limits { top: Ino(0), ..it.limits })).collect();
    if let Some(account) = (Directory { project: id, ..dir }).account() {
        tops.insert(account, Limits { top: dir.ino, ..quotas.account(account)?.limits });
    }
    quotas.set_limits(&tops.into_iter().collect::<Vec<_>>())?;
    say(&format!("{}: project {id}; inodes changed: {changed}", plain(options.dir.display())))
}

pub(super) fn scan(options: &ScanOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    let (mut progress, mut counted) = (Progress::new(), 0);
    let mut is_complete = quotas.is_complete()?;
    while !is_complete {
        let step = quotas.count()?;
        let (next, end) = (step.next.get(), step.end.get());
        (counted, is_complete) = (counted + step.changed.get(), next >= end);
        progress.show(|| format!("{}%, {counted} inodes counted", next / end.div_ceil(100).max(1)));
    }
    progress.erase();
    say(&format!("{}: all inodes are counted, {counted} of them now", plain(quotas.at.display())))
}
