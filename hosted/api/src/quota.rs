//! Quota operations as extended attributes. The name encodes the operation.
//!
//! | call | name | operation |
//! |---|---|---|
//! | getxattr | `outrider.quota.project` | the project of the inode that it is read from |
//! | getxattr | `outrider.quota.list.FIRST.LAST` | the accounts between two account numbers |
//! | getxattr | `outrider.quota.assign.INO.DIR.PROJECT` | sets the project of an inode |
//! | getxattr | `outrider.quota.count` | counts the next inodes |
//! | setxattr | `outrider.quota.limits` | sets the limits in the value |
//!
//! Two changes use getxattr(2) because they wait for the cluster locks of other inodes. During a
//! setxattr(2) the kernel would hold an inode lock that a revoke may need.

pub mod nesting;
pub mod place;

use crate::error::{Error, Result};
use crate::volume::Volume;
use crate::xattr::{TRUSTED, UNCHECKED_XATTR_PREFIX, try_value};
use outrider_core::client::op::quota::{
    AccountRecord, LIMITS_PER_CHANGE, NewLimitsRecord, ProgressRecord,
};
use outrider_core::format::Ino;
pub use outrider_core::format::account::{Account, AccountKind};
pub use outrider_core::format::quota::{LIMIT_MAX, Limits, Usage};
use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};
use rustix::io::{self, Errno};
use std::path::Path;
use std::result;
use zerocopy::{FromBytes, IntoBytes};

/// The attribute with the project of an inode.
pub const PROJECT_XATTR: &str = "outrider.quota.project";
/// The attribute that counts the next inodes when it is read.
pub const COUNT_XATTR: &str = "outrider.quota.count";
/// The attribute to which new limits are written.
pub const LIMITS_XATTR: &str = "outrider.quota.limits";
/// The start of the attributes with accounts.
pub const LIST: &str = "outrider.quota.list.";
/// The start of the attributes that set a project.
pub const ASSIGN: &str = "outrider.quota.assign.";

/// The attribute with the accounts that have these numbers, and those between them.
#[must_use]
pub fn list_xattr(first: u64, last: u64) -> String {
    format!("{LIST}{first}.{last}")
}

/// The attribute that sets the project of an inode in `dir`, or anywhere if that is 0.
#[must_use]
pub fn assign_xattr(ino: Ino, dir: Ino, project: u32) -> String {
    format!("{ASSIGN}{}.{}.{project}", ino.0, dir.0)
}

/// Makes a call with an attribute's name, under the prefix for which the kernel checks this
/// process's capabilities. In a user namespace only the mount can do that, under the bare name.
fn privileged<T>(name: &str, mut call: impl FnMut(&str) -> io::Result<T>) -> io::Result<T> {
    match call(&format!("{TRUSTED}{name}")) {
        Err(Errno::PERM | Errno::NODATA) => call(name),
        result => result,
    }
}

/// Atomically sets the limits of as many accounts as one change takes, in the mount of `path`.
pub fn write_limits(path: &Path, new: &[(Account, Limits)]) -> io::Result<()> {
    let record = |(account, limits): &(Account, Limits)| NewLimitsRecord::new(*account, limits);
    let records: Vec<_> = new.iter().map(record).collect();
    privileged(LIMITS_XATTR, |name| lsetxattr(path, name, records.as_bytes(), XattrFlags::empty()))
}

/// Reads one of the two attributes that make a change.
pub fn read_progress(path: &Path, name: &str) -> io::Result<ProgressRecord> {
    let mut bytes = [0; size_of::<ProgressRecord>()];
    privileged(name, |name| lgetxattr(path, name, &mut bytes[..]))?;
    Ok(zerocopy::transmute!(bytes))
}

impl Volume {
    /// The accounts that have limits or usage. A volume without quotas has none.
    pub fn accounts(&self) -> Result<Vec<AccountState>> {
        if !self.identity()?.has_quotas {
            return Ok(Vec::new());
        }
        let page = |from| {
            let name = format!("{UNCHECKED_XATTR_PREFIX}{}", list_xattr(from, u64::MAX));
            Ok(try_value(self.path(), &name)?)
        };
        Ok(Listing::read((0, u64::MAX), page, || Error::Malformed)?.accounts)
    }

    /// The stored limits, with the [places](place) of projects. A volume without quotas has none.
    /// Limits that change meanwhile may be partly old and partly new.
    pub fn limits(&self) -> Result<Vec<(Account, Limits)>> {
        let accounts = self.accounts()?;
        let is_stored = |it: &&AccountState| {
            it.account != Account::GENERATION && it.limits != Limits::default()
        };
        Ok(accounts.iter().filter(is_stored).map(|it| (it.account, it.limits)).collect())
    }

    /// Stores limits as [`Volume::limits`] returns them, whatever the usage is. This is for
    /// restoring a volume: it is not atomic, and does not check their nesting.
    pub fn set_limits(&self, new: &[(Account, Limits)]) -> Result<()> {
        Ok(new.chunks(LIMITS_PER_CHANGE).try_for_each(|some| write_limits(self.path(), some))?)
    }

    /// Sets the project of one inode, whatever the limits are.
    pub fn set_project(&self, ino: Ino, project: u32) -> Result<()> {
        Ok(read_progress(self.path(), &assign_xattr(ino, Ino(0), project)).map(drop)?)
    }
}

/// The limits and the usage of an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AccountState {
    /// The account.
    pub account: Account,
    /// Its limits.
    pub limits: Limits,
    /// Its usage.
    pub usage: Usage,
}

impl AccountState {
    /// Whether it has a limit.
    #[must_use]
    pub fn has_limits(&self) -> bool {
        self.limits.blocks > 0 || self.limits.inodes > 0
    }

    /// Whether it has a limit or usage, and not only a value in `top`.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        self.has_limits() || self.usage != Usage::ZERO
    }
}

/// The accounts in a range that have limits or usage.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// Every inode is counted. False if the range does not begin at 0.
    pub is_complete: bool,
    /// The accounts, in order.
    pub accounts: Vec<AccountState>,
}

impl Listing {
    /// Reads the accounts with these numbers and those between them. `page` returns the result of a
    /// read of [`list_xattr`] from the given number on.
    ///
    /// # Errors
    ///
    /// That of `page`, or `malformed` if a reply cannot be parsed.
    pub fn read<E>(
        (first, last): (u64, u64),
        mut page: impl FnMut(u64) -> result::Result<Vec<u8>, E>,
        malformed: impl Fn() -> E,
    ) -> result::Result<Listing, E> {
        let (mut listing, mut from) = (Listing::default(), first);
        loop {
            let bytes = page(from)?;
            let records = <[AccountRecord]>::ref_from_bytes(&bytes).map_err(|_| malformed())?;
            for record in records {
                if record.account.get() == 0 {
                    listing.is_complete = true;
                    continue;
                }
                let account = Account::parse(record.account.get()).map_err(|_| malformed())?;
                let limits = Limits::parse(record.limits.as_bytes()).map_err(|_| malformed())?;
                let usage = Usage::from(&record.usage);
                if (limits, usage) != (Limits::default(), Usage::ZERO) {
                    listing.accounts.push(AccountState { account, limits, usage });
                }
            }
            match records.last().map(|record| record.account.get()) {
                Some(reached) if (from..last).contains(&reached) => from = reached + 1,
                Some(_) | None => return Ok(listing),
            }
        }
    }
}
