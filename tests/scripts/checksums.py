"""Data checksums with real programs. Needs root, and the program in $OUTRIDER.

writers   shows how much of each program's output has checksums, at once and after the filling
rates     measures scrub --data against reading the device, and databases against the feature off
fsx       runs the crate fsx ($FSX) on two mounts, each of which adds checksums to the other's file
"""

import os
import re
import sqlite3
import subprocess
import sys
import time
from statistics import median
from typing import Callable

from hosts import OUTRIDER, Cluster, run

ROUNDS, SECONDS, SCRUB_MIB, FSX_OPERATIONS = 7, 4, 2048, 10_000
PIECES = """python3 -c 'import os, random
data, out = open("../in", "rb").read(), os.open("out", os.O_WRONLY)
starts = range(0, len(data), {0})
for at in random.sample(starts, len(starts)): os.pwrite(out, data[at:at + {0}], at)'"""
MAPPED = """python3 -c 'import mmap, os
out = mmap.mmap(os.open("out", os.O_RDWR), 0)
for _ in range({0}): out[:] = os.urandom(len(out)); out.flush()'"""
# Each writes the file `out`. The input has 32 MiB.
WRITERS = {
    "cp": "cp ../in out",
    "cp, with holes": "cp --sparse=always ../sparse out",
    "tar": "tar -C .. -c in | tar -x; mv in out",
    "curl": 'curl -sS -o out "file://$(realpath ../in)"',
    "rsync": "rsync ../in out",
    "appends after fallocate -n": ": >out; fallocate -n -l 32M out; dd if=../in bs=9999 >>out",
    "whole blocks after ftruncate": "truncate -s 32M out; " + PIECES.format(65536),
    "whole blocks after fallocate": "fallocate -l 32M out; " + PIECES.format(65536),
    "other pieces": "truncate -s 32M out; " + PIECES.format(100_000),
    "1 MiB from unaligned buffers": "truncate -s 32M out; " + PIECES.format(1 << 20),
    "qemu-img convert -O raw": "qemu-img convert -f raw -O raw ../in out",
    "qemu-img convert -O qcow2": "qemu-img convert -f raw -O qcow2 ../in out",
    "zip": "zip -0 out.zip ../in; mv out.zip out",
    "a mapping, written once": "truncate -s 32M out; " + MAPPED.format(1),
    "a mapping, written twice": "truncate -s 32M out; " + MAPPED.format(2),
    # The old file comes from the other host.
    "rsync --inplace": 'cp ../sparse "$THERE/out"; rsync -I --inplace ../in out',
}
FSX_CONFIG = "flen = 4194304\n[weights]\n" + "".join(f"{name} = 1\n" for name in (
    "close_open invalidate fsync fdatasync posix_fallocate punch_hole sendfile posix_fadvise "
    "copy_file_range").split())


def finish(cluster: Cluster) -> None:
    """Fails if a scrub or any earlier read has met a mismatch."""
    first = cluster.mounts[0]
    print(run(*first.command("scrub", "--data", "--rate=1T", first.at)).splitlines()[-1])
    for mount in cluster.mounts:
        assert re.search(r"checksum_errors\W+0$", run(OUTRIDER, "counters", mount.at), re.M)
    print(cluster.check())


def writers() -> None:
    with Cluster(1, 2, 1024) as cluster:
        (here, there), rows = cluster.mounts, {name: [] for name in WRITERS}

        def show(name: str) -> None:
            (found,) = here.ask("checksums", "show", here.at / name / "out")["files"]
            rows[name].append(found["unprotected_bytes"])

        run("sh", "-ec", "head -c 32M /dev/urandom >in; cp in sparse; "
            "fallocate -p -o 1M -l 9M sparse", cwd=here.at)
        for name, script in WRITERS.items():
            (here.at / name).mkdir()
            run("env", f"THERE={there.at / name}", "sh", "-ec", script, cwd=here.at / name)
            show(name)
        for step in ["sleep", 40], here.command("scrub", "--data", here.at):
            run(*step)
            for name in WRITERS:
                show(name)
        for name, cells in {"unprotected bytes": ["at once", "at rest", "timer"], **rows}.items():
            print(f"{name:30}", *(f"{cell:>10}" for cell in cells))
        assert not any(cells[-1] for cells in rows.values())
        finish(cluster)


def compare(what: str, ours: Callable[[], float], other: Callable[[], float]) -> None:
    """Prints the median rates and each round's ratio. The first round only warms up."""
    rounds = [{it: it() for it in [ours, other][::(-1) ** turn]} for turn in range(ROUNDS + 1)][1:]
    ratios = sorted(round(each[ours] / each[other], 2) for each in rounds)
    print(what, *(f"{median(each[it] for each in rounds):.0f}" for it in (ours, other)),
          f"ratio {median(ratios)} of {ratios}", flush=True)


def read_rate(*command: object) -> float:
    began = time.monotonic()
    run(*command)
    return SCRUB_MIB / (time.monotonic() - began)


def pgbench(cluster: Cluster) -> Callable[[], float]:
    from databases import Postgres
    server = Postgres(cluster, cluster.mounts[0].at / "data")
    run(*server.client("pgbench", "-i", "-s", 10, "postgres"))
    command = server.client("pgbench", "-c", 4, "-T", SECONDS, "postgres")
    return lambda: float(re.findall(r"tps = ([0-9.]+)", run(*command))[0])


def sqlite(cluster: Cluster, mode: str) -> Callable[[], float]:
    base = sqlite3.connect(cluster.mounts[0].at / mode, isolation_level=None)
    cluster.callback(base.close)
    base.executescript(f"pragma journal_mode={mode}; pragma synchronous=full; create table t(n)")

    def measure() -> float:
        began = time.monotonic()
        for number in range(300):
            base.execute("insert into t values (?)", [number])
        return 300 / (time.monotonic() - began)
    return measure


def appends(cluster: Cluster) -> Callable[[], float]:
    log = cluster.enter_context(open(cluster.mounts[0].at / "log", "ab", buffering=0))

    def measure() -> float:
        began = time.monotonic()
        for _ in range(500):
            log.write(bytes(1000))
            os.fdatasync(log.fileno())
        return 500 / (time.monotonic() - began)
    return measure


def rates() -> None:
    with Cluster(1, 1, SCRUB_MIB + 512) as cluster:
        mount, size = cluster.mounts[0], ["bs=1M", f"count={SCRUB_MIB}"]
        run("dd", "if=/dev/urandom", f"of={mount.at}/large", *size, "conv=fsync")
        plain = ["dd", f"if={mount.device}", "of=/dev/null", *size, "iflag=direct"]
        compare("MiB/s of scrub --data, and of dd from the device:",
                lambda: read_rate(*mount.command("scrub", "--data", "--rate=1T", mount.at)),
                lambda: read_rate(*plain))
        finish(cluster)
    with Cluster(1, 1, 2048) as on, Cluster(1, 1, 2048, (OUTRIDER, "-O", "^checksums")) as off:
        compare("synced appends, with and without:", appends(on), appends(off))
        counters = (run(OUTRIDER, "counters", each.mounts[0].at) for each in (on, off))
        print("their flushes:", *(re.findall(r"journal.flushes\W+(\d+)", it)[0] for it in counters))
        for mode in "delete", "wal":
            compare(f"SQLite ({mode}), with and without:", sqlite(on, mode), sqlite(off, mode))
        compare("pgbench, with and without:", pgbench(on), pgbench(off))


def fsx() -> None:
    with Cluster(1, 2, 256) as cluster:
        config, units, running = cluster.dir / "fsx.toml", ["4K", "64K"], []
        config.write_text(FSX_CONFIG)
        for mount, unit in zip(cluster.mounts, units):
            (mount.at / unit).mkdir()
            run(OUTRIDER, "checksums", "add", "--unit", unit, mount.at / unit)
            running.append(cluster.enter_context(subprocess.Popen([
                os.environ.get("FSX", "fsx"), "-f", config, f"-N{FSX_OPERATIONS}",
                "-P", cluster.dir, mount.at / unit / unit])))
            cluster.callback(running[-1].kill)
        added = 0
        while any(each.poll() is None for each in running):
            for mount, unit in zip(cluster.mounts, reversed(units)):
                added += mount.ask("checksums", "add", "-r", "--idle=0", mount.at / unit)[
                    "added_bytes"]
        assert not any(each.returncode for each in running)
        print(f"{added >> 20} MiB got checksums meanwhile")
        finish(cluster)


if __name__ == "__main__":
    commands = {each.__name__: each for each in (writers, rates, fsx)}
    if not sys.argv[1:] or not commands.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    for word in sys.argv[1:]:
        commands[word]()
