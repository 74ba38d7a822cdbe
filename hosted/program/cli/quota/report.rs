//! `outrider quota list` and `outrider quota du`.

use super::names::{Selection, name};
use crate::admin::quotas::Quotas;
use crate::admin::quotas::directory::top_path;
use crate::admin::quotas::nesting::{Amounts, Projects, amount, bytes, show, used};
use crate::admin::quotas::ranking::{FOREMOST_MAX, foremost};
use crate::failure::Failure;
use crate::volume::device::system_error;
use crate::{output, size};
use clap::Args;
use outrider_api::quota::AccountState;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};
use outrider_core::format::quota::{Limits, Usage};
use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::log;
use outrider_util::command;
use outrider_util::plural::plural;
use rustix::process::{getegid, geteuid, getgroups};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::path::PathBuf;

/// Show the usage and limits of all users, groups and projects, or of one.
///
/// Users other than root see their own account and those of their groups. Names are looked up for
/// up to 10,000 users and groups: those nearest to a limit, and then the largest.
#[derive(Debug, Args)]
pub(super) struct ListOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    selection: Selection,
    /// A path in the mount.
    path: PathBuf,
}

/// Show the space and inodes of the project that a directory is in, without reading its tree.
#[derive(Debug, Args)]
pub(super) struct DuOptions {
    /// Report as JSON.
    #[arg(long)]
    json: bool,
    /// A directory in a project.
    dir: PathBuf,
}

/// The usage and limits of an account.
pub(super) struct Figures {
    /// What mounts count and enforce.
    own: AccountState,
    /// The same with the projects nested in it, and the project that it is nested in, or 0. `None`
    /// if the caller may not read other projects.
    tree: Option<(Usage, Amounts, u32)>,
    /// What can refuse or admit a write although the figures of the tree do not show it.
    notes: Vec<String>,
}

/// The notes of a project: what its children leave to its own files, and an unfinished command.
fn notes(projects: &Projects, id: u32, children: &[u32]) -> Vec<String> {
    let (project, mut notes) = (projects.get(id), Vec::new());
    let amounts = |amount: &dyn Fn(usize) -> String| {
        let limited = (0..project.whole.len()).filter(|at| project.whole[*at] > 0);
        limited.map(amount).collect::<Vec<_>>().join(" and ")
    };
    if project.is_limited() && !children.is_empty() {
        let (own, used) = (project.own_limits(), used(project.usage));
        notes.push(format!(
            "the projects in it take {}; its other files use {}",
            amounts(&|at| show(at, project.whole[at].saturating_sub(own[at]))),
            amounts(&|at| format!("{} of {}", show(at, used[at]), show(at, own[at]))),
        ));
        let deleted = || children.iter().map(|id| projects.get(*id)).filter(|it| it.is_empty());
        if deleted().next().is_some() {
            notes.push(format!(
                "deleted directories still take {}; outrider quota set on its top directory gives \
                 that back",
                amounts(&|at| show(at, deleted().map(|child| child.own_limits()[at]).sum())),
            ));
        }
    }
    if project.is_unfinished {
        notes.push(
            "a quota command for it is running, or was interrupted and must be repeated".into(),
        );
    }
    notes
}

impl Figures {
    /// The figures of all accounts that are in use, given the listing of all.
    fn of_all(accounts: &[AccountState]) -> Vec<Figures> {
        let projects = Projects::new(accounts);
        let usage = projects.whole_usage();
        let mut children = BTreeMap::<u32, Vec<u32>>::new();
        for id in projects.select(|project| project.parent != 0) {
            children.entry(projects.get(id).parent).or_default().push(id);
        }
        let figures = |own: &AccountState| {
            let Account { kind, id } = own.account;
            if kind != AccountKind::Project {
                return own.is_in_use().then(|| Figures::alone(*own));
            }
            // The next change removes the limits of a deleted directory.
            let project = projects.get(id);
            let is_shown = !project.is_empty() || project.is_kept && project.is_limited();
            let tree = Some((usage[&id], project.whole, project.parent));
            let notes = notes(&projects, id, children.get(&id).map_or(&[], Vec::as_slice));
            is_shown.then_some(Figures { own: *own, tree, notes })
        };
        accounts.iter().filter_map(figures).collect()
    }

    fn alone(own: AccountState) -> Figures {
        let tree = Some((own.usage, [own.limits.blocks, own.limits.inodes], 0));
        Figures { own, tree, notes: Vec::new() }
    }

    pub(super) fn read(quotas: &Quotas, account: Account) -> Result<Figures, Failure> {
        if account.kind != AccountKind::Project {
            return Ok(Figures::alone(quotas.account(account)?));
        }
        let Some(listing) = quotas.list_if_permitted(Account::group(1).number(), u64::MAX)? else {
            return Ok(Figures { own: quotas.account(account)?, tree: None, notes: Vec::new() });
        };
        let found =
            Figures::of_all(&listing.accounts).into_iter().find(|it| it.own.account == account);
        let unused = AccountState { account, limits: Limits::default(), usage: Usage::ZERO };
        Ok(found.unwrap_or(Figures::alone(unused)))
    }

    /// The usage and limits of the whole tree, as far as they are known.
    fn whole(&self) -> (Usage, Amounts) {
        let AccountState { limits, usage, .. } = self.own;
        self.tree
            .map_or((usage, [limits.blocks, limits.inodes]), |(usage, limits, _)| (usage, limits))
    }

    /// Appends its notes to a report, one to a line.
    fn write_notes(&self, text: &mut String) {
        for note in &self.notes {
            let _ = writeln!(text, "{}: {note}", self.own.account);
        }
    }

    /// Adds them to a JSON object.
    fn add_to(&self, mut value: Value) -> Value {
        let AccountState { limits, usage, .. } = self.own;
        let tree = self.tree.map(|(usage, limits, _)| (usage, limits));
        for (prefix, figures) in
            [("", Some((usage, [limits.blocks, limits.inodes]))), ("tree_", tree)]
        {
            let limit =
                |at: usize| figures.map(|(_, limits)| limits[at]).filter(|limit| *limit > 0);
            value[format!("{prefix}bytes")] = json!(figures.map(|it| bytes(amount(it.0.blocks))));
            value[format!("{prefix}inodes")] = json!(figures.map(|it| amount(it.0.inodes)));
            value[format!("{prefix}limit_bytes")] = json!(limit(0).map(bytes));
            value[format!("{prefix}limit_inodes")] = json!(limit(1));
        }
        value["parent"] = json!(self.tree.map(|(_, _, parent)| parent).filter(|id| *id != 0));
        value
    }
}

/// As in "1 MiB of 10 GiB, 5 of 1000 inodes".
impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (usage, [blocks, inodes]) = self.whole();
        write!(f, "{}", size::show(bytes(amount(usage.blocks))))?;
        if blocks != 0 {
            write!(f, " of {}", size::show(bytes(blocks)))?;
        }
        match inodes {
            0 => write!(f, ", {}", plural(amount(usage.inodes), "inode")),
            limit => write!(f, ", {} of {}", amount(usage.inodes), plural(limit, "inode")),
        }
    }
}

pub(super) fn list(options: &ListOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    quotas.await_deletions()?;
    let accounts = match options.selection.account() {
        Some(account) => vec![Figures::read(&quotas, account)?],
        None if geteuid().is_root() => Figures::of_all(&quotas.list(0, u64::MAX)?.accounts),
        None => {
            let groups = getgroups().map_err(|error| quotas.failure(error))?;
            let groups =
                groups.into_iter().chain([getegid()]).map(|it| Account::group(it.as_raw()));
            let own: BTreeSet<_> = groups.chain([Account::user(geteuid().as_raw())]).collect();
            own.into_iter().map(|it| Figures::read(&quotas, it)).collect::<Result<_, _>>()?
        }
    };
    let is_complete = quotas.is_complete()?;
    let mut rows =
        vec![output::heading(["KIND", "ID", "USED", "LIMIT", "INODES", "LIMIT", "NAME"])];
    let mut values = Vec::new();
    let names = look_up_names(&accounts);
    for figures in &accounts {
        let (AccountState { account, limits, .. }, (usage, [blocks, inodes])) =
            (figures.own, figures.whole());
        let is_visible = limits.top == ROOT || figures.tree.is_some();
        let top =
            if account.kind == AccountKind::Project && is_visible { limits.top } else { Ino(0) };
        let path = top_path(&quotas, top)?.map(|path| path.display().to_string());
        let name = names.get(&account);
        if options.json {
            let kind = account.kind.name();
            let value = json!({ "kind": kind, "id": account.id, "name": name, "path": path });
            values.push(figures.add_to(value));
            continue;
        }

        let limit = |limit: u64, shown: String| if limit == 0 { "-".to_owned() } else { shown };
        rows.push(vec![
            account.kind.name().to_owned(),
            account.id.to_string(),
            size::show(bytes(amount(usage.blocks))),
            limit(blocks, size::show(bytes(blocks))),
            amount(usage.inodes).to_string(),
            limit(inodes, inodes.to_string()),
            name.or(path.as_ref()).map(plain).unwrap_or_default(),
        ]);
    }
    if options.json {
        return output::show(&json!({ "complete": is_complete, "accounts": values }), true);
    }
    let mut text = String::new();
    output::table(&mut text, &rows);
    accounts.iter().for_each(|figures| figures.write_notes(&mut text));
    if !is_complete {
        let _ = writeln!(
            text,
            "the usage of users and groups is incomplete; run {scan}",
            scan = command!("outrider quota scan {}", quotas.at)
        );
    }
    output::put(text.as_bytes())
}

/// The names of the foremost users and groups. Each lookup may ask a directory service.
fn look_up_names(accounts: &[Figures]) -> BTreeMap<Account, String> {
    let owners = || {
        accounts
            .iter()
            .map(|figures| &figures.own)
            .filter(|own| own.account.kind != AccountKind::Project)
    };
    if owners().count() > FOREMOST_MAX {
        log::notice(&format!(
            "only {FOREMOST_MAX} names are looked up; --user or --group shows any other"
        ));
    }

    let named = |state: &AccountState| Some((state.account, name(state.account)?));
    foremost(owners()).into_iter().filter_map(named).collect()
}

pub(super) fn du(options: &DuOptions) -> Result<(), Failure> {
    let (quotas, shown) = (Quotas::of(&options.dir)?, plain(options.dir.display()));
    let dir = options.dir.canonicalize().map_err(|it| system_error(&options.dir, "access", &it))?;
    let found = quotas.project(&dir)?;
    let project = found.project.get();
    if project == 0 {
        return Err(Failure::new(format!(
            "{shown} is in no project; run {set} to make it one",
            set = command!("outrider quota set {}", options.dir)
        )));
    }
    quotas.await_deletions()?;
    let figures = Figures::read(&quotas, Account::project(project))?;
    let is_top = dir.is_dir() && found.parent_project.get() != project;
    if options.json {
        let path = options.dir.display().to_string();
        let value = json!({ "path": path, "project": project, "is_top": is_top });
        return output::show(&figures.add_to(value), true);
    }
    let whole = if is_top { "" } else { ", of which this is only a part" };
    let mut text = format!("{shown}: {figures} in project {project}{whole}\n");
    figures.write_notes(&mut text);
    output::put(text.as_bytes())
}
