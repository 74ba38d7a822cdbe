//! The durations of single tests, which stable Rust's harness does not print.
//!
//! The harness starts the tests in the order of their names, each as soon as a thread is free. The
//! times at which it prints the results therefore also tell when each test began.

use std::cmp::Reverse;
use std::time::Duration;

/// The length of a program's output in bytes, and the time since its start, at each growth.
pub(super) type Growth = Vec<(u64, Duration)>;

/// The name and the result of the test whose end this line reports.
pub(super) fn result(line: &str) -> Option<(&str, &str)> {
    line.strip_prefix("test ")?.split_once(" ... ")
}

/// The tests and their durations, the longest first.
pub(super) fn of_tests<'a>(
    printed: &'a str,
    growth: &Growth,
    threads: usize,
) -> Vec<(&'a str, Duration)> {
    let (mut tests, mut length) = (Vec::new(), 0);
    for line in printed.lines().take_while(|line| *line != "successes:") {
        length += line.len() as u64 + 1;
        let ended = growth.iter().find(|(bytes, _)| *bytes >= length);
        tests.extend(result(line).zip(ended).map(|((name, _), (_, at))| (name, *at)));
    }
    let ends: Vec<Duration> = tests.iter().map(|(_, at)| *at).collect();
    tests.sort_unstable();
    for ((_, time), start) in tests.iter_mut().skip(threads).zip(ends) {
        *time = time.saturating_sub(start);
    }
    tests.sort_by_key(|(_, took)| Reverse(*took));
    tests
}

#[cfg(test)]
mod tests {
    use super::of_tests;
    use std::time::Duration;

    #[test]
    fn test_begins_when_a_thread_becomes_free() {
        let printed = "test b ... ok\ntest c ... ok\ntest a ... ok\ntest d ... ok\n";
        let growth = [(14, 1), (28, 3), (56, 9)].map(|(end, at)| (end, Duration::from_secs(at)));
        let expected = [("a", 9), ("d", 6), ("c", 2), ("b", 1)];
        let expected = expected.map(|(name, took)| (name, Duration::from_secs(took)));
        assert_eq!(of_tests(printed, &growth.into(), 2), expected);
    }
}
