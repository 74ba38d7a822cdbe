//! Stores through a mapping for which there is no space.

use crate::checksums::Site;
use crate::clones::fill;
use crate::needs::Need;

/// `meanwhile` has the shell run a command. A child of the program would flush its descriptors.
const PRELUDE: &str = "import mmap, os, sqlite3, sys
def meanwhile(command): print(command, flush=True); input()";

/// Uses up the reserve for overwrites of a full volume with a snapshot.
const EXHAUST: &str = "for _ in 1 2 3; do \
    dd if=/dev/zero of=one/ballast bs=4K conv=notrunc || sync one; done";

fn site() -> Option<Site> {
    super::site().inspect(|site| _ = site.sh("head -c 8M /dev/zero >one/ballast"))
}

/// A script that runs a Python program, and prints its exit status and its errors.
fn python(program: &str) -> String {
    format!(
        r#"ulimit -c 0; rm -f done; mkfifo done
        {{ python3 -c '{PRELUDE}
{program}' <done 2>errors && echo echo 0 || echo echo $?; }} | while read -r command; do
            eval "$command"; (echo >&4) || :
        done 4>done; grep -v "Bus error" errors || :"#
    )
}

#[test]
fn sqlite_and_a_mapping_outlast_a_volume_that_others_fill() {
    let Some(site) = site().filter(|_| Need::Python.is_met()) else { return };
    let open = r#"run = sqlite3.connect("one/dir/db", isolation_level=None).execute
run("pragma journal_mode=persist")"#;
    let create = r#"run("create table t(n, x)")
for _ in range(20): run("insert into t values(0, zeroblob(3000))")
run("update t set n = 2")"#;
    assert_eq!(site.sh(&python(&format!("{open}\n{create}"))), "0\n");
    site.sh("$O snapshot create one s");
    fill(&site.volume);
    let change = r#"for row in range(20): run("update t set n = 3 where rowid = ?", (row + 1,))
assert list(run("select sum(n) from t")) == [(60,)]
pages = mmap.mmap(os.open("two/dir/a", os.O_RDWR), 1 << 19)
pages[:] = bytes(len(pages)); pages.flush()"#;
    assert_eq!(site.sh(&python(&format!("{open}\n{change}"))), "0\n");
    site.fails("head -c 512K good >>two/dir/a", "No space left");
    site.sh("cmp -n 512K /dev/zero one/dir/a; cmp good one/.snapshots/s/dir/a");
    site.finish();
}

#[test]
fn mapped_stores_that_find_no_space_are_logged() {
    let Some(mut site) = site().filter(|_| Need::Python.is_met()) else { return };
    let ino = site.sh("$O snapshot create one s; stat -c %i one/dir/a");
    fill(&site.volume);
    site.sh(EXHAUST);
    let script = r#"python3 -c 'import mmap, os
pages = mmap.mmap(os.open("one/dir/a", os.O_RDWR), 0)
pages[:] = bytes(len(pages)); pages.flush()'"#;
    site.sh(&format!("{script} 2>&1 | grep 'No space left'"));
    site.one
        .process
        .expect_line(&format!("mapping of inode {} are lost: No space left", ino.trim()));
    site.sh("cmp good two/.snapshots/s/dir/a");
    site.finish();
}

#[test]
fn sqlite_gets_sigbus_and_keeps_its_transactions_if_its_index_is_lost() {
    let Some(site) = site().filter(|_| Need::Python.is_met()) else { return };
    let open = r#"run = sqlite3.connect("one/dir/db", isolation_level=None).execute"#;
    let program = format!(
        r#"{open}
run("pragma journal_mode=wal"); run("create table t(x)")
meanwhile("$O snapshot create one s >&2")
for _ in range(10): run("insert into t values(1)")
meanwhile("for _ in 1 2 3; do dd if=/dev/zero bs=64K >>one/filler || sync one; done")
meanwhile("{EXHAUST}")
meanwhile("cat two/dir/db-shm >/dev/null; rm one/filler; sync one; $O reload one >&2")
run("insert into t values(0)")"#
    );
    let status = site.sh(&python(&program));
    let sum =
        format!(r#"python3 -c 'import sqlite3; {open}; print(*run("select sum(x) from t"))'"#);
    assert_eq!(site.sh(&sum), "(10,)\n");
    // The kernel may have written the index back before the volume was full.
    assert!(["135\n", "0\n"].contains(&&*status), "{status}");
    site.finish();
}

#[test]
fn only_lost_pages_fail_and_only_until_they_are_replaced() {
    let Some(site) = site().filter(|_| Need::Python.is_met()) else { return };
    site.sh("for name in b c d e; do cp good one/dir/$name; done; $O snapshot create one s");
    fill(&site.volume);
    site.sh(EXHAUST);
    for (name, then, status) in [
        ("a", "pages[lost]", "135\n"),
        ("b", r#"meanwhile("$O reload one >&2"); pages[lost]"#, "135\n"),
        ("c", "os.ftruncate(file, 0); os.ftruncate(file, 1 << 20); assert pages[lost] == 0", "0\n"),
        (
            "d",
            "pages.close()\ntry: os.close(file)\nexcept OSError as it: sys.exit(it.errno)",
            "5\n",
        ),
        (
            "e",
            r#"meanwhile("rm one/filler; sync one")
assert os.copy_file_range(os.open("one/.snapshots/s/dir/e", 0), file, 1 << 20) == 1 << 20
assert pages[:] == good; pages.close(); os.close(file)"#,
            "0\n",
        ),
    ] {
        let program = format!(
            r#"file, good = os.open("one/dir/{name}", os.O_RDWR), open("good", "rb").read()
pages = mmap.mmap(file, 0); pages[:1 << 20] = bytes(1 << 20)
try: pages.flush(); sys.exit(3)
except OSError: meanwhile("cat two/dir/{name} >/dev/null")
assert pages[1 << 20:] == good[1 << 20:]
# A compaction may have made room for some of the pages.
lost = next(at for at in range(0, 1 << 20, 4096) if os.pread(file, 9, at) != bytes(9))
assert os.pread(file, 9, lost) == good[lost:lost + 9]
meanwhile("echo read")
{then}"#
        );
        assert_eq!(site.sh(&python(&program)), format!("read\n{status}"), "{then}");
    }
    site.finish();
}
