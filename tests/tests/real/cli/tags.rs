//! Tagged extended attributes and their commands, on two mounts.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::cli::json::compare;
use crate::cli::online::outrider;
use crate::needs::Need;
use crate::posix::chattr::chattr;
use crate::process::{program, until};
use crate::volume::Volume;
use outrider_api::{IndexEntry, Ino, TotalName};
use rustix::fs::{IFlags, XattrFlags, getxattr, listxattr, removexattr, setxattr};
use rustix::io::Errno;
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;

const FOUND: &str = "scoutfs.hide.srch.found";

fn set(path: &Path, name: &str, value: &str) -> Result<(), Errno> {
    setxattr(path, name, value.as_bytes(), XattrFlags::empty())
}

fn get(path: &Path, name: &str) -> Result<String, Errno> {
    let mut value = [0; 64];
    getxattr(path, name, &mut value).map(|len| String::from_utf8_lossy(&value[..len]).into())
}

fn create(path: &Path) -> u64 {
    File::create(path).unwrap().metadata().unwrap().ino()
}

/// The output of a command that asks the mount at `at`.
fn ask(at: &Path, words: &str, status: i32) -> String {
    let words: Vec<&str> = words.split(' ').chain(["-p", "PATH"]).collect();
    outrider(at, &words, status)
}

#[test]
fn tags_of_one_mount_are_found_on_another_and_in_a_snapshot() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((one, here), (two, there)) = (volume.mount("one"), volume.mount("two"));
    let (a, b) = (here.join("a"), here.join("b"));
    let (ino_a, ino_b) = (create(&a), create(&b));
    let ctime = |path: &Path| path.metadata().map(|it| (it.ctime(), it.ctime_nsec())).unwrap();
    let created = ctime(&a);
    set(&a, FOUND, "secret").unwrap();
    assert_eq!([ctime(&a), ctime(&there.join("a"))], [created; 2]);
    set(&a, "scoutfs.totl.1.2.3", "10").unwrap();
    assert_ne!(ctime(&a), created);
    set(&a, "scoutfs.hide.indx.5.0x10", "").unwrap();
    for flags in [IFlags::IMMUTABLE, IFlags::APPEND] {
        chattr(&b, flags).unwrap();
        assert_eq!(set(&b, "user.a", ""), Err(Errno::PERM));
        set(&b, FOUND, "").unwrap();
        assert_eq!(removexattr(&b, FOUND), Ok(()));
        set(&there.join("b"), FOUND, "").unwrap();
        set(&there.join("b"), "scoutfs.totl.b.1.2.3", "5").unwrap();
    }
    chattr(&b, IFlags::empty()).unwrap();
    set(&b, "scoutfs.indx.6.1", "").unwrap();

    let mut names = [0; 256];
    let len = listxattr(there.join("a"), &mut names).unwrap();
    assert_eq!(&names[..len], b"scoutfs.totl.1.2.3\0");
    assert_eq!(get(&there.join("a"), FOUND).as_deref(), Ok("secret"));
    let hidden = outrider(&there.join("a"), &["list-hidden-xattrs", "PATH"], 0);
    let mut hidden: Vec<&str> = hidden.lines().collect();
    hidden.sort_unstable();
    assert_eq!(hidden, ["scoutfs.hide.indx.5.0x10", FOUND]);
    assert_eq!(compare(&["list-hidden-xattrs"], &b, &[])["name"], FOUND);
    let search = format!("search-xattrs {FOUND}");
    assert_eq!(ask(&there, &search, 0), format!("{ino_a}\n{ino_b}\n"));
    assert_eq!(ask(&there, "read-xattr-index", 0), format!("5.16 = {ino_a}\n6.1 = {ino_b}\n"));
    assert_eq!(ask(&there, "read-xattr-index 5.17.0 6.-1.-1", 0), format!("6.1 = {ino_b}\n"));
    assert_eq!(ask(&there, "read-xattr-totals", 0), "1.2.3 = 15, 2\n");
    assert_eq!(ask(&there, "read-xattr-totals 0.0.0 1.2.2", 0), "");

    fs::remove_file(&b).unwrap();
    until("the inode is deleted", || {
        (ask(&there, &search, 0) == format!("{ino_a}\n")).then_some(())
    });
    let answers = |at: &Path| {
        let at = at.to_str().unwrap();
        let json = |args: &[&str]| compare(&[args, &["-p", at]].concat(), Path::new("0.0.0"), &[]);
        assert_eq!(json(&["read-xattr-index"]), json!({ "major": 5, "minor": 16, "ino": ino_a }));
        let total = json!({ "name": [1, 2, 3], "sum": 10, "count": 1 });
        assert_eq!(json(&["read-xattr-totals"]), total);
        let found = compare(&["search-xattrs", "-p", at], Path::new(FOUND), &[]);
        assert_eq!(found, json!({ "ino": ino_a }));
    };
    outrider(&here, &["freeze", "PATH"], 0);
    answers(&there);
    outrider(&here, &["thaw", "PATH"], 0);
    one.stop();
    two.stop();
    server.stop();

    volume.check();
    let reader = concat!(tests_dir!(), "/independent/read_volume.py");
    let output = Command::new("python3").arg(reader).arg(volume.device()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let items = compare(&["print"], &volume.device(), &["items"]).to_string();
    assert!(["tag-search", "tag-index", "tag-total"].iter().all(|kind| items.contains(kind)));
    let (snapshot, at) = volume.mount_with("snapshot", "snapshot");
    answers(&at);
    assert_eq!(set(&at.join("a"), FOUND, ""), Err(Errno::ROFS));
    snapshot.stop();
}

#[test]
fn long_answers_come_in_pages() {
    const FILES: u64 = 530;
    const NAMES: u64 = 260;
    Volume::on_two_hosts(|here, there| {
        let files = (0..FILES).map(|at| here.join(at.to_string()));
        let tagged =
            |path: std::path::PathBuf| (Ino(create(&path)), set(&path, FOUND, "").unwrap());
        let inos: Vec<Ino> = files.map(|path| tagged(path).0).collect();
        for at in 0..NAMES {
            set(&here.join("0"), &format!("scoutfs.hide.indx.1.{at}"), "").unwrap();
            set(&here.join("0"), &format!("scoutfs.indx.again.1.{at}"), "").unwrap();
            set(&here.join("0"), &format!("scoutfs.totl.0.0.{at}"), "1").unwrap();
        }
        for at in 0..NAMES {
            set(&there.join("1"), &format!("scoutfs.totl.0.0.{at}"), "2").unwrap();
        }
        let volume = outrider_api::Volume::open(there).unwrap();
        assert!(volume.search_xattrs(FOUND).map(Result::unwrap).eq(inos.iter().copied()));
        assert_eq!(volume.search_xattrs_from(FOUND, inos[7]).next(), Some(Ok(inos[7])));
        assert_eq!(volume.hidden_xattrs(inos[0]).map(Result::unwrap).count() as u64, NAMES + 1);
        let index = volume.xattr_index(IndexEntry::FIRST..=IndexEntry::LAST).map(Result::unwrap);
        assert!(index.eq((0..NAMES).map(|minor| IndexEntry { major: 1, minor, ino: inos[0] })));
        let totals = volume.xattr_totals(TotalName::FIRST..=TotalName::LAST).map(Result::unwrap);
        assert!(
            totals.map(|it| (it.name.0[2], it.sum, it.count)).eq((0..NAMES).map(|at| (at, 3, 2)))
        );
        let refused: Vec<_> = volume.search_xattrs("scoutfs.hide.a").collect();
        assert_eq!(refused, [Err(outrider_api::Error::Invalid)]);
    });
}

#[test]
fn bad_names_bad_values_and_unprivileged_callers_are_refused() {
    if !Need::Python.is_met() {
        return;
    }
    Volume::on_two_hosts(|here, _| {
        let file = here.join("file");
        create(&file);
        fs::set_permissions(&file, Permissions::from_mode(0o666)).unwrap();
        set(&file, "scoutfs.totl.1.2.3", "7").unwrap();
        set(&file, FOUND, "secret").unwrap();
        for (name, value) in [
            ("scoutfs.untagged", ""),
            ("scoutfs.hide.hide.a", ""),
            ("scoutfs.indx.256.0", ""),
            ("scoutfs.indx.1.2", "0"),
            ("scoutfs.indx.totl.1.2.3", ""),
            ("scoutfs.totl.1.2", "1"),
            ("scoutfs.totl.1.2.3", "-1"),
            ("scoutfs.totl.1.2.3", "1\n"),
            ("scoutfs.srch.totl.4.5.6", ""),
        ] {
            assert_eq!(set(&file, name, value), Err(Errno::INVAL), "{name} {value}");
        }
        assert_eq!(get(&file, "scoutfs.untagged"), Err(Errno::NODATA));
        assert_eq!(removexattr(&file, "scoutfs.srch.absent"), Err(Errno::NODATA));
        assert!(ask(here, "search-xattrs scoutfs.hide.a", 1).contains("the tag srch"));
        assert!(ask(here, "read-xattr-index 2.0.0 1.0.0", 1).contains("FIRST is greater"));

        // Root without the capability may read and write the file.
        let limited = |program: &Path| {
            let mut command = Command::new("setpriv");
            command.args(["--bounding-set=-sys_admin", "--inh-caps=-all"]).arg(program);
            command
        };
        let calls = "import errno, os, sys\n\
            def tried(call, *args):\n    \
                try: return call(sys.argv[1], *args)\n    \
                except OSError as error: return errno.errorcode[error.errno]\n\
            print(tried(os.setxattr, 'scoutfs.srch.a', b''), \
                tried(os.removexattr, 'scoutfs.totl.1.2.3'), \
                tried(os.getxattr, sys.argv[2]), tried(os.getxattr, 'scoutfs.totl.1.2.3'))";
        let output =
            limited(Path::new("python3")).args(["-c", calls]).arg(&file).arg(FOUND).output();
        let output = output.unwrap();
        assert_eq!(output.stdout, b"EPERM EPERM ENODATA b'7'\n", "{output:?}");
        for words in [&["list-hidden-xattrs"][..], &["read-xattr-totals", "-p"]] {
            let output = limited(Path::new(&program())).args(words).arg(&file).output().unwrap();
            assert_eq!((output.status.code(), output.stdout.len()), (Some(1), 0), "{output:?}");
        }

        // An archiver must record its copies on a volume that is full.
        let filled = fs::write(here.join("filler"), vec![1; 128 << 20]).unwrap_err();
        assert_eq!(Errno::from_io_error(&filled), Some(Errno::NOSPC));
        set(&file, "scoutfs.hide.indx.1.1", "").unwrap();
        assert_eq!(ask(here, "read-xattr-totals", 0), "1.2.3 = 7, 1\n");
    });
}
