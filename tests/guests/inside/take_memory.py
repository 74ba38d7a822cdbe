"""Runs fsx and a verifying reader on two mounts, while another process takes all free memory.

It runs in the guest that tests/scripts/memory.py boots. It formats /dev/vdb, and
runs once with the guest's memory, and once in a cgroup with a limit.
"""

import mmap
import os
import random
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import cycle, islice
from multiprocessing import Event, Process
from pathlib import Path

MIB, BLOCK, PIECE = 1 << 20, 4096, 256 << 10
DEVICE, CGROUP = "/dev/vdb", Path("/sys/fs/cgroup/limited")
ROUNDS, LIMIT_MIB, FILE_MIB, FSX_READS = 2, 640, 64, 60
PIECES = FILE_MIB * MIB // PIECE
# The locked areas cannot hold this much of the two large files.
FILLED_MIB = 48
# For page tables, the readers, the cache's index, and the batches that are being filled.
SPARED_MIB = 32
# A checksum would hide a wrong cached block, because the mount then reads the device.
DIRECTORIES = ["checksums", "plain"]
# Mostly reads, so that blocks stay unchanged until they have left the main area.
FSX_CONFIG = """flen = 4194304
weights = { read = 80, mapread = 10, write = 8, mapwrite = 2, truncate = 0.05, punch_hole = 0.2 }
"""
PATTERN = random.Random(1).randbytes(2 * PIECE)


def run(script: str) -> str:
    """The output of a script, which must succeed."""
    return subprocess.check_output(["sh", "-ec", script], text=True)


def numbers(text: str) -> dict[str, int]:
    """The lines that have a name and a number."""
    return {name: int(it) for name, it in re.findall(r"^([\w.]+):? +(\d+)", text, re.M)}


def proc(name: str) -> dict[str, int]:
    """The numbers of a file in /proc."""
    return numbers(Path("/proc", name).read_text())


def pieces(directory: str) -> list[memoryview]:
    """The contents of a directory's large file. No two blocks are equal."""
    starts = range(DIRECTORIES.index(directory), BLOCK, len(DIRECTORIES))
    return [memoryview(PATTERN)[at : at + PIECE] for at in starts[:PIECES]]


class Mount:
    """A mount, and its fsx processes."""

    def __init__(self, name: str, memory_bytes: int) -> None:
        self.at, self.area_bytes = Path("/tmp", name), memory_bytes // 4 // BLOCK * BLOCK
        self.at.mkdir(exist_ok=True)
        self.process = subprocess.Popen(["outrider", "mount", "-f", DEVICE, self.at])
        while not self.at.is_mount():
            assert self.process.poll() is None, "the mount has failed"
            time.sleep(0.2)
        self.fsx: list[subprocess.Popen[bytes]] = []
        self.used_kib: Counter[str] = Counter()

    def counter(self, name: str) -> int:
        """A line of `outrider counters`."""
        return numbers(os.getxattr(self.at, "outrider.counters").decode())[name]

    def areas(self) -> list[str]:
        """The mapping of the reclaimable area, if there is one."""
        mappings = Path(f"/proc/{self.process.pid}/smaps").read_text().split("\nSize:")
        return [it for it in mappings if re.search("VmFlags:.* dc .* dd ", it)]

    def area_kib(self) -> dict[str, int]:
        """The kernel's figures for that mapping."""
        [area] = self.areas()
        assert int(area.split()[0]) << 10 == self.area_bytes, "it has not a quarter of the memory"
        return numbers(area)

    def create_files(self) -> None:
        """Writes the large files, which all mounts read."""
        for directory in DIRECTORIES:
            (self.at / directory).mkdir()
            if directory == "plain":
                run(f"outrider checksums off -r {self.at / directory}")
            with open(self.at / directory / "large", "wb") as file:
                file.writelines(pieces(directory))
                os.fsync(file)

    def start_fsx(self) -> None:
        """Starts a process in each directory. With -b, it begins with a mostly written file."""
        for directory in DIRECTORIES:
            options = f"-b 3000 -f /tmp/fsx.toml -P /tmp -S {random.getrandbits(32)}".split()
            self.fsx.append(subprocess.Popen(["fsx", *options, self.at / directory / self.at.name]))
        self.advance_fsx()

    def reads(self) -> Iterator[None]:
        """Verifies the large files endlessly, with a piece of each at a step."""
        files = {it: open(self.at / it / "large", "rb", 0) for it in DIRECTORIES}
        expected = {it: pieces(it) for it in DIRECTORIES}
        for nth in cycle(range(PIECES)):
            for directory, file in files.items():
                found = os.pread(file.fileno(), PIECE, nth * PIECE)
                assert found.startswith(expected[directory][nth]), f"{directory}: {nth} is wrong"
            yield

    def read(self) -> None:
        """Verifies the large files once."""
        list(islice(self.reads(), PIECES))

    def signal_fsx(self, number: int) -> None:
        """Sends a signal to the fsx processes, which must be alive."""
        for fsx in self.fsx:
            assert fsx.poll() is None, f"{fsx.args!r} has failed"
            fsx.send_signal(number)

    def advance_fsx(self) -> None:
        """Lets each fsx process make some reads, and stops it."""
        for fsx in self.fsx:
            goal = proc(f"{fsx.pid}/io")["syscr"] + FSX_READS
            fsx.send_signal(signal.SIGCONT)
            while fsx.poll() is None and proc(f"{fsx.pid}/io")["syscr"] < goal:
                time.sleep(0.1)
            self.signal_fsx(signal.SIGSTOP)

    def measure(self, user: str, work: Callable[[], None]) -> None:
        """Counts the area's pages that some work reads. A newly filled page is dirty until it
        gets MADV_FREE, and unreferenced afterwards."""
        Path(f"/proc/{self.process.pid}/clear_refs").write_text("2")
        work()
        area = self.area_kib()
        self.used_kib[user] += max(0, area["Referenced"] - area["Private_Dirty"])

    def fill(self) -> None:
        """Fills the reclaimable area, and lets the reader and then fsx use it."""
        for _ in range(10):
            self.measure("the reader", self.read)
            is_filled = self.counter("cache_bytes.reclaimable") >= FILLED_MIB * MIB
            if is_filled and self.used_kib["the reader"] >= FILLED_MIB << 10:
                break
        self.measure("fsx", self.advance_fsx)
        filled_mib, area = self.counter("cache_bytes.reclaimable") // MIB, self.area_kib()
        print(f"  {self.at.name}: {filled_mib} MiB reclaimable; of {area['Rss']} KiB resident, "
              f"{area['Rss'] - area['LazyFree']} are not LazyFree, {area['Private_Dirty']} dirty")
        assert filled_mib >= FILLED_MIB, "the area has not filled"

    def finish(self) -> None:
        """Requires that the area was used and nothing went wrong, and unmounts."""
        reads = sum(proc(f"{fsx.pid}/io")["syscr"] for fsx in self.fsx)
        used = ", ".join(f"{user} {kib >> 10} MiB" for user, kib in self.used_kib.items())
        print(f"  {self.at.name}: fsx made {reads} reads; seen to come from the area: {used}")
        assert self.used_kib["the reader"] >= FILLED_MIB << 10 and self.used_kib["fsx"] >= 1024
        assert self.counter("mount.rejoins") == self.counter("mount.checksum_errors") == 0
        self.signal_fsx(signal.SIGKILL)
        for fsx in self.fsx:
            fsx.wait()
        self.process.terminate()
        assert self.process.wait() == 0


def take(mounts: list[Mount], size: int) -> None:
    """Takes memory while fsx and the readers run, and holds it while they go on."""
    is_taken, before = Event(), proc("vmstat")["pglazyfreed"]

    def read(mount: Mount) -> None:
        reads = mount.reads()
        while not is_taken.is_set():
            next(reads)
        list(islice(reads, PIECES // 4))

    readers = [Process(target=read, args=[mount], daemon=True) for mount in mounts]
    for mount, reader in zip(mounts, readers):
        mount.signal_fsx(signal.SIGCONT)
        reader.start()
    with mmap.mmap(-1, size, mmap.MAP_PRIVATE) as memory:
        memory[::BLOCK] = b"x" * (size // BLOCK)
        is_taken.set()
        for reader in readers:
            reader.join()
        left_mib = sum(mount.area_kib()["Rss"] for mount in mounts) >> 10
        assert proc("vmstat")["oom_kill"] == 0, "the kernel has killed a process"
        assert all(reader.exitcode == 0 for reader in readers), "a reader has failed"
        for mount in mounts:
            mount.signal_fsx(signal.SIGSTOP)
    discarded_mib = (proc("vmstat")["pglazyfreed"] - before) * BLOCK // MIB
    print(f"  took {size // MIB} MiB: the kernel discarded {discarded_mib}, and left {left_mib}")
    assert discarded_mib >= FILLED_MIB, "there was no pressure on the cache"


def free_in_guest() -> int:
    """The free bytes, without those that the kernel keeps for itself."""
    reserves = re.findall(r"^ +low +(\d+)", Path("/proc/zoneinfo").read_text(), re.M)
    return (proc("meminfo")["MemFree"] << 10) - sum(map(int, reserves)) * BLOCK


def free_in_cgroup() -> int:
    """The bytes below the limit."""
    return LIMIT_MIB * MIB - int((CGROUP / "memory.current").read_text())


def check(place: str, memory_bytes: int, free_bytes: Callable[[], int]) -> None:
    """Runs all rounds on new mounts."""
    print(f"a {place} with {memory_bytes // MIB} MiB, on Linux {os.uname().release}")
    mounts = [Mount(f"{place}{nth}", memory_bytes) for nth in (1, 2)]
    if not (mounts[0].at / "plain").exists():
        mounts[0].create_files()
    # Locked memory never shrinks, so it must be in use before the free memory is measured.
    for mount in mounts:
        mount.start_fsx()
        assert any(mount.counter("cache_bytes.locked") == 72 * MIB
                   for _ in islice(mount.reads(), 0, 4 * PIECES, 16))
    Path("/proc/sys/vm/drop_caches").write_text("3")
    # That has begun to fill the reclaimable areas, whose memory was free before.
    cached = sum(mount.area_kib()["Rss"] for mount in mounts) << 10
    size = ((free_bytes() + cached) // MIB - SPARED_MIB) * MIB
    print(f"  {size // MIB} MiB are free without the reclaimable areas")
    for _ in range(ROUNDS):
        for mount in mounts:
            mount.fill()
        take(mounts, size)
    for mount in mounts:
        mount.finish()


def limit() -> None:
    """Sets the limit. Where the multi-generational LRU would not reclaim the areas, a running
    mount must give its own up, and a new one must have none. That LRU is then turned off."""
    switch = Path("/sys/kernel/mm/lru_gen/enabled")
    is_on = switch.exists() and int(switch.read_text(), 16) & 1 != 0
    print(f"the multi-generational LRU is {'on' if is_on else 'off'}")
    version = [int(it) for it in re.findall(r"\d+", os.uname().release)[:2]]
    mounts = [Mount("early", 0)] if is_on and version < [7, 3] else []
    assert all(mount.areas() for mount in mounts)
    (CGROUP / "memory.max").write_text(f"{LIMIT_MIB}M")
    if mounts:
        mounts.append(Mount("late", 0))
        assert not mounts[1].areas()
        while mounts[0].areas():
            time.sleep(1)
        for mount in mounts:
            mount.process.terminate()
            assert mount.process.wait() == 0
        print("  so mounts under the limit have no reclaimable area; turning it off")
        switch.write_text("n")


def main() -> None:
    """Prints `passed` at the end."""
    random.seed(os.environ["SEED"])
    Path("/tmp/fsx.toml").write_text(FSX_CONFIG)
    # The lease allows for emulation on a busy machine.
    run(f"outrider mkfs --clients 4 --lease-ms 4000 {DEVICE}")
    server = subprocess.Popen(["outrider", "server", "--slot", "0", DEVICE])
    check("guest", proc("meminfo")["MemTotal"] << 10, free_in_guest)
    run(f"""echo +memory > {CGROUP.parent}/cgroup.subtree_control; mkdir {CGROUP}; cd {CGROUP}
        echo {os.getpid()} > cgroup.procs""")
    limit()
    check("cgroup", LIMIT_MIB * MIB, free_in_cgroup)
    assert numbers((CGROUP / "memory.events").read_text())["max"], "the limit was never reached"
    assert proc("vmstat")["oom_kill"] == 0, "the kernel has killed a process"
    server.terminate()
    assert server.wait() == 0
    run(f"outrider check {DEVICE}")
    print("passed")


main()
