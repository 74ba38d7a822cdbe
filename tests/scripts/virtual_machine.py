"""An emulated guest verifies its writes to an exported disk, through a reload, a change of leader,
and a live migration to another mount and back. Needs root.
"""

import hashlib
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from hosts import OUTRIDER, Cluster, Host, run, until

GUESTS = Path(__file__).resolve().parents[1] / "guests"
sys.path.append(str(GUESTS))
from image import Image  # noqa: E402

# If the memory is a multiple of 64 pages, QEMU 7.2 clears its dirty bits without resetting the
# emulator's TLB, and a migration loses later stores. QEMU 10 resets it, and KVM does not use it.
MEMORY_KIB = (384 << 10) + 8
# Replaces the image's first program. The root file system stays read-only.
INIT = """#!/bin/busybox sh
/bin/busybox mount -t devtmpfs none /dev
for module in /modules/*; do /bin/busybox insmod $module; done
/bin/busybox mount -t ext4 -o ro /dev/vda /new
/bin/busybox mount -t devtmpfs none /new/dev
/bin/busybox mount -t sysfs none /new/sys
exec /bin/busybox chroot /new /usr/bin/python3 -c "$(/bin/busybox cat /verify.py)" /dev/vdb
"""


def with_programs(initrd: Path, **added: bytes) -> bytes:
    """An initramfs with further executable files."""
    archive = initrd.read_bytes()
    for name, data in added.items():
        # An entry of a cpio archive.
        fields = [0, 0o100755, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name) + 1, 0]
        for part in f"070701{''.join(f'{it:08x}' for it in fields)}{name}\0".encode(), data:
            archive += bytes(-len(archive) % 4) + part
    return archive + bytes(-len(archive) % 4)


class VirtualMachine:
    """A guest, and the QEMU process that runs it now."""

    def __init__(self, cluster: Cluster, image: Image, program: str = "verify_disk.py") -> None:
        self.cluster, self.image = cluster, image
        # The lines of the console, with their times.
        self.lines: list[tuple[float, str]] = []
        self.kernel, initrd = image.kernel("trixie")
        added = {"init": INIT.encode(), "verify.py": (GUESTS / "inside" / program).read_bytes()}
        (cluster.dir / "initrd").write_bytes(with_programs(initrd, **added))
        self.start(cluster.mounts[0])

    def start(self, host: Host, *options: str) -> None:
        """Exports the disk on a host, and starts QEMU there as the manual says."""
        self.socket = host.at.with_suffix(".sock")
        run(OUTRIDER, "export", "add", host.at / "disk", self.socket)
        ours, theirs = socket.socketpair()
        words = f"""qemu-system-x86_64 -machine q35,memory-backend=ram -accel tcg,thread=single
            -smp 2 -nodefaults -display none -no-reboot -serial stdio -initrd initrd
            -object memory-backend-memfd,id=ram,size={MEMORY_KIB}K,share=on -device virtio-rng-pci
            -chardev socket,id=monitor,fd={theirs.fileno()} -mon monitor,mode=control
            -device virtio-blk-pci,drive=root
            -chardev socket,id=disk,path={self.socket.name},reconnect=1
            -device vhost-user-blk-pci,chardev=disk""".split()
        self.qemu = subprocess.Popen(
            [*words, *options, "-kernel", self.kernel,
             "-append", "console=ttyS0 quiet panic=-1 no_timer_check cryptomgr.notests",
             "-drive", f"id=root,file={self.image.disk},format=raw,if=none,readonly=on"],
            cwd=self.cluster.dir, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            errors="replace", pass_fds=[theirs.fileno()])
        self.cluster.callback(self.qemu.wait)
        self.cluster.callback(self.qemu.kill)
        theirs.close()
        ours.settimeout(120)
        threading.Thread(target=self.read_console, args=[self.qemu], daemon=True).start()
        self.monitor = ours.makefile("rw")
        ask(self.monitor, "qmp_capabilities")

    def read_console(self, qemu: subprocess.Popen) -> None:
        """Collects the lines of one process."""
        for line in qemu.stdout or []:
            self.lines.append((time.monotonic(), line.strip()))

    def expect(self, word: str, count: int, since: int) -> None:
        """Waits for so many further lines with this word."""
        def has_come() -> bool:
            if self.qemu.poll() is not None:
                raise RuntimeError("\n".join(it for _, it in self.lines if it != "flushed"))
            return sum(word in line for _, line in self.lines[since:]) >= count

        until(f"the guest says {word}", has_come, 300)

    def outlast(self, name: str, event: Callable[[], object]) -> None:
        """Requires that the guest goes on after an event, and prints its longest pause."""
        since = len(self.lines) - 1
        event()
        self.expect("flushed", 200, len(self.lines))
        times = [at for at, _ in self.lines[since:]]
        pause = max(later - at for at, later in zip(times, times[1:]))
        print(f"{name}: at most {pause:.2f} s between two flushes", flush=True)

    def migrate(self, host: Host) -> None:
        """Moves the running guest to another host."""
        source, monitor, export = self.qemu, self.monitor, self.socket
        self.start(host, "-incoming", "defer")
        ask(self.monitor, "migrate-incoming", uri="unix:migration")
        ask(monitor, "migrate", uri="unix:migration")
        until("it has moved", lambda: ask(monitor, "query-migrate")["status"] == "completed")
        until("it runs", lambda: ask(self.monitor, "query-status")["running"])
        source.kill()
        source.wait()
        run(OUTRIDER, "export", "remove", export)

    def finish(self) -> str:
        """Ends the guest. Returns the hash that it expects of its disk."""
        print(file=self.qemu.stdin, flush=True)
        self.expect("hash", 1, 0)
        self.qemu.kill()
        self.qemu.wait()
        run(OUTRIDER, "export", "remove", self.socket)
        return next(line for _, line in self.lines if "hash" in line).split()[-1]


def ask(monitor: Any, command: str, **arguments: str) -> Any:
    """The result of a command of QEMU's monitor."""
    print(json.dumps({"execute": command, "arguments": arguments}), file=monitor, flush=True)
    for reply in map(json.loads, monitor):
        if "error" in reply:
            raise RuntimeError(f"{command}: {reply['error']}")
        if "return" in reply:
            return reply["return"]
    raise RuntimeError("QEMU has exited")


def leader(cluster: Cluster) -> Host:
    """The server of the latest term."""
    first = cluster.servers[0]
    slots = first.ask("print", first.device, "quorum")["quorum"]
    latest = max(slots, key=lambda slot: int(slot.get("held", "0.0").split(".")[0]))
    return cluster.servers[latest["slot"]]


def kill_leader(cluster: Cluster) -> None:
    """Kills the leader, and waits for the next."""
    dead = leader(cluster)
    dead.end(signal.SIGKILL)
    # The other mount needs the disk's lock for this.
    (cluster.mounts[1].at / "disk").stat()
    dead.start()


def main() -> None:
    """Runs the guest. $GUEST_IMAGE is the directory for its root file system and kernel."""
    image = Image(Path(os.environ["GUEST_IMAGE"]))
    image.build()
    with Cluster(3, 2, 512) as cluster:
        first, second = cluster.mounts
        run("truncate", "-s", "32M", first.at / "disk")
        guest = VirtualMachine(cluster, image)
        guest.expect("flushed", 200, 0)
        guest.outlast("a reload", lambda: run(*first.command("reload", first.at)))
        guest.outlast("a change of leader", lambda: kill_leader(cluster))
        guest.outlast("a migration", lambda: guest.migrate(second))
        guest.outlast("a migration back", lambda: guest.migrate(first))
        if guest.finish() != hashlib.sha256((second.at / "disk").read_bytes()).hexdigest():
            raise RuntimeError("the image differs from what the guest has written")
        print(f"the image is as the guest expects; {cluster.check()}")


if __name__ == "__main__":
    main()
