"""The device I/O of small synced files, with and without a journal, and the time of a replay.

    OUTRIDER=PROGRAM python3 -B tests/scripts/syncs.py

Blocks and flushes are counted by the kernel, at the devices of mount and server.
"""

import contextlib
import itertools
import os
import signal
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Iterable

from hosts import Cluster, run, until

FILES = 4000
# Fields of /sys/block/*/stat.
SECTORS_WRITTEN, FLUSHES = 6, 15


def sync_files(at: Path, numbers: Iterable[int]) -> None:
    """Creates one-block files in a directory, each durable before the next."""
    at.mkdir(exist_ok=True)
    for number in numbers:
        file = os.open(f"{at}/{number}", os.O_CREAT | os.O_WRONLY)
        os.write(file, bytes(4096))
        os.fsync(file)
        os.close(file)


def counted(cluster: Cluster) -> list[float]:
    """Blocks written, flushes, and the first mount's transactions so far."""
    names = [Path(host.device).name for host in cluster.servers + cluster.mounts]
    stats = [Path("/sys/block", name, "stat").read_text().split() for name in names]
    sectors, flushes = (sum(int(stat[at]) for stat in stats) for at in (SECTORS_WRITTEN, FLUSHES))
    mount = cluster.mounts[0]
    return [sectors / 8, flushes, mount.ask("counters", mount.at)["mount.commits"]]


def costs(cluster: Cluster, options: str) -> None:
    """Counts for one writer, and for four."""
    mount = cluster.mounts[0]
    mount.end(signal.SIGTERM)
    mount.options = ["-o", options]
    mount.start()
    for writers in 1, 4:
        dirs = [mount.at / f"{options}-{writers}-{at}" for at in range(writers)]
        before, began = counted(cluster), time.monotonic()
        with ProcessPoolExecutor(writers) as pool:
            list(pool.map(sync_files, dirs, itertools.repeat(range(FILES // writers))))
        rate = FILES / (time.monotonic() - began)
        # Include the last transaction and compaction.
        time.sleep(2)
        blocks, flushes, sent = (now - then for now, then in zip(counted(cluster), before))
        print(f"{options}, {writers} at a time: {rate:.0f} files a second; for each "
              f"{blocks / FILES:.1f} blocks written, {flushes / FILES:.2f} flushes; "
              f"{sent:.0f} transactions for {FILES}")


def replay(cluster: Cluster) -> None:
    """A mount fills its journal while partitioned from the server, then dies."""
    mount, server = cluster.mounts[0], cluster.servers[0]

    def fill() -> None:
        with contextlib.suppress(OSError):
            sync_files(mount.at / "full", range(1, FILES))

    sync_files(mount.at / "full", [0])
    mount.plug_network(False)
    threading.Thread(target=fill, daemon=True).start()
    time.sleep(3)
    mount.lose_power()
    [journal] = server.ask("print", server.device, "journals")["journals"]
    until("its connection has ended", lambda: cluster.said(f"{journal['client']} disconnected"))
    began = time.monotonic()
    run(*server.command("fenced", server.device, journal["client"]))
    print(f"{journal['entries']} entries in {journal['blocks_filled']} of {journal['blocks']} "
          f"blocks: replayed, and the mount gone, in {(time.monotonic() - began) * 1000:.0f} ms")


if __name__ == "__main__":
    with Cluster(servers=1, mounts=1, mib=4096) as hosts:
        costs(hosts, "nojournal")
        costs(hosts, "journal")
        replay(hosts)
        print(hosts.check())
