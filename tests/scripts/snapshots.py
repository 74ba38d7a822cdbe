"""Snapshots with real programs. Needs root, and the program in $OUTRIDER.

postgres  restores a database under pgbench from each of 20 snapshots, on another host
restic    backs up a snapshot while two hosts write
samba     fetches previous versions with smbclient; needs Samba's module shadow_copy2
pause     measures how long 16 busy mounts wait at a creation, with 10^5 and 10^6 files
read      compares reading a tree in a snapshot with reading the live one

$SHRINK divides the counts.
"""

import contextlib
import itertools
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Callable, Iterator

from databases import Postgres
from hosts import OUTRIDER, Cluster, Host, run, until

SHRINK, ROUNDS = int(os.environ.get("SHRINK", 1)), 9
MKFS = (OUTRIDER, "-O", "snapshots")
BALANCES = """select (select sum(abalance) from pgbench_accounts),
    (select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches),
    coalesce(sum(delta), 0), count(*) from pgbench_history"""
SAMBA_DIRECTORIES = ("lock directory", "state directory", "cache directory", "pid directory",
                     "private dir", "ncalrpc dir")
SAMBA = """interfaces = lo
bind interfaces only = yes
map to guest = bad user
[data]
guest ok = yes
vfs objects = shadow_copy2
shadow:snapdir = .snapshots
shadow:format = auto-%Y-%m-%d-%H
"""


def create(mount: Host, name: object) -> None:
    """Creates a snapshot."""
    run(*mount.command("snapshot", "create", mount.at, name))


def empty(cluster: Cluster) -> None:
    """Checks and deletes all snapshots and files. No block of a file may be left."""
    mount = cluster.mounts[0]
    run(*mount.command("check", "--snapshots", mount.device))
    run("find", mount.at, "-mindepth", 1, "-delete")
    names = os.listdir(mount.at / ".snapshots")
    run(*mount.command("snapshot", "delete", "--wait", mount.at, *names))
    assert mount.ask("df", mount.device)["bytes_held"] == 0
    until("all is free", lambda: mount.ask("check", mount.device)["counts"]["blocks"]["files"] == 0)
    print(cluster.check())


@contextlib.contextmanager
def repeating(*actions: Callable[[int], object]) -> Iterator[None]:
    """Keeps calling each action, with a count, in a thread of its own."""
    ended = threading.Event()

    def repeat(action: Callable[[int], object]) -> None:
        for count in itertools.takewhile(lambda _: not ended.is_set(), itertools.count()):
            action(count)

    with ThreadPoolExecutor(len(actions)) as pool:
        results = pool.map(repeat, actions)
        try:
            yield
        finally:
            ended.set()
        list(results)


def populate(top: Path, numbers: range, data: bytes = b"") -> None:
    """Creates files, a thousand to a directory."""
    for number in numbers:
        if number % 1000 == 0 or number == numbers.start:
            (top / str(number // 1000)).mkdir(parents=True, exist_ok=True)
        (top / f"{number // 1000}/{number}").write_bytes(data)


def postgres() -> None:
    """Each snapshot has the commits from before its creation, and its balances add up."""
    with Cluster(1, 2, 2048, MKFS) as cluster:
        near, far = cluster.mounts
        server = Postgres(cluster, near.at / "db")
        run(*server.client("pgbench", "-i", "-q", "-s", 2, "postgres"))

        def commits() -> int:
            *sums, count = run(*server.client("psql", "-Atc", BALANCES)).split("|")
            assert len(set(sums)) == 1, sums
            return int(count)

        bounds = []
        with repeating(lambda _: run(*server.client("pgbench", "-n", "-c4", "-T5", "postgres"))):
            for name in range(20 // SHRINK):
                time.sleep(1)
                if name % 3 == 2:
                    run(*server.client("psql", "-c", "checkpoint"))
                before = commits()
                create(far, name)
                bounds.append(range(before, commits() + 5))
        server.stop()
        for name, bound in enumerate(bounds):
            run(*far.command("clone", "-r", "--replace", far.at / f".snapshots/{name}/db",
                             far.at / "db"))
            server = Postgres(cluster, far.at / "db")
            assert commits() in bound, (name, commits(), bound)
            server.stop()
        print(f"{len(bounds)} databases with {bounds[0][0]} to {bounds[-1][0]} commits add up")
        empty(cluster)


def restic() -> None:
    """Two hosts take turns to rewrite 200 files in order. The backup has one state of that."""
    with Cluster(1, 2, 1024, MKFS) as cluster:
        (near, far), files, done = cluster.mounts, 200, [0]

        def rewrite(count: int) -> None:
            path = cluster.mounts[count % 2].at / f"0/{count % files}"
            with open(path, "r+b", buffering=0) as file:
                file.write(b"%8d" % count * 8192)
            done[0] = count

        populate(near.at, range(files))
        command = ["env", "RESTIC_PASSWORD=test", "restic", "--no-cache", "-r", cluster.dir / "r"]
        run(*command, "init")
        with repeating(rewrite):
            until("all files are written", lambda: done[0] > files)
            create(near, "backup")
            run(*command, "backup", "--ignore-inode", ".", cwd=far.at / ".snapshots/backup")
        run(*command, "restore", "latest", "--target", cluster.dir / "restored")
        run("diff", "-r", cluster.dir / "restored", near.at / ".snapshots/backup")
        found = sorted(path.read_bytes() for path in (cluster.dir / "restored/0").iterdir())
        first = int(found[0][:8])
        assert found == [b"%8d" % count * 8192 for count in range(first, first + files)]
        assert done[0] > first + files
        print(f"the backup is the state after write {first + files} of {done[0]}")
        empty(cluster)


def samba() -> None:
    """A guest lists the previous versions of a file, and fetches each."""
    with Cluster(1, 2, 256, MKFS) as cluster:
        (near, far), state, hours = cluster.mounts, cluster.dir / "samba", ("09", "10")
        for hour in hours:
            (near.at / "report").write_text(hour)
            create(near, f"auto-2020-01-02-{hour}")
        (near.at / "report").write_text("now")
        state.mkdir()
        directories = "".join(f"{it} = {state}\n" for it in SAMBA_DIRECTORIES)
        (state / "conf").write_text(f"[global]\n{directories}{SAMBA}path = {far.at}\n")
        start = f"ip link set lo up; exec smbd -F -s {state}/conf -l {state}"
        # All of Samba's processes end with their namespace.
        unshare = ["unshare", "-n", "-p", "--kill-child", "sh", "-c", start]
        with subprocess.Popen(unshare, stdin=subprocess.DEVNULL) as server:
            try:
                until("Samba has started", (state / "smbd.pid").exists)
                inside = ["nsenter", "-n", "-t", server.pid]
                until("Samba listens", lambda: ":445" in run(*inside, "ss", "-ltn"))
                client = [*inside, "smbclient", "-s", state / "conf", "-N", "//127.0.0.1/data"]
                listed = run(*client, "-c", "allinfo report")
                for hour in hours:
                    version = f"@GMT-2020.01.02-{hour}.00.00"
                    run(*client, "-c", f"get {version}/report {state}/got")
                    assert version in listed and (state / "got").read_text() == hour, listed
            finally:
                server.kill()
        print(f"smbclient has fetched {len(hours)} previous versions")
        empty(cluster)


def pause() -> None:
    """Each mount overwrites a file and creates another, up to 100 times a second."""
    with Cluster(1, 16, 4096, MKFS) as cluster:
        first, waits, made = cluster.mounts[0], [0.0], 0

        def work(top: Path) -> Callable[[int], None]:
            populate(top, range(1))

            def turn(count: int) -> None:
                began = time.monotonic()
                with open(top / "0/0", "r+b", buffering=0) as file:
                    file.write(bytes(4096))
                (top / f"new{count}").write_bytes(b"x")
                waits.append(time.monotonic() - began)
                time.sleep(0.01)
            return turn

        def longest(action: Callable[[], object]) -> float:
            waits.clear()
            action()
            time.sleep(1)
            return max(waits)

        for files in 10**5 // SHRINK, 10**6 // SHRINK:
            populate(first.at / "tree", range(made, files))
            made = files
            with repeating(*(work(it.at / f"{files}-{n}") for n, it in enumerate(cluster.mounts))):
                time.sleep(3)
                usual, paused = zip(*(
                    (longest(lambda: None), longest(lambda: create(first, f"{files}-{n}")))
                    for n in range(ROUNDS)))
            print(f"{files} files: the longest wait at a creation is {median(paused):.2f} s, "
                  f"at worst {max(paused):.2f} s; otherwise {median(usual):.2f} s", flush=True)


def read() -> None:
    """A new mount reads 20,000 files of 10 KiB with tar."""
    with Cluster(1, 1, 1024, MKFS) as cluster:
        mount = cluster.mounts[0]
        populate(mount.at / "tree", range(20_000 // SHRINK), os.urandom(10 << 10))
        create(mount, "s")

        def seconds(path: str) -> float:
            run(*mount.command("umount", mount.at))
            mount.end()
            mount.start()
            began = time.monotonic()
            run("tar", "-cf", "/dev/zero", "-C", mount.at / path, ".")
            return time.monotonic() - began

        times = [(seconds("tree"), seconds(".snapshots/s/tree")) for _ in range(ROUNDS)]
        live, old = map(median, zip(*times))
        ratio = median(one / two for one, two in times)
        print(f"live {live:.2f} s; in a snapshot {old:.2f} s; ratio of the rates {ratio:.2f}")
        empty(cluster)


if __name__ == "__main__":
    commands = {it.__name__: it for it in (postgres, restic, samba, pause, read)}
    if not sys.argv[1:] or not commands.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    for word in sys.argv[1:]:
        commands[word]()
