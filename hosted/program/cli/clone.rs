//! `outrider clone`: its options. The work is in [`admin::clone`](crate::admin::clone).

use crate::admin::clone::{Request, clone};
use crate::failure::Failure;
use clap::Args;
use std::path::PathBuf;

/// Copy a file or a tree without copying its data.
///
/// The clone of a file is that file at one instant.
/// The two files share their blocks until one is written. The volume needs the feature clones. The
/// source may be in use on any host, also as the disk of a running guest. The clone appears only
/// when it is complete and durable. As with cp, it belongs to the caller, has the source's
/// permissions less the umask, and gets none of its extended attributes.
///
/// Without CAP_SYS_ADMIN, or in a mount with -o subdir, the command fails if the source keeps
/// changing, and copies the data wherever cp would.
///
/// With -r or --replace, clones keep owners, permissions, times, hard links, ACLs and extended
/// attributes, as with cp -a. If such a command is killed, repeat it: that also removes the
/// directory .outrider-clone-* which it has left.
///
/// If the caller can read the device, the command warns of each clone that has blocks from the list
/// of bad data. It still succeeds.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Clone a directory and all in it, following no symlink. The whole is one instant only if the
    /// source is in a snapshot.
    #[arg(short, long, short_aliases = ['R', 'a'])]
    recursive: bool,
    /// Replace the target if it exists, and delete what it had. No file in it may be locked or
    /// exported.
    #[arg(long)]
    replace: bool,
    /// Also replace a directory that has another name than the source.
    #[arg(long, requires = "replace")]
    force: bool,
    /// Keep the target's inode and its unchanged files, instead of exchanging it at once. For root,
    /// only the result must fit in the quotas.
    #[arg(long, requires = "replace")]
    in_place: bool,
    /// A regular file, or with -r a directory.
    source: PathBuf,
    /// The name of the clone, in the same mount. Without --replace, it must not exist. For a file,
    /// DIR/ means its name in that directory.
    target: PathBuf,
}

pub(crate) fn run(options: &Options) -> Result<(), Failure> {
    let request = Request {
        recursive: options.recursive,
        replace: options.replace,
        force: options.force,
        in_place: options.in_place,
        source: options.source.clone(),
        target: options.target.clone(),
    };

    clone(&request).map_err(|why| {
        let source = options.source.display();
        let target = options.target.display();
        Failure::new(format!("cannot clone {source} to {target}: {why}"))
    })
}
