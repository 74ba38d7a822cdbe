//! `outrider quota list` and `outrider quota du`.

use super::names::{Selection, amount, bytes, name};
use crate::admin::quotas::Quotas;
use crate::admin::virtual_xattr::{query_failure, volume_of};
use crate::cli::output;
use crate::failure::Failure;
use crate::size;
use crate::volume::device::system_error;
use clap::Args;
use outrider_core::client::fs::ROOT;
use outrider_core::format::Ino;
use outrider_core::format::account::Account;
use outrider_core::format::quota::Usage;
use outrider_hosted::mount::quotas::{AccountState, Listing};
use outrider_hosted::sys::escape::plain;
use rustix::process::{getegid, geteuid, getgroups};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::PathBuf;

/// Show the usage and limits of all users, groups and projects, or of one.
///
/// Users other than root see their own account and those of their groups.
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

pub(super) fn list(options: &ListOptions) -> Result<(), Failure> {
    let quotas = Quotas::of(&options.path)?;
    quotas.await_deletions()?;
    let Listing { is_complete, accounts } = match options.selection.account() {
        Some(account) => of_accounts(&quotas, [account].into())?,
        None if geteuid().is_root() => {
            let mut listing = quotas.list(0, u64::MAX)?;
            // All that is left of a deleted project without limits is the number of its top.
            listing.accounts.retain(|it| it.usage != Usage::ZERO || has_limits(it));
            listing
        }
        None => {
            let groups = getgroups().map_err(|error| quotas.failure(error))?;
            let groups =
                groups.into_iter().chain([getegid()]).map(|it| Account::group(it.as_raw()));
            of_accounts(&quotas, groups.chain([Account::user(geteuid().as_raw())]).collect())?
        }
    };
    let mut rows =
        vec![output::heading(["KIND", "ID", "USED", "LIMIT", "INODES", "LIMIT", "NAME"])];
    let mut values = Vec::new();
    for state in &accounts {
        let AccountState { account, limits, usage } = *state;
        let (name, path) = (name(account), top_path(&quotas, limits.top)?);
        let limit = |limit: u64, shown: String| if limit == 0 { "-".to_owned() } else { shown };
        rows.push(vec![
            account.kind.name().to_owned(),
            account.id.to_string(),
            size::show(bytes(amount(usage.blocks))),
            limit(limits.blocks, size::show(bytes(limits.blocks))),
            amount(usage.inodes).to_string(),
            limit(limits.inodes, limits.inodes.to_string()),
            name.as_ref().or(path.as_ref()).map(plain).unwrap_or_default(),
        ]);
        let (kind, id) = (account.kind.name(), account.id);
        values.push(with_figures(
            json!({ "kind": kind, "id": id, "name": name, "path": path }),
            state,
        ));
    }
    if options.json {
        return output::show(&json!({ "complete": is_complete, "accounts": values }), true);
    }
    let mut text = String::new();
    output::table(&mut text, &rows);
    if !is_complete {
        let at = plain(quotas.at.display());
        let _ = writeln!(
            text,
            "the usage of users and groups is incomplete; run outrider quota scan {at}"
        );
    }
    output::put(text.as_bytes())
}

fn of_accounts(quotas: &Quotas, accounts: BTreeSet<Account>) -> Result<Listing, Failure> {
    let accounts = accounts.into_iter().map(|it| quotas.account(it)).collect::<Result<_, _>>()?;
    Ok(Listing { is_complete: quotas.is_complete()?, accounts })
}

pub(super) fn has_limits(state: &AccountState) -> bool {
    state.limits.blocks > 0 || state.limits.inodes > 0
}

/// The path of a project's top directory from the volume's root. Only root can resolve it.
fn top_path(quotas: &Quotas, top: Ino) -> Result<Option<String>, Failure> {
    let path = match top {
        Ino(0) => None,
        ROOT => Some(std::path::PathBuf::new()),
        _ if geteuid().is_root() => {
            volume_of(&quotas.at)?.paths(top).map_err(query_failure(&quotas.at))?.pop()
        }
        _ => None,
    };
    Ok(path.map(|path| format!("/{}", path.display())))
}

/// Adds the usage and limits of an account to a JSON object.
fn with_figures(mut value: Value, AccountState { limits, usage, .. }: &AccountState) -> Value {
    let limit = |limit: u64| (limit > 0).then_some(limit);
    value["bytes"] = json!(bytes(amount(usage.blocks)));
    value["inodes"] = json!(amount(usage.inodes));
    value["limit_bytes"] = json!(limit(bytes(limits.blocks)));
    value["limit_inodes"] = json!(limit(limits.inodes));
    value
}

/// The usage and limits of an account, as in "1 MiB of 10 GiB, 5 of 1000 inodes".
pub(super) fn figures(AccountState { limits, usage, .. }: &AccountState) -> String {
    let of =
        |limit: u64, shown: String| if limit == 0 { String::new() } else { format!(" of {shown}") };
    format!(
        "{}{}, {}{} inodes",
        size::show(bytes(amount(usage.blocks))),
        of(limits.blocks, size::show(bytes(limits.blocks))),
        amount(usage.inodes),
        of(limits.inodes, limits.inodes.to_string()),
    )
}

pub(super) fn du(options: &DuOptions) -> Result<(), Failure> {
    let (quotas, shown) = (Quotas::of(&options.dir)?, plain(options.dir.display()));
    let dir = options.dir.canonicalize().map_err(|it| system_error(&options.dir, "access", &it))?;
    let found = quotas.project(&dir)?;
    let project = found.project.get();
    if project == 0 {
        return Err(Failure::new(format!(
            "{shown} is in no project; run outrider quota set {shown} to make it one"
        )));
    }
    quotas.await_deletions()?;
    let state = quotas.account(Account::project(project))?;
    let is_top = dir.is_dir() && found.parent_project.get() != project;
    if options.json {
        let path = options.dir.display().to_string();
        let value = json!({ "path": path, "project": project, "is_top": is_top });
        return output::show(&with_figures(value, &state), true);
    }
    let whole = if is_top { "" } else { ", of which this is only a part" };
    output::put(format!("{shown}: {} in project {project}{whole}\n", figures(&state)).as_bytes())
}
