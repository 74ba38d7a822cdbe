//! Which large files are worth their pages. To fill pages takes twice as long as to read past them,
//! and whoever wants their lock waits until they are dropped.
//!
//! A *pass* is as many bytes from the mount as the file has.
//!
//! | opened in pass | reads | because |
//! |---|---|---|
//! | 0 | past the pages | most large files are read once |
//! | 1, 2 | through them | one fills them, and the next never ends if they stay |
//! | later, until it begins anew | past them | they don't stay |
//!
//! What this module deliberately doesn't know: which files are large, and why pages go.

use outrider_core::format::Ino;
use std::collections::BTreeMap;

/// Files that are remembered.
const FILES_MAX: usize = 16 << 10;
/// After so many passes it begins anew.
const PASSES: u64 = 16;

#[derive(Debug, Default)]
struct File {
    size: u64,
    /// Bytes that were read from the mount.
    read: u64,
    /// How it was opened last.
    is_worth: bool,
}

#[derive(Debug, Default)]
pub(super) struct Passes(BTreeMap<Ino, File>);

impl Passes {
    /// A large file is opened: whether it is to be read through pages.
    pub(super) fn open(&mut self, ino: Ino, size: u64) -> bool {
        if self.0.len() == FILES_MAX && !self.0.contains_key(&ino) {
            self.0.pop_first();
        }
        let file = self.0.entry(ino).or_default();
        file.size = size;
        file.is_worth = matches!(file.read / size.max(1) % PASSES, 1 | 2);
        file.is_worth
    }

    /// Bytes of any file were read from the mount.
    pub(super) fn count(&mut self, ino: Ino, bytes: u32, into_pages: bool) {
        let Some(file) = self.0.get_mut(&ino) else { return };
        if into_pages && !file.is_worth {
            // It is mapped, and to map a file that reads past its pages drops them.
            (file.read, file.is_worth) = (file.size, true);
        }
        file.read = file.read.saturating_add(bytes.into());
    }
}

#[cfg(test)]
mod tests {
    use super::{Ino, Passes};

    /// Which of 20 readers of a whole file go through pages.
    fn through(pages_stay: bool, is_mapped: bool) -> Vec<u32> {
        let (mut passes, mut has_pages) = (Passes::default(), false);
        let read = |_: &u32| {
            let is_worth = passes.open(Ino(9), 100);
            if !(is_worth && has_pages) {
                passes.count(Ino(9), 100, is_worth || is_mapped);
                has_pages = pages_stay && (is_worth || is_mapped);
            }
            is_worth
        };
        (0..20).filter(read).collect()
    }

    #[test]
    fn a_file_that_is_read_again_gets_pages_if_they_stay() {
        assert_eq!(through(true, false), Vec::from_iter(1..20));
        assert_eq!(through(true, true), Vec::from_iter(1..20));
        assert_eq!(through(false, false), [1, 2, 17, 18]);
    }
}
