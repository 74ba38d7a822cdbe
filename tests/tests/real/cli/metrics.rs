//! `outrider metrics`, on standard output and over HTTP.
//!
//! Needs root and /dev/fuse.

use crate::process::{Process, program, until, unused_port};
use crate::volume::Volume;
use rustix::process::Signal;
use std::assert_matches;
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::process::Command;

/// The value of the first metric whose line starts with `begins`.
fn value(text: &str, begins: &str) -> f64 {
    let line = text.lines().find(|line| line.starts_with(begins));
    let line = line.unwrap_or_else(|| panic!("no {begins} in:\n{text}"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

fn metrics(path: &Path) -> String {
    let output = Command::new(program()).arg("metrics").arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Checks that each series appears once, below the TYPE line of its family, and that the buckets of
/// each histogram ascend to a single `+Inf`, which equals the count.
fn check_format(text: &str) {
    let (mut family, mut seen, mut buckets) = ("", BTreeSet::new(), Vec::new());
    let mut histograms = 0;
    for line in text.lines().filter(|line| !line.starts_with("# HELP ")) {
        if let Some(declared) = line.strip_prefix("# TYPE ") {
            family = declared.split_once(' ').unwrap().0;
            assert!(seen.insert(family), "{line}");
            continue;
        }
        let (series, sample) = line.rsplit_once(' ').unwrap();
        let sample: f64 = sample.parse().unwrap();
        assert!(sample.is_finite() && seen.insert(series), "{line}");
        match series.strip_prefix(family).unwrap().split_once('{').unwrap() {
            ("_bucket", labels) => {
                let bound = labels.rsplit_once("le=\"").unwrap().1.strip_suffix("\"}").unwrap();
                buckets.push((bound, bound.parse::<f64>().unwrap(), sample));
            }
            ("_count", _) => {
                assert!(buckets.is_sorted_by(|a, b| a.1 < b.1 && a.2 <= b.2), "{buckets:?}");
                assert_eq!(buckets.last(), Some(&("+Inf", f64::INFINITY, sample)));
                buckets.clear();
                histograms += 1;
            }
            (suffix, _) => assert_matches!(suffix, "" | "_sum", "{line}"),
        }
    }
    assert!(histograms > 0 && text.ends_with('\n'));
}

#[test]
fn metrics_cover_mount_and_volume() {
    let Some(volume) = Volume::make("64M") else { return };
    assert_eq!(value(&metrics(&volume.device()), "outrider_up"), 0.0);
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    for name in ["a", "b", "c"] {
        fs::write(at.join(name), name).unwrap();
    }
    let text = metrics(&at);
    assert_eq!(value(&text, "outrider_up"), 1.0);
    assert_eq!(value(&text, "outrider_volume_bytes"), f64::from(64 << 20));
    assert_eq!(value(&text, "outrider_mounts{state=\"connected\""), 1.0);
    assert_eq!(value(&text, "outrider_mount_works{state=\"mounted\""), 1.0);
    let created = "outrider_mount_operation_seconds_count{operation=\"create\"";
    assert_eq!(value(&text, created), 3.0);
    let took = "outrider_mount_operation_seconds_sum{operation=\"create\"";
    assert!(value(&text, took) > 0.0);
    check_format(&text);
    mount.stop();
    server.stop();
}

/// Sends a request and reads the response until the connection closes.
fn answer(port: u16, request: &[u8]) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let mut answer = String::new();
    let _ = stream.write_all(request);
    let _ = stream.shutdown(Shutdown::Write);
    let _ = stream.read_to_string(&mut answer);
    answer
}

#[test]
fn metrics_are_served_over_http() {
    let Some(volume) = Volume::make("64M") else { return };
    let port = unused_port();
    let listen = || {
        let mut command = Command::new(program());
        command.args(["metrics", "--listen", &format!("127.0.0.1:{port}")]).arg(volume.device());
        Process::start(&mut command)
    };
    let mut serves = listen();
    serves.expect_line("serving metrics at http://127.0.0.1:");
    let served = answer(port, b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n");
    assert!(served.starts_with("HTTP/1.1 200 OK\r\n") && served.contains("\noutrider_up{"));
    for (request, status) in [
        (&b"GET / HTTP/1.1\r\n\r\n"[..], "404"),
        (b"GET /metrics?a=b HTTP/1.1\r\n\r\n", "200"),
        (b"GET /metricsa HTTP/1.1\r\n\r\n", "404"),
        (b"POST /metrics HTTP/1.1\r\n\r\n", "400"),
        (b"\r\n", "400"),
    ] {
        assert!(answer(port, request).starts_with(&format!("HTTP/1.1 {status} ")));
    }
    // A peer that sends binary data is disconnected and delays no other peer.
    assert_eq!(answer(port, &[0xff; 40_000]), "");
    assert!(answer(port, b"GET /metrics HTTP/1.0\n\n").contains("\noutrider_up{"));
    let mut second = listen();
    second.expect_line("cannot listen on 127.0.0.1:");
    assert_eq!(second.wait().code(), Some(1));
    serves.kill();
}

#[test]
fn slow_peers_delay_no_scrape_and_are_disconnected() {
    let Some(volume) = Volume::make("64M") else { return };
    let port = unused_port();
    let mut command = Command::new(program());
    command.args(["metrics", "--listen", &port.to_string()]).arg(volume.device());
    let mut server = Process::start(&mut command);
    server.expect_line("serving metrics at");
    let connect = || {
        let mut peer = TcpStream::connect(("127.0.0.1", port)).unwrap();
        peer.write_all(b"GET /met").unwrap();
        peer
    };
    // More peers than the server keeps.
    let _idle: Vec<_> = (0..100).map(|_| connect()).collect();
    let (mut slow, mut endless) = (connect(), connect());
    assert!(answer(port, b"GET /metrics HTTP/1.1\r\n\r\n").contains("\noutrider_up{"));
    // That request overtook this one, which is still open.
    slow.write_all(b"rics HTTP/1.1\r\n\r\n").unwrap();
    let mut response = String::new();
    slow.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
    until("the endless request is disconnected", || endless.write_all(b"x").err());
}

/// The resident bytes of a process.
fn resident(pid: u32) -> u64 {
    let reported = fs::read_to_string(format!("/proc/{pid}/statm")).unwrap();
    let pages: u64 = reported.split(' ').nth(1).unwrap().parse().unwrap();
    pages * rustix::param::page_size() as u64
}

#[test]
fn mount_serves_metrics_without_memory_growth() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let port = unused_port();
    let metrics_here = format!("metrics={port}");
    let (mount, at) = volume.mount_with("at", &metrics_here);
    fs::write(at.join("a"), "a").unwrap();
    let page = || answer(port, b"GET /metrics HTTP/1.1\r\n\r\n");
    let text = page();
    assert_eq!(value(&text, "outrider_up"), 1.0);
    assert_eq!(value(&text, "outrider_mount_works{state=\"mounted\""), 1.0);
    let before = resident(mount.process.id());
    for _ in 0..10 {
        page();
    }
    assert!(resident(mount.process.id()) < before + 4_096_000);
    let second = Command::new(program())
        .args(["mount", "-o", &metrics_here])
        .args([volume.device(), volume.at("second")])
        .output()
        .unwrap();
    let printed = String::from_utf8(second.stderr).unwrap();
    assert_eq!(printed.lines().filter(|line| line.contains("the port is in use")).count(), 1);
    mount.stop();
    server.stop();
}

#[test]
fn hung_or_dead_mount_does_not_block_scrape() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mut mount, at) = volume.mount("at");
    mount.process.signal(Signal::STOP);
    let text = metrics(&at);
    mount.process.signal(Signal::CONT);
    assert_eq!(value(&text, "outrider_up"), 1.0);
    assert_eq!(value(&text, "outrider_mount_works{state=\"hangs\""), 0.0);
    mount.process.kill();
    assert_eq!(value(&metrics(&at), "outrider_mount_works{state=\"dead\""), 0.0);
    server.stop();
}
