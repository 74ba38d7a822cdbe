"""Measures the metadata engine through real mounts, on volumes of several sizes. Needs root.

Each volume is filled with empty files, which get random names in 32 directories. Meanwhile a
thread syncs a small file, and a second mount is stopped while it compacts. The other figures are
taken when compaction has come to rest. A volume takes about 1 GiB for each million files.
"""

import argparse
import hashlib
import json
import os
import random
import re
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median

from hosts import OUTRIDER, Host, run, send
from scale import BLOCK, Bench, require

DIRECTORIES = 32
SMALLER_SIZES = [10**5, 10**6]
# The files of each timed burst of creates, and the files of each directory in one of the two kinds.
BURST, BURST_DIRECTORY = 20_000, 1000
BURSTS = 5
COLD_STATS, WARM_UP_STATS = 1000, 12_000
CHANGES = 100
# Level 0 is compacted at this number of runs.
RESTING_RUNS = 8


def counter(mount: Host, name: str) -> int:
    """One of a mount's counters."""
    lines = os.getxattr(mount.at, "outrider.counters").decode().splitlines()
    return int(dict(map(str.split, lines))[name])


def peak_mib(host: Host) -> float:
    """The peak resident memory of a node."""
    status = Path(f"/proc/{host.pids()[-1]}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024


def bytes_written(host: Host) -> int:
    """What a node has written to the device."""
    counts = Path(f"/proc/{host.pids()[-1]}/io").read_text()
    return int(re.findall(r"^write_bytes: (\d+)", counts, re.MULTILINE)[0])


class Engine:
    """One volume, and its figures by name."""

    def __init__(self, bench: Bench, files: int, seed: int) -> None:
        bench.start(2 + files // 700_000, 2)
        self.bench, self.files, self.seed = bench, files, seed
        self.mount, self.second = bench.mounts
        self.chance = random.Random(seed)
        self.inodes = 1
        self.figures: dict[str, float] = {}

    def record(self, name: str, value: float) -> None:
        """Keeps a figure, and shows it as progress."""
        self.figures[name] = value
        print(f"  {name}: {value:.2f}", file=sys.stderr)

    def place(self, number: int) -> tuple[str, str]:
        """The directory and the name of a file."""
        name = hashlib.blake2b(f"{self.seed} {number}".encode(), digest_size=8).hexdigest()
        return str(int(name, 16) % DIRECTORIES), name

    def sample(self, count: int) -> list[str]:
        """The paths of random files."""
        places = (self.place(self.chance.randrange(self.files)) for _ in range(count))
        return [f"{self.mount.at}/{directory}/{name}" for directory, name in places]

    def make_directory(self, name: str) -> str:
        """Makes a directory in the root, and returns its name."""
        (self.mount.at / name).mkdir()
        self.inodes += 1
        return name

    def create(self, places: Iterable[tuple[str, str]]) -> float:
        """Creates files, and returns how many it has made each second."""
        before, start = self.inodes, time.monotonic()
        # A path through the root would cost a further request.
        opened: dict[str, int] = {}
        try:
            for directory, name in places:
                if directory not in opened:
                    opened[directory] = os.open(self.mount.at / directory, os.O_PATH)
                os.mknod(name, dir_fd=opened[directory])
                self.inodes += 1
        finally:
            for descriptor in opened.values():
                os.close(descriptor)
        return (self.inodes - before) / (time.monotonic() - start)

    def level_runs(self) -> list[int]:
        """The runs of each level, in the newest root."""
        roots = json.loads(run(OUTRIDER, "print", "--json", self.bench.device, "roots"))["roots"]
        return next(root["level_runs"] for root in roots if root["newest"])

    def rest(self) -> None:
        """Waits until no level is being compacted."""
        run("sync", self.mount.at)
        before: list[int] = []
        while (now := self.level_runs()) != before or now[0] >= RESTING_RUNS:
            before = now
            time.sleep(1.5)

    def watch(self, path: Path, is_over: threading.Event) -> tuple[float, int]:
        """Returns the slowest of many fsyncs, and the most runs that level 0 has had."""
        slowest, most = 0.0, 0
        with open(path, "ab", buffering=0) as file:
            while not is_over.wait(0.5):
                start = time.monotonic()
                file.write(b".")
                os.fsync(file)
                slowest = max(slowest, time.monotonic() - start)
                most = max(most, self.level_runs()[0])
        return slowest, most

    def fill(self) -> None:
        """Creates the files in ten parts. The second mount is stopped during the ninth."""
        for number in range(DIRECTORIES):
            self.make_directory(str(number))
        self.create([(self.make_directory("synced"), "file")])

        is_over, start = threading.Event(), time.monotonic()
        with ThreadPoolExecutor(1) as pool:
            watched = pool.submit(self.watch, self.mount.at / "synced/file", is_over)
            try:
                rates = [self.fill_part(part) for part in range(10)]
            finally:
                is_over.set()
        slowest, most = watched.result()

        self.record("seconds to fill", time.monotonic() - start)
        self.record("creates a second, in the last tenth", rates[-1])
        self.record("most runs in level 0", most)
        self.record("slowest fsync, in seconds", slowest)
        self.rest()

    def fill_part(self, part: int) -> float:
        """Creates a tenth of the files, and returns the rate."""
        stopped = self.second.pids() if part == 8 else []
        numbers = range(self.files * part // 10, self.files * (part + 1) // 10)
        send(stopped, signal.SIGSTOP)
        try:
            rate = self.create(map(self.place, numbers))
        finally:
            send(stopped, signal.SIGCONT)
        print(f"  {numbers.stop} files: {rate:.0f} a second, {self.level_runs()}", file=sys.stderr)
        return rate

    def measure_space(self) -> None:
        """Compares the writes so far with the items that they have left."""
        runs = json.loads(run(OUTRIDER, "print", "--json", self.bench.device, "manifest"))
        live = BLOCK * sum(each["item_blocks"] for each in runs["manifest"])
        written = sum(map(bytes_written, [self.bench.server, *self.bench.mounts]))
        self.record("MiB of items", live / 2**20)
        self.record("bytes written for each of those", written / live)
        self.record("peak MiB of the mount", peak_mib(self.mount))
        self.record("peak MiB of the server", peak_mib(self.bench.server))

    def measure_creates(self) -> None:
        """Times bursts of creates, each of which begins with level 0 at rest."""
        in_large, in_new = [], []
        for burst in range(BURSTS):
            self.rest()
            first = self.files + burst * BURST
            in_large.append(self.create(map(self.place, range(first, first + BURST))))

            self.rest()
            count = BURST // BURST_DIRECTORY
            new = [self.make_directory(f"new-{burst}-{number}") for number in range(count)]
            names = range(BURST_DIRECTORY)
            in_new.append(self.create((each, f"file-{name}") for each in new for name in names))
        self.record("creates a second at rest, in large directories", median(in_large))
        self.record("creates a second at rest, in new directories", median(in_new))

    def measure_reads(self) -> None:
        """Counts the waits for the device when a mount looks up files that it has not cached."""
        self.rest()
        self.bench.remount()
        self.count_stats("on a new mount")
        for path in self.sample(WARM_UP_STATS):
            os.stat(path)
        self.count_stats("on a mount in use")

    def count_stats(self, where: str) -> None:
        """Records the mean cost of a `stat` by path, which needs an entry and an inode."""
        names = {"waits": "mount.block_waits", "blocks": "mount.blocks_read"}
        before = {what: counter(self.mount, name) for what, name in names.items()}
        for path in self.sample(COLD_STATS):
            os.stat(path)
        for what, name in names.items():
            count = counter(self.mount, name) - before[what]
            self.record(f"{what} of a cold stat {where}", count / COLD_STATS)

    def measure_changes(self) -> None:
        """Times `outrider changes` on the second mount, after a few changes on the first."""
        self.second.end(signal.SIGTERM)
        self.second.start()
        times = []
        for _ in range(BURSTS):
            self.rest()
            position = self.mount.ask("statfs", self.mount.at)["committed_seq"]
            changed = set(self.sample(CHANGES))
            for path in changed:
                os.chmod(path, 0o640)
            self.rest()

            start = time.monotonic()
            lines = run(OUTRIDER, "changes", "--after", position, self.second.at).splitlines()
            times.append(time.monotonic() - start)
            listed = {f"{self.mount.at}/{path}" for line in lines
                      for path in json.loads(line)["paths"]}
            require(changed <= listed, f"changes omits {len(changed - listed)} files")
        self.record(f"ms for `changes` after {CHANGES} changes", 1000 * median(times))

    def measure_failover(self) -> None:
        """Times a synced change that needs a lock from the successor of a killed server."""
        start = time.monotonic()
        self.bench.server.end()
        self.bench.server.start()
        path = self.sample(1)[0]
        os.chmod(path, 0o600)
        run("sync", path)
        self.record("seconds for a failover", time.monotonic() - start)

    def measure_check(self) -> None:
        """Stops all nodes, and checks the volume."""
        self.bench.check(self.inodes)
        self.record("seconds for `check`", self.bench.costs["check"].seconds)
        self.record("peak MiB of `check`", self.bench.costs["check"].mib)


def measure(files: int, options: argparse.Namespace) -> dict[str, float]:
    """The figures of one size."""
    print(f"{files} files", file=sys.stderr)
    with tempfile.TemporaryDirectory(dir=options.dir) as scratch:
        with Bench(Path(scratch) / "volume") as bench:
            engine = Engine(bench, files, options.seed)
            engine.fill()
            engine.measure_space()
            if not options.reads:
                engine.measure_creates()
            if not options.creates:
                engine.measure_reads()
            if not options.reads and not options.creates:
                engine.measure_changes()
                engine.measure_failover()
                engine.measure_check()
    return engine.figures


def main() -> None:
    """Measures each size, and prints a table."""
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--inodes", type=int, default=10**6,
                        help="the number of files (1000000); 100000 and 1000000 are also measured "
                             "if they are smaller")
    parser.add_argument("--alone", action="store_true", help="measure only the given number")
    parser.add_argument("--dir", type=Path, help="the directory for the volume's file")
    parser.add_argument("--seed", type=int, default=1, help="for names and samples (1)")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--reads", action="store_true", help="measure only reads")
    only.add_argument("--creates", action="store_true", help="measure only creates")
    options = parser.parse_args()
    if options.inodes < 1:
        parser.error("it needs at least one inode")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))

    smaller = [size for size in SMALLER_SIZES if size < options.inodes and not options.alone]
    sizes = [*smaller, options.inodes]
    columns = [measure(size, options) for size in sizes]
    print(f"{'files':<50}" + "".join(f"{size:>12}" for size in sizes))
    for name in columns[0]:
        print(f"{name:<50}" + "".join(f"{column[name]:>12.2f}" for column in columns))


if __name__ == "__main__":
    main()
