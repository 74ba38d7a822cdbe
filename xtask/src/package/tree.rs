//! The tree of installed files, which all package formats share.

use crate::arch::Arch;
use crate::files::{read, write};
use crate::licences;
use crate::tools::{Failure, output, root, run_quietly};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

/// The installed program.
pub(super) const PROGRAM: &str = "/usr/bin/outrider";
/// The systemd units. A timer follows its service.
pub(super) const UNITS: [&str; 8] = [
    "outrider-server@.service",
    "outrider-export@.service",
    "outrider-scrub.service",
    TIMER,
    "outrider-snapshot@.service",
    "outrider-snapshot@.timer",
    "outrider-replica@.service",
    "outrider-replica@.timer",
];
/// The unit that the package enables.
const TIMER: &str = "outrider-scrub.timer";

/// The scripts, with their directories. AppArmor lets libvirtd run those in `/usr/sbin`.
const SCRIPTS: [(&str, &str); 3] = [
    ("outrider-export-generator", "usr/lib/systemd/system-generators"),
    ("outrider-scrub-generator", "usr/lib/systemd/system-generators"),
    ("outrider-libvirt-hook", "usr/sbin"),
];

/// The names by which mount(8), umount(8), mkfs(8), fsck(8) and fstab call the program, each with
/// the command whose manual page describes it.
const NAMES: [(&str, &str); 8] = [
    ("mkfs.outrider", "mkfs"),
    ("fsck.outrider", "check"),
    ("mount.outrider", "mount"),
    ("mount.fuse.outrider", "mount"),
    ("mount.fuseblk.outrider", "mount"),
    ("umount.outrider", "umount"),
    ("umount.fuse.outrider", "umount"),
    ("umount.fuseblk.outrider", "umount"),
];

/// The completion file of each shell.
const COMPLETIONS: [(&str, &str); 4] = [
    ("bash", "usr/share/bash-completion/completions/outrider"),
    ("fish", "usr/share/fish/vendor_completions.d/outrider.fish"),
    // Debian's zsh, and that of other distributions.
    ("zsh", "usr/share/zsh/vendor-completions/_outrider"),
    ("zsh", "usr/share/zsh/site-functions/_outrider"),
];

/// The empty directories for the settings of the timers.
pub(super) const SETTINGS: [&str; 2] = ["etc/outrider-replica", "etc/outrider-snapshot"];
const SYSTEMD: &str = "usr/lib/systemd/system";
const MANUALS: &str = "usr/share/man";
const DOCUMENTS: &str = "usr/share/doc/outrider";

/// A tree of files as they are installed.
pub(super) struct Tree {
    root: PathBuf,
}

impl Tree {
    /// Stages the tree with this program at `at`, replacing any previous one.
    pub(super) fn stage(at: &Path, arch: &Arch, program: &Path) -> Result<Tree, Failure> {
        clear(at)?;
        let tree = Tree::at(at);
        tree.put("usr/bin/outrider", [])?;
        // The symbols remain in the build directory.
        run_quietly("strip", arch.strip().arg("-o").arg(tree.program()).arg(program))?;
        chmod(&tree.program(), "755")?;
        for (name, command) in NAMES {
            tree.link(&format!("usr/sbin/{name}"), "../bin/outrider")?;
            let page = format!("../man1/outrider-{command}.1.gz");
            tree.link(&format!("{MANUALS}/man8/{name}.8.gz"), &page)?;
        }
        for (shell, path) in COMPLETIONS {
            let mut command = arch.command(program);
            tree.put(path, output("outrider", command.args(["completions", shell]))?)?;
        }
        for name in UNITS {
            tree.put(&format!("{SYSTEMD}/{name}"), unit(name)?)?;
        }
        tree.link(&format!("{SYSTEMD}/timers.target.wants/{TIMER}"), &format!("../{TIMER}"))?;
        for (name, dir) in SCRIPTS {
            let script = read(&root().join("xtask/packaging").join(name))?;
            write(&at.join(dir).join(name), script, 0o755)?;
        }
        for dir in SETTINGS {
            fs::create_dir_all(at.join(dir)).map_err(|error| Failure::at(at, error))?;
        }
        chmod(&at.join("etc"), "755")?;
        let drop_in = read(&root().join("xtask/packaging/plocate-updatedb.conf"))?;
        tree.put(&format!("{SYSTEMD}/plocate-updatedb.service.d/50-outrider.conf"), drop_in)?;
        let rule = read(&root().join("hosted/program/cli/probe/outrider.rules"))?;
        tree.put("usr/lib/udev/rules.d/61-outrider.rules", rule.replace("PROGRAM", PROGRAM))?;
        tree.put_manuals(arch, program)?;
        // The archiver's package has the real page of that name.
        let page = at.join(MANUALS).join("man1/outrider-archive.1.gz");
        fs::remove_file(&page).map_err(|error| Failure::at(&page, error))?;
        tree.put_documents()?;
        Ok(tree)
    }

    /// The tree that is at this path.
    pub(super) fn at(root: &Path) -> Tree {
        Tree { root: root.to_owned() }
    }

    pub(super) fn put_manuals(&self, arch: &Arch, program: &Path) -> Result<(), Failure> {
        let pages = self.root.join(MANUALS).join("man1");
        fs::create_dir_all(&pages).map_err(|error| Failure::at(&pages, error))?;
        run_quietly("outrider man", arch.command(program).arg("man").arg(&pages))?;
        // Omit names and timestamps, so that the package is reproducible.
        run_quietly(
            "gzip",
            Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(&pages),
        )?;
        chmod(&pages, "u=rwX,go=rX")
    }

    fn put_documents(&self) -> Result<(), Failure> {
        let documents = self.root.join(DOCUMENTS);
        fs::create_dir_all(&documents).map_err(|error| Failure::at(&documents, error))?;
        let mut copy = Command::new("cp");
        copy.current_dir(root()).args(["--recursive", "README.md", "docs"]);
        copy.arg(&documents);
        run_quietly("cp", &mut copy)?;
        self.put(&format!("{DOCUMENTS}/copyright"), licences::of("outrider-hosted")?)?;
        chmod(&documents, "u=rwX,go=rX")
    }

    pub(super) fn root(&self) -> &Path {
        &self.root
    }

    pub(super) fn program(&self) -> PathBuf {
        self.root.join("usr/bin/outrider")
    }

    /// Copies the tree with hard links.
    pub(super) fn copy_to(&self, at: &Path) -> Result<(), Failure> {
        clear(at)?;
        let mut copy = Command::new("cp");
        run_quietly("cp", copy.args(["--archive", "--link"]).arg(&self.root).arg(at))
    }

    /// The installed size, in KiB.
    pub(super) fn kib(&self) -> Result<u64, Failure> {
        let sizes = self.files()?.into_iter().map(|path| {
            let path = self.root.join(path);
            fs::symlink_metadata(&path)
                .map(|file| file.len())
                .map_err(|error| Failure::at(&path, error))
        });
        Ok(sizes.sum::<Result<u64, Failure>>()?.div_ceil(1024))
    }

    /// The sorted relative paths of all entries other than directories.
    pub(super) fn files(&self) -> Result<Vec<String>, Failure> {
        let (mut files, mut dirs) = (Vec::new(), vec![self.root.clone()]);
        while let Some(dir) = dirs.pop() {
            let mut scan = || -> io::Result<()> {
                for entry in fs::read_dir(&dir)? {
                    let entry = entry?;
                    match entry.file_type()?.is_dir() {
                        true => dirs.push(entry.path()),
                        false => files.push(entry.path()),
                    }
                }
                Ok(())
            };
            scan().map_err(|error| Failure::at(&dir, error))?;
        }
        files.sort();
        let path = |path: PathBuf| {
            let path = path.strip_prefix(&self.root).expect("it was found there");
            path.display().to_string()
        };
        Ok(files.into_iter().map(path).collect())
    }

    /// Checks that the tree has exactly the paths in `contents`, apart from documents and the
    /// manual pages of commands, and that no symlink dangles.
    pub(super) fn compare(&self, contents: &str) -> Result<(), Failure> {
        let pages = format!("{MANUALS}/man1");
        let files = self.files()?;
        if let Some(file) = files.iter().find(|path| !self.root.join(path).exists()) {
            return Err(Failure(format!("{file} is a dangling symlink")));
        }
        let listed: Vec<&str> = contents.lines().collect();
        let others = |path: &&str| !path.starts_with(&pages) && !path.starts_with(DOCUMENTS);
        let found: Vec<&str> = files.iter().map(String::as_str).filter(others).collect();
        let missing = listed.iter().find(|path| !found.contains(path));
        let unlisted = found.iter().find(|path| !listed.contains(path));
        match (missing, unlisted) {
            (Some(path), _) => Err(Failure(format!("{path} is missing in the package"))),
            (None, Some(path)) => {
                Err(Failure(format!("xtask/packaging/contents doesn't list {path}")))
            }
            (None, None) => Ok(()),
        }
    }

    fn put(&self, path: &str, bytes: impl AsRef<[u8]>) -> Result<(), Failure> {
        write(&self.root.join(path), bytes, 0o644)
    }

    fn link(&self, path: &str, to: &str) -> Result<(), Failure> {
        let path = self.root.join(path);
        let made = path.parent().map_or(Ok(()), fs::create_dir_all);
        made.and_then(|()| symlink(to, &path)).map_err(|error| Failure::at(&path, error))
    }
}

/// The text of a unit. A service must run the [program](PROGRAM).
pub(super) fn unit(name: &str) -> Result<String, Failure> {
    let unit = read(&root().join("xtask/packaging").join(name))?;
    match name.ends_with(".timer") || unit.contains(PROGRAM) {
        true => Ok(unit),
        false => Err(Failure(format!("{name} doesn't run {PROGRAM}"))),
    }
}

pub(super) fn chmod(path: &Path, mode: &str) -> Result<(), Failure> {
    run_quietly("chmod", Command::new("chmod").args(["--recursive", mode]).arg(path))
}

pub(super) fn clear(path: &Path) -> Result<(), Failure> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Failure::at(path, error)),
        Ok(()) | Err(_) => Ok(()),
    }
}
