//! Quotas in file operations. The mount's `quotas` does the reads and messages that these wait for.
//!
//! | module | job |
//! |---|---|
//! | `accounts` | the counter, the limits and the others' usage of each account in use |
//! | `charges` | counting what a change adds and frees |
//! | `limits` | enforcement: admitting growth, or refusing it with EDQUOT |
//! | `projects` | which project an inode has, and the operations that administer quotas |

mod accounts;
mod charges;
mod limits;
mod metadata;
mod projects;

pub(super) use accounts::Accounts;
pub(super) use charges::Charges;
pub(super) use limits::QuotaTask;
pub(super) use projects::project_after_move;
