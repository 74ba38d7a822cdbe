//! Mounts of one directory: `-o subdir=PATH`.
//!
//! Needs root and /dev/fuse.

use crate::namespace::Namespace;
use crate::volume::Volume;

#[test]
fn subdirectory_mount_works_with_every_command_and_from_fstab() {
    let Some(volume) = Volume::make("64M") else { return };
    let Some(namespace) = Namespace::with_helpers(&volume) else { return };
    let mut server = volume.serve();
    namespace.sh("mkdir $D/all $D/at; $OUTRIDER mount $D/volume $D/all
         mkdir -p $D/all/claims/a; echo one > $D/all/claims/a/file; ln -s claims $D/all/link");
    for options in ["subdir=claims/a", "subdir=/link/../link/a/,nofuseblk,nosuid"] {
        namespace.sh(&format!("$OUTRIDER mount -o {options} $D/volume $D/at"));
        assert_eq!(namespace.sh("ls $D/at; cat $D/at/file"), "file\none", "{options}");
        assert_eq!(namespace.sh("grep -c \" $D/volume \" /proc/self/mountinfo"), "2");
        namespace.sh(
            "for command in status df stat statfs counters locks metrics log-level changes reload
             do $OUTRIDER $command $D/at; done; df $D/at",
        );
        let path = namespace.sh("$OUTRIDER ino-path $(stat -c %i $D/at/file) $D/at");
        assert_eq!(path, "claims/a/file");
        namespace.sh("mount -o remount,ro $D/at; ! touch $D/at/new; $OUTRIDER umount $D/at");
    }
    namespace.sh("echo $D/volume $D/at outrider subdir=/claims/a,noexec 0 0 > $D/fstab
         mount -a -T $D/fstab; mount -a -T $D/fstab; echo two > $D/at/file");
    assert_eq!(namespace.sh("findmnt -no FSROOT $D/at"), "/claims/a");
    namespace.sh("findmnt -no VFS-OPTIONS $D/at | grep noexec; umount $D/at; ! findmnt $D/at");
    assert_eq!(namespace.sh("cat $D/all/claims/a/file; umount $D/all"), "two");
    server.stop();
    volume.check();
}

#[test]
fn bad_subdirectory_gets_one_line_and_leaves_nothing_mounted() {
    let Some(volume) = Volume::of_voters("64M", 1, 11_000) else { return };
    let (namespace, mut server) = (Namespace::new(&volume), volume.serve());
    namespace.sh("mkdir $D/at; $OUTRIDER mount $D/volume $D/at; cd $D/at
         mkdir dir; touch file; ln -s /etc absolute; ln -s ../.. dir/up
         cd; $OUTRIDER umount $D/at");
    for (subdir, expected) in [
        ("dir/../..", "leads out of the volume"),
        ("absolute", "leads out of the volume"),
        ("dir/up", "leads out of the volume"),
        ("missing", "does not exist in the volume"),
        ("file", "is not a directory"),
        ("", "invalid value in mount option"),
    ] {
        let mount = format!("$OUTRIDER mount -q -o subdir={subdir} $D/volume $D/at");
        let output = namespace.try_sh(&mount);
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(error.contains(expected) && error.lines().count() == 1, "{subdir}: {error}");
        assert_eq!(output.status.code(), Some(1));
        namespace.sh("! grep \" $D/volume \" /proc/self/mountinfo");
    }
    server.stop();
    volume.check();
}
