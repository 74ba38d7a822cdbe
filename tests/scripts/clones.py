"""Clones with real programs. Needs root, and the program in $OUTRIDER.

template  times clones of a contiguous file of 20 GiB, and counts what they read
pause     measures how long a disk with 100,000 extents waits while it is cloned
first     compares first overwrites through an export with a qcow2 overlay on ext4
later     compares later overwrites of a clone with those of a plain file
fsx       runs the crate fsx ($FSX) on a file that both mounts keep cloning
copies    compares random copies and writes between files, from two mounts, with a model
full      writes 50 clones from two hosts until the volume is full, and deletes them
guest     clones the ext4 disk of a busy Linux guest, whose image is in $GUEST_IMAGE

The first four need the same QEMU as disk_speed.py. $SHRINK divides sizes and counts, and $SEED
selects the random choices.
"""

import errno
import itertools
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from checksums import FSX_CONFIG
from disk_speed import export, make_ext4, storage_daemon
from hosts import OUTRIDER, Cluster, Host, run, until
from virtual_machine import Image, VirtualMachine

# The previous import has added its directory to the path.
from inside.flush_files import FILES, contents

SHRINK, SEED = int(os.environ.get("SHRINK", 1)), int(os.environ.get("SEED", 1))
BLOCK, PIECE, MIB, ROUNDS = 4096, 1 << 16, 1 << 20, 5
IMAGE_MIB = 1024 // SHRINK
# A prime. Requests that are this many pieces apart reach each piece once, and are never merged.
STRIDE = 4099
MKFS = (OUTRIDER, "-O", "clones")


class SparseCluster(Cluster):
    """A volume whose file is not written beforehand."""

    def file(self, name: str, mib: int) -> Path:
        """A file of holes."""
        run("truncate", "-s", f"{mib}M", self.dir / name)
        return self.dir / name


def write_file(path: Path, mib: int) -> None:
    """Writes a durable file without holes."""
    data = os.urandom(MIB)
    with open(path, "wb", buffering=0) as file:
        for _ in range(mib):
            file.write(data)
        os.fsync(file.fileno())


def space(cluster: Cluster, field: str) -> int:
    """A figure of `outrider df`, from the leader."""
    return cluster.servers[0].ask("df", cluster.servers[0].device)[field]


def clone_requests(mount: Host) -> int:
    """How often a mount has been asked to clone."""
    lines = os.getxattr(mount.at, "outrider.counters").decode().splitlines()
    return int(dict(map(str.split, lines))["fuse.clone"])


def empty(cluster: Cluster) -> None:
    """Deletes all files. No block may stay shared."""
    for path in cluster.mounts[0].at.iterdir():
        path.unlink()
    until("nothing is shared", lambda: space(cluster, "bytes_saved") == 0)
    print(cluster.check())


def bench(disk: str, count: int, depth: int, step: int) -> list[str]:
    """The command that writes so many blocks."""
    options = f"-t none --pattern=1 -w -s {BLOCK} -c {count} -d {depth} -S {STRIDE * step}"
    return ["qemu-img", "bench", *options.split(), "--image-opts", disk]


def rate(disk: str, count: int, depth: int, step: int) -> float:
    """Its requests a second."""
    return count / float(run(*bench(disk, count, depth, step)).split()[-2])


def compare(what: str, other: str, rates: list[tuple[float, float]]) -> None:
    """Prints the median rates of a clone and of the other, and their median ratio."""
    ours, theirs = map(median, zip(*rates))
    ratio = median(one / two for one, two in rates)
    print(f"{what}: {ours:,.0f} a second; {other} {theirs:,.0f}; ratio {ratio:.2f}", flush=True)


def template() -> None:
    """Clones a large file in each way. The second mount has cached nothing."""
    mib = 20480 // SHRINK
    with SparseCluster(1, 2, mib + 2048, MKFS) as cluster:
        near, far = cluster.mounts
        write_file(near.at / "template", mib)
        ways = [("clone", near, [OUTRIDER, "clone"]), ("clone elsewhere", far, [OUTRIDER, "clone"]),
                ("cp", near, ["cp"]),
                ("qemu-img", near, "qemu-img convert -C -f raw -O raw".split())]
        for nth, (name, mount, command) in enumerate(ways, 1):
            stat = Path("/sys/block", Path(mount.device).name, "stat")
            sectors, began = int(stat.read_text().split()[2]), time.monotonic()
            run(*command, mount.at / "template", mount.at / name)
            run("sync", mount.at / name)
            took, sectors = time.monotonic() - began, int(stat.read_text().split()[2]) - sectors
            lacking = mount.ask("checksums", "show", mount.at / name)["files"][0]
            print(f"{name}: {mib} MiB in {took:.2f} s, {sectors / 2048:.1f} MiB read, "
                  f"{lacking['unprotected_bytes']} bytes without checksums", flush=True)
            # Past 2 GiB, the ranges of qemu-img end within blocks, which are copied.
            least = nth * mib * MIB - (mib * BLOCK if name == "qemu-img" else 0)
            until("all is shared", lambda: space(cluster, "bytes_saved") >= least, 20)
        empty(cluster)


def longest_pause(writer: subprocess.Popen, command: list[object]) -> float:
    """The longest time without a system call for I/O by the writer, while a command runs."""
    counters, last, longest = Path(f"/proc/{writer.pid}/io"), time.monotonic(), 0.0
    with ThreadPoolExecutor() as pool:
        running, seen = pool.submit(run, *command), ""
        while writer.poll() is None:
            time.sleep(0.005)
            if (text := counters.read_text()) != seen:
                seen, longest, last = text, max(longest, time.monotonic() - last), time.monotonic()
                if running.done():
                    running.result()
                    return longest
    raise RuntimeError("the writer has exited")


def pause() -> None:
    """Clones an image of single blocks between holes, while they are overwritten at full speed."""
    extents = 100_000 // SHRINK
    with Cluster(1, 2, 512 + extents // 40, MKFS) as cluster:
        near, far = cluster.mounts
        for nth, (depth, mount) in enumerate(itertools.product([1, 32], [near, far])):
            image, clone = f"image{nth}", mount.at / f"clone{nth}"
            with open(near.at / image, "wb") as file:
                file.truncate(2 * BLOCK * extents)
                for at in range(extents):
                    os.pwrite(file.fileno(), bytes(BLOCK), 2 * BLOCK * at)
            with export(cluster.dir / "socket", near.at / image) as disk:
                writer = subprocess.Popen(bench(disk, 10**9, depth, 2 * BLOCK),
                                          stdout=subprocess.DEVNULL)
                cluster.callback(writer.kill)
                time.sleep(1)
                before, began = longest_pause(writer, ["sleep", 1]), time.monotonic()
                longest = longest_pause(writer, [OUTRIDER, "clone", mount.at / image, clone])
                print(f"depth {depth}, on {'its' if mount is near else 'another'} host: {extents} "
                      f"extents in {time.monotonic() - began:.1f} s, longest pause {longest:.2f} s "
                      f"({before:.2f} s before)", flush=True)
                writer.kill()
                writer.wait()
            run("rm", near.at / image, clone)
        empty(cluster)


def first() -> None:
    """Writes one block in each 64 KiB of a new clone, and of a new overlay."""
    with Cluster(1, 1, 3 * IMAGE_MIB + 512, MKFS) as cluster:
        mount, ext4 = cluster.mounts[0].at, make_ext4(cluster, 3 * IMAGE_MIB)
        clone, overlay = mount / "clone", ext4 / "overlay.qcow2"
        for top in mount, ext4:
            write_file(top / "template", IMAGE_MIB)
        for depth, count in (32, IMAGE_MIB * 16), (1, IMAGE_MIB * 4):
            rates = []
            for _ in range(ROUNDS):
                run(OUTRIDER, "clone", mount / "template", clone)
                run("qemu-img", "create", "-f", "qcow2", "-F", "raw", "-b", "template", overlay)
                with export(cluster.dir / "socket", clone) as disk:
                    ours = rate(disk, count, depth, PIECE)
                with storage_daemon(cluster.dir / "socket", overlay) as disk:
                    rates.append((ours, rate(disk, count, depth, PIECE)))
                run("rm", clone, overlay)
                run("sync", mount, ext4)
                until("nothing is shared", lambda: space(cluster, "bytes_saved") == 0)
            compare(f"first overwrites, depth {depth}", "qcow2 on ext4", rates)
        empty(cluster)


def later() -> None:
    """Overwrites a clone that shares nothing any more, and a file that never did."""
    with Cluster(1, 1, 4 * IMAGE_MIB + 512, MKFS) as cluster:
        mount = cluster.mounts[0].at
        for name in "template", "plain":
            write_file(mount / name, IMAGE_MIB)
        run(OUTRIDER, "clone", mount / "template", mount / "clone")
        with export(cluster.dir / "one", mount / "clone") as clone, \
                export(cluster.dir / "two", mount / "plain") as plain:
            for disk in clone, plain:
                rate(disk, IMAGE_MIB * 16, 32, PIECE)
                # A first write does not always move all of its piece.
                run("qemu-img", "bench", "-w", "-t", "none", "--pattern=1", "-s", PIECE,
                    "-c", IMAGE_MIB * 16, "--image-opts", disk)
            until("nothing is shared", lambda: space(cluster, "bytes_saved") == 0)
            for depth, count in (32, 40_000 // SHRINK), (1, 10_000 // SHRINK):
                compare(f"later overwrites, depth {depth}", "a plain file", [
                    (rate(clone, count, depth, BLOCK), rate(plain, count, depth, BLOCK))
                    for _ in range(2 * ROUNDS - 1)])
        empty(cluster)


def fsx() -> None:
    """Its own copies stay within one file, and so never clone. No clone of that file may change."""
    with SparseCluster(1, 2, 512, MKFS) as cluster:
        config, mounts = cluster.dir / "fsx.toml", [mount.at for mount in cluster.mounts]
        # After a fallocate, cp would no longer clone the file. `copies` has that call.
        config.write_text(FSX_CONFIG.replace("posix_fallocate = 1", "posix_fallocate = 0"))
        (mounts[0] / "file").touch()
        running = subprocess.Popen([os.environ.get("FSX", "fsx"), "-f", config, f"-S{SEED}",
                                    f"-N{20_000 // SHRINK}", "-P", cluster.dir, mounts[0] / "file"])
        cluster.callback(running.kill)
        kept, count, saved = {}, 0, 0
        while running.poll() is None:
            mount, name = mounts[count % 2], str(count % 7)
            if name in kept:
                assert (mount / name).read_bytes() == kept[name], f"clone {count - 7} has changed"
                (mount / name).unlink()
            run(*([OUTRIDER, "clone"] if count % 3 else ["cp"]), mount / "file", mount / name)
            kept[name] = (mount / name).read_bytes()
            count, saved = count + 1, max(saved, space(cluster, "bytes_saved"))
        assert running.returncode == 0 and saved > 0
        assert all((at / name).read_bytes() == kept[name] for at in mounts for name in kept)
        print(f"{count} clones stayed the same, and saved up to {saved // 1024} KiB")
        empty(cluster)


def change(chance: random.Random, top: Path) -> str:
    """Changes one of four files at random, and returns its name."""
    name, other = chance.sample("abcd", 2)
    unit = chance.choice([1, BLOCK, BLOCK, PIECE])
    at, start = (chance.choice([0, chance.randrange(0, 3 * MIB, unit)]) for _ in range(2))
    size = chance.randrange(unit, unit + chance.choice([2 * BLOCK, 3 * PIECE, MIB]), unit)
    with open(top / name, "r+b") as target, open(top / other, "rb") as source:
        match chance.choices(["copy", "write", "cut", "fallocate", "sync"], [8, 8, 2, 2, 1])[0]:
            case "copy":
                if chance.random() < 0.5:
                    start += at % BLOCK - start % BLOCK
                end = at + MIB + size + chance.choice([0, 0, 77])
                while done := os.copy_file_range(source.fileno(), target.fileno(), end - at,
                                                 start, at):
                    start, at = start + done, at + done
            case "write":
                assert os.pwrite(target.fileno(), chance.randbytes(size), at) == size
            case "cut":
                target.truncate(at)
            case "fallocate":
                mode = chance.choices([["-p"], ["-z"], []], [8, 3, 1])[0]
                run("fallocate", *mode, "-o", at, "-l", size, top / name)
            case "sync":
                os.fdatasync(target.fileno())
    return name


def copies() -> None:
    """Makes the same changes on the volume and on ext4."""
    with SparseCluster(1, 2, 512, MKFS) as cluster:
        model, chance, saved = make_ext4(cluster, 256), random.Random(SEED), 0
        for top, name in itertools.product([model, cluster.mounts[0].at], "abcd"):
            (top / name).write_bytes(random.Random(name).randbytes(2 * MIB))
        for nth in range(3000 // SHRINK):
            seed, (writer, reader) = chance.random(), chance.choices(cluster.mounts, [5, 1], k=2)
            change(random.Random(seed), model)
            changed = change(random.Random(seed), writer.at)
            for name in {changed, chance.choice("abcd")}:
                assert (reader.at / name).read_bytes() == (model / name).read_bytes(), (nth, name)
            if nth % 20 == 0:
                saved = max(saved, space(cluster, "bytes_saved"))
        assert saved > 0
        print(f"{nth + 1} changes match, with {sum(map(clone_requests, cluster.mounts))} requests "
              f"to clone; up to {saved // 1024} KiB were saved")
        empty(cluster)


def full() -> None:
    """Each clone is verified on the other host, just before its deletion."""
    with SparseCluster(1, 2, max(512 // SHRINK, 128), MKFS) as cluster:
        mounts, used = [mount.at for mount in cluster.mounts], space(cluster, "bytes_used")
        chance = random.Random(SEED)
        data, noise = chance.randbytes(max(32 // SHRINK, 8) * MIB), chance.randbytes(MIB)
        (mounts[0] / "50").write_bytes(data)
        writes: list[list[tuple[int, memoryview]]] = [[] for _ in range(51)]
        for nth in range(50):
            run(OUTRIDER, "clone", mounts[nth % 2] / "50", mounts[nth % 2] / str(nth))

        def write(host: int) -> None:
            own, refused = random.Random(2 * SEED + host), 0
            while refused < 20:
                nth, size = own.randrange(host, 50, 2), own.choice([512, BLOCK, 200_001])
                at = own.randrange(0, len(data) - size, 512)
                new = memoryview(noise)[own.randrange(MIB - size):][:size]
                with open(mounts[host] / str(nth), "r+b") as file:
                    try:
                        writes[nth].append((at, new[:os.pwrite(file.fileno(), new, at)]))
                    except OSError as error:
                        assert error.errno == errno.ENOSPC, error
                        refused += 1

        with ThreadPoolExecutor() as pool:
            list(pool.map(write, range(2)))
        print(f"full after {sum(map(len, writes))} writes:", run(OUTRIDER, "df", mounts[0]))
        for nth in chance.sample(range(51), 51):
            expected = bytearray(data)
            for at, new in writes[nth]:
                expected[at:at + len(new)] = new
            assert (mounts[1 - nth % 2] / str(nth)).read_bytes() == expected, f"file {nth} differs"
            (chance.choice(mounts) / str(nth)).unlink()
        # Metadata of deleted files stays until a compaction.
        until("the space is back", lambda: space(cluster, "bytes_used") < used + 4 * MIB)
        print(f"{space(cluster, 'bytes_used') >> 10} KiB are used, and {used >> 10} KiB at first")
        empty(cluster)
        blocks = cluster.servers[0].ask("check", cluster.servers[0].device)["counts"]["blocks"]
        assert blocks["files"] == 0, blocks


def guest() -> None:
    """Each clone must recover by its journal alone, and have every version that was flushed."""
    image = Image(Path(os.environ["GUEST_IMAGE"]))
    image.build()
    with SparseCluster(1, 2, 1024, MKFS) as cluster:
        run("mkfs.ext4", "-q", "-b", BLOCK, cluster.mounts[0].at / "disk", "128M")
        machine, clones = VirtualMachine(cluster, image, "flush_files.py"), {}
        for nth, mount in enumerate(cluster.mounts * max(5 // SHRINK, 1)):
            machine.expect("flushed", FILES, len(machine.lines))
            last = next(line for _, line in machine.lines[::-1] if line.startswith("flushed"))
            clones[mount.at / str(nth)] = int(last.split()[1])
            run(OUTRIDER, "clone", mount.at / "disk", mount.at / str(nth))
        machine.expect("flushed", FILES, len(machine.lines))
        machine.qemu.kill()
        machine.qemu.wait()
        run(OUTRIDER, "export", "remove", machine.socket)
        for clone, flushed in clones.items():
            assert "needs_recovery" in run("dumpe2fs", "-h", clone)
            run("mount", "--mkdir", "-o", "loop", clone, cluster.dir / "inside")
            try:
                for version in range(flushed + 1 - FILES, flushed + 1):
                    found = (cluster.dir / "inside" / str(version % FILES)).read_bytes()
                    assert int(found[:16]) >= version and found == contents(int(found[:16]))
            finally:
                run("umount", cluster.dir / "inside")
            run("e2fsck", "-fn", clone)
        print(f"{len(clones)} clones have recovered; the last after {flushed + 1} flushed files")
        empty(cluster)


if __name__ == "__main__":
    commands = {it.__name__: it for it in (template, pause, first, later, fsx, copies, full, guest)}
    if not sys.argv[1:] or not commands.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    for word in sys.argv[1:]:
        commands[word]()
