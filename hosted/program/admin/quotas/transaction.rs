//! Changes of limits that depend on the current ones, while commands run on other hosts.
//!
//! # Invariants
//!
//! * Each write advances the [generation](Account::GENERATION), and the mount refuses it if another
//!   has come first. The command then reads and plans again. It holds no lock meanwhile, so a
//!   command that is stopped or killed delays no other.
//! * A write consists of whole [steps](Projects::steps), and all are checked before the first.

use super::directory::top_path;
use super::nesting::{Projects, Refusal};
use crate::admin::quotas::Quotas;
use crate::failure::Failure;
use outrider_core::client::op::quota::LIMITS_PER_CHANGE;
use outrider_core::format::Ino;
use outrider_core::format::account::Account;
use outrider_core::format::quota::{Limits, Usage};
use outrider_hosted::sys::escape::plain;
use std::collections::BTreeMap;

/// Names an account in a refusal, if the command has a name for it.
pub(crate) type Subject<'a> = &'a dyn Fn(Account) -> Option<String>;

/// All accounts with limits. The generation is read before the groups and the projects.
pub(crate) fn read(quotas: &Quotas) -> Result<Projects, Failure> {
    Ok(Projects::new(&quotas.list(0, u64::MAX)?.accounts))
}

/// The error for a refusal.
pub(crate) fn refused(quotas: &Quotas, subject: Subject<'_>, refusal: &Refusal) -> Failure {
    let Refusal { account, why } = refusal;
    let subject = subject(*account).unwrap_or_else(|| {
        // The path only adds to the message.
        match quotas.account(*account).and_then(|it| top_path(quotas, it.limits.top)) {
            Ok(Some(path)) => format!("{account} ({})", plain(path.display())),
            Ok(None) | Err(_) => account.to_string(),
        }
    });
    Failure::new(format!("{subject} {why}"))
}

/// Removes the projects of deleted directories, and stores the changes that `plan` makes.
pub(crate) fn run<T>(
    quotas: &Quotas,
    (is_forced, subject): (bool, Subject<'_>),
    plan: impl Fn(&mut Projects) -> Result<T, Failure>,
) -> Result<T, Failure> {
    loop {
        let mut projects = read(quotas)?;
        let mut generation = projects.limits(Account::GENERATION).top;
        let result = (|| {
            remove_deleted(quotas, &mut projects)?;
            let planned = plan(&mut projects)?;
            projects.check(is_forced).map_err(|it| refused(quotas, subject, &it))?;
            for mut write in writes(&projects)? {
                let top = Ino(generation.0.wrapping_add(1));
                write.insert(
                    Account::GENERATION,
                    Limits { top, ..projects.limits(Account::GENERATION) },
                );
                quotas.set_limits(&write.into_iter().collect::<Vec<_>>())?;
                generation = top;
            }
            Ok(planned)
        })();
        // A refusal too may rest on a listing that another command has changed.
        if result.is_ok() || quotas.account(Account::GENERATION)?.limits.top == generation {
            return result;
        }
    }
}

pub(crate) fn remove_deleted(quotas: &Quotas, projects: &mut Projects) -> Result<(), Failure> {
    for id in projects.select(|it| it.is_unfinished && it.usage == Usage::ZERO) {
        if top_path(quotas, projects.get(id).top)?.is_none() {
            projects.change(id, |project| project.is_unfinished = false);
        }
    }
    projects.remove_empty();
    Ok(())
}

/// Packs the steps into atomic writes, each with room for the generation.
fn writes(projects: &Projects) -> Result<Vec<BTreeMap<Account, Limits>>, Failure> {
    let mut writes = Vec::<BTreeMap<_, _>>::new();
    for step in projects.steps().iter().filter(|step| !step.is_empty()) {
        match writes.last_mut() {
            Some(write) if write.len() + step.len() < LIMITS_PER_CHANGE => {
                write.extend(step.clone());
            }
            _ if step.len() < LIMITS_PER_CHANGE => writes.push(step.iter().copied().collect()),
            _ => {
                return Err(Failure::new(
                    "too many limits would have to change at once; first make room in the \
                     enclosing limit",
                ));
            }
        }
    }
    Ok(writes)
}
