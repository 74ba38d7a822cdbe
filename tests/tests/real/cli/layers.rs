//! Devices with a layer that keeps state, which only one host may use.
//!
//! Needs root, /dev/fuse and loop devices.

use crate::loop_device::LoopDevice;
use crate::namespace::Namespace;
use crate::process::{Process, program, unused_port};
use crate::volume::Volume;
use std::path::Path;

#[test]
fn layer_that_keeps_state_refuses_a_second_host() {
    if !Path::new("/etc/machine-id").exists() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let Some(disk) = LoopDevice::with(&volume.device(), &["--direct-io=on"]) else { return };
    let Some(cached) = LoopDevice::with(&disk.0, &["--direct-io=off"]) else { return };
    let layer = cached.name();

    let first_host = Namespace::new(&volume);
    let mut command = first_host.command(program());
    let mut server = Process::start(command.args(["server", "--slot", "0", layer]));
    server.expect_line("listens at");
    first_host.sh(&format!("mkdir $D/at; $OUTRIDER mount {layer} $D/at; $OUTRIDER umount $D/at"));

    let second_host = Namespace::new(&volume);
    second_host.sh(&format!(
        "echo {:032x} >$D/id; mount --bind $D/id /etc/machine-id
        mount --bind $D/id /proc/sys/kernel/random/boot_id",
        7
    ));
    let refusal = |command: &str| {
        let output = second_host.try_sh(&format!("timeout 60 $OUTRIDER {command}"));
        assert!(!output.status.success());
        String::from_utf8_lossy_owned(output.stderr)
    };

    let said = refusal(&format!("mount {layer} $D/at"));
    assert!(said.contains("without direct I/O") && said.contains("-o sharedlayers"), "{said}");
    let said = refusal(&format!("server --slot 1 --address 127.0.0.1:{} {layer}", unused_port()));
    assert!(
        said.contains("slot 0 runs on another host") && said.contains("--shared-layers"),
        "{said}"
    );

    second_host
        .sh(&format!("$OUTRIDER mount -o sharedlayers {layer} $D/at; $OUTRIDER umount $D/at"));
    server.stop();
}
