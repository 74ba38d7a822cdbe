//! The program as the helper of mount(8) and umount(8): fstab, bind mounts and namespaces.
//!
//! Needs root and /dev/fuse.

use crate::namespace::Namespace;
use crate::needs::Need;
use crate::process::{Process, is_alone, program, until};
use crate::volume::{Mount, Volume};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

fn umount(at: &Path) -> Process {
    Process::start(Command::new(program()).arg("umount").arg(at))
}

#[test]
fn fstab_line_mounts_once_and_unmounts_by_device() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    let mut server = volume.serve();
    volume.at("at");
    for kind in ["outrider", "fuse.outrider"] {
        namespace.sh(&format!("echo $D/volume $D/at {kind} acl,user_xattr,nofail 0 0 > $D/fstab"));
        namespace.sh("mount -a -T $D/fstab; mount -a -T $D/fstab");
        let device = volume.device().display().to_string();
        assert_eq!(namespace.sh("findmnt -no SOURCE $D/at"), device);
        assert_eq!(namespace.sh("df --output=source $D/at | tail -1"), device);
        namespace.sh("umount $D/volume; ! findmnt $D/at");
    }
    server.stop();
    volume.check();
}

#[test]
fn second_mount_at_the_same_place_is_refused() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    let mut server = volume.serve();
    let count = || namespace.sh(r#"grep -c " $D/at " /proc/mounts"#);
    let at_once = |options| {
        let mount = format!("mount -t outrider -o {options} $D/volume $D/at && echo 0 || echo $?");
        namespace.sh(&format!("(for i in 1 2 3; do {mount} & done; wait) | sort | xargs"))
    };
    volume.at("at");
    assert_eq!((at_once("rw"), count()), ("0 32 32".into(), "1".into()));
    for (mount, code) in [("mount -t outrider -o ro", 32), ("$OUTRIDER mount -f", 1)] {
        let output = namespace.try_sh(&format!("{mount} $D/volume $D/at"));
        assert!(String::from_utf8(output.stderr).unwrap().contains("is already mounted at"));
        assert_eq!((output.status.code(), count()), (Some(code), "1".into()));
    }
    namespace.sh("mkdir -p $D/at/one/two; ln -s one $D/at/link; umount $D/at");
    assert_eq!((at_once("subdir=link"), count()), ("0 0 0".into(), "1".into()));
    let mount_link = |options| {
        let mount = format!("mount -t outrider -o subdir=link,{options} $D/volume $D/at");
        (namespace.try_sh(&mount).status.code(), count())
    };
    for (options, code) in [("ro", 32), ("noexec", 32), ("nocache", 32), ("log=debug", 0)] {
        assert_eq!(mount_link(options), (Some(code), "1".into()), "{options}");
    }
    namespace.sh("mount -i -o remount,ro $D/at");
    assert_eq!(mount_link("ro"), (Some(0), "1".into()));
    // Another directory is another mount, as with bind mounts.
    namespace.sh("mount -t outrider -o subdir=link/two $D/volume $D/at");
    assert_eq!(count(), "2");
    namespace.sh("umount $D/at; umount $D/at");
    server.stop();
}

#[test]
fn mounts_at_one_path_in_several_namespaces_do_not_wait_for_each_other() {
    let Some(volume) = Volume::make("64M") else { return };
    let (one, two) = (Namespace::new(&volume), Namespace::new(&volume));
    volume.at("at");
    // Both get as far as to wait for the server, each with the lock of its own namespace.
    let mut mounts = [&one, &two].map(|namespace| {
        let mut mount = namespace.command(program());
        mount
            .args(["mount", "-f", "-o", "noserver=wait"])
            .arg(volume.device())
            .arg(volume.at("at"));
        let mount = Process::start(&mut mount);
        until("it has the lock, and starts its watchdog", || mount.watchdog());
        mount
    });
    let mut server = volume.serve();
    for namespace in [&one, &two] {
        until("it is mounted", || {
            namespace.try_sh("mountpoint $D/at").status.success().then_some(())
        });
    }
    one.sh("echo text > $D/at/file; umount -i $D/at");
    assert_eq!(two.sh("cat $D/at/file; umount -i $D/at"), "text");
    mounts.iter_mut().for_each(|mount| assert!(mount.wait().success()));
    server.stop();
}

#[test]
fn hidden_mount_does_not_keep_another_from_its_path() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    let mut server = volume.serve();
    let mount = "mkdir -p $D/above/at; mount -t outrider $D/volume $D/above/at";
    namespace.sh(&format!("{mount}; touch $D/above/at/file; mount -t tmpfs cover $D/above"));
    namespace.sh(&format!("{mount}; test -e $D/above/at/file"));
    namespace.sh("umount -i $D/above/at; umount -i $D/above; umount -i $D/above/at");
    server.stop();
}

#[test]
fn mount_behind_one_that_waits_for_a_server_fails() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    volume.at("at");
    // Either may be the first. The other one ends.
    let mount = "$OUTRIDER mount -f -o noserver=wait $D/volume $D/at 2>> $D/said &";
    namespace.sh(&format!(
        "{mount} one=$!; {mount} two=$!
        timeout 60 sh -c 'until grep -q \"another process is mounting\" $D/said; do sleep 1; done'
        kill $one $two || true; wait"
    ));
}

#[test]
fn device_number_is_the_same_in_any_order_of_mounts() {
    let Some(volume) = Volume::make("64M") else { return };
    if !Need::LoopDevices.is_met() {
        return;
    }
    let mut server = volume.serve();
    let numbers = |names: [&str; 2]| {
        let mounts = names.map(|name| volume.mount(name));
        let numbers = mounts.each_ref().map(|(_, at)| at.metadata().unwrap().dev());
        for ((mount, _), number) in mounts.into_iter().zip(numbers) {
            mount.stop();
            let device = format!("/sys/dev/block/7:{}", rustix::fs::minor(number));
            until("the loop device is removed", || (!Path::new(&device).exists()).then_some(()));
        }
        numbers
    };
    let [one, two] = numbers(["one", "two"]);
    assert_eq!(numbers(["two", "one"]), [two, one]);

    // A lazily unmounted mount keeps its device while it is in use.
    let (mut lazy, at) = volume.mount("one");
    let user = File::open(&at).unwrap();
    rustix::mount::unmount(&at, rustix::mount::UnmountFlags::DETACH).unwrap();
    let (next, _) = volume.mount_with("one", "fuseblk");
    assert_eq!(user.metadata().unwrap().dev(), one);
    assert_ne!(at.metadata().unwrap().dev(), one);
    drop(user);
    assert!(lazy.process.wait().success());
    next.stop();
    server.stop();
}

#[test]
fn dev_follows_mount8_and_survives_a_remount() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    let mut server = volume.serve();
    let succeeds = |script| namespace.try_sh(script).status.success();
    let opens = || succeeds("head -c1 $D/at/zero");
    namespace.sh("mkdir $D/at; mount -t outrider -o dev,noexec $D/volume $D/at");
    namespace.sh("mknod -m 600 $D/at/zero c 1 5; mknod -m 644 $D/at/open c 1 5; chmod 755 $D");
    assert!(opens());
    assert!(succeeds("setpriv --reuid 1234 head -c1 $D/at/open"));
    assert!(!succeeds("setpriv --reuid 1234 head -c1 $D/at/zero"));
    for remount in ["mount -o remount,ro", "$OUTRIDER mount -o remount $D/volume"] {
        namespace.sh(&format!("{remount} $D/at; findmnt -no VFS-OPTIONS $D/at | grep noexec"));
        assert!(opens(), "{remount}");
    }
    namespace.sh("mount -o remount,nodev $D/at");
    assert!(!opens());
    namespace.sh("mount -o remount,dev,exec $D/at; ! findmnt -no VFS-OPTIONS $D/at | grep noexec");
    assert!(opens());
    for mount in ["mount -t outrider -o nodev", "$OUTRIDER mount"] {
        namespace.sh(&format!("umount $D/at; {mount} $D/volume $D/at"));
        assert!(!opens(), "{mount}");
    }
    namespace.sh("umount $D/at");
    server.stop();
}

#[test]
fn bind_mounts_unmount_at_once_and_the_last_one_waits() {
    for options in ["rw", "nofuseblk"] {
        let Some(volume) = Volume::make("64M") else { return };
        let Some(namespace) = Namespace::with_helpers(&volume) else { return };
        let mut server = volume.serve();
        let mut command = namespace.command(program());
        command.args(["mount", "-f", "-o", options]).arg(volume.device()).arg(volume.at("at"));
        let mut daemon = Process::start(&mut command);
        daemon.expect_line("is mounted at");
        namespace.sh("mkdir $D/at/sub $D/dir; touch $D/at/conf $D/file");
        for (from, to) in [("at", "dir"), ("at/sub", "dir"), ("at/conf", "file")] {
            for flag in ["", "-c", "-l"] {
                let bind = format!("mount --bind $D/{from} $D/{to}");
                namespace.sh(&format!("{bind}; umount {flag} $D/{to}; ! findmnt $D/{to}"));
            }
        }
        namespace.sh("mount --bind $D/at/conf $D/file; umount $D/at; echo data > $D/file");
        namespace.sh("umount $D/file");
        assert!(!daemon.is_running(), "{options}");
        assert!(daemon.wait().success());
        server.stop();
    }
}

#[test]
fn copy_in_a_private_namespace_unmounts_at_once() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let (mount, at) = volume.mount("at");
    // In the second case the daemon is outside the command's pid namespace.
    for prefix in ["", "unshare --pid --fork --mount-proc"] {
        let script = "sh -ec '$OUTRIDER umount $D/at; ! findmnt $D/at'";
        Namespace::new(&volume).sh(&format!("echo data > $D/at/file; {prefix} {script}"));
        assert_eq!(fs::read(at.join("file")).unwrap(), b"data\n");
    }
    mount.stop();
    server.stop();
}

#[test]
fn umount_reports_a_lazily_unmounted_bind_mount_that_is_still_in_use() {
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let ((mut mount, at), bind) = (volume.mount("at"), volume.at("bind"));
    rustix::mount::mount_bind(&at, &bind).unwrap();
    let open = File::create(bind.join("file"));
    rustix::mount::unmount(&bind, rustix::mount::UnmountFlags::DETACH).unwrap();
    let mut umount = umount(&at);
    umount.expect_line("is unmounted here, but still");
    assert_eq!(umount.wait().code(), Some(1));
    drop(open.unwrap());
    assert!(mount.process.wait().success());
    server.stop();
}

#[test]
fn umount_waits_for_a_daemon_in_another_pid_namespace() {
    // A fork by another test would keep a closed file open, and so the mount busy.
    if !is_alone() {
        return;
    }
    let Some(volume) = Volume::make("64M") else { return };
    let mut server = volume.serve();
    let at = volume.at("at");
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child"]).arg(program());
    command.args(["mount", "-f", "-o", "nofuseblk,nojournal"]).arg(volume.device()).arg(&at);
    let mount = Mount::start(&mut command, &at);
    fs::write(at.join("file"), "old").unwrap();
    assert!(umount(&at).wait().success());
    // The daemon has left, so killing its namespace loses nothing.
    mount.kill();
    let (mount, at) = volume.mount("at");
    assert_eq!(fs::read(at.join("file")).unwrap(), b"old");
    mount.stop();
    server.stop();
}

#[test]
fn helpers_act_in_the_namespace_given_by_dash_n() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(caller) = Namespace::with_helpers(&volume) else { return };
    let (target, mut server) = (Namespace::new(&volume), volume.serve());
    let pid = target.holder.id();
    caller.sh(&format!("mkdir $D/at; mount -N {pid} -t outrider $D/volume $D/at; ! findmnt $D/at"));
    target.sh("findmnt $D/at; echo data > $D/at/file");
    caller.sh(&format!("$D/sbin/umount.outrider $D/at -N /proc/{pid}/ns/mnt"));
    target.sh("! findmnt $D/at");
    let refused = caller.try_sh("$D/sbin/mount.outrider $D/volume $D/at -N /dev/null");
    assert!(String::from_utf8(refused.stderr).unwrap().contains("enter the mount namespace"));
    assert_eq!(refused.status.code(), Some(32));
    server.stop();
    volume.check();
}

#[test]
fn selinux_context_reaches_the_kernel_in_one_piece() {
    const CONTEXT: &str = r#"context="system_u:object_r:container_file_t:s0:c1,c2""#;
    let Some(volume) = Volume::make("64M") else { return };
    let (namespace, mut server) = (Namespace::new(&volume), volume.serve());
    let mount = format!("mkdir $D/at; $OUTRIDER mount -o '{CONTEXT},noexec' $D/volume $D/at");
    let output = namespace.try_sh(&mount);
    if output.status.success() {
        assert!(
            namespace.sh("findmnt -no OPTIONS $D/at; $OUTRIDER umount $D/at").contains(CONTEXT)
        );
    } else {
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(&format!("the kernel rejects {CONTEXT};")), "{error}");
    }
    server.stop();
}
