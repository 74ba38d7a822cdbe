"""Measures the goals of tagged attributes, and exits with 1 if one is missed. Needs root.

Every file gets a searchable attribute with a name of its own, and ten share another. The search for
those ten, on another mount, takes at most twice as long among many files as among few. The script
also reports the blocks that a search reads, the rate of hits, and that of setxattr(2).
"""

import argparse
import os
import statistics
import sys
import time
from pathlib import Path

from hosts import OUTRIDER, Cluster, Host, run

HITS = 10
RARE = "scoutfs.hide.srch.rare"
COMMON = "scoutfs.hide.srch.common"


def path_of(top: Path, number: int) -> str:
    """A file's path. A directory has 1000."""
    return f"{top}/{number // 1000}/{number}"


def tag(top: Path, numbers: range, name: str) -> float:
    """Sets an attribute, with each file's number in its name. Returns the calls per second."""
    start = time.monotonic()
    for number in numbers:
        os.setxattr(path_of(top, number), name.format(number), b"")
    return len(numbers) / (time.monotonic() - start)


def blocks_read(host: Host) -> int:
    """The blocks of metadata that a mount has read."""
    return int(host.ask("counters", host.at)["mount.blocks_read"])


def search(host: Host, name: str, hits: int) -> float:
    """The seconds that the command takes."""
    start = time.monotonic()
    found = run(OUTRIDER, "search-xattrs", "-p", host.at, name).split()
    if len(found) != hits:
        raise RuntimeError(f"{len(found)} inodes have {name}, not {hits}")
    return time.monotonic() - start


def measure(files: int) -> float:
    """Prints the figures for a volume of this many files. Returns the time of a search."""
    with Cluster(1, 2, 256 + files // 500) as cluster:
        top, reader = cluster.mounts[0].at, cluster.mounts[1]
        for number in range(files):
            if number % 1000 == 0:
                (top / str(number // 1000)).mkdir()
            os.mknod(path_of(top, number))
        some = range(min(files, 100_000))
        plain = tag(top, some, "trusted.plain.{}")
        tagged = tag(top, some, "scoutfs.hide.srch.own.{}")
        if len(some) < files:
            tag(top, range(len(some), files), "scoutfs.hide.srch.own.{}")
        tag(top, some, COMMON)
        tag(top, range(0, files, files // HITS)[:HITS], RARE)
        run("sync", "-f", top)
        time.sleep(3)
        before = blocks_read(reader)
        first = search(reader, RARE, HITS)
        blocks = blocks_read(reader) - before
        median = statistics.median(search(reader, RARE, HITS) for _ in range(21))
        rate = len(some) / search(reader, COMMON, len(some))
        print(f"{files} files: ten hits in {1000 * median:.1f} ms; the first search "
              f"{1000 * first:.1f} ms and {blocks} blocks; {rate:.0f} hits/s; setxattr "
              f"{tagged:.0f}/s with srch, {plain:.0f}/s without", flush=True)
        cluster.check()
    return median


def main() -> int:
    """Measures both sizes."""
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--few", type=int, default=10**4, help="files of the first volume (10000)")
    parser.add_argument("--many", type=int, default=10**6, help="of the second (1000000)")
    options = parser.parse_args()
    if min(options.few, options.many) < HITS:
        parser.error(f"a volume needs at least {HITS} files")
    few, many = measure(options.few), measure(options.many)
    is_met = many <= 2 * few
    print(f"ratio {many / few:.2f}, goal at most 2: {'met' if is_met else 'MISSED'}")
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
