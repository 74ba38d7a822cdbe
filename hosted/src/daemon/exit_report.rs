//! What a mount's process says last about itself, for who has unmounted it and waits for its end:
//! the system tells the status of a process to its parent only.
//!
//! It is a file in memory that has no name. So it can be read by who opened it while the process
//! was there, also if that was killed, and nothing is left of it afterwards.
//!
//! What this module deliberately doesn't know: what is said.

use outrider_hosted::sys::escape::plain;
use outrider_hosted::sys::procfs::{Process, memfd_target};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::Pid;
use std::fs::File;
use std::io::{self, Read, Write};

/// What the file is called among those that a process has open.
const NAME: &str = "outrider-last-word";

/// The report of a client that has left the volume: nothing is lost.
pub(crate) const LEFT: &str = "left";

/// The last word of this process, or of another one.
#[derive(Debug)]
pub(crate) struct LastWord(File);

impl LastWord {
    /// That of this process, which has said nothing yet.
    ///
    /// # Errors
    ///
    /// If the system has no files to give.
    pub(crate) fn new() -> io::Result<LastWord> {
        Ok(LastWord(File::from(memfd_create(NAME, MemfdFlags::CLOEXEC)?)))
    }

    /// Says this, in one line, and takes back what was said before.
    ///
    /// # Errors
    ///
    /// If there is no memory.
    pub(crate) fn say(&mut self, what: &str) -> io::Result<()> {
        self.0.write_all(format!("{}\n", plain(what)).as_bytes())
    }

    /// That of another process. None if it has none, or this user may not hear it.
    #[must_use]
    pub(crate) fn of(process: Pid) -> Option<LastWord> {
        let process = Process::listed(process.as_raw_pid().cast_unsigned());
        let (path, _) = process.descriptors().find(|(_, target)| *target == memfd_target(NAME))?;
        File::open(path).ok().map(LastWord)
    }

    /// What has been said; nothing if nothing was. Asked once.
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub(crate) fn hear(mut self) -> io::Result<Option<String>> {
        let mut said = String::new();
        self.0.read_to_string(&mut said)?;
        Ok(said.lines().next_back().map(str::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use super::LastWord;

    #[test]
    fn the_last_word_is_heard_when_it_was_said_and_who_said_it_is_gone() {
        let mut word = LastWord::new().unwrap();
        let own = || LastWord::of(rustix::process::getpid()).unwrap();
        let (nothing, last) = (own(), own());
        assert_eq!(nothing.hear().unwrap(), None);
        word.say("one").unwrap();
        word.say("two").unwrap();
        drop(word);
        assert_eq!(last.hear().unwrap().as_deref(), Some("two"));
        assert!(LastWord::of(rustix::process::getpid()).is_none());
    }
}
