//! How accounts and limits are written on the command line and in files.

use crate::size;
use clap::Args;
use nix::unistd::{Gid, Group, Uid, User};
use outrider_core::format::BLOCK_BYTES;
use outrider_core::format::account::{Account, AccountKind};
use outrider_core::format::quota::LIMIT_MAX;

/// The options that select an account.
#[derive(Debug, Args)]
#[group(id = "account", multiple = false)]
pub(super) struct Selection {
    /// A user, by name or ID.
    #[arg(long, value_parser = |text: &str| parse_account(AccountKind::User, text))]
    user: Option<Account>,
    /// A group, by name or ID.
    #[arg(long, value_parser = |text: &str| parse_account(AccountKind::Group, text))]
    group: Option<Account>,
    /// A project, by ID.
    #[arg(long, value_name = "ID")]
    #[arg(value_parser = |text: &str| parse_account(AccountKind::Project, text))]
    project: Option<Account>,
}

impl Selection {
    pub(super) fn account(&self) -> Option<Account> {
        self.user.or(self.group).or(self.project)
    }
}

/// Parses an ID, or the name of a user or group on this host.
pub(in crate::cli) fn parse_account(kind: AccountKind, text: &str) -> Result<Account, String> {
    let id = match kind {
        _ if text.bytes().all(|byte| byte.is_ascii_digit()) => Ok(text.parse().ok()),
        AccountKind::User => User::from_name(text).map(|it| it.map(|user| user.uid.as_raw())),
        AccountKind::Group => Group::from_name(text).map(|it| it.map(|group| group.gid.as_raw())),
        AccountKind::Project => Ok(None),
    };
    match (id, kind) {
        (Ok(Some(0) | None), AccountKind::Project) => {
            Err(format!("{text:?} is not a project; use an ID from 1 to {}", u32::MAX))
        }
        (Ok(Some(id)), _) => Ok(Account { kind, id }),
        (Ok(None), _) => Err(format!("this host has no {} {text:?}; use its ID", kind.name())),
        (Err(error), _) => Err(format!("cannot look up {text:?}: {error}; use its ID")),
    }
}

/// The name of a user or group on this host.
pub(super) fn name(account: Account) -> Option<String> {
    match account.kind {
        AccountKind::User => Some(User::from_uid(Uid::from_raw(account.id)).ok()??.name),
        AccountKind::Group => Some(Group::from_gid(Gid::from_raw(account.id)).ok()??.name),
        AccountKind::Project => None,
    }
}

/// Checks that an account can have limits.
pub(super) fn check_limitable(account: Account) -> Result<Account, String> {
    match account.id {
        0 => Err(format!("{} 0 has no limits; limit a directory instead", account.kind.name())),
        _ => Ok(account),
    }
}

fn is_none(text: &str) -> bool {
    text == "-" || text.eq_ignore_ascii_case("none")
}

/// Parses a limit on space. Returns it in blocks, rounded up; 0 means none.
pub(super) fn parse_blocks(text: &str) -> Result<u64, String> {
    match if is_none(text) {
        0
    } else {
        size::parse(size::unsigned(text)?)?.div_ceil(BLOCK_BYTES as u64)
    } {
        blocks @ ..=LIMIT_MAX => Ok(blocks),
        _ => Err(format!("{text} is too large")),
    }
}

/// Parses a limit on inodes; 0 means none.
pub(super) fn parse_inodes(text: &str) -> Result<u64, String> {
    match if is_none(text) { Ok(0) } else { size::unsigned(text)?.parse() } {
        Ok(inodes @ ..=LIMIT_MAX) => Ok(inodes),
        Ok(_) => Err(format!("{text} is too large")),
        Err(_) => Err(format!("{text:?} is not a number of inodes; use digits only, or none")),
    }
}
