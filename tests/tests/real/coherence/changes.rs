//! `outrider changes` on one host reports the changes of another.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::program;
use crate::volume::Volume;
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::process::{Command, Stdio};

#[test]
fn follower_sees_each_change_and_resumes_on_another_host() {
    Volume::on_two_hosts(|here, there| {
        let mut follow = Command::new("timeout");
        follow.arg("120").arg(program()).args(["changes", "--data", "--follow"]).arg(there);
        let mut follower = follow.stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(follower.stdout.take().unwrap()).lines();
        let mut lines = lines.map(|line| line.unwrap().parse::<Value>().unwrap());
        fs::create_dir(here.join("dir")).unwrap();
        fs::write(here.join("dir/two\nlines"), "").unwrap();
        let first = lines.next().unwrap();
        assert_eq!(first["paths"], json!(["dir/two\nlines"]));
        fs::write(here.join(OsStr::from_bytes(b"\xff")), "").unwrap();
        let second = lines.next().unwrap();
        assert_eq!(second["path_bytes"], json!([[0xff]]));
        // The command exits when its reader closes the pipe.
        drop(lines);
        assert!(follower.wait().unwrap().success());

        let mut go_on = Command::new(program());
        go_on.args(["changes", "--data", "--after", first["at"].as_str().unwrap()]).arg(here);
        let rest = go_on.output().unwrap().stdout;
        assert_eq!(serde_json::from_slice::<Value>(&rest).unwrap(), second);
    });
}
