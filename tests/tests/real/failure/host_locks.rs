//! The locks of a server on its host: a user without access to the device cannot hold them, and
//! they still exclude a second server, including a released one, which binds only a socket name.

use crate::failure::exclusive_open::{is_free, made, mount, serve};
use crate::namespace::unshared;
use crate::needs::{Need, skip};
use crate::process::{Process, program, until};
use crate::volume::Volume;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};

const STRANGER: [&str; 3] = ["--reuid=61234", "--regid=61234", "--clear-groups"];

/// The type and name of each abstract socket that a process has bound.
fn socket_names(process: &Process) -> Vec<String> {
    let open = fs::read_dir(format!("/proc/{}/fd", process.id())).unwrap();
    let open: Vec<_> = open.filter_map(|fd| fs::read_link(fd.ok()?.path()).ok()).collect();
    let table = String::from_utf8_lossy_owned(fs::read("/proc/net/unix").unwrap());
    let own = table.lines().filter_map(|line| {
        let [_, _, _, _, kind, _, ino, name] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let is_own = open.contains(&format!("socket:[{ino}]").into());
        (is_own && name.starts_with("@outrider/")).then(|| format!("{kind}{name}"))
    });
    own.collect()
}

/// A process with these credentials that holds the names.
fn bind_as(credentials: &[&str], names: &[String]) -> Process {
    const BIND: &str = r"
import socket, sys
held = []
for kind, name in (word.split('@') for word in sys.argv[1:]):
    held.append(socket.socket(socket.AF_UNIX, int(kind)))
    held[-1].bind('\0' + name)
    if int(kind) == socket.SOCK_STREAM: held[-1].listen(0)
print('bound', file=sys.stderr, flush=True)
sys.stdin.read()
";
    let mut command = Command::new("setpriv");
    command.args(credentials).args(["/usr/bin/python3", "-c", BIND]).args(names);
    let mut process = Process::start(command.stdin(Stdio::piped()));
    process.expect_line("bound");
    process
}

fn assert_refused(device: &Path) {
    let mut command = Command::new(program());
    let mut second = Process::start(command.args(["server", "--slot", "0"]).arg(device));
    second.expect_line("is in use on this host");
    assert_eq!(second.wait().code(), Some(1));
}

/// Whether a server can check other users' processes here.
fn is_in_host_namespaces() -> bool {
    let ino = |kind| fs::metadata(format!("/proc/self/ns/{kind}")).unwrap().ino();
    let is_host = (ino("pid"), ino("user")) == (0xefff_fffc, 0xefff_fffd);
    if !is_host {
        skip("the host's pid and user namespaces");
    }
    is_host
}

#[test]
fn stranger_holding_the_socket_names_stops_neither_server_nor_mount() {
    if !Need::Python.is_met() {
        return;
    }
    let Some((device, volume)) = made().filter(|_| is_in_host_namespaces()) else { return };
    let mut server = serve(&device);
    let names = socket_names(&server);
    assert_eq!(names.len(), 2, "the slot's and the device's: {names:?}");
    server.stop();
    let mut stranger = bind_as(&STRANGER, &names);
    let mut server = serve(&device);
    assert_refused(&device.0);
    let mounted = mount(&device, &volume, "at");
    stranger.kill();
    until("the server binds the slot's name", || socket_names(&server).pop());
    // The mount has joined the claim, so the device stays taken without the server.
    server.kill();
    assert!(!is_free(&device.0));
    let mut server = serve(&device);
    mounted.stop();
    server.stop();
}

#[test]
fn socket_name_counts_only_if_its_owner_can_write_to_the_device() {
    if !Need::Python.is_met() {
        return;
    }
    let Some(volume) = Volume::make("64M").filter(|_| is_in_host_namespaces()) else { return };
    let device = volume.device();
    assert_eq!(device.metadata().unwrap().mode() & 0o777, 0o600);
    let mut server = volume.serve();
    let names = socket_names(&server);
    server.stop();
    chown(&device, Some(61_235), Some(61_236)).unwrap();
    fs::set_permissions(&device, Permissions::from_mode(0o660)).unwrap();
    let granted = Command::new("setfacl").args(["-m", "u:61237:rw"]).arg(&device).status();
    let has_acl = granted.is_ok_and(|status| status.success());
    let capable = ["--inh-caps=+dac_override", "--ambient-caps=+dac_override"];
    let mut writers = vec![
        vec!["--reuid=0"],
        vec!["--reuid=61235"],
        vec!["--reuid=61238", "--groups=61236"],
        [&["--reuid=61239"][..], &capable].concat(),
    ];
    writers.extend(has_acl.then(|| vec!["--reuid=61237"]));
    for credentials in writers {
        let _released_server = bind_as(&credentials, &names);
        assert_refused(&device);
    }
    let _stranger = bind_as(&STRANGER, &names);
    let slots_here = || {
        let status = Command::new(program()).args(["status", "--json"]).arg(&device).output();
        let status: serde_json::Value = serde_json::from_slice(&status.unwrap().stdout).unwrap();
        status["slots_here"].to_string()
    };
    assert_eq!(slots_here(), "[]");
    let mut server = volume.serve();
    assert_eq!(slots_here(), "[0]");
    server.stop();
}

#[test]
fn image_script_excludes_guests_but_ignores_a_strangers_lock() {
    let Some((device, volume)) = made() else { return };
    // The script runs with a /run of its own, and a QEMU that only waits.
    const SCENARIO: &str = r#"
mount -t tmpfs none /run; mkdir -m 1777 /run/lock; mkdir /run/bin
printf '#!/bin/sh\n: >/run/booted; exec sleep 120\n' >/run/bin/qemu-system-x86_64
chmod +x /run/bin/*; ln -s "$1" /run/bin/outrider; PATH=/run/bin:$PATH
script=$2; shift 2; started=
trap 'kill $started 2>/dev/null || :' EXIT
await() { until [ -e "$1" ]; do kill -0 $!; sleep 0.02; done; rm "$1"; }
boot() { sh "$script" & started="$started $!"; await /run/booted; }
end() { kill $!; wait $! || :; }
refused() { sh "$script" 2>&1 | grep -q 'is in use on this host'; }
boot; refused; old=$(echo /run/lock/outrider-guest-*)
if flock --nonblock "$old" true; then echo "a released script would start"; exit 1; fi
end; chmod 644 "$old"
sh -c 'exec 9>"$0"; flock 9; : >/run/held; exec sleep 120' "$old" & started="$started $!"
await /run/held; refused; end
hold='exec 9<"$0"; flock 9; : >/run/lock/held; exec sleep 120'
setpriv "$@" sh -c "$hold" "$old" & started="$started $!"
await /run/lock/held; boot; end; rm "$old"
setpriv "$@" sh -c ": >>\$0; $hold" "$old" & started="$started $!"
await /run/lock/held; boot; refused
"#;
    if !Path::new("/etc/machine-id").exists() {
        return skip("a machine id");
    }
    let mut command = unshared("sh");
    command.args(["-exc", SCENARIO, "sh"]).arg(program());
    command.arg(concat!(tests_dir!(), "/../xtask/packaging/run-image"));
    command.args(STRANGER);
    command.envs([("SLOT", "0"), ("ADDRESS", "127.0.0.1/8"), ("VOLUME", device.name())]);
    let output = command.env("RUNTIME_DIRECTORY", volume.at("run")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
