//! The commands that messages tell their reader to run.
//!
//! An operator pastes such a command into a shell, often as root, and its paths may be any user's.
//! Unquoted, `umount -l /data 2` names another mount, and a directory called `q; reboot` does
//! worse. So every command with a variable part is a [`Command`], which
//! [`command!`](crate::command) builds.
//!
//! # Invariants
//!
//! * A POSIX shell reads each [`Argument`] as one word with exactly its bytes.
//! * No program takes a path or a [`Name`] for an option.
//! * The text has no character that [`plain`](crate::escape::plain) would change.

use crate::escape::is_unsafe;
use std::ffi::OsStr;
use std::fmt::{self, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Builds a [`Command`] from a literal with a `{}` for each [`Argument`].
///
/// The literal cannot capture a variable, so nothing enters it unquoted.
#[macro_export]
macro_rules! command {
    ($template:literal $(, $argument:expr)* $(,)?) => {{
        use $crate::shell::Argument as _;
        $crate::shell::Command::from_quoted(format!(concat!($template) $(, $argument.quoted())*))
    }};
}

/// A command line for a POSIX shell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Command(String);

impl Command {
    /// For [`command!`] alone.
    #[doc(hidden)]
    #[must_use]
    pub fn from_quoted(line: String) -> Command {
        Command(line)
    }
}

impl fmt::Display for Command {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// A variable part of a command. A string counts as a path.
pub trait Argument {
    /// Its text in the command line.
    fn quoted(&self) -> String;
}

impl Argument for Path {
    fn quoted(&self) -> String {
        match self.as_os_str().as_bytes() {
            [b'-', ..] => quote(Path::new(".").join(self).as_os_str()),
            _ => quote(self.as_os_str()),
        }
    }
}

impl Argument for PathBuf {
    fn quoted(&self) -> String {
        self.as_path().quoted()
    }
}

impl Argument for str {
    fn quoted(&self) -> String {
        Path::new(self).quoted()
    }
}

macro_rules! numbers_are_arguments {
    ($($number:ty),*) => { $(
        impl Argument for $number {
            fn quoted(&self) -> String {
                self.to_string()
            }
        }
    )* };
}

numbers_are_arguments!(u8, u32, u64);

/// An operand that is no path, such as the name of a replica. No option may follow it.
#[derive(Debug, Clone, Copy)]
pub struct Name<'a>(pub &'a str);

impl Argument for Name<'_> {
    fn quoted(&self) -> String {
        let end_of_options = if self.0.starts_with('-') { "-- " } else { "" };
        format!("{end_of_options}{}", quote(self.0.as_ref()))
    }
}

/// Several words that the program has chosen itself, and that may be options.
#[derive(Debug, Clone, Copy)]
pub struct Words<'a>(pub &'a str);

impl Argument for Words<'_> {
    fn quoted(&self) -> String {
        let words: Vec<_> = self.0.split(' ').map(|word| quote(word.as_ref())).collect();
        words.join(" ")
    }
}

fn quote(word: &OsStr) -> String {
    let printable = word.to_str().filter(|text| !text.contains(is_unsafe));
    if let Some(text) = printable
        && let Ok(quoted) = shlex::try_quote(text)
    {
        // The library also quotes `--bytes=1`, which would be an assignment only as the first word.
        let is_plain =
            text.split('=').all(|part| shlex::try_quote(part).is_ok_and(|word| word == part));
        return if is_plain { text.to_owned() } else { quoted.into_owned() };
    }

    // The library would leave these bytes as they are. POSIX has had this notation since 2024.
    let mut escaped = "$'".to_owned();
    for &byte in word.as_bytes() {
        match byte {
            b' '..=b'~' if !b"'\\!".contains(&byte) => escaped.push(byte.into()),
            _ => write!(escaped, "\\{byte:03o}").expect("writing to a String cannot fail"),
        }
    }
    escaped + "'"
}

#[cfg(test)]
mod tests {
    use super::{Name, Words};
    use crate::escape::plain;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;

    #[test]
    fn shell_reads_each_path_as_one_word_with_its_bytes() {
        let printable =
            ["/data 2", "q; echo x", "it's", "$HOME `id` \"\\!", "a=~", "~", "*", "", "\u{e9}"];
        let unprintable = [&b"a\nb'\\7"[..], b"\x1b[2J", b"\xff", "\u{202e}".as_bytes()];
        for path in printable.map(str::as_bytes).into_iter().chain(unprintable) {
            let line = command!("printf '<%s>' {}", Path::new(OsStr::from_bytes(path))).to_string();
            assert_eq!(plain(&line), line);
            let read = std::process::Command::new("bash").args(["-c", &line]).output().unwrap();
            assert_eq!(read.stdout, [b"<", path, b">"].concat(), "{line}");
        }
    }

    #[test]
    fn ordinary_arguments_stay_as_they_are() {
        let line = command!("outrider fenced {} {} {}", Words("--token=0a -f"), "/dev/sdb", 7_u64);
        assert_eq!(line.to_string(), "outrider fenced --token=0a -f /dev/sdb 7");
    }

    #[test]
    fn leading_dash_makes_no_option() {
        assert_eq!(command!("retire {} {}", "-f", Name("-h")).to_string(), "retire ./-f -- -h");
    }
}
