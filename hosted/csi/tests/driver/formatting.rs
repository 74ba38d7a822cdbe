//! The server pod: when it formats the disk, when it refuses, its slots and its end.

use crate::api_server::{ApiServer, VOLUMES};
use crate::node::{DRIVER, OTHER_UUID, PROGRAM, UUID, driver, has_machine_id, supervisor};
use outrider_cluster::namespace::unshared;
use outrider_cluster::process::{Process, program, until, unused_port};
use outrider_cluster::volume::Volume;
use outrider_core::format::Block;
use outrider_core::format::layout::{SUPER_BLKNO, spare_blkno};
use outrider_core::format::super_block::{Changes, Unverified};
use outrider_core::reservation::Mode;
use rustix::process::{Signal, kill_process};
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

const RECORD: &str = "/api/v1/namespaces/own/configmaps/volume";
const NAMESPACE: &str = "/api/v1/namespaces/own";
const SET: &str = "/apis/apps/v1/namespaces/own/statefulsets/server";
const FORMAT: &str = "--device /dev/disk/by-id/disk --slot server-0 --format";

struct Site {
    volume: Volume,
    api: ApiServer,
}

impl Site {
    fn new() -> Option<Site> {
        let volume = Volume::empty().filter(|_| has_machine_id())?;
        let site = Site { api: ApiServer::start(volume.dir()), volume };
        site.wipe();
        Some(site)
    }

    fn wipe(&self) -> File {
        let disk = File::create(self.volume.device()).unwrap();
        disk.set_len(64 << 20).unwrap();
        disk
    }

    /// Starts a server in a namespace whose `/dev` has the disk under two names.
    fn start(&self, options: &str) -> Process {
        self.start_at(unused_port(), options)
    }

    fn start_at(&self, port: u16, options: &str) -> Process {
        let script = r#"mkdir -p dev; mount -t tmpfs none dev; mkdir -p dev/disk/by-id dev/shm
            mount --rbind /dev/shm dev/shm; cp -a /dev/null /dev/urandom dev
            ln -s "$0" dev/disk/by-id/disk; ln -s "$0" dev/sdb; mount --rbind dev /dev; exec "$@""#;
        let api = &self.api.options;
        let words =
            format!("server --driver {DRIVER} --record volume --ip 127.0.0.1 --port {port}");
        let mut sh = unshared("sh");
        sh.current_dir(self.volume.dir()).args(["-ec", script]).arg(self.volume.device());
        Process::start(sh.arg(PROGRAM).args(format!("{words} {api} {options}").split(' ')))
    }

    fn start_pod(&self, ordinal: u8) -> Process {
        let pod = json!({ "kind": "Pod", "metadata": { "namespace": "own" } });
        self.api.apply(&format!("{NAMESPACE}/pods/server-{ordinal}"), &pod);
        let options = format!("{FORMAT} --pod server-0 --fenced-dir .");
        self.start(&options.replace("-0", &format!("-{ordinal}")))
    }

    /// Starts a mount with another machine id.
    fn mount_on_another_node(&self) -> Process {
        let script = r#"printf '%032x\n' 7 >id; mount --bind id /etc/machine-id
            mkdir far; exec "$0" mount -f "$1" far"#;
        let mut sh = unshared("sh");
        sh.current_dir(self.volume.dir()).args(["-ec", script]).arg(program());
        let mut mount = Process::start(sh.arg(self.volume.device()));
        mount.expect_line("is mounted at");
        mount
    }

    fn set_node(&self, name: &str, is_shutting_down: bool) {
        let (status, message) =
            if is_shutting_down { ("False", "node is shutting down") } else { ("True", "") };
        let ready = json!({ "type": "Ready", "status": status, "message": message });
        let node = json!({ "status": { "conditions": [ready] } });
        self.api.apply(&format!("/api/v1/nodes/{name}"), &node);
    }

    fn await_ready(&self, slot: &str) {
        until("a server", || self.is_ready(slot).then_some(()));
    }

    fn refuses(&self, options: &str, why: &str) {
        let before = fs::read(self.volume.device()).unwrap();
        self.start(options).expect_line(why);
        assert!(before == fs::read(self.volume.device()).unwrap(), "{why}: the disk has changed");
    }

    fn is_ready(&self, slot: &str) -> bool {
        let mut ready = Command::new(PROGRAM);
        ready.args(["server-ready", "--slot", slot, "--device"]).arg(self.volume.device());
        ready.output().unwrap().status.success()
    }
}

#[test]
fn disk_is_formatted_once_and_its_servers_restart() {
    let Some(site) = Site::new() else { return };
    assert!(!site.is_ready("0"));
    let mut servers = [FORMAT, &FORMAT.replace("-0", "-1")].map(|options| site.start(options));
    until("both servers", || (site.is_ready("0") && site.is_ready("1")).then_some(()));
    assert!(!site.is_ready("2"));
    kill_process(servers[0].children_with("--address")[0], Signal::KILL).unwrap();
    servers[0].expect_line("the server has exited");
    servers[1].stop();
    servers[0].expect_line("listens at");
    servers[0].stop();
    site.volume.check();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    site.start_at(taken.local_addr().unwrap().port(), FORMAT).expect_line("cannot listen");
    assert!(!site.is_ready("0"));
    site.refuses(&format!("{FORMAT} --uuid {OTHER_UUID}"), "ConfigMap volume records");
    site.wipe();
    site.refuses(FORMAT, "does not hold volume");
}

#[test]
fn each_doubt_prevents_the_format() {
    let Some(site) = Site::new() else { return };
    site.refuses("--device /dev/disk/by-id/disk --slot 0", "set format=true");
    site.refuses(&FORMAT.replace("-0", "-1"), "waiting for server 0");
    site.refuses("--device /dev/sdb --slot 0 --format", "only a disk in");
    site.refuses("--device /dev/disk/by-id/../../sdb --slot 0 --format", "only a disk in");
    site.refuses(&format!("{FORMAT} --uuid {UUID}"), "does not hold volume");
    site.refuses(&format!("{FORMAT} --mkfs-option=-f"), "must begin with");
    site.api.apply(&format!("{VOLUMES}/old"), &json!({ "spec": { "csi": { "driver": DRIVER } } }));
    site.refuses(FORMAT, "PersistentVolumes of");
    site.api.store().objects.clear();
    site.wipe().write_all_at(b"data", 70_000).unwrap();
    site.refuses(FORMAT, "only a blank disk");
    site.wipe().write_all_at(b"label", 1 << 20).unwrap();
    site.refuses(FORMAT, "only a blank disk");
    site.wipe();
    site.api.apply(RECORD, &json!({ "data": { "formatting": UUID, "formatter": "127.0.0.2" } }));
    site.refuses(FORMAT, "has begun to format");
}

#[test]
fn existing_volume_is_used_only_by_its_uuid() {
    let Some(site) = Site::new() else { return };
    let adopt = format!("{FORMAT} --uuid {UUID}");
    site.volume.format(1, &["-U", UUID]).unwrap();
    site.refuses(FORMAT, "only a blank disk");
    site.refuses(FORMAT, &format!("uuid={UUID}"));
    site.refuses(&adopt, "needs the feature quotas");
    site.volume.succeeds(&["tune", "--quotas", "volume"]);
    // The second case is a server that was killed between mkfs and the record.
    for (options, data) in [(&*adopt, json!({})), (FORMAT, json!({ "formatting": UUID }))] {
        site.api.store().objects.clear();
        site.api.apply(RECORD, &json!({ "data": data }));
        let mut server = site.start(options);
        server.expect_line("listens at");
        server.stop();
        assert_eq!(site.api.get(RECORD).unwrap()["data"]["uuid"], UUID);
    }
}

#[test]
fn interrupted_reservation_is_tried_again() {
    let Some(site) = Site::new() else { return };
    site.volume.format(1, &["-U", UUID, "-O", "quotas"]).unwrap();
    let disk = File::options().read(true).write(true).open(site.volume.device()).unwrap();
    let mut block = Block::ZERO;
    disk.read_exact_at(&mut block.0, SUPER_BLKNO.0 * 4096).unwrap();
    let volume = Unverified::new(&block).verify(SUPER_BLKNO, u64::MAX).unwrap();
    let changes = Changes { switches: Some(Mode::Register.applied_to(0)), ..Changes::default() };
    let volume = volume.changed(&changes, [7; 32]).unwrap();
    for blkno in [SUPER_BLKNO, spare_blkno(volume.blocks())] {
        volume.seal(&mut block, blkno);
        disk.write_all_at(&block.0, blkno.0 * 4096).unwrap();
    }
    let mut server = site.start(&format!("{FORMAT} --uuid {UUID} --reservations"));
    // So `reserve on` refuses a file.
    server.expect_line("use a SCSI or NVMe disk");
    server.stop();
}

#[test]
fn last_server_stays_for_a_mount_unless_its_pod_is_replaced() {
    let Some(site) = Site::new() else { return };
    let deleted = json!({ "metadata": { "deletionTimestamp": "now" } });
    site.api.apply(NAMESPACE, &json!({}));
    site.api.apply(SET, &json!({}));
    let mut server = site.start_pod(0);
    site.await_ready("0");
    let (mount, at) = site.volume.mount("mnt");
    let write = || {
        fs::write(at.join("file"), "text").unwrap();
        site.await_ready("0");
    };
    // A node that shuts down signals every process.
    kill_process(server.children_with("--address")[0], Signal::TERM).unwrap();
    server.expect_line("this is the last server");
    server.signal(Signal::TERM);
    write();
    site.api.apply(&format!("{NAMESPACE}/pods/server-0"), &deleted);
    assert!(server.wait().success());

    site.api.apply(NAMESPACE, &deleted);
    let mut server = site.start_pod(0);
    server.expect_line("listens at");
    server.signal(Signal::TERM);
    server.expect_line("this is the last server");
    write();
    mount.stop();
    assert!(server.wait().success());
    site.volume.check();
}

#[test]
fn last_server_leaves_a_node_that_shuts_down_after_its_mounts_if_another_stays() {
    let Some(site) = Site::new() else { return };
    site.api.apply(NAMESPACE, &json!({}));
    site.api.apply(SET, &json!({}));
    let pod = json!({ "spec": { "nodeName": "own" } });
    site.api.apply(&format!("{NAMESPACE}/pods/server-0"), &pod);
    let mut server = site.start_pod(0);
    site.await_ready("0");
    let mut far = site.mount_on_another_node();
    let stays = || {
        site.api.store().requests.clear();
        let looks =
            || site.api.store().requests.iter().filter(|it| it.ends_with("nodes/own")).count();
        until("a whole decision", || (looks() > 1).then_some(()));
        site.await_ready("0");
    };
    site.set_node("own", false);
    site.set_node("other", false);
    server.signal(Signal::TERM);
    stays();
    site.set_node("other", true);
    site.set_node("own", true);
    stays();
    let (local, _) = site.volume.mount("mnt");
    site.set_node("other", false);
    stays();
    local.stop();
    assert!(server.wait().success());

    let mut successor = site.start_pod(0);
    site.await_ready("0");
    far.stop();
    successor.stop();
    site.volume.check();
}

#[test]
fn mount_pod_releases_the_slot_of_a_server_that_was_killed_on_its_node() {
    let Some(site) = Site::new() else { return };
    site.volume.format(1, &["-U", UUID, "-O", "quotas"]).unwrap();
    site.volume.serve().kill();
    let mut pod = Process::start(supervisor(&site.volume).env("OUTRIDER_RELEASE_SLOTS", "true"));
    pod.expect_line("released slot 0");
    assert_eq!(site.volume.status()["voters"][0]["state"], "stopped");
    let mut server = site.volume.serve();
    let mut ready = driver(&site.volume, "mount-ready");
    until("the mount", || ready.output().unwrap().status.success().then_some(()));
    pod.stop();
    server.stop();
    site.volume.check();
}

#[test]
fn refused_pod_serves_in_a_spare_slot_until_its_own_is_released() {
    const ID: &str = "0123456789abcdef0123456789abcdef";
    let Some(site) = Site::new() else { return };
    let mut leader = site.start_pod(0);
    site.await_ready("0");
    // A volume in a file never refuses a slot. Pod 2 has the first spare.
    let refused = json!({ "ordinal": 1, "refusal": { "node": "127.0.0.1", "id": ID } });
    let slots = json!({ "slot-1": refused.to_string(), "slot-6": r#"{"ordinal": 2}"# });
    site.api.apply(RECORD, &json!({ "data": slots }));
    let mut moved = site.start_pod(1);
    site.await_ready("5");
    let remedy = format!("fenced.1={ID}");
    until("an event", || json!(site.api.store().objects).to_string().find(&remedy));
    fs::write(site.volume.dir().join("1"), ID).unwrap();
    moved.expect_line("removed slot 5");
    site.await_ready("1");
    assert!(site.api.get(RECORD).unwrap()["data"]["slot-5"].is_null());
    moved.stop();
    leader.stop();
}
