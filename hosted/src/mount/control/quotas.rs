//! Turning the attributes of [`outrider_api::quota`] into quota operations.
//!
//! # Invariants
//!
//! * A change needs `CAP_SYS_ADMIN` in the mount's user namespace, and a listing
//!   `CAP_DAC_READ_SEARCH`, or else the prefix [`TRUSTED`].
//! * Any caller may read the account of its user, of one of its groups, or of one project.

use super::queries::parse_numbers;
use crate::fuse::verdict;
use crate::sys::mountinfo::UNCHECKED_XATTR_PREFIX;
use outrider_api::quota::{ASSIGN, COUNT_XATTR, LIMITS_XATTR, LIST, PROJECT_XATTR};
use outrider_api::xattr::TRUSTED;
use outrider_core::client::op::quota::QuotaOp;
use outrider_core::client::op::{Caller, Capability, Op, OpError, Question, Request, Verdict};
use outrider_core::format::Ino;
use outrider_core::format::account::{Account, AccountKind};

/// Turns a request for one of these attributes into its operation, as root's, if the caller may
/// make it. Returns whether it was one.
pub(in crate::mount) fn translate<B>(request: &mut Request<B>) -> Result<bool, OpError> {
    let (Op::Getxattr { ino, name } | Op::Setxattr { ino, name, .. }) = &request.op else {
        return Ok(false);
    };
    let Ok(name) = str::from_utf8(name.bytes()) else { return Ok(false) };
    let trusted = name.strip_prefix(TRUSTED);
    let bare = trusted.or(name.strip_prefix(UNCHECKED_XATTR_PREFIX)).unwrap_or(name);
    let op = match request.op {
        Op::Setxattr { .. } => (bare == LIMITS_XATTR).then_some(QuotaOp::SetLimits),
        _ => parse(*ino, bare),
    };
    let Some(op) = op else { return Ok(false) };
    if trusted.is_none() && !is_allowed(&request.caller, &op) {
        return Err(OpError::NotPermitted);
    }
    (request.op, request.caller.uid) = (Op::Quota(op), 0);
    Ok(true)
}

fn parse(ino: Ino, name: &str) -> Option<QuotaOp> {
    if let Some(numbers) = name.strip_prefix(LIST) {
        let [first, last] = parse_numbers(numbers)?;
        return Some(QuotaOp::list(first, last));
    }
    if let Some(numbers) = name.strip_prefix(ASSIGN) {
        let [ino, dir, project] = parse_numbers(numbers)?;
        let project = project.try_into().ok()?;
        return Some(QuotaOp::Assign { ino: Ino(ino), dir: Ino(dir), project });
    }
    match name {
        PROJECT_XATTR => Some(QuotaOp::Project { ino }),
        COUNT_XATTR => Some(QuotaOp::Count),
        _ => None,
    }
}

fn is_allowed(caller: &Caller, op: &QuotaOp) -> bool {
    let holds = |question| {
        caller.verdict(question).unwrap_or_else(|| verdict(caller, question)) == Verdict::Yes
    };
    let is_own = |number| match Account::parse(number) {
        Ok(Account { kind: AccountKind::User, id }) => id == caller.uid,
        Ok(Account { kind: AccountKind::Group, id }) => holds(Question::Member(id)),
        // statfs(2) shows as much of a project, and number 0 only says whether all is counted.
        Ok(Account { kind: AccountKind::Project, .. }) | Err(_) => true,
    };
    match op {
        QuotaOp::Project { .. } => true,
        QuotaOp::List { first, last } if first.second == last.second && is_own(first.second) => {
            true
        }
        QuotaOp::List { .. } => holds(Question::Capable(Capability::DacReadSearch)),
        QuotaOp::SetLimits | QuotaOp::Assign { .. } | QuotaOp::Count => {
            holds(Question::Capable(Capability::SysAdmin))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrider_api::quota::{assign_xattr, list_xattr};
    use outrider_core::client::op::XattrNameBuf;
    use outrider_core::format::item::Time;

    /// The operation of user 7 in group 8, whose capabilities the mount cannot see.
    fn translated(name: &str) -> Result<Op, OpError> {
        let name = XattrNameBuf::parse(name.as_bytes()).expect("a name");
        let (caller, op) = (Caller::checked(7, 8, 0), Op::Getxattr { ino: Ino(9), name });
        let mut request = Request::<()> { caller, now: Time::default(), op, buffer: None };
        translate(&mut request).map(|_| request.op)
    }

    #[test]
    fn users_read_only_their_own_accounts_and_change_nothing() {
        for (account, is_allowed) in [
            (Account::user(7), true),
            (Account::group(8), true),
            (Account::project(5), true),
            (Account::user(8), false),
            (Account::group(7), false),
        ] {
            let number = account.number();
            let expected = is_allowed.then(|| Op::Quota(QuotaOp::list(number, number)));
            assert_eq!(translated(&list_xattr(number, number)).ok(), expected, "{account}");
        }
        let assign = assign_xattr(Ino(3), Ino(2), 5);
        for name in [&list_xattr(0, u64::MAX), &assign, COUNT_XATTR] {
            assert_eq!(translated(name), Err(OpError::NotPermitted), "{name}");
        }
        let op = QuotaOp::Assign { ino: Ino(3), dir: Ino(2), project: 5 };
        assert_eq!(translated(&format!("{TRUSTED}{assign}")), Ok(Op::Quota(op)));
    }
}
