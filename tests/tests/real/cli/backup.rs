//! The incremental backup of `docs/reference/change-index.md`, and the paths that it is given.
//!
//! Needs root and /dev/fuse, and for the backup rsync.

use super::device_copies::read;
use super::json::compare;
use super::offline_data::{assert_fails, sh, try_sh};
use crate::needs::skip;
use crate::volume::Volume;
use serde_json::json;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

const PAGE: &str = include_str!("../../../../docs/reference/change-index.md");

#[test]
fn ino_path_gives_scripts_the_exact_bytes() {
    let Some(volume) = Volume::make("64M") else { return };
    let _server = volume.serve();
    let (_mount, at) = volume.mount("one");
    let file = at.join(OsStr::from_bytes(b"a\n\xff"));
    fs::write(&file, "").unwrap();
    fs::hard_link(&file, at.join("b")).unwrap();
    let ino = file.metadata().unwrap().ino().to_string();
    assert_eq!(try_sh(&at, &format!("$O ino-path -0 {ino} .")).stdout, b"a\n\xff\0b\0");
    assert_eq!(try_sh(&at, &format!("$O ino-path {ino} .")).stdout, b"a\n\xff\nb\n");
    assert_eq!(compare(&["ino-path", &ino], &at, &[])["path_bytes"], json!([b"a\n\xff", b"b"]));
    assert_fails(&at, "$O ino-path -0 1 .", "has no path");
    assert_eq!(sh(&at, "$O ino-path -0 --ignore-missing 1 ."), "");
    for ino in [1 << 48, 1 << 62, (1 << 63) - 1, 1 << 63, (1 << 63) + 5, 3 << 62, u64::MAX] {
        assert_eq!(sh(&at, &format!("$O ino-path --ignore-missing {ino} .")), "");
        assert_fails(&at, &format!("$O ino-path {ino} ."), "has no path");
    }
}

#[test]
fn incremental_backup_copies_any_name_and_keeps_its_position_after_a_failure() {
    let Some(volume) = Volume::make("64M") else { return };
    let dir = volume.device().parent().unwrap().to_owned();
    if !try_sh(&dir, "rsync --version").status.success() {
        return skip("rsync");
    }
    let _server = volume.serve();
    let (_mount, data) = volume.mount("data");
    // An idle client keeps the latest changes from being stable.
    let _idle = volume.mount("idle");
    let mut script =
        PAGE.split("```bash\n").nth(1).unwrap().split("```").next().unwrap().to_owned();
    for place in ["/data/", "/snap", "/backup/"] {
        script = script.replace(place, &format!(".{place}"));
    }
    fs::write(dir.join("script"), script.replace("/var/lib/", "").replace("outrider", "$O"))
        .unwrap();
    let back_up = || {
        sh(&dir, &format!("$O freeze data -- cp {} copy", volume.device().display()));
        let snapshot = read(&dir.join("copy"), volume.at("snap"));
        let output = try_sh(&dir, "LANG=C.UTF-8 bash script");
        snapshot.stop();
        (output, fs::read_to_string(dir.join("backup.next")).unwrap())
    };
    let compare = "diff -r --no-dereference data backup";

    fs::create_dir(data.join("#recycle")).unwrap();
    let names: [&[u8]; 7] = [b"#draft#", b";x", b"-r", b"a\nb", b"\xc3", b" \\'", b"#recycle/f"];
    let files = names.map(|name| data.join(OsStr::from_bytes(name)));
    files.iter().zip(names).for_each(|(file, name)| fs::write(file, name).unwrap());
    let _deleted = File::create(data.join("deleted")).unwrap();
    sh(&dir, "rm data/deleted; ln -s ../script data/outside");
    let (output, first) = back_up();
    assert!(output.status.success(), "{output:?}");
    sh(&dir, compare);
    let agent = outrider_api::Volume::open(&data).unwrap();
    assert!(files.iter().all(|file| agent.stat(agent.ino_at(file).unwrap()).unwrap().sealed));

    // The path is too long for rsync.
    sh(&data, "echo new > '#draft#'; mkdir -p deep$(printf '/%0250d' $(seq 20))");
    let (output, second) = back_up();
    assert_eq!((output.status.code(), &second), (Some(1), &first), "{output:?}");
    sh(&dir, &format!("rm -rf data/deep backup/deep; {compare}"));
    let (output, third) = back_up();
    assert!(output.status.success() && third != first, "{output:?}");
}
