//! A message puts a value into a command only through `command!`, which quotes it for a shell.
//!
//! A command is recognized by the name of its program, and ends at punctuation or at a word of
//! prose.

/// The programs that messages tell their readers to run.
const PROGRAMS: &[&str] = &[
    "blockdev",
    "chattr",
    "chmod",
    "chown",
    "cp",
    "cryptsetup",
    "ddrescue",
    "fuser",
    "fusermount3",
    "helm",
    "journalctl",
    "kubectl",
    "losetup",
    "mv",
    "outrider",
    "outrider-csi",
    "rm",
    "systemctl",
    "umount",
    "wipefs",
];
/// Words that show that the sentence goes on.
const PROSE: &[&str] =
    &["after", "and", "at", "for", "in", "is", "of", "or", "the", "to", "will", "with"];

/// The lines of the string literals in this source that put a value into a command.
pub(crate) fn unquoted(source: &str) -> Vec<usize> {
    let mut lines = Vec::new();
    let mut at = 0;
    while let Some(next) = source[at..].chars().next() {
        let rest = &source[at..];
        at += if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("'\"'") {
            3
        } else if next == '"' {
            let literal = literal(&rest[1..]);
            let before = &source[..at];
            if !before.trim_end().ends_with("command!(") && has_value_in_command(literal) {
                lines.push(before.matches('\n').count() + 1);
            }
            (literal.len() + 2).min(rest.len())
        } else {
            next.len_utf8()
        };
    }
    lines
}

/// The text before the next quote that is not escaped.
fn literal(text: &str) -> &str {
    let mut is_escaped = false;
    let end = text.find(|c| {
        let is_end = c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    });
    &text[..end.unwrap_or(text.len())]
}

fn has_value_in_command(literal: &str) -> bool {
    let is_value = |word: &str| word.trim_start_matches('\'').starts_with('{');
    literal.split(['`', ',', ';', ':', '(', ')']).any(|phrase| {
        let words = phrase.split_whitespace().filter(|word| *word != "\\");
        let mut command = words.skip_while(|word| !PROGRAMS.contains(word)).peekable();

        // A value directly after this program's name is a subcommand or a version.
        if command.next() == Some("outrider") {
            command.next_if(|word| is_value(word));
        }
        command.take_while(|word| !PROSE.contains(word)).any(is_value)
    })
}
