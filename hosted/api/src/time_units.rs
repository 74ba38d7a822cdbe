//! The warnings of Outrider's programs about times that protect data for less than was meant.

/// The warning for the value of an option, if it is a bare number, or minutes that may be meant as
/// months.
#[must_use]
pub fn doubt(option: &str, time: &str) -> Option<String> {
    let (number, unit, other) = match time.strip_suffix('m') {
        Some(number) => (number, "minute", "months"),
        None => (time, "second", "days"),
    };
    let count = number.parse::<f64>().ok().filter(|count| *count > 0.0)?;

    let meaning = crate::plural::plural(count, unit);
    Some(format!("warning: {option} {time} means {meaning}; for {other}, write {count}{other}"))
}

#[cfg(test)]
mod tests {
    use super::doubt;

    #[test]
    fn only_bare_numbers_and_m_are_doubted() {
        let expected = "warning: --for 30 means 30 seconds; for days, write 30days";
        assert_eq!(doubt("--for", "30").unwrap(), expected);
        assert!(doubt("--for", "6m").unwrap().ends_with("6 minutes; for months, write 6months"));
        assert!(doubt("--for", "1.5m").unwrap().contains("1.5 minutes"));
        for clear in ["30s", "6min", "1h30m", "6months", "30d", "500ms", "0"] {
            assert_eq!(doubt("--for", clear), None, "{clear}");
        }
    }
}
