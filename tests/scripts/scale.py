"""Runs jobs at two sizes, and exits with 1 if a cost grows twice as fast as its job. Needs root.

files: 10^7 files, and a tenth of that, through create, find, quota scan, check and repair.
extents: a sparse file of 1 TiB with 10^6 extents, and one with a tenth of them.
mounts: 64 mounts, and 8, each of which writes files that the next one reads.

The costs are CPU seconds and peak resident memory: of the command, or else of all nodes.
"""

import argparse
import fcntl
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from hosts import OUTRIDER, Host, Volume, run
from repair_volumes import Outrider, corrupt

BLOCK = 4096
DIRECTORY_FILES = 1000
MOUNT_FILES = 200
# The CPU time of a node is counted in ticks, so a shorter one is not compared.
LEAST_CPU_S = 0.2


class Cost(NamedTuple):
    """What a job took."""

    seconds: float
    cpu_s: float
    mib: float


def require(holds: object, otherwise: str) -> None:
    """Fails the run unless the condition holds."""
    if not holds:
        raise RuntimeError(otherwise)


def lock_once(top: Path) -> None:
    """Takes a file lock, as some program on a real host has. Each `close` then costs a request."""
    with tempfile.TemporaryFile(dir=top) as file:
        fcntl.lockf(file, fcntl.LOCK_EX)


class Bench(Volume):
    """A volume in a sparse file, and the costs of the jobs on it."""

    def start(self, gib: int, mounts: int) -> None:
        """Makes the volume, and starts its server and its mounts."""
        self.push(self.tell_failure)
        self.server, self.mounts = Host(self, 0), [Host(self) for _ in range(mounts)]
        self.device = self.server.device
        self.costs: dict[str, Cost] = {}
        self.request("mkfs", OUTRIDER, "-s", f"{gib}G")
        for host in self.server, *self.mounts:
            host.start()
        for host in self.mounts:
            lock_once(host.at)

    def usage(self) -> tuple[float, float]:
        """The CPU seconds and the peak MiB of the running nodes."""
        ticks = kib = 0
        for pid in (pid for host in (self.server, *self.mounts) for pid in host.pids()):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += int(fields[11]) + int(fields[12])
            kib += int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0])
        return ticks / os.sysconf("SC_CLK_TCK"), kib / 1024

    def record(self, job: str, cost: Cost) -> None:
        """Prints a cost, and keeps the first of each job."""
        self.costs.setdefault(job, cost)
        print(f"  {job}: {cost.seconds:.1f} s, {cost.cpu_s:.1f} CPU s, {cost.mib:.0f} MiB")

    def online(self, job: str, work: Callable[[], Any]) -> Any:
        """Measures the nodes during a job, and returns its result."""
        before, start = self.usage()[0], time.monotonic()
        result = work()
        cpu_s, mib = self.usage()
        self.record(job, Cost(time.monotonic() - start, cpu_s - before, mib))
        return result

    def offline(self, command: str, status: int = 0) -> Any:
        """Measures a command on the device, and returns its report."""
        words = ["time", "--format=%e %U %S %M", OUTRIDER, command, "--json", self.device]
        done = subprocess.run(words, capture_output=True, text=True)
        require(done.returncode == status, f"{command}: {done.stdout[-999:]}{done.stderr}")
        seconds, user_s, system_s, kib = map(float, done.stderr.split()[-4:])
        self.record(command, Cost(seconds, user_s + system_s, kib / 1024))
        return json.loads(done.stdout)

    def remount(self) -> None:
        """Empties the caches of the first mount."""
        self.mounts[0].end(signal.SIGTERM)
        self.mounts[0].start()
        lock_once(self.mounts[0].at)

    def check(self, inodes: int) -> None:
        """Stops all nodes. The volume must be clean, and have this many inodes."""
        for host in *self.mounts, self.server:
            host.end(signal.SIGTERM)
        found = self.offline("check")["counts"]["inodes"]
        require(found == inodes, f"check has counted {found} inodes, not {inodes}")

    def repair(self) -> None:
        """Corrupts a block of items, and repairs the volume."""
        image, chance = Path(self.device), random.Random(1)
        blocks = Outrider(self.dir, is_redundant=True).targets(image)["item"]
        corrupt(image, [chance.choice(blocks)], chance)
        self.offline("repair", status=1)


def files(bench: Bench, count: int) -> None:
    """Empty files, a thousand in each directory."""
    bench.start(2 + count // 700_000, 1)
    top, directories = bench.mounts[0].at, count // DIRECTORY_FILES
    inodes = 1 + directories * (1 + DIRECTORY_FILES)

    def create() -> None:
        for number in range(directories):
            (top / str(number)).mkdir()
            directory = os.open(top / str(number), os.O_RDONLY)
            for name in range(DIRECTORY_FILES):
                os.mknod(f"file-{name}", dir_fd=directory)
            os.close(directory)
        run("sync", top)

    bench.online("create", create)
    bench.remount()
    find = ["find", top, "-uid", "0", "-printf", "."]
    found = len(bench.online("find", lambda: subprocess.check_output(find)))
    require(found == inodes, f"find has listed {found} of {inodes} inodes")
    run(OUTRIDER, "enable", "quotas", top)
    bench.remount()
    bench.online("quota scan", lambda: subprocess.check_output([OUTRIDER, "quota", "scan", top]))
    counted = run(OUTRIDER, "quota", "list", "--json", top)
    require(re.search(rf'inodes": {inodes}\b', counted), f"not {inodes} inodes: {counted}")
    bench.check(inodes)
    bench.repair()
    bench.check(inodes)


def extents(bench: Bench, count: int) -> None:
    """One block at each of `count` places in 1 TiB."""
    bench.start(2 + count // 200_000, 1)
    path, stride = bench.mounts[0].at / "file", 2**40 // count // BLOCK * BLOCK
    places = range(0, count * stride, stride)

    def contents(at: int) -> bytes:
        return (at + 1).to_bytes(8, "little") * (BLOCK // 8)

    def write() -> None:
        with open(path, "wb") as file:
            file.truncate(2**40)
            for at in places:
                os.pwrite(file.fileno(), contents(at), at)
            os.fsync(file)

    def read() -> None:
        with open(path, "rb") as file:
            for at in places:
                found = os.lseek(file.fileno(), max(0, at - stride + BLOCK), os.SEEK_DATA)
                require(os.pread(file.fileno(), BLOCK, found) == contents(at), f"wrong at {at}")

    def truncate() -> None:
        os.truncate(path, 0)
        run("sync", path)

    bench.online("write", write)
    bench.remount()
    bench.online("seek and read", read)
    bench.check(2)
    bench.repair()
    for host in bench.server, *bench.mounts:
        host.start()
    require(path.stat().st_blocks * 512 == count * BLOCK, "the repair has lost blocks")
    bench.online("truncate", truncate)
    bench.check(2)


def mounts(bench: Bench, count: int) -> None:
    """All mounts work at once, before and after their server is killed."""
    bench.start(16, count)

    def everywhere(work: Callable[[int, Path], None]) -> None:
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(work, range(count), [host.at for host in bench.mounts]))

    def write(number: int, top: Path) -> None:
        (top / str(number)).mkdir()
        for name in range(MOUNT_FILES):
            (top / f"{number}/{name}").write_text(f"{number} {name}")

    def read(number: int, top: Path) -> None:
        other = (number + 1) % count
        for name in range(MOUNT_FILES):
            require((top / f"{other}/{name}").read_text() == f"{other} {name}", "a wrong file")

    def append(number: int, top: Path) -> None:
        for line in range(20):
            with open(top / "log", "a") as log:
                log.write(f"{number} {line}\n")

    bench.online("idle for 10 s", lambda: time.sleep(10))
    bench.online("write", lambda: everywhere(write))
    bench.server.start()
    bench.online("read after a failover", lambda: everywhere(read))
    bench.online("append to one file", lambda: everywhere(append))
    lines = (bench.mounts[0].at / "log").read_text().splitlines()
    require(len(lines) == len(set(lines)) == 20 * count, "an append is lost or doubled")
    bench.check(2 + count * (1 + MOUNT_FILES))


# The work, its larger size, and the ratio of its two sizes.
PARTS = {"files": (files, 10**7, 10), "extents": (extents, 10**6, 10), "mounts": (mounts, 64, 8)}


def compare(part: str, size: int) -> bool:
    """Runs a part at both sizes. Returns whether no cost grows too fast."""
    work, _, factor = PARTS[part]
    costs = []
    for count in size // factor, size:
        print(f"{count} {part}")
        with Bench() as bench:
            work(bench, count)
            costs.append(bench.costs)
    are_met = []
    for (job, small), large in zip(costs[0].items(), costs[1].values()):
        cpu, memory = large.cpu_s / max(small.cpu_s, LEAST_CPU_S), large.mib / small.mib
        are_met.append(max(cpu, memory) <= 2 * factor)
        print(f"{job}, with {factor} times the {part}: CPU {cpu:.1f} times, memory {memory:.1f}"
              f"{'' if are_met[-1] else ': MISSED'}")
    return all(are_met)


def main() -> int:
    """Runs the chosen parts."""
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="files, extents or mounts (all)")
    for part, (_, size, _) in PARTS.items():
        parser.add_argument(f"--{part}", type=int, default=size, help=f"the larger size ({size})")
    parser.add_argument("--no-goals", action="store_true", help="a missed goal is no failure")
    options = parser.parse_args()
    if not set(options.parts) <= set(PARTS):
        parser.error("the parts are files, extents and mounts")
    if options.files < 10**4 or options.extents < 10 or not 8 <= options.mounts <= 64:
        parser.error("it needs at least 10000 files and 10 extents, and 8 to 64 mounts")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    sys.stdout.reconfigure(line_buffering=True)
    are_met = [compare(part, vars(options)[part]) for part in options.parts or PARTS]
    return 0 if all(are_met) or options.no_goals else 1


if __name__ == "__main__":
    sys.exit(main())
