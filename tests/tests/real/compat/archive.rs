//! Compatibility with volumes and their archives that were written by version 0.2 and by commit
//! 5c2bacd8.
//!
//! `volumes/archived.sh` and `volumes/deleted.sh` have made them, and the lists of their files.
//! They are never regenerated.

use super::{unpacked, volumes};
use crate::cli::offline_data::sh;
use crate::needs::Need;
use crate::process::{Process, build, program};
use crate::volume::Volume;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// A host runs only one server for a volume's slot.
static VOLUME: Mutex<()> = Mutex::new(());

/// The names of a volume, its archive and the list of its files.
type Fixture = [&'static str; 3];
const OF_0_2: Fixture = ["archived.xz", "archive.tar.xz", "archived.list"];
const WITH_DELETED_TREE: Fixture = ["deleted.xz", "deleted.tar.xz", "deleted.list"];

/// The unpacked archive, and the name of its volume's list.
struct Target(PathBuf, &'static str);

impl Target {
    fn unpack([_, archive, list]: Fixture, dir: PathBuf) -> Target {
        let mut tar = Command::new("python3");
        tar.args(["-m", "tarfile", "-e"]).arg(volumes().join(archive)).arg(&dir);
        assert!(tar.status().unwrap().success());
        // `prune` compares the objects' times, which must not be in the future.
        sh(&dir, "find . -type f | sort | xargs touch");
        Target(dir, list)
    }

    /// Runs a command that must succeed, and returns its report.
    #[track_caller]
    fn run(&self, command: &str, at: &Path) -> Value {
        let script = format!("$O archive {command} --json {} .", at.display());
        serde_json::from_str(&sh(&self.0, &script)).unwrap()
    }

    fn agent(&self, at: &Path) -> Process {
        let mut command = Command::new(program());
        command.args(["archive", "run", "--poll-interval=100ms"]).arg(at).arg(&self.0);
        Process::start(&mut command)
    }

    /// The objects that files need, and the others.
    fn objects(&self) -> [BTreeSet<String>; 2] {
        let grep = |option| sh(&self.0, &format!("grep -r {option} garbage data || [ $? = 1 ]"));
        ["-L", "-l"].map(|option| grep(option).lines().map(str::to_owned).collect())
    }

    /// Prunes, and returns how many objects of deleted and changed files remain, and how many
    /// copies are reported as lost.
    #[track_caller]
    fn prune(&self, options: &str, at: &Path) -> (usize, u64) {
        let [needed, _] = self.objects();
        let report = self.run(&format!("prune {options}"), at);
        let [kept, garbage] = self.objects();
        assert!(kept.is_superset(&needed), "{report}");
        let verified = self.run("verify --dry-run", at);
        assert!(verified["bytes"].as_u64() > Some(17 << 20), "{verified}");
        (garbage.len(), report["lost_files"].as_u64().unwrap())
    }

    /// Rebuilds a new volume, and returns its differences from the original.
    fn rehearse(&self) -> Vec<String> {
        let volume = Volume::make("64M").unwrap();
        let _server = volume.serve();
        let (_mount, at) = volume.mount("at");
        self.run("rebuild --keep-owner", &at);
        let _agent = self.agent(&at);
        differences(&at, self.1)
    }
}

/// Reads all files. Returns the names of those that are not as in the list, or only in the list.
fn differences(at: &Path, list: &str) -> Vec<String> {
    let found = sh(at, &format!("python3 {} .", volumes().join("list.py").display()));
    let wanted = fs::read_to_string(volumes().join(list)).unwrap();
    let [found, wanted] = [&found, &wanted].map(|list| list.lines().collect::<BTreeSet<_>>());
    let names = found.symmetric_difference(&wanted).map(|line| line.split('\'').nth(1).unwrap());
    names.filter(|name| !name.starts_with(".outrider-archive")).map(str::to_owned).collect()
}

fn sync(at: &Path, options: &str) {
    sh(at, &format!("$O archive sync --timeout 100s {options} ."));
}

/// Runs `work` on a mount of the volume, then checks the volume.
fn with_archive(fixture: Fixture, work: impl FnOnce(&Target, &Path)) {
    let _alone = VOLUME.lock();
    let Some(volume) = unpacked(fixture[0]) else { return };
    build("outrider-archive");
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    work(&Target::unpack(fixture, volume.at("target")), &at);
    mount.stop();
    server.stop();
    volume.check();
}

/// In version 0.2 only a sweep shows that a copy is obsolete. Three of the six became so after the
/// last sweep: the deleted and the replaced file come back, and the overwritten one counts as lost.
#[test]
fn old_archive_is_verified_pruned_and_rebuilt() {
    if !Need::Python.is_met() {
        return;
    }
    with_archive(OF_0_2, |target, at| {
        assert_eq!(target.prune("", at), (6, 1));
        assert_eq!(target.prune("--keep 0s", at), (3, 1));
        let displaced = "displaced-000003-00000003";
        let more = target.rehearse();
        assert_eq!(more[..2], ["deleted-late", displaced]);
        assert!(more.len() == 3 && more[2].starts_with(displaced), "{more:?}");
    });
}

#[test]
fn old_archive_is_staged_from_and_continued() {
    if !Need::Python.is_met() {
        return;
    }
    with_archive(OF_0_2, |target, at| {
        let blocks = |name| sh(at, &format!("$O stat -s offline_blocks {name}"));
        assert_eq!(["wide", "partial", "dir/medium"].map(blocks), ["4352\n", "4\n", "0\n"]);
        let mut agent = target.agent(at);
        assert_eq!(differences(at, target.1), [""; 0]);
        sync(at, "");
        assert_eq!(target.prune("", at), (6, 0));
        assert_eq!(target.rehearse(), [""; 0]);
        sync(at, "--sweep");
        assert_eq!(target.prune("--keep 0s", at), (0, 0));
        assert_eq!(target.rehearse(), [""; 0]);
        sh(at, "$O archive status .");
        agent.kill();
    });
}

#[test]
fn archive_with_a_deleted_tree_is_restored_from_continued_and_pruned() {
    if !Need::Python.is_met() {
        return;
    }
    with_archive(WITH_DELETED_TREE, |target, at| {
        assert_eq!(target.prune("", at), (2, 0));
        assert_eq!(target.rehearse(), [""; 0]);
        let mut agent = target.agent(at);
        assert_eq!(differences(at, target.1), [""; 0]);
        let tree = at.join("tree");
        let versions = target.run("versions", &tree);
        let catalog = versions["versions"][0]["catalog"].as_str().unwrap();
        target.run(&format!("restore --catalog {catalog} --to {}", at.display()), &tree);
        sync(at, "--sweep");
        assert_eq!(target.prune("--keep 0s", at), (2, 0));
        assert_eq!(differences(&tree, "deleted-tree.list"), [""; 0]);
        fs::remove_dir_all(tree).unwrap();
        sync(at, "");
        sync(at, "--sweep");
        assert_eq!(target.prune("--keep 0s", at), (0, 0));
        assert_eq!(target.rehearse(), [""; 0]);
        agent.kill();
    });
}
