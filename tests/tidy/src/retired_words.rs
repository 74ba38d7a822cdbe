//! Words that the project does not use, in text or in identifiers, and the term to use instead.

use std::collections::HashMap;
use std::sync::LazyLock;

/// The file that must spell the words.
const THIS_FILE: &str = "tests/tidy/src/retired_words.rs";

/// Retired words and phrases, separated by `|`, and their replacement.
const RETIRED: &[(&str, &str)] = &[
    ("who|whom|whoever|somebody|anybody|nobody|everybody", "name the subject"),
    ("he|him|his", "write \"it\""),
    ("anew", "write \"again\""),
    ("under way", "write \"in flight\" or \"in progress\""),
    ("user 0", "write \"root\""),
    ("in good order", "write \"cleanly\""),
    ("cut off", "write \"evicted\", \"partitioned\", \"fenced\" or \"interrupted\""),
    ("kept back", "write \"quarantined\" or \"reserved\""),
    ("damaged", "write \"corrupt\""),
    ("witness|witnesses", "write \"watchdog\""),
    ("belief|beliefs|believe|believes|believed|goes by", "write \"kernel cache\" or \"TTL\""),
    ("knock|knocks|knocked|knocking|knocker", "write \"reachability probe\""),
    ("bulletin", "write \"eviction epoch block\""),
    ("namesake|namesakes", "write \"duplicate machine id\""),
    ("mover|movers", "write \"I/O worker\""),
    ("patience", "write \"timeout\" or \"delay\""),
    ("chore|chores", "write \"task\""),
    ("yardstick", "write \"benchmark\""),
    ("puppet|puppets", "write \"fake node\""),
    ("deliberately doesn t know", "state the boundary, if there is one"),
];

/// Released names, and names of other systems, that contain a retired word.
const ALLOWED: &[&str] = &[
    "`witness`",
    "`--no-witness`",
    "\"cut_off\"",
    "`cut_off`",
    "cut_off (evicted)",
    "\"damaged\"",
    "`damaged`",
    "`nobody`",
];

/// The retired words in a line of the file at `path`, each with its replacement.
pub(super) fn find(path: &str, line: &str) -> Vec<String> {
    if path == THIS_FILE {
        return Vec::new();
    }
    let mut line = std::borrow::Cow::from(line);
    for name in ALLOWED {
        if line.contains(name) {
            line = line.replace(name, ".").into();
        }
    }
    let words = split(&line);
    let words: Vec<&str> = words.split_ascii_whitespace().collect();
    let mut found = Vec::new();
    for (at, first) in words.iter().enumerate() {
        for (phrase, advice) in BY_FIRST_WORD.get(first).into_iter().flatten() {
            if phrase.split(' ').enumerate().all(|(n, word)| words.get(at + n) == Some(&word)) {
                found.push(format!("retired word \"{phrase}\": {advice}"));
            }
        }
    }
    found
}

/// The retired phrases and their replacements, by the first word of the phrase.
static BY_FIRST_WORD: LazyLock<HashMap<&str, Vec<(&str, &str)>>> = LazyLock::new(|| {
    let mut index: HashMap<_, Vec<_>> = HashMap::new();
    for (phrases, advice) in RETIRED {
        for phrase in phrases.split('|') {
            let first = phrase.split(' ').next().unwrap_or(phrase);
            index.entry(first).or_default().push((phrase, *advice));
        }
    }
    index
});

/// The line in lower case, with a space between its words, also inside identifiers.
fn split(line: &str) -> String {
    let (mut words, mut previous) = (String::with_capacity(line.len()), ' ');
    for c in line.chars() {
        if c.is_ascii_uppercase() && previous.is_ascii_lowercase() {
            words.push(' ');
        }
        match c {
            'a'..='z' | 'A'..='Z' | '0'..='9' => words.push(c.to_ascii_lowercase()),
            ' ' | '_' | '\'' => words.push(' '),
            // Punctuation ends a phrase.
            _ => words.push_str(" . "),
        }
        previous = c;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::find;

    #[test]
    fn retired_words_are_found_in_text_and_identifiers() {
        for line in
            ["// Whoever asks", "fn f(witness_pid: u32)", "struct KnockTable;", "is under way"]
        {
            assert_eq!(find("a.rs", line).len(), 1, "{line}");
        }
        for line in ["the whole history", "its `cut_off` field", "(user, 0)", "its `damaged` field"]
        {
            assert_eq!(find("a.rs", line), [""; 0], "{line}");
        }
    }
}
