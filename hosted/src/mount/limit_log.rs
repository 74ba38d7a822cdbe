//! Log lines for limits that a mount has reached, at most one a minute for each limit.

use outrider_core::fair_share::{Limit, LimitReached};
use outrider_hal::Instant;
use std::collections::BTreeMap;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(60);

/// The time at which each limit was last logged.
#[derive(Debug, Default)]
pub struct LimitLog(BTreeMap<Limit, Instant>);

impl LimitLog {
    /// The line to log for an event, unless its limit was logged recently.
    pub fn line(&mut self, now: Instant, reached: LimitReached) -> Option<String> {
        if self.0.get(&reached.limit).is_some_and(|last| now < last.plus(INTERVAL)) {
            return None;
        }
        self.0.insert(reached.limit, now);
        Some(describe(reached))
    }
}

fn describe(LimitReached { limit, user, max }: LimitReached) -> String {
    let (what, effect) = match limit {
        Limit::OpenFiles => ("open files", "open fails with ENFILE"),
        Limit::Requests => ("requests in progress", "further requests wait"),
        Limit::FileLocks => ("file locks", "further locks fail with ENOLCK"),
        Limit::FileLockWaiters => ("waiters for file locks", "further waits fail with ENOLCK"),
        Limit::LeaderFileLocks => {
            return "the leader has reached its limit of file locks or waiters; further locks fail \
                    with ENOLCK"
                .to_owned();
        }
        Limit::ReportedFileLocks => {
            return format!(
                "this mount holds more than the limit of {max} file locks that the new leader has \
                 room for; the leader grants no file locks to any host until programs here release \
                 some, or a current `outrider server` leads"
            );
        }
    };
    let subject = user.map_or("the mount".to_owned(), |user| format!("user {user}"));
    format!("{subject} has reached the limit of {max} {what}; {effect}")
}

#[cfg(test)]
mod tests {
    use super::{INTERVAL, Instant, Limit, LimitLog, LimitReached};

    #[test]
    fn each_limit_is_logged_once_per_interval() {
        let (mut log, start) = (LimitLog::default(), Instant(1));
        let files = LimitReached { limit: Limit::OpenFiles, user: Some(7), max: 64 };
        let line = "user 7 has reached the limit of 64 open files; open fails with ENFILE";
        assert_eq!(log.line(start, files).as_deref(), Some(line));
        assert_eq!(log.line(start.plus(INTERVAL / 2), files), None);
        assert!(log.line(start, LimitReached { limit: Limit::FileLocks, ..files }).is_some());
        assert!(log.line(start.plus(INTERVAL), files).is_some());
    }
}
