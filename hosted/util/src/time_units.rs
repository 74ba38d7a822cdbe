//! The check of times for which data is kept.
//!
//! Other programs read a bare number as days, and `m` as months. Here they would be seconds and
//! minutes, so the data would be deleted long before the operator expects it. Such a time is
//! refused, because a script's warnings go unread.

/// The beginnings of the units beside which `m` clearly means minutes.
const CLOCK_UNITS: [char; 2] = ['h', 's'];

/// Checks that a time cannot have been meant as a much longer one.
///
/// # Errors
///
/// If it is a bare number other than 0, or has an `m` that may stand for months. The message says
/// what to write instead.
pub fn check_clear(time: &str) -> Result<(), String> {
    let time = time.trim();
    if time.parse::<f64>().is_ok_and(|count| count > 0.0) {
        return Err(format!("{time} has no unit; write {time}d for days, or {time}s for seconds"));
    }

    let units = || time.split(|c: char| !c.is_alphabetic());
    let is_clock_time = units().any(|unit| unit.starts_with(CLOCK_UNITS));
    if units().any(|unit| unit == "m") && !is_clock_time {
        return Err("m can mean minutes or months; write the unit as min or months".to_owned());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::check_clear;

    #[test]
    fn bare_numbers_and_an_m_that_may_be_months_are_refused() {
        let expected = "30 has no unit; write 30d for days, or 30s for seconds";
        assert_eq!(check_clear("30").unwrap_err(), expected);
        for doubtful in ["+5", "6m", "1.5m", "6 m", "1y6m", "6m15d"] {
            assert!(check_clear(doubtful).is_err(), "{doubtful}");
        }
        for clear in ["30s", "6min", "1h30m", "5m30s", "6months", "30d", "500ms", "0"] {
            assert_eq!(check_clear(clear), Ok(()), "{clear}");
        }
    }
}
