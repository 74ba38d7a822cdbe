//! Counts in the messages of Outrider's programs.

use std::fmt::Display;

/// The count, followed by the words that agree with it: "1 file is", or "2 files are".
pub fn agreeing(count: impl Display, one: &str, other: &str) -> String {
    let count = count.to_string();
    format!("{count} {}", if count == "1" { one } else { other })
}

/// The count, followed by a noun whose plural adds an s.
pub fn plural(count: impl Display, noun: &str) -> String {
    agreeing(count, noun, &format!("{noun}s"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_one_is_singular() {
        let shown = [0, 1, 11].map(|count| super::plural(count, "file"));
        assert_eq!(shown, ["0 files", "1 file", "11 files"]);
    }
}
