"""Measures the goals of quotas, and exits with 1 if one is missed. Needs root.

overrun  Mounts race to a limit: none with one mount, at most 1 % for each further mount.
rates    Creates and 4 KiB appends under user, group and project limits, in turns with a volume
         without quotas: at least 0.9 of its rate.
du       `outrider quota du` of a large project takes at most twice as long as of a small one.
"""

import argparse
import errno
import itertools
import json
import multiprocessing
import os
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

from hosts import OUTRIDER, Cluster, run

WITH_QUOTAS = (OUTRIDER, "-O", "quotas")
MIB = 1 << 20
OWNER = 1234


def verdict(text: str, is_met: bool) -> bool:
    """Prints a result."""
    print(f"{text}: {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def project(path: Path, *limits: object) -> Path:
    """Makes a directory that is the top of a project."""
    path.mkdir()
    run(OUTRIDER, "quota", "set", *limits, path)
    return path


def sync(path: Path) -> None:
    """Makes the changes of a mount durable."""
    run("sync", "-f", path)


def create(path: Path, files: int) -> None:
    """Creates empty files, 1000 in a directory."""
    for number in range(files):
        if number % 1000 == 0:
            (path / str(number // 1000)).mkdir()
        os.close(os.open(f"{path}/{number // 1000}/{number}", os.O_CREAT | os.O_WRONLY))


def append(path: Path, blocks: int) -> None:
    """Appends to one file in writes of 4 KiB."""
    with open(path / "file", "ab", buffering=0) as file:
        for _ in range(blocks):
            file.write(bytes(4096))


def exhaust(path: Path, resource: str) -> None:
    """Writes or creates files whose names begin with the path, until the quota refuses that."""
    try:
        for number in itertools.count():
            with open(f"{path}.{number}", "wb") as file:
                file.write(bytes(MIB if resource == "bytes" else 0))
    except OSError as error:
        if error.errno != errno.EDQUOT:
            raise


def overrun(options: argparse.Namespace) -> list[bool]:
    """Two processes on each mount race to a limit. stat(2) gives the usage."""
    results = []
    limits = {"bytes": options.limit_mib * MIB, "inodes": options.limit_mib * 20}
    with Cluster(1, options.mounts, 256 + 4 * options.limit_mib, WITH_QUOTAS) as cluster:
        counts = sorted({1, 2, options.mounts})
        for mounts, (resource, limit) in itertools.product(counts, limits.items()):
            top = project(cluster.mounts[0].at / f"{resource}{mounts}", f"--{resource}", limit)
            racers = [(host.at / top.name / f"{host.at.name}.{number}", resource)
                      for host in cluster.mounts[:mounts] for number in range(2)]
            with multiprocessing.get_context("spawn").Pool(len(racers)) as pool:
                pool.starmap(exhaust, racers, chunksize=1)
            sizes = [-(-file.stat().st_size // 4096) * 4096 for file in top.iterdir()]
            used = sum(sizes) if resource == "bytes" else 1 + len(sizes)
            text = (f"{mounts} mounts, {limit} {resource}: overrun {100 * (used / limit - 1):.2f} %"
                    f", goal at most {mounts - 1} %")
            results.append(verdict(text, 100 * used <= limit * (99 + mounts)))
        print(cluster.check())
    return results


def rate(work: Callable[[Path, int], None], path: Path, count: int) -> float:
    """Operations per second of a user with limits, including the final sync."""
    path.mkdir()
    os.chown(path, OWNER, OWNER)
    start = time.monotonic()
    os.setegid(OWNER)
    os.seteuid(OWNER)
    try:
        work(path, count)
    finally:
        os.seteuid(0)
        os.setegid(0)
    sync(path)
    return count / (time.monotonic() - start)


def rates(options: argparse.Namespace) -> list[bool]:
    """The medians of several rounds, in which the two volumes take turns to go first."""
    results = []
    mib = 512 + options.rounds * options.operations // 128
    limits = ("--bytes", "10G", "--inodes", 10_000_000)
    with Cluster(1, 1, mib) as plain, Cluster(1, 1, mib, WITH_QUOTAS) as limited:
        tops = [plain.mounts[0].at / "top", project(limited.mounts[0].at / "top", *limits)]
        tops[0].mkdir()
        for kind in ("--user", "--group"):
            run(OUTRIDER, "quota", "set", kind, OWNER, *limits, tops[1])
        for work in (create, append):
            found: dict[Path, list[float]] = {top: [] for top in tops}
            for number in range(options.rounds):
                for top in tops[::-1] if number % 2 else tops:
                    path = top / f"{work.__name__}{number}"
                    found[top].append(rate(work, path, options.operations))
            without, within = (statistics.median(found[top]) for top in tops)
            text = (f"{work.__name__}: {within:.0f}/s with quotas, {without:.0f}/s without, "
                    f"ratio {within / without:.2f}, goal at least 0.9")
            results.append(verdict(text, within >= 0.9 * without))
    return results


def du(options: argparse.Namespace) -> list[bool]:
    """The median time of the command, on a mount other than the one that made the files."""
    seconds = []
    with Cluster(1, 2, 512 + options.files // 250, WITH_QUOTAS) as cluster:
        for files in (1000, options.files):
            top = project(cluster.mounts[0].at / str(files))
            create(top, files)
            sync(top)
            os.listdir(cluster.mounts[1].at / top.name)
            time.sleep(3)
            times = []
            for _ in range(21):
                start = time.monotonic()
                shown = run(OUTRIDER, "quota", "du", "--json", cluster.mounts[1].at / top.name)
                times.append(time.monotonic() - start)
            if json.loads(shown)["inodes"] != 1 + files + -(-files // 1000):
                raise RuntimeError(f"wrong usage of {files} files: {shown}")
            seconds.append(statistics.median(times))
    small, large = seconds
    text = (f"quota du: {1000 * small:.1f} ms at 1000 files, {1000 * large:.1f} ms at "
            f"{options.files}, ratio {large / small:.2f}, goal at most 2")
    return [verdict(text, large <= 2 * small)]


def main() -> int:
    """Runs the selected parts."""
    parts = {part.__name__: part for part in (overrun, rates, du)}
    parser = argparse.ArgumentParser(description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="*", help="the parts to run (all)")
    parser.add_argument("--mounts", type=int, default=4, help="most mounts in a race (4)")
    parser.add_argument("--limit-mib", type=int, default=200, help="limit of a race (200)")
    parser.add_argument("--operations", type=int, default=20_000, help="in a round (20000)")
    parser.add_argument("--rounds", type=int, default=7, help="for each rate (7)")
    parser.add_argument("--files", type=int, default=10**6, help="in the large project (1000000)")
    parser.add_argument("--no-goals", action="store_true", help="a missed goal is no failure")
    options = parser.parse_args()
    if not set(options.part) <= set(parts):
        parser.error(f"the parts are {', '.join(parts)}")
    results = [result for name in options.part or parts for result in parts[name](options)]
    return 0 if all(results) or options.no_goals else 1


if __name__ == "__main__":
    sys.exit(main())
