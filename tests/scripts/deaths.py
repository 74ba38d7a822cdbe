"""Four mounts sync small files while they and the leader are killed, paused and partitioned.

    OUTRIDER=PROGRAM python3 -B tests/scripts/deaths.py [MINUTES [SEED]]

Acknowledged files are recorded outside the volume. At the end, all of them must exist.
"""

import collections
import ctypes
import itertools
import os
import random
import signal
import sys
import threading
import time

from hosts import Cluster, Host, send, until

# Seconds between two files of one writer. The volume holds 15 minutes of them.
PAUSE = 0.008
CLONE_FILES = 0x400


def content(name: str) -> bytes:
    """A file's contents."""
    return name.encode() * 100


class Writer(threading.Thread):
    """Syncs files on one mount: most in its own directory, some in a shared one."""

    def __init__(self, host: Host) -> None:
        super().__init__(daemon=True)
        self.host, self.goes_on, self.fails = host, True, False
        self.synced: list[str] = []
        self.removed: list[str] = []
        (host.at / host.at.name).mkdir()
        (host.at / "all").mkdir(exist_ok=True)
        self.start()

    def run(self) -> None:
        # A command that restores the network must not inherit a file of the partitioned mount,
        # because closing it would block.
        if ctypes.CDLL(None).unshare(CLONE_FILES) != 0:
            raise OSError("a writer can't have descriptors of its own")
        for number in itertools.takewhile(lambda _: self.goes_on, itertools.count(1)):
            time.sleep(PAUSE)
            try:
                self.put(number)
                self.fails = False
            except OSError:
                self.fails = True

    def put(self, number: int) -> None:
        """Creates a file. Sometimes the same fsync also deletes the previous one."""
        at = self.host.at
        name = f"{'all' if number % 300 == 0 else at.name}/{at.name}-{number}"
        with open(at / f"{name}.new", "xb", buffering=0) as file:
            file.write(content(name))
            os.rename(file.name, at / name)
            gone = [self.synced.pop()] if number % 7 == 0 and self.synced else []
            for old in gone:
                try:
                    os.unlink(at / old)
                except FileNotFoundError:
                    # The mount is absent or evicted. The final check finds any loss.
                    self.synced.append(old)
                    raise
            os.fsync(file.fileno())
        self.synced.append(name)
        self.removed += gone


def leader(cluster: Cluster) -> Host:
    """The server of the latest term."""
    first = cluster.servers[0]
    slots = first.ask("print", first.device, "quorum")["quorum"]
    latest = max(slots, key=lambda slot: int(slot.get("held", "0.0").split(".")[0]))
    return cluster.servers[latest["slot"]]


def strike(host: Host, fault: str, seconds: float) -> None:
    """Injects a fault into a host."""
    if fault == "killed":
        host.end(signal.SIGKILL)
    elif fault == "without power":
        host.lose_power()
    elif fault == "paused":
        pids = host.pids()
        send(pids, signal.SIGSTOP)
        time.sleep(seconds)
        send(pids, signal.SIGCONT)
    else:
        plug = host.plug_network if fault == "partitioned" else host.plug_device
        plug(False)
        time.sleep(seconds)
        plug(True)


def revive(cluster: Cluster, writers: list[Writer]) -> None:
    """Restarts exited or evicted nodes until all writers make progress."""
    before = [len(writer.removed) for writer in writers]

    def all_get_on() -> bool:
        time.sleep(0.5)
        for host in cluster.servers:
            if not host.pids():
                host.start()
        for writer in writers:
            if writer.fails or not writer.host.pids():
                writer.host.end(signal.SIGKILL)
                writer.host.start()
                writer.fails = False
        return all(len(writer.removed) > count for writer, count in zip(writers, before))

    until("all writers get on", all_get_on)


def main(minutes: str = "10", seed: str = "1") -> None:
    """Injects faults for the given time, then checks the files."""
    draw, end = random.Random(seed), time.monotonic() + 60 * float(minutes)
    struck: collections.Counter[str] = collections.Counter()
    with Cluster(servers=2, mounts=4, mib=2048) as cluster:
        writers = [Writer(host) for host in cluster.mounts]
        while time.monotonic() < end:
            time.sleep(draw.uniform(0.5, 2))
            for role in draw.choice([["mount"], ["mount"], ["leader"], ["leader", "mount"]]):
                faults_known = ["killed", "without power", "paused", "partitioned"]
                faults_known += ["without device"]
                fault = draw.choice(faults_known)
                struck[f"{role} {fault}"] += 1
                host = leader(cluster) if role == "leader" else draw.choice(cluster.mounts)
                strike(host, fault, draw.choice([0.3, 1.5, 3, 13]))
            revive(cluster, writers)
        for writer in writers:
            writer.goes_on = False
        for writer in writers:
            writer.join(90)
        # Check through a mount with empty caches.
        cluster.mounts[0].end(signal.SIGKILL)
        cluster.mounts[0].start()
        at = cluster.mounts[0].at
        synced = [name for writer in writers for name in writer.synced]
        removed = [name for writer in writers for name in writer.removed]
        lost = [n for n in synced if not (at / n).exists() or (at / n).read_bytes() != content(n)]
        back = [name for name in removed if (at / name).exists()]
        print(", ".join(f"{what}: {count}" for what, count in sorted(struck.items())))
        print(f"{len(cluster.said('replayed the journal'))} transactions replayed from journals")
        print(f"{len(synced)} files synced, {len(lost)} lost")
        print(f"{len(removed)} removed, {len(back)} back")
        if lost or back:
            sys.exit(f"among them {lost[:5]} {back[:5]}")
        print(cluster.check())


if __name__ == "__main__":
    main(*sys.argv[1:])
