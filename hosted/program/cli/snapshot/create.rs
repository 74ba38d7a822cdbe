//! `outrider snapshot create`, and the choice of the directories that show a snapshot.

use super::names::Named;
use crate::admin::snapshots::create::{Timeouts, create, is_live, live_directory};
use crate::admin::snapshots::requests::Snapshots;
use crate::cli::freeze::parse_timeout;
use crate::failure::Failure;
use crate::volume::random::random;
use clap::Args;
use outrider_core::format::Ino;
use outrider_core::format::snapshots::DIRECTORY_NAME;
use outrider_hosted::sys::log;
use outrider_hosted::sys::timed_call::with_timeout;
use outrider_util::command;
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for a lookup, which may wait for a failed host. The leader then names that host.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
#[group(skip)]
pub(super) struct Options {
    /// Also show this directory, as it was, in DIR/.snapshots/NAME: for a mount with -o subdir, or
    /// a share. Up to 31 times.
    #[arg(long, value_name = "DIR")]
    at: Vec<PathBuf>,
    /// Let users read it, with the permissions that its files have now. A later chmod, move or
    /// deletion then takes no file from them.
    #[arg(long, conflicts_with = "private")]
    pub(super) public: bool,
    /// Only the hosts' administrators may read it: no other user or container. This is the default,
    /// except in a schedule that is stored as public.
    #[arg(long)]
    pub(super) private: bool,
    /// The longest pause of the writers in each attempt: seconds, or a number with a unit.
    #[arg(long, value_name = "TIME", default_value = "2", value_parser = parse_timeout)]
    pub(super) timeout: u32,
}

impl Options {
    /// `outrider snapshot create`.
    pub(super) fn run(&self, mut named: Named) -> Result<(), Failure> {
        let (mut snapshots, name) = named.open()?;
        let views = self.views(&snapshots, Err)?;
        let token = u64::from_le_bytes(random()?);
        let timeouts = Timeouts { pause_s: self.timeout, relocation: Duration::MAX };
        if !create(&mut snapshots, (name, token), &views, !self.public, timeouts)? {
            return Err(Failure::new(format!(
                "the snapshot {name:?} exists already; choose another name, or delete it"
            )));
        }

        // If the path is a subdirectory, the user may look for the snapshot there.
        let dir = named.path().clone();
        let views = dir.join(DIRECTORY_NAME);
        let is_elsewhere = move || dir.is_dir() && !views.join(name.as_str()).exists();
        if self.at.is_empty() && with_timeout(LOOKUP_TIMEOUT, is_elsewhere).unwrap_or(false) {
            let option = command!("--at {}", named.path());
            log::notice(&format!(
                "the snapshot has the whole volume, and is in .snapshots of the volume's root; \
                 {option} shows one in that directory too"
            ));
        }
        Ok(())
    }

    /// The directories of `--at`. `on_bad` gets the failure of each that cannot show a snapshot.
    pub(super) fn views(
        &self,
        snapshots: &Snapshots,
        on_bad: fn(Failure) -> Result<(), Failure>,
    ) -> Result<Vec<Ino>, Failure> {
        let mut views = Vec::new();
        for dir in &self.at {
            match live_directory(snapshots, dir) {
                Ok(ino) => views.push(ino),
                Err(failure) => on_bad(failure)?,
            }
        }

        for dir in self.at.iter().chain(&snapshots.mounted) {
            let entry = dir.join(DIRECTORY_NAME);
            let what =
                format!("{} exists, and would hide the snapshot; rename it", entry.display());
            let is_taken = move || entry.symlink_metadata().is_ok_and(|stat| is_live(&stat));
            if with_timeout(LOOKUP_TIMEOUT, is_taken).unwrap_or(false) {
                on_bad(Failure::new(what))?;
            }
        }
        Ok(views)
    }
}
