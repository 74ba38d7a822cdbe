# Runs a command on a throwaway view of this machine. Needs root.
#
#   unshare --mount sh confined.sh SCRATCH SECONDS DIRECTORY... -- COMMAND...
#
# * All writes go to memory, which is mounted on SCRATCH. Each DIRECTORY is visible, but read-only.
# * The only network is a private loopback, and the only block devices are loop devices.
# * All its processes and mounts end with the command, or after SECONDS.
set -eu
scratch=$1 seconds=$2 root=$1/root
shift 2
mount -t tmpfs scratch "$scratch"
mkdir "$root"
for dir in / /dev; do
    layer=$(mktemp -d -p "$scratch")
    mkdir -m 755 "$layer/upper" "$layer/work"
    mount -t overlay -o "lowerdir=$dir,upperdir=$layer/upper,workdir=$layer/work" \
        confined "$root$dir"
done
find "$root/dev" -type b ! -name 'loop*' -delete
mount -t devpts none "$root/dev/pts"
mount -t tmpfs -o mode=755 none "$root/run"
for dir in /tmp /var/tmp /dev/shm; do
    mount --bind "$(mktemp -d -p "$scratch")" "$root$dir"
    chmod 1777 "$root$dir"
done
while [ "$1" != -- ]; do
    mount --bind -o ro,X-mount.mkdir "$1" "$root$1"
    shift
done
shift
mount -t proc none "$root/proc"
mount -t sysfs none "$root/sys"

# The old root has copies of this machine's mounts, which would keep those from ending.
back=$PWD
cd "$root"
pivot_root . mnt
umount --lazy /mnt
cd "$back"

# Loop devices belong to no namespace. Those of the command have their files in the scratch memory.
detach() {
    losetup --noheadings --output NAME,BACK-MAJ:MIN |
        awk -v own="$(mountpoint -d /tmp)" '$2 == own { print $1 }' | xargs -r losetup -d
}
trap detach EXIT
trap exit HUP INT PIPE TERM
timeout --foreground --signal=KILL "$seconds" \
    unshare --mount-proc --net --uts --ipc --pid --kill-child \
    sh -ec 'mount -t sysfs none /sys; ip link set lo up; "$@"' sh "$@"
