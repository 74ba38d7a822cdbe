//! A mount without a server: blocked and failing requests, and the output of `status`.
//!
//! Needs root and /dev/fuse.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::process::until;
use crate::volume::Volume;
use rustix::io::Errno;
use serde_json::Value;
use std::fs;
use std::os::unix::fs::symlink;
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

fn status(volume: &Volume, path: &str) -> (Option<i32>, Value) {
    let began = Instant::now();
    let output = volume.outrider(&["status", "--json", path]);
    assert!(began.elapsed() < Duration::from_secs(60), "it hangs");
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
fn requests_time_out_without_server_and_status_explains() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let mut server = volume.serve_with(&[]);
    let (mount, at) = volume.mount_with("at", "noserver=eio:5");
    fs::write(at.join("file"), "before").unwrap();
    symlink("at", volume.dir().join("link")).unwrap();

    let (code, shown) = status(&volume, "at");
    assert_eq!((code, &shown["leader"]["answers"]), (Some(0), &true.into()));
    let client = &shown["leader"]["mounts"][0];
    assert_eq!((&client["standing"], &client["connected"]), (&"mounted".into(), &true.into()));

    server.kill();
    // Without a server a request blocks, then fails at the timeout.
    let (sender, ended) = channel();
    let asked = at.clone();
    thread::spawn(move || {
        // The mount answers from its cache until its lease expires.
        let mut error = None;
        while error.is_none() {
            error = fs::metadata(asked.join("absent"))
                .err()
                .filter(|error| error.raw_os_error() != Some(Errno::NOENT.raw_os_error()));
            thread::sleep(Duration::from_millis(50));
        }
        sender.send(error.unwrap()).unwrap();
    });
    // `status` accepts any path in the mount, and does not access it.
    for path in ["at", "at/dir/file", "link/dir"] {
        let (code, shown) = status(&volume, path);
        assert_eq!((code, &shown["leader"]["answers"]), (Some(3), &false.into()), "{shown}");
        assert!(shown["trouble"].is_string(), "{shown}");
        assert_eq!(shown["mounted"], at.to_str().unwrap());
    }
    let error = ended.recv_timeout(Duration::from_secs(60)).unwrap().raw_os_error();
    let expected = [Errno::IO, Errno::INTR].map(|errno| Some(errno.raw_os_error()));
    assert!(expected.contains(&error), "{error:?}");
    let (code, _) = status(&volume, "at");
    assert_eq!(code, Some(3));

    let mut server = volume.serve_with(&[]);
    until("it works again", || {
        (fs::read_to_string(at.join("file")).ok()? == "before").then_some(())
    });
    mount.stop();
    server.stop();
}
