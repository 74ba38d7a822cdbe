"""Compares an exported disk with qemu-storage-daemon on ext4. Needs root.

Both are on loop devices, and take turns in each round. The client is `qemu-img bench`, which needs
the driver virtio-blk-vhost-user. Debian 13 has that in qemu-utils and qemu-block-extra.
"""

import argparse
import contextlib
import functools
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import median

from hosts import OUTRIDER, Cluster, run, until

DRIVER = "virtio-blk-vhost-user"
IMAGE_MIB = 1024
# The step keeps adjacent requests from being merged.
SMALL = f"-s 4096 -S {4099 * 4096}"
# The number of requests, and the options of `qemu-img bench`. The first row fills the image.
ROWS = {
    "64 KiB to a thin image, depth 32": (IMAGE_MIB * 16, "-w -d 32 -s 65536"),
    "4 KiB read, depth 32": (60_000, f"-d 32 {SMALL}"),
    "4 KiB read, depth 1": (10_000, f"-d 1 {SMALL}"),
    "4 KiB overwrite, depth 32": (40_000, f"-w -d 32 {SMALL}"),
    "4 KiB overwrite, depth 1": (10_000, f"-w -d 1 {SMALL}"),
    "depth 32, a flush for each 64": (20_000, f"-w -d 32 --flush-interval=64 --no-drain {SMALL}"),
}


@contextlib.contextmanager
def export(socket: Path, image: Path) -> Iterator[str]:
    """Exports an image. Like the next two, it yields the options that open the disk."""
    run(OUTRIDER, "export", "add", image, socket)
    yield f"driver={DRIVER},path={socket}"
    run(OUTRIDER, "export", "remove", socket)


@contextlib.contextmanager
def storage_daemon(socket: Path, image: Path) -> Iterator[str]:
    """Serves an image by qemu-storage-daemon. One named *.qcow2 has that format."""
    disk = f"file,filename={image},aio=io_uring"
    if image.suffix == ".qcow2":
        disk = (f"qcow2,file.driver=file,file.filename={image},file.aio=io_uring,"
                "file.cache.direct=on")
    ready = socket.with_suffix(".pid")
    with subprocess.Popen([
        "qemu-storage-daemon", "--pidfile", ready,
        "--blockdev", f"{disk},node-name=disk,cache.direct=on",
        "--export",
        f"vhost-user-blk,id=disk,node-name=disk,writable=on,addr.type=unix,addr.path={socket}",
    ]) as daemon:
        try:
            until("the daemon listens", ready.exists)
            yield f"driver={DRIVER},path={socket}"
        finally:
            daemon.terminate()


@contextlib.contextmanager
def plain_file(image: Path) -> Iterator[str]:
    """Uses an image as an ordinary file."""
    yield f"driver=file,filename={image},aio=native"


def make_ext4(cluster: Cluster, mib: int) -> Path:
    """Mounts a new ext4 on a loop device."""
    at, device = cluster.dir / "ext4", cluster.loop(cluster.file("ext4.disk", mib))
    run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=0,lazy_journal_init=0", device)
    run("mount", "--mkdir", device, at)
    cluster.callback(run, "umount", at)
    return at


def measure(top: Path, serve: Callable[[Path], contextlib.AbstractContextManager]) -> list[float]:
    """The requests a second of each row, on a new image in this directory."""
    image, rates = top / "image", []
    run("truncate", "-s", f"{IMAGE_MIB}M", image)
    with serve(image) as disk:
        for count, options in ROWS.values():
            said = run("qemu-img", "bench", "-t", "none", "--pattern=1", "-c", count,
                       *options.split(), "--image-opts", disk)
            rates.append(count / float(said.split()[-2]))
    image.unlink()
    run("sync", "-f", top)
    return rates


def main() -> None:
    """Prints the median rates, and the median ratios to the daemon."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="of each row (5)")
    parser.add_argument("--beside-without", metavar="FEATURE",
                        help="compare with an export on a volume without it, not with the daemon")
    options = parser.parse_args()
    rounds, feature = options.rounds, options.beside_without
    if rounds < 1:
        parser.error("it needs at least one round")
    tools = ["qemu-img", "qemu-storage-daemon"]
    if not all(map(shutil.which, tools)) or DRIVER not in run("qemu-img", "--help"):
        parser.error(f"it needs qemu-storage-daemon, and qemu-img with the driver {DRIVER}")
    with Cluster(1, 1, 3 * IMAGE_MIB) as cluster:
        mount, socket = cluster.mounts[0].at, cluster.dir / "socket"
        ext4 = make_ext4(cluster, 3 * IMAGE_MIB)
        systems = [(ext4, functools.partial(storage_daemon, socket)),
                   (mount, functools.partial(export, socket)), (mount, plain_file)]
        if feature:
            other = Cluster(1, 1, 3 * IMAGE_MIB, mkfs=(OUTRIDER, "-O", f"^{feature}"))
            systems[0] = (cluster.enter_context(other).mounts[0].at, systems[1][1])
        results = [[measure(*system) for system in systems] for _ in range(rounds)]
        cluster.check()
    first = f"^{feature}" if feature else "the daemon"
    print(f"{'requests a second':34}{first:>16}{'an export':>16}{'a mounted file':>16}")
    for row, name in enumerate(ROWS):
        print(f"{name:34}", end="")
        for system in range(len(systems)):
            rate = median(each[system][row] for each in results)
            ratio = median(each[system][row] / each[0][row] for each in results)
            print(f"{rate:9,.0f} ({ratio:.2f})", end="")
        print()


if __name__ == "__main__":
    main()
