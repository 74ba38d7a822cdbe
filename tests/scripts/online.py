"""Administers volumes under a checked load, and prints each command with its output and time.

    online.py [transcript] [servers] [sizes] [freeze] [image]

The default is all. `image` needs the server image in $IMAGE.
"""

import contextlib
import errno
import itertools
import json
import os
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from signal import SIGTERM

from hosts import Cluster, Host, run, until

MIB = 1 << 20
FILES = 16


class Load(threading.Thread):
    """Replaces files through one mount, and reads each back through another."""

    def __init__(self, writer: Host, reader: Host) -> None:
        super().__init__(daemon=True)
        name = f"load-{writer.at.name}"
        self.here, self.there = writer.at / name, reader.at / name
        self.here.mkdir()
        self.rounds, self.longest_s = 0, 0.0
        self.may_be_full = self.is_stopped = False
        self.acknowledged: dict[str, bytes] = {}
        self.start()

    def run(self) -> None:
        for number in itertools.takewhile(lambda _: not self.is_stopped, itertools.count()):
            start, may_be_full = time.monotonic(), self.may_be_full
            name, data = str(number % FILES), number.to_bytes(8, "little") * (1 + number % 4000)
            try:
                with open(self.here / "new", "wb") as file:
                    file.write(data)
                    file.flush()
                    os.fsync(file.fileno())
                os.rename(self.here / "new", self.here / name)
                self.acknowledged[name] = data
            except OSError as error:
                if error.errno != errno.ENOSPC or not (may_be_full or self.may_be_full):
                    raise
            if name in self.acknowledged:
                self.verify(name)
            self.rounds += 1
            self.longest_s = max(self.longest_s, time.monotonic() - start)

    def verify(self, name: str) -> None:
        """Requires the last acknowledged contents of a file on the other mount."""
        if (self.there / name).read_bytes() != self.acknowledged[name]:
            raise RuntimeError(f"{self.there / name} has wrong contents")

    def advance(self) -> None:
        """Waits for a few more rounds, which must succeed."""
        goal = self.rounds + 3
        until("the load goes on", lambda: self.rounds >= goal or not self.is_alive())
        if not self.is_alive():
            raise RuntimeError("the load has failed")


@contextlib.contextmanager
def loaded(cluster: Cluster) -> Iterator[list[Load]]:
    """Runs a load on each mount. Afterwards verifies its files, and checks the volume."""
    mounts = cluster.mounts
    loads = [Load(writer, reader) for writer, reader in zip(mounts, mounts[1:] + mounts[:1])]
    try:
        advance(loads)
        yield loads
        advance(loads)
    finally:
        for load in loads:
            load.is_stopped = True
        for load in loads:
            load.join(60)
    for load in loads:
        for name in load.acknowledged:
            load.verify(name)
    print(f"{sum(load.rounds for load in loads)} files were written and read back without an error")
    print(cluster.check())


def advance(loads: list[Load]) -> float:
    """Requires progress of all loads. Returns their longest round since the last call."""
    for load in loads:
        load.advance()
    longest_s = max(load.longest_s for load in loads)
    for load in loads:
        load.longest_s = 0.0
    return longest_s


def show(host: Host, *words: object, status: int = 0) -> float:
    """Runs and prints a command of the program, which must exit so. Returns its duration."""
    start = time.monotonic()
    done = subprocess.run(host.command(*words), text=True, capture_output=True, timeout=300)
    seconds = time.monotonic() - start
    text = f"{host.at.name}# outrider {' '.join(map(str, words))}   ({seconds:.2f} s)\n"
    print((text + done.stdout + done.stderr).replace(f"{host.at.parent}/", "/").rstrip())
    if done.returncode != status:
        raise RuntimeError(f"exit status {done.returncode}")
    return seconds


def fill(path: Path, expected: int) -> int:
    """Writes a file until that fails with the expected error. Returns its size."""
    with open(path, "wb", buffering=0) as file:
        try:
            while True:
                file.write(b"x" * MIB)
        except OSError as error:
            if error.errno != expected:
                raise
        os.fsync(file.fileno())
        return file.tell()


def grow(cluster: Cluster, mib: int) -> float:
    """Grows the disk and the volume. One host rescans late. Returns the command's duration."""
    first, late = cluster.mounts[0], cluster.mounts[-1]
    os.truncate(cluster.disk, mib * MIB)
    for host in cluster.servers + cluster.mounts[:-1]:
        run("losetup", "--set-capacity", host.device)
        if isinstance(host, ImageHost):
            host.resize(mib * MIB)
    show(first, "resize", first.at, f"{mib}M", status=1)
    run("losetup", "--set-capacity", late.device)
    return show(first, "resize", first.at)


def fill_and_grow(cluster: Cluster, loads: list[Load], mib: int) -> None:
    """Fills the volume, grows it, and writes into the new space."""
    first, second = cluster.mounts
    for load in loads:
        load.may_be_full = True
    print(f"ENOSPC after {fill(first.at / 'filler', errno.ENOSPC) // MIB} MiB")
    grow(cluster, mib)
    for load in loads:
        load.may_be_full = False
    (second.at / "more").write_bytes(b"y" * (mib // 4 * MIB))
    if (first.at / "more").read_bytes() != b"y" * (mib // 4 * MIB):
        raise RuntimeError("the new space holds wrong data")
    advance(loads)


def add_host(cluster: Cluster, slot: int) -> Host:
    """Starts a slot's server on a new host, with that host's address."""
    host = Host(cluster, slot)
    host.options = ["--address", host.address]
    cluster.servers.append(host)
    host.start()
    until("the server listens", lambda: "slot" in host.log.read_text())
    return host


def stop_host(cluster: Cluster, host: Host) -> None:
    """Shuts a server down for good."""
    host.end(SIGTERM)
    cluster.servers.remove(host)


def transcript() -> None:
    """Every kind of change, on one volume."""
    with Cluster(2, 2, 256) as cluster, loaded(cluster) as loads:
        first, second = cluster.mounts
        fill_and_grow(cluster, loads, 1024)

        print("the server of slot 0 moves to another host, and then leads alone")
        stop_host(cluster, cluster.servers[0])
        add_host(cluster, 0)
        stop_host(cluster, cluster.servers[0])
        advance(loads)
        show(first, "servers", "list", first.at)

        show(first, "enable", "quotas", first.at)
        show(first, "quota", "scan", first.at)
        (first.at / "project").mkdir()
        show(first, "quota", "set", "--bytes", "100M", first.at / "project")
        sizes: list[int] = []
        paths = [host.at / "project" / host.at.name for host in cluster.mounts]
        fillers = [
            threading.Thread(target=lambda path=path: sizes.append(fill(path, errno.EDQUOT)))
            for path in paths
        ]
        for action in threading.Thread.start, threading.Thread.join:
            for filler in fillers:
                action(filler)
        print(f"EDQUOT on both mounts, after {' + '.join(str(s // MIB) for s in sizes)} MiB")
        if len(sizes) != 2 or not 90 * MIB <= sum(sizes) <= 101 * MIB:
            raise RuntimeError("the limit was not kept")
        show(second, "quota", "du", second.at / "project")

        snapshot = cluster.dir / "snapshot"
        copy = ["dd", f"if={second.device}", f"of={snapshot}", "bs=1M", "iflag=direct"]
        show(second, "freeze", second.at, "--", *copy, "status=none")
        show(second, "check", snapshot)
        snapshot.unlink()

        shutil.rmtree(first.at / "project")
        for name in "filler", "more":
            (first.at / name).unlink()
        run("sync", first.at)
        until("the space is free", lambda: used(second) < 100 * MIB)
        before = cluster.disk.stat().st_blocks // 2048
        show(second, "trim", second.at)
        after = cluster.disk.stat().st_blocks // 2048
        print(f"the disk took {before} MiB, and now {after}; {used(second) // MIB} MiB are used")


def used(host: Host) -> int:
    """The bytes that df counts as used."""
    space = os.statvfs(host.at)
    return (space.f_blocks - space.f_bfree) * space.f_frsize


def servers() -> None:
    """Replaces all three servers."""
    with Cluster(3, 2, 256) as cluster, loaded(cluster) as loads:
        first = cluster.mounts[0]
        for old in list(cluster.servers):
            slot = int(old.slot or 0)
            add_host(cluster, slot + 3)
            show(first, "servers", "add", slot + 3, first.at)
            stop_host(cluster, old)
            show(first, "servers", "remove", slot, first.at)
        show(first, "servers", "list", first.at)
        print(f"the longest round of the load took {advance(loads):.2f} s")


def sizes() -> None:
    """Grows one volume to ever larger sizes."""
    with Cluster(2, 2, 256) as cluster, loaded(cluster) as loads:
        for mib in 1 << 10, 1 << 20, 8 << 20:
            grow(cluster, mib)
            print(f"the longest round of the load took {advance(loads):.2f} s")


def freeze() -> None:
    """Freezes 16 busy mounts."""
    with Cluster(1, 16, 2048) as cluster, loaded(cluster) as loads:
        first, times = cluster.mounts[0], []
        for _ in range(10):
            start = time.monotonic()
            run(*first.command("freeze", first.device))
            times.append(time.monotonic() - start)
            run(*first.command("thaw", first.device))
            advance(loads)
        print(f"10 freezes: median {statistics.median(times):.2f} s, longest {max(times):.2f} s")


class ImageHost(Host):
    """A host whose server is the image, under QEMU."""

    def start(self) -> None:
        self.request("image", os.environ["IMAGE"])
        super().start()

    def resize(self, size: int) -> None:
        """Tells the guest its disk's new size."""
        arguments = {"node-name": "d0", "size": size}
        self.request("monitor", json.dumps({"execute": "block_resize", "arguments": arguments}))


def image() -> None:
    """Grows a full volume whose only server is the image."""
    with Cluster(1, 2, 256, server=ImageHost) as cluster, loaded(cluster) as loads:
        fill_and_grow(cluster, loads, 1024)


PARTS = {part.__name__: part for part in (transcript, servers, sizes, freeze, image)}

if __name__ == "__main__":
    if not set(sys.argv[1:]) <= set(PARTS):
        sys.exit(__doc__)
    for part in sys.argv[1:] or PARTS:
        print(f"\n== {PARTS[part].__doc__}", flush=True)
        PARTS[part]()
