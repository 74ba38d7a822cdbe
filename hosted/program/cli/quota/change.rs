//! `outrider quota set`, `clear`, `project` and `scan`.

use super::limits_file::{self, Line, Subject};
use super::names::{Selection, check_limitable, parse_blocks, parse_inodes};
use super::report::Figures;
use crate::admin::quotas::directory::{Directory, is_shown};
use crate::admin::quotas::join::Join;
use crate::admin::quotas::nesting::Projects;
use crate::admin::quotas::pacing::Pacing;
use crate::admin::quotas::request::{self, Done, Request, Rules, Target};
use crate::admin::quotas::{Quotas, transaction};
use crate::failure::Failure;
use crate::output;
use crate::progress::Progress;
use crate::volume::device::system_error;
use clap::Args;
use outrider_api::quota::AccountState;
use outrider_core::format::account::{Account, AccountKind};
use outrider_hosted::sys::escape::plain;
use outrider_util::command;
use outrider_util::plural::plural;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Limit a directory tree, a user, a group or a project.
///
/// A directory becomes a project if it is not the top of one. Its limits are taken out of those of
/// the project that it is in. A limit that is not given stays as it is.
#[derive(Debug, Args)]
pub(super) struct SetOptions {
    /// The limit on space, such as 10G. Both none and 0 mean no limit.
    #[arg(long, value_name = "SIZE", value_parser = parse_blocks)]
    bytes: Option<u64>,
    /// The limit on inodes. Both none and 0 mean no limit.
    #[arg(long, value_name = "COUNT", value_parser = parse_inodes)]
    inodes: Option<u64>,
    #[command(flatten)]
    selection: Selection,
    /// Set the limits in this file. Each line is: user|group|project NAME BYTES INODES. A header
    /// can give another order.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["account", "bytes", "inodes"])]
    from: Option<PathBuf>,
    #[command(flatten)]
    rules: RuleOptions,
    /// The directory; with an account or a file, any path in the mount.
    path: PathBuf,
}

/// Remove the limits of a directory tree, a user, a group or a project.
///
/// A tree inside one that has limits joins that project. Otherwise its usage is still counted.
#[derive(Debug, Args)]
pub(super) struct ClearOptions {
    #[command(flatten)]
    selection: Selection,
    /// Remove all limits of the volume.
    #[arg(long, conflicts_with = "account")]
    all: bool,
    /// Let the project stay, outside the limits of the project that it is in.
    #[arg(long, conflicts_with = "all")]
    separate: bool,
    /// The top directory of a project; with an option, any path in the mount.
    path: PathBuf,
}

/// Give a directory tree this project, except for the projects nested in it.
#[derive(Debug, Args)]
pub(super) struct ProjectOptions {
    #[command(flatten)]
    rules: RuleOptions,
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

fn say(line: &str) -> Result<(), Failure> {
    output::put(format!("{line}\n").as_bytes())
}

pub(super) fn set(options: &SetOptions) -> Result<(), Failure> {
    let (quotas, limits) = (Quotas::of(&options.path)?, [options.bytes, options.inodes]);
    quotas.await_deletions()?;
    let (target, subject) = match (&options.from, options.selection.account()) {
        (Some(file), _) => return set_from(&quotas, file, options.rules.into()),
        (None, Some(account)) => {
            check_limitable(account).map_err(Failure::new)?;
            if limits == [None; 2] {
                let what = format!("no limit is given for {account}; add --bytes or --inodes");
                return Err(Failure::new(what));
            }
            (Target::Account(account), account.to_string())
        }
        (None, None) => {
            let dir = Directory::find(&quotas, &options.path)?;
            (Target::Directory(dir, None), plain(options.path.display()))
        }
    };
    let request = Request { target, limits, subject: subject.clone() };
    let done = request::set(&quotas, &[request], options.rules.into())?;
    let account = done.accounts[0];
    let note = match account.kind {
        AccountKind::User | AccountKind::Group => incomplete(&quotas, quotas.is_complete()?),
        AccountKind::Project if options.selection.account().is_some() => String::new(),
        AccountKind::Project => format!(" in {account}"),
    };
    say(&format!("{subject}: {}{note}", Figures::read(&quotas, account)?))?;
    warn_of_other_trees(&done)
}

fn warn_of_other_trees(done: &Done) -> Result<(), Failure> {
    done.scattered.iter().try_for_each(|id| {
        say(&format!(
            "project {id} has inodes that this command has not found; if it has other trees, run \
             {assign} on each, so that the limit holds there too",
            assign = command!("outrider quota project DIR {}", id)
        ))
    })
}

/// The end of a line about users or groups.
fn incomplete(quotas: &Quotas, is_complete: bool) -> String {
    match is_complete {
        true => String::new(),
        false => format!(
            "; older files do not count until you run {scan}",
            scan = command!("outrider quota scan {}", quotas.at)
        ),
    }
}

fn set_from(quotas: &Quotas, file: &Path, rules: Rules) -> Result<(), Failure> {
    let text = limits_file::read(file).map_err(|error| system_error(file, "read", &error))?;
    let (shown, dirs) = (plain(file.display()), RefCell::new(BTreeMap::new()));
    let project = |path: &str| {
        let dir = Directory::find(quotas, Path::new(path)).map_err(|failure| failure.what)?;
        let subject = dir.account().map_or(Subject::NewProject(dir.ino), Subject::Account);
        dirs.borrow_mut().insert(subject, dir);
        Ok(subject)
    };
    let lines = limits_file::parse(&text, &project).map_err(|(number, why)| {
        Failure::new(format!("{shown}, line {number}: {}; nothing was changed", plain(why)))
    })?;
    let dirs = dirs.into_inner();
    let request = |line: &Line, outcome: &str| Request {
        target: match line.subject {
            Subject::Account(it) if !dirs.contains_key(&line.subject) => Target::Account(it),
            subject => Target::Directory(dirs[&subject].clone(), None),
        },
        limits: [Some(line.blocks), Some(line.inodes)],
        subject: format!("{shown}, line {}: {outcome}: {}", line.number, line.subject),
    };
    let (rounds, mut outcome) = (rounds(&lines, &dirs), "nothing was changed");
    if rounds.len() > 1 {
        let all: Vec<_> = rounds.iter().flatten().map(|line| request(line, outcome)).collect();
        request::check_nested(quotas, &all, rules)?;
    }
    let mut done = Vec::new();
    for round in rounds {
        let mut requests: Vec<_> = round.iter().map(|line| request(line, outcome)).collect();
        for request in requests.iter_mut().filter(|_| !done.is_empty()) {
            if let Target::Directory(dir, _) = &mut request.target {
                *dir = Directory::find(quotas, &dir.path)?;
            }
        }
        done.push(request::set(quotas, &requests, rules)?);
        outcome = "only some limits were set";
    }
    let note = incomplete(quotas, quotas.is_complete()?);
    say(&format!("{shown}: accounts whose limits were set: {}{note}", lines.len()))?;
    done.iter().try_for_each(warn_of_other_trees)
}

/// Groups the lines so that a directory becomes a project only after those around it have theirs.
/// New projects come last in a round, so that they take no ID which another line names.
fn rounds(lines: &[Line], dirs: &BTreeMap<Subject, Directory>) -> Vec<Vec<Line>> {
    let paths: BTreeSet<&Path> = dirs.values().map(|dir| dir.path.as_path()).collect();
    let (known, new): (Vec<Line>, _) =
        lines.iter().partition(|line| matches!(line.subject, Subject::Account(_)));
    let mut rounds = BTreeMap::from([(0, known)]);
    for line in new {
        let above = dirs[&line.subject].path.ancestors().skip(1);
        rounds.entry(above.filter(|path| paths.contains(path)).count()).or_default().push(line);
    }
    rounds.into_values().collect()
}

pub(super) fn clear(options: &ClearOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    quotas.await_deletions()?;
    let (account, dir) = match options.selection.account() {
        _ if options.all => return clear_all(&quotas),
        Some(account) => (account, None),
        None => {
            let dir = Directory::find(&quotas, &options.path)?;
            if dir.account().is_none() && dir.unfinished(&transaction::read(&quotas)?).is_some() {
                let shown = plain(options.path.display());
                return Err(Failure::new(format!(
                    "a quota command for {shown} is running, or was interrupted; complete it with \
                     {set}, and then clear it",
                    set = command!("outrider quota set {}", options.path)
                )));
            }
            (dir.require_account()?, Some(dir))
        }
    };
    let projects = transaction::read(&quotas)?;
    let (id, project) = (account.id, projects.get(account.id));
    let may_join = account.kind == AccountKind::Project && !options.separate;
    let is_bound =
        |projects: &Projects| may_join && projects.get(projects.get(id).parent).is_limited();
    let dir = match dir {
        None if may_join && (is_bound(&projects) || is_shown(&quotas, project.top)?) => {
            Directory::top_of(&quotas, id, project.top)?
        }
        dir => dir,
    };
    // A tree that was moved out of its parent owes it nothing.
    let has_left = dir
        .as_ref()
        .is_some_and(|dir| dir.ino == project.top && dir.parent_project != project.parent);
    let joining =
        dir.as_ref().filter(|dir| may_join && projects.get(dir.parent_project).is_limited());
    let joining = joining.map(|dir| Join::survey(&quotas, dir, dir.parent_project)).transpose()?;
    let joining = joining.map(Join::ending_limits);
    // An independent tree whose files do not fit in the enclosing limit stays outside it.
    let excess = joining.as_ref().and_then(|join| join.excess(&projects));
    let is_nested = is_bound(&projects) && !has_left;
    let stays_outside = excess.filter(|_| !is_nested);
    let joining = joining.filter(|_| stays_outside.is_none());
    if let Some(join) = &joining {
        join.run(&quotas, Rules::default())?;
        if is_nested {
            return report_join(&quotas, join.dir, id);
        }
    }
    transaction::run(&quotas, (false, &|_| None), |projects| {
        if is_bound(projects) && !has_left {
            return Err(Failure::new(format!(
                "{account} has a tree inside project {}, whose limits must hold for it; clear that \
                 tree by its path, or add --separate",
                project.parent
            )));
        }
        let is_separate = options.separate || stays_outside.is_some();
        let is_unbound = is_separate || has_left;
        remove_limits(projects, account);
        if account.kind == AccountKind::Project {
            let parent = if is_unbound { 0 } else { projects.get(id).parent };
            projects.change(id, |it| (it.parent, it.is_separate) = (parent, is_separate));
        }
        Ok(())
    })?;
    if let Some(join) = joining {
        return report_join(&quotas, join.dir, id);
    }
    if let Some(why) = stays_outside {
        return say(&format!(
            "{account}: no limits; it stays outside the enclosing limit, because {why}"
        ));
    }
    say(&format!("{account}: no limits"))?;
    match dir.filter(|_| may_join) {
        Some(dir) => say(&how_to_end(&dir.path, dir.parent_project)),
        None => Ok(()),
    }
}

/// The advice for a tree whose project stays without limits.
fn how_to_end(dir: &Path, parent: u32) -> String {
    format!(
        "a project without limits is still counted, so mv copies directories into and out of it; \
         {assign} ends it",
        assign = command!("outrider quota project {} {}", dir, parent)
    )
}

fn report_join(quotas: &Quotas, dir: &Directory, id: u32) -> Result<(), Failure> {
    let (shown, parent) = (plain(dir.path.display()), dir.parent_project);
    let state = quotas.account(Account::project(id))?;
    let is_nested = transaction::read(quotas)?.get(id).parent != 0;
    let note = match state.usage.inodes {
        0 => String::new(),
        left if state.has_limits() && !is_nested => format!(
            "; project {id} keeps separate limits while it has other inodes, such as deleted files \
             that are open, now {left}"
        ),
        left if state.has_limits() => {
            format!("; project {id} keeps its limits while it has other inodes, now {left}")
        }
        left => format!("; project {id} has no limits for its other inodes, now {left}"),
    };
    say(&format!("{shown}: only the limits of project {parent} apply{note}"))
}

fn clear_all(quotas: &Quotas) -> Result<(), Failure> {
    let accounts = quotas.list(0, u64::MAX)?.accounts;
    let limited = || accounts.iter().filter(|state| state.has_limits());
    transaction::run(quotas, (false, &|_| None), |projects| {
        let nested = projects.select(|project| project.is_limited());
        let all = limited().map(|it| it.account).chain(nested.into_iter().map(Account::project));
        all.for_each(|account| remove_limits(projects, account));
        Ok(())
    })?;
    say(&format!("accounts whose limits were removed: {}", limited().count()))?;
    let is_tree =
        |it: &AccountState| it.account.kind == AccountKind::Project && it.usage.inodes > 0;
    if accounts.iter().any(is_tree) { say(&how_to_end(Path::new("DIR"), 0)) } else { Ok(()) }
}

fn remove_limits(projects: &mut Projects, account: Account) {
    match account.kind {
        AccountKind::User | AccountKind::Group => projects.limit_owner(account, [0; 2]),
        AccountKind::Project => projects.change(account.id, |project| project.whole = [0; 2]),
    }
}

pub(super) fn project(options: &ProjectOptions) -> Result<(), Failure> {
    let (quotas, id) = (Quotas::of(&options.dir)?, options.id);
    let (dir, shown) = (Directory::find(&quotas, &options.dir)?, plain(options.dir.display()));
    let changed = if [0, dir.parent_project].contains(&id) {
        Join::survey(&quotas, &dir, id)?.run(&quotas, options.rules.into())?
    } else {
        let (target, subject) = (Target::Directory(dir, Some(id)), format!("project {id}"));
        request::set(
            &quotas,
            &[Request { target, limits: [None; 2], subject }],
            options.rules.into(),
        )?
        .changed
    };
    say(&format!("{shown}: project {id}; inodes changed: {changed}"))
}

pub(super) fn scan(options: &ScanOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    let (mut progress, mut counted) = (Progress::new(), 0);
    let mut is_complete = quotas.is_complete()?;
    let mut pacing = Pacing::new(&quotas.at);
    while !is_complete {
        pacing.wait(counted);
        let step = quotas.count()?;
        let (next, end) = (step.next.get(), step.end.get());
        (counted, is_complete) = (counted + step.changed.get(), next >= end);
        let percent = next / end.div_ceil(100).max(1);
        progress.show(|| format!("{percent}%, {} counted", plural(counted, "inode")));
    }
    progress.erase();
    say(&format!("{}: all inodes are counted, {counted} of them now", plain(quotas.at.display())))
}

/// The options that decide how limits are checked and nested.
#[derive(Debug, Clone, Copy, Args)]
struct RuleOptions {
    /// Set a limit even if the usage is above it. Nothing can then be added.
    #[arg(long)]
    force: bool,
    /// Do not nest: take nothing out of the enclosing limits, and leave the projects in the tree
    /// outside the new ones.
    #[arg(long)]
    separate: bool,
    /// Nest an independent project in the one that it is in.
    #[arg(long, conflicts_with = "separate")]
    nest: bool,
}

impl From<RuleOptions> for Rules {
    fn from(RuleOptions { force, separate, nest }: RuleOptions) -> Rules {
        Rules { force, separate, nest }
    }
}
