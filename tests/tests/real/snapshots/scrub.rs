//! `outrider scrub --data` on a volume with snapshots.

use super::{MIB, site};
use crate::checksums::{Site, corrupt};
use serde_json::json;

/// The first path of each file that a scrub reports.
fn reported(site: &Site, options: &[&str]) -> Vec<String> {
    let data = site.scrub("two", options);
    let problems = data["problems"].as_array().unwrap().iter();
    problems.map(|it| it["paths"][0].as_str().unwrap().to_owned()).collect()
}

#[test]
fn held_data_is_read_once_and_each_corrupt_version_is_named() {
    let Some(site) = site() else { return };
    site.sh(
        "cp good one/b; $O snapshot create one s --at one/dir; $O snapshot create one t --private
        dd if=/dev/zero of=one/dir/a bs=512K seek=1 count=1 conv=notrunc; rm one/b
        $O checksums add one/dir/a; $O snapshot create one u",
    );
    // The live file, both files of the first snapshot, and the change in the last.
    assert_eq!(site.scrub("two", &[])["protected_bytes"], 6 * MIB + MIB / 2);

    let flip = |name, at| corrupt(&site.volume, name, at, |block| block[9] ^= 1);
    for (name, at, paths) in [
        ("one/.snapshots/s/b", 0, &["s/b", "t/b"][..]),
        ("one/.snapshots/s/dir/a", MIB - 4096, &["s/dir/a", "t/dir/a"]),
    ] {
        flip(name, at);
        assert_eq!(
            reported(&site, &[]),
            Vec::from_iter(paths.iter().map(|it| format!(".snapshots/{it}")))
        );
        let from = format!("--from={}", site.sh("stat -c %i one/.snapshots/t").trim());
        let problems = site.scrub("two", &[&from])["problems"].take();
        assert_eq!(problems[0]["paths"], json!([format!(".snapshots/{}", paths[1])]));
        assert_eq!(problems[0]["corrupt"], json!([{ "offset": at, "bytes": 4096 }]));
        flip(name, at);
    }
    flip("one/dir/a", MIB);
    let all = ["dir/a", ".snapshots/s/dir/a", ".snapshots/t/dir/a", ".snapshots/u/dir/a"];
    assert_eq!(reported(&site, &[]), all);
    site.sh("$O checksums off one/dir/a; $O checksums add one/dir/a; $O snapshot create one v");
    assert_eq!(reported(&site, &[]), all[1..]);
    site.fails("$O ino-path $(stat -c %i one/dir/.snapshots/s/a) two", "find -inum");
    site.finish();
}

#[test]
fn each_clone_of_a_corrupt_block_is_named_unless_its_checksum_matches() {
    let Some(site) = site() else { return };
    site.sh("for f in b c d e f; do $O clone one/dir/a one/$f; done; sync one");
    corrupt(&site.volume, "one/b", MIB, |block| block[9] ^= 1);
    site.sh("cd one; for f in dir/a b c d; do $O checksums off $f; $O checksums add $f; done
        $O snapshot create . s; $O snapshot create . t; rm e; $O snapshot create . u");
    let mut paths = reported(&site, &[]);
    paths.sort();
    let paths = paths.join(" ").replace(".snapshots/", "");
    assert_eq!(paths, "s/e s/f t/e t/f u/f f");
    site.finish();
}

#[test]
fn totals_include_the_unchanged_files_of_each_snapshot() {
    let Some(site) = site() else { return };
    site.sh("cd one; cp ../good b; cp ../good c; $O checksums off b c; $O snapshot create . s
        $O snapshot create . t; exec 3<b; rm b; $O snapshot create . u
        $O checksums add c; cp ../good d; $O snapshot create . v");
    let from = format!("--from={}", site.sh("stat -c %i one/.snapshots/s").trim());
    let data = site.scrub("two", &[&from]);
    let totals = ["files", "protected_bytes", "unprotected_bytes"].map(|it| &data[it]);
    assert_eq!(json!(totals), json!([3 + 3 + 2 + 3, 6 * MIB, 10 * MIB]));
    // This data was new in the last snapshot, or only its checksums were.
    for name in ["one/c", "one/d"] {
        corrupt(&site.volume, name, 0, |block| block[9] ^= 1);
    }
    assert_eq!(reported(&site, &[&from]).len(), 2);
    site.finish();
}

#[test]
fn scrub_warns_of_hidden_snapshots() {
    let Some(site) = site() else { return };
    let warns = || site.sh("$O scrub --data one 2>&1").contains("no snapshot is verified");
    site.sh("mkdir one/.snapshots");
    assert!(!warns());
    site.sh("$O status one | grep 'Last scrub: .* ago'; $O snapshot create volume s");
    assert!(warns());
    site.sh("mv one/.snapshots one/other");
    assert!(!warns());
    site.finish();
}
