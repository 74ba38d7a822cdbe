"""Two hosts that share a network link, and can reach each other with ssh. Needs root.

Each has its own namespaces, an overlay of the root file system in memory, and a /dev with only its
own disks. So commands of the manual run there as typed, and change nothing on this machine. `/srv`
is a real directory, and `/opt` has these scripts. All processes end with the script.
"""

import contextlib
import errno
import fcntl
import os
import re
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
import uuid
from pathlib import Path
from typing import Iterator

from hosts import OUTRIDER, family, run, until
from sessions import Shell

SCRIPTS = Path(__file__).resolve().parent
ADDRESSES = {"host1": "10.0.0.1", "host3": "10.0.1.1"}
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LC_ALL": "C"}
# The loop devices from which a mount takes its device number.
LOOP_MAJOR, MOUNT_LOOPS = 7, range(4096, 16384)
LOOP_CTL_REMOVE = 0x4C81
SSHD_CONFIG = """HostKey /etc/ssh/key
PermitRootLogin prohibit-password
PasswordAuthentication no
UsePAM no
LogLevel ERROR
"""
# The first process of a host. It ends when its input does, and Linux then kills the others.
BOOT = """cd "$1"; hostname "$2"
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work,index=off overlay root
for own in root etc/ssh; do mount --bind "upper-${own##*/}" "root/$own"; done
mount -t proc proc root/proc; mount -t sysfs sysfs root/sys; mount -t tmpfs tmpfs root/run
mount -t fusectl fusectl root/sys/fs/fuse/connections
mount --bind boot_id root/proc/sys/kernel/random/boot_id
mount -t tmpfs -o mode=755 tmpfs root/dev
cp -a /dev/{null,zero,random,urandom,fuse,loop-control,fd,stdin,stdout,stderr} root/dev
mkdir -m 1777 root/dev/shm; mkdir root/run/sshd
mount --bind "$3" root/srv; mount --bind -o ro "$4" root/opt
cd root; pivot_root . mnt; umount -l /mnt
[ ! -e /etc/ssh/key ] || /usr/sbin/sshd -E /var/log/sshd.log
echo booted; read -r || true"""


def remove_loop_device(number: int) -> bool:
    """Whether it is gone. It stays busy for a moment after its mount has ended."""
    with open("/dev/loop-control", "rb") as control:
        try:
            fcntl.ioctl(control, LOOP_CTL_REMOVE, number)
        except OSError as error:
            if error.errno not in (errno.EBUSY, errno.ENODEV):
                raise
            return error.errno == errno.ENODEV
    return True


def attach_loop_device(file: Path) -> str:
    """A loop device over the file, which is not one of `MOUNT_LOOPS`.

    Every host has the nodes of those, so the hosts of another test would find this disk's label.
    `losetup --find` can return one of them, after a killed mount has left it behind.
    """
    for number in range(MOUNT_LOOPS.start):
        device = f"/dev/loop{number}"
        try:
            run("losetup", "--direct-io=on", device, file, env=ENVIRONMENT)
        except RuntimeError as error:
            if os.strerror(errno.EBUSY) not in str(error):
                raise
        else:
            return device
    raise RuntimeError("no loop device is free")


class Site(contextlib.ExitStack):
    """One host, which is off at first."""

    def __init__(self, name: str, keys: Path, srv: Path, addresses: dict[str, str]) -> None:
        super().__init__()
        self.name, self.dir, self.srv = name, keys / name, srv
        self.disks: dict[str, str] = {}
        self.init = 0
        self.power = contextlib.ExitStack()
        self.install(keys, addresses)
        self.network = self.hold("unshare", "--net", "sh", "-c", "echo; read line", within=self)
        self.callback(self.power.close)

    def install(self, keys: Path, addresses: dict[str, str]) -> None:
        """Writes what the package and the administrator would have put on it."""
        upper, ssh = self.dir / "upper", self.dir / "upper-root/.ssh"
        units = upper / "usr/lib/systemd/system"
        for folder in "work", "root", "upper-ssh", "upper/etc", "upper/usr/bin":
            (self.dir / folder).mkdir(parents=True)
        for path in units, ssh:
            path.mkdir(parents=True)
        shutil.copy(shutil.which(OUTRIDER) or OUTRIDER, upper / "usr/bin/outrider")
        shutil.copy(SCRIPTS / "systemctl.py", upper / "usr/bin/systemctl")
        for unit in (SCRIPTS.parents[1] / "xtask/packaging").glob("outrider-*.*"):
            shutil.copy(unit, units)
        (upper / "etc/machine-id").write_text(f"{uuid.uuid4().hex}\n")
        (upper / "etc/hosts").write_text("".join(f"{addresses[it]} {it}\n" for it in addresses))
        (upper / "etc/shadow").write_text("root:*:::::::\n")
        if not (keys / "host").exists():
            return

        (self.dir / "upper-ssh/sshd_config").write_text(SSHD_CONFIG)
        shutil.copy(keys / "host", self.dir / "upper-ssh/key")
        shutil.copy(keys / "admin", ssh / "id_ed25519")
        shutil.copy(keys / "admin.pub", ssh / "authorized_keys")
        (ssh / "known_hosts").write_text(f"host? {(keys / 'host.pub').read_text()}")

    def hold(self, *words: object, within: contextlib.ExitStack) -> int:
        """Starts a process that prints a line and then waits for its input to end."""
        process = subprocess.Popen([str(word) for word in words], stdin=subprocess.PIPE,
                                   stdout=subprocess.PIPE, env=ENVIRONMENT, start_new_session=True)
        within.callback(process.communicate, timeout=90)
        assert process.stdout and process.stdout.readline(), f"{self.name} does not start"
        return process.pid

    def ip(self, words: str) -> str:
        """Runs ip(8) in its network."""
        return run("nsenter", "-t", self.network, "--net", "ip", *words.split())

    def attach(self, name: str, file: Path, mib: int = 0) -> None:
        """Gives it a disk from its next boot on, which is new if it has a size."""
        if mib:
            run("truncate", "-s", f"{mib}M", file)
        self.disks[name] = attach_loop_device(file)
        self.callback(run, "losetup", "--detach", self.disks[name])
        self.callback(self.power.close)

    def boot(self) -> None:
        """Starts it, with sshd and its enabled units."""
        (self.dir / "boot_id").write_text(f"{uuid.uuid4()}\n")
        mount_loops: set[int] = set()
        self.power.callback(until, "the mounts' loop devices are removed",
                            lambda: all(map(remove_loop_device, mount_loops)))
        parent = self.hold("nsenter", "-t", self.network, "--net", "unshare", "--mount", "--uts",
                           "--ipc", "--pid", "--kill-child", "bash", "-ec", BOOT, "boot", self.dir,
                           self.name, self.srv, SCRIPTS, within=self.power)
        self.init = family(parent)[-2]
        # The watchdogs, which would remove these devices, die with the host.
        self.power.callback(lambda: mount_loops.update(self.mount_loops()))
        for name, device in self.disks.items():
            os.mknod(self.path(device), stat.S_IFBLK | 0o600, os.stat(device).st_rdev)
            self.path(f"/dev/{name}").symlink_to(Path(device).name)
        for number in MOUNT_LOOPS:
            node = self.path(f"/dev/loop{number}")
            os.mknod(node, stat.S_IFBLK | 0o600, os.makedev(LOOP_MAJOR, number))
        self.ip("link set eth0 up")
        self.ip("route replace 10.0.0.0/16 dev eth0")
        self.sh("systemctl default")

    def mount_loops(self) -> list[int]:
        """The numbers of the loop devices that its mounts have taken."""
        table = Path(f"/proc/{self.init}/mountinfo").read_text()
        numbers = re.findall(rf" {LOOP_MAJOR}:(\d+) .* fuseblk\.outrider ", table)
        return [int(number) for number in numbers]

    def lose_power(self) -> None:
        """Kills all its processes. The other host gets no notice."""
        self.ip("link set eth0 down")
        self.power.close()

    def path(self, name: str) -> Path:
        """One of its files, as this script reaches it."""
        return Path(f"/proc/{self.init}/root{name}")

    def sh(self, script: str, seconds: int = 300) -> str:
        """The output of a bash script, each command of which must succeed."""
        words = ["nsenter", "-t", str(self.init), "--all", "timeout", "-s", "KILL", str(seconds),
                 "bash", "-e", "-o", "pipefail", "-c", script]
        # A daemon would keep a pipe open.
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as errors:
            status = subprocess.call(words, stdin=subprocess.DEVNULL, stdout=out, stderr=errors,
                                     env=ENVIRONMENT)
            out.seek(0)
            errors.seek(0)
            if status != 0:
                raise RuntimeError(f"{self.name}: {script}: {status}: {out.read()}{errors.read()}")
            return out.read().strip()

    def shell(self) -> Shell:
        """A shell for the manual's sessions, which shows each disk by its name."""
        shell = Shell(["nsenter", "-t", str(self.init), "--all"], ENVIRONMENT)
        shell.names = {device: f"/dev/{name}" for name, device in self.disks.items()}
        return shell

    def traffic(self) -> int:
        """The bytes that its link has carried, in both directions and with all headers."""
        counters = self.path("/sys/class/net/eth0/statistics")
        return sum(int((counters / name).read_text()) for name in ("rx_bytes", "tx_bytes"))

    def tell_failure(self, failure: object, *_: object) -> None:
        """Prints the end of each log after a failure."""
        for log in sorted(self.dir.glob("upper/var/log/*.log")) if failure else []:
            lines = log.read_text().splitlines()[-12:]
            print(f"{self.name}: {log.name}", *lines, sep="\n  ", file=sys.stderr)


@contextlib.contextmanager
def sites(srv: Path, addresses: dict[str, str] = ADDRESSES,
          has_ssh: bool = True) -> Iterator[tuple[Site, Site]]:
    """Both hosts, with this directory as /srv. With ssh, root can log in from each to the other."""
    os.umask(0o022)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.ExitStack() as stack:
        keys = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
        for key in ("host", "admin") if has_ssh else ():
            run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", keys / key)
        one, two = (stack.enter_context(Site(name, keys, srv, addresses)) for name in addresses)
        one.ip(f"link add eth0 type veth peer eth0 netns {two.network}")
        for site in one, two:
            stack.push(site.tell_failure)
            site.ip("link set lo up")
            site.ip(f"address add {addresses[site.name]} dev eth0")
        yield one, two
