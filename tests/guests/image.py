"""Builds the guests' root file system and kernels from Debian's packages, once.

Everything is unpacked below one directory; nothing is installed on this machine. The packages come
from the Debian mirror that this machine's apt uses.
"""

import hashlib
import lzma
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

INSIDE = Path(__file__).parent / "inside"
RELEASE = "bookworm"
PACKAGES = """systemd-sysv udev kmod iproute2 procps fuse3 busybox-static python3 open-iscsi
    sg3-utils nvme-cli multipath-tools postgresql gcc libc6-dev make rsync fio sqlite3
    ocfs2-tools gfs2-utils corosync dlm-controld cryptsetup lvm2 mdadm
    nfs-kernel-server samba samba-vfs-modules ctdb cifs-utils dovecot-core openssh-server""".split()
# The suite of each kernel. NVMe targets have reservations from Linux 6.13 on.
KERNELS = {"stable": RELEASE, "trixie": "trixie", "backports": "trixie-backports"}
# Programs of arm64 are slow here, so that image has only what its incidents need.
ARM64_PACKAGES = """systemd-sysv udev kmod iproute2 procps fuse3 busybox-static python3
    e2fsprogs acl attr sqlite3""".split()
# Each kernel is named after its page size.
ARM64_KERNELS = {"4k": "linux-image-arm64", "16k": "linux-image-arm64-16k"}
# Services that only slow down the boot. The scenarios start the storage services that they need.
MASKED = """apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer
    e2scrub_reap.service fstrim.timer getty.target postgresql.service
    nvmf-autoconnect.service open-iscsi.service systemd-udev-settle.service""".split()
DISABLED = """multipathd iscsid corosync dlm o2cb ocfs2 fio rsync nfs-server nfs-client.target
    nfs-blkmap rpcbind rpcbind.socket smbd nmbd samba-ad-dc ctdb dovecot ssh""".split()
# initdb takes many minutes in an emulated guest, so the image has an empty database.
DATABASE = "/var/lib/postgresql/empty"
AGENT_UNIT = """[Unit]
Before=network.target network-online.target
Wants=network.target
[Service]
Type=notify
ExecStart=/usr/bin/python3 /usr/local/bin/agent.py
KillMode=process
Nice=-10
[Install]
WantedBy=multi-user.target
"""
INIT = """#!/bin/busybox sh
/bin/busybox mount -t devtmpfs none /dev
for module in /modules/*; do /bin/busybox insmod $module; done
until /bin/busybox mount -t ext4 /dev/vda /new; do /bin/busybox sleep 0.1; done
exec /bin/busybox switch_root /new /sbin/init
"""


def run(*command: object, **options: Any) -> str:
    """Runs a command, which must succeed, and returns its output."""
    words = [str(word) for word in command]
    done = subprocess.run(words, check=True, stdout=subprocess.PIPE, text=True, **options)
    return str(done.stdout)


@dataclass(frozen=True)
class Image:
    """The files that a guest boots from."""

    directory: Path
    architecture: str = "amd64"

    @property
    def packages(self) -> list[str]:
        """The packages of the root file system."""
        return PACKAGES if self.architecture == "amd64" else ARM64_PACKAGES

    @property
    def kernels(self) -> dict[str, tuple[str, str]]:
        """The suite and the package of each kernel."""
        if self.architecture == "amd64":
            return {name: (suite, "linux-image-amd64") for name, suite in KERNELS.items()}
        return {name: ("trixie", package) for name, package in ARM64_KERNELS.items()}

    @property
    def disk(self) -> Path:
        """The root file system, of which each guest gets a copy."""
        return self.directory / "root.img"

    def kernel(self, name: str) -> tuple[Path, Path]:
        """The kernel and the initramfs for a key of `kernels`."""
        return self.directory / f"{name}.vmlinuz", self.directory / f"{name}.initrd"

    def digest(self) -> str:
        """A hash of all that decides the image's contents."""
        recipe = repr((self.packages, self.kernels, MASKED, DISABLED, DATABASE, AGENT_UNIT, INIT))
        return hashlib.sha256(recipe.encode() + (INSIDE / "agent.py").read_bytes()).hexdigest()

    def is_current(self) -> bool:
        """Whether it was built from the same lists of packages and kernels."""
        stamp = self.directory / "recipe"
        return stamp.exists() and stamp.read_text() == self.digest()

    def build(self) -> None:
        """Builds the image, unless it is current."""
        if self.is_current():
            return
        stamp = self.directory / "recipe"
        print(f"building the guests' image in {self.directory}", flush=True)
        stamp.unlink(missing_ok=True)
        root, unpacked = self.directory / "root", self.directory / "unpacked"
        contents = repr((self.packages, self.kernels, INIT))
        if not unpacked.exists() or unpacked.read_text() != contents:
            shutil.rmtree(self.directory, ignore_errors=True)
            self.directory.mkdir(parents=True)
            mirror = find_mirror()
            bootstrap(root, mirror, self.architecture, self.packages)
            for name in self.kernels:
                self.add_kernel(name, root, mirror)
            unpacked.write_text(contents)
        configure(root)
        self.disk.unlink(missing_ok=True)
        run("mke2fs", "-q", "-t", "ext4", "-d", root, self.disk, "3G")
        stamp.write_text(self.digest())

    def add_kernel(self, name: str, root: Path, mirror: str) -> None:
        """Puts a kernel's modules into the root, and its boot files beside it."""
        scratch = self.directory / "scratch"
        tree = download_kernel(scratch, root, mirror, self.architecture, *self.kernels[name])
        modules = next(tree.glob("**/lib/modules/*"))
        version = modules.name
        vmlinuz, initrd = self.kernel(name)
        shutil.copy(min(path for path in tree.rglob("vmlinuz*") if path.is_file()), vmlinuz)
        for unused in "sound drivers/gpu drivers/media drivers/net/wireless".split():
            shutil.rmtree(modules / "kernel" / unused, ignore_errors=True)
        (root / "usr/lib/modules").mkdir(exist_ok=True)
        modules.rename(root / "usr/lib/modules" / version)
        run("chroot", root, "depmod", version)
        write_initramfs(scratch / "initramfs", root, version, initrd)
        shutil.rmtree(scratch)


def find_mirror() -> str:
    """The address of the Debian archive in this machine's apt configuration."""
    listing = run("apt-get", "indextargets", "--format", "$(LABEL)|$(REPO_URI)")
    for line in listing.splitlines():
        label, _, address = line.partition("|")
        if label == "Debian":
            return address
    raise SystemExit("apt knows no Debian archive: run apt-get update on a Debian machine")


def bootstrap(root: Path, mirror: str, architecture: str, packages: list[str]) -> None:
    """Unpacks and configures Debian in the directory."""
    excluded = [f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "locale")]
    run(
        *("mmdebstrap", "--quiet", "--variant=apt", "--dpkgopt=force-unsafe-io", *excluded),
        # Its check of the emulator reads the machine's own registrations.
        *(f"--architectures={architecture}", "--skip=check/qemu"),
        *(f"--include={','.join(packages)}", RELEASE, root, f"deb {mirror} {RELEASE} main"),
        env=os.environ | {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
    )


def download_kernel(
    scratch: Path, root: Path, mirror: str, architecture: str, suite: str, kernel: str
) -> Path:
    """Unpacks a suite's kernel with a private apt state, and returns its tree."""
    for directory in "lists/partial", "cache/archives/partial", "none":
        (scratch / directory).mkdir(parents=True)
    keyring = root / "usr/share/keyrings/debian-archive-keyring.gpg"
    (scratch / "sources").write_text(f"deb [signed-by={keyring}] {mirror} {suite} main\n")
    paths = {"Etc::sourcelist": "sources", "Etc::sourceparts": "none"}
    paths |= {"State::lists": "lists", "Cache": "cache"}
    private = [f"-oDir::{key}={scratch / value}" for key, value in paths.items()]
    private += [f"-oAPT::{key}={architecture}" for key in ("Architecture", "Architectures")]
    private.append(f"-oDir::State::status={scratch / 'status'}")
    (scratch / "status").touch()
    run("apt-get", *private, "-qq", "update")

    def parts(package: str) -> list[str]:
        lines = run("apt-cache", *private, "depends", package).splitlines()
        needed = [line.split()[1] for line in lines if line.strip().startswith("Depends:")]
        kinds = ("linux-base-", "linux-image-", "linux-binary-", "linux-modules-")
        return [name for name in needed if name.startswith(kinds)]

    image = next(name for name in parts(kernel) if name.startswith("linux-image-"))
    run("apt-get", *private, "-qq", "download", image, *parts(image), cwd=scratch)
    for package in scratch.glob("*.deb"):
        run("dpkg-deb", "-x", package, scratch / "tree")
    return scratch / "tree"


def write_initramfs(tree: Path, root: Path, version: str, initrd: Path) -> None:
    """Writes an initramfs that only mounts /dev/vda."""
    for directory in "bin", "dev", "new", "modules":
        (tree / directory).mkdir(parents=True)
    shutil.copy(root / "bin/busybox", tree / "bin")
    needed = "virtio_pci virtio_blk virtio_net crc32c_generic ext4".split()
    command = ["chroot", str(root), "modprobe", "-S", version, "-qa", "--show-depends", *needed]
    # Some kernels have no crc32c_generic, so the exit status is ignored.
    lines = subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout.splitlines()
    paths = dict.fromkeys(line.split()[1] for line in lines if line.startswith("insmod"))
    for index, path in enumerate(paths):
        data = (root / path.lstrip("/")).read_bytes()
        plain = lzma.decompress(data) if path.endswith(".xz") else data
        (tree / "modules" / f"{index:03}.ko").write_bytes(plain)
    (tree / "init").write_text(INIT)
    (tree / "init").chmod(0o755)
    names = "\n".join(str(path.relative_to(tree)) for path in sorted(tree.rglob("*")))
    run(tree / "bin/busybox", "cpio", "-o", "-H", "newc", "-F", initrd, input=names, cwd=tree)


def configure(root: Path) -> None:
    """Adds the agent and a database, and removes what would give all guests one identity."""
    initdb = f"/usr/lib/postgresql/*/bin/initdb --no-sync --data-checksums --no-locale {DATABASE}"
    if (root / "usr/lib/postgresql").exists():
        run("chroot", root, "su", "-", "postgres", "-c", f"rm -rf {DATABASE}; {initdb} -A trust")
        run("chroot", root, "systemctl", "-q", "disable", *DISABLED)
    shutil.copy(INSIDE / "agent.py", root / "usr/local/bin")
    (root / "etc/systemd/system/agent.service").write_text(AGENT_UNIT)
    run("chroot", root, "systemctl", "-q", "enable", "agent")
    run("chroot", root, "systemctl", "-q", "mask", *MASKED)
    for name in "etc/hostname", "etc/nvme/hostid", "etc/nvme/hostnqn":
        (root / name).unlink(missing_ok=True)
    # The machine-id then comes from the kernel's command line. There is no name server.
    (root / "etc/machine-id").write_text("")
    (root / "etc/resolv.conf").write_text("")
    names = "".join(f"10.77.0.{number} host{number}\n" for number in (1, 2, 3))
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n" + names)
