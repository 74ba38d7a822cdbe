"""Measures how one directory scales, and exits with 1 if a goal is missed. Needs root.

entries: the time of each operation among many entries is at most twice that among a tenth as many.
Names are picked at random, and the cold operations run on a second mount.

mounts: a create takes at most twice as long while 16 mounts create in the directory as while 2 do,
and no mount makes less than a third of the creates of another.
"""

import argparse
import multiprocessing
import os
import random
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from hosts import Cluster, Host, run

# The most operations of each kind that are timed.
SAMPLE = 20_000


def create(path: str) -> None:
    """Creates an empty file."""
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY))


class Cost(NamedTuple):
    """The mean cost of an operation."""

    micros: float
    # Blocks of metadata that the mount has read, without those of compactions.
    blocks: float


def measure(host: Host, count: int, work: Callable[[], object]) -> Cost:
    """The cost of each of the operations that `work` does on a mount."""
    def blocks() -> int:
        return int(host.ask("counters", host.at)["mount.blocks_read"])

    before, start = blocks(), time.monotonic()
    work()
    return Cost(1e6 * (time.monotonic() - start) / count, (blocks() - before) / count)


def on_files(host: Host, act: Callable[[str], object], numbers: Sequence[int]) -> Cost:
    """The cost of an operation on these files."""
    top = host.at / "directory"
    return measure(host, len(numbers), lambda: [act(f"{top}/{number}") for number in numbers])


def with_entries(entries: int) -> dict[str, Cost]:
    """The cost of each operation in a directory of this size."""
    count, chance = min(SAMPLE, entries // 5), random.Random(1)
    with Cluster(1, 2, 512 + entries // 500) as cluster:
        near, far = cluster.mounts
        (near.at / "directory").mkdir()
        on_files(near, create, range(entries - count))
        costs = {"create": on_files(near, create, range(entries - count, entries))}
        run("sync", "-f", near.at)
        costs["stat"] = on_files(near, os.stat, chance.sample(range(entries), count))
        costs["unlink"] = on_files(near, os.unlink, chance.sample(range(entries), count))
        left: list[str] = []
        costs["list, cold"] = measure(
            far, entries - count, lambda: left.extend(os.listdir(far.at / "directory")))
        if len(set(left)) != entries - count:
            raise RuntimeError(f"{len(set(left))} entries are listed, not {entries - count}")
        costs["stat, cold"] = on_files(far, os.stat, list(map(int, chance.sample(left, count))))
        cluster.check()
    return costs


def create_until(top: Path, mount: int, end: float) -> tuple[int, float]:
    """Creates files. Returns their number, and the seconds of the longest call."""
    count, longest = 0, 0.0
    while (start := time.monotonic()) < end:
        create(f"{top}/{mount}-{count}")
        count, longest = count + 1, max(longest, time.monotonic() - start)
    return count, longest


def with_mounts(mounts: int, seconds: float) -> tuple[float, bool]:
    """The microseconds between two creates of any mounts, and whether their shares are fair."""
    with Cluster(1, mounts, 4096) as cluster:
        tops = [host.at / "directory" for host in cluster.mounts]
        tops[0].mkdir()
        with multiprocessing.get_context("fork").Pool(mounts) as pool:
            start = time.monotonic()
            tasks = [(top, mount, start + seconds) for mount, top in enumerate(tops)]
            counts, longest = zip(*pool.starmap(create_until, tasks, chunksize=1))
            cost = 1e6 * (time.monotonic() - start) / sum(counts)
        if len(os.listdir(tops[-1])) != sum(counts):
            raise RuntimeError(f"the directory does not list the {sum(counts)} files")
        print(f"{mounts} mounts: {min(counts)} to {max(counts)} creates each; "
              f"the longest took {max(longest):.2f} s", flush=True)
        cluster.check()
    return cost, 3 * min(counts) >= max(counts)


def compare(name: str, small: float, large: float) -> bool:
    """Prints two times and their ratio. Returns whether the goal is met."""
    is_met = large <= 2 * small
    print(f"{name}: {small:.1f} and {large:.1f} us; ratio {large / small:.2f}, goal at most 2: "
          f"{'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def main() -> int:
    """Runs the chosen parts."""
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help="entries or mounts (both)")
    parser.add_argument("--entries", type=int, default=10**6, help="of the large one (1000000)")
    parser.add_argument("--seconds", type=float, default=20, help="for which mounts create (20)")
    parser.add_argument("--no-goals", action="store_true", help="a missed goal is no failure")
    options = parser.parse_args()
    parts = set(options.parts or ["entries", "mounts"])
    if not parts <= {"entries", "mounts"}:
        parser.error("the parts are entries and mounts")
    if options.entries < 100 or options.seconds < 1:
        parser.error("it needs at least 100 entries and 1 second")
    are_met = []
    if "entries" in parts:
        small, large = with_entries(options.entries // 10), with_entries(options.entries)
        for name, cost in small.items():
            title = f"{name} ({cost.blocks:.2f} and {large[name].blocks:.2f} blocks read)"
            are_met.append(compare(title, cost.micros, large[name].micros))
    if "mounts" in parts:
        (few, _), (many, is_fair) = (with_mounts(count, options.seconds) for count in (2, 16))
        are_met += [compare("create from 2 and 16 mounts", few, many), is_fair]
        print(f"shares within a factor of 3: {'met' if is_fair else 'MISSED'}")
    return 0 if all(are_met) or options.no_goals else 1


if __name__ == "__main__":
    sys.exit(main())
