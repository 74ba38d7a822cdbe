"""Snapshots with real programs. Needs root, and the program in $OUTRIDER.

postgres  restores a database under pgbench from each of 20 snapshots, on another host
restic    backs up a snapshot while two hosts write
nights    counts the files that the manual's tar, borg and restic read on the second night
samba     fetches previous versions with smbclient; needs Samba's module shadow_copy2
pause     measures how long 16 busy mounts wait at a creation, with 10^5 and 10^6 files
read      compares reading a tree in a snapshot with reading the live one

mapped COUNT MOUNT MOUNT
          runs the crate fsx ($FSX) and SQLite with mmap_size on two mounts of a volume that has
          the feature, through COUNT snapshots

$SHRINK divides the counts.
"""

import contextlib
import itertools
import multiprocessing
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from concurrent.futures import ThreadPoolExecutor
from ctypes import c_long
from functools import partial
from pathlib import Path
from statistics import median
from typing import Callable, Iterator

from checksums import FSX_CONFIG
from databases import Postgres
from hosts import OUTRIDER, Cluster, Host, run, until

SHRINK, ROUNDS = int(os.environ.get("SHRINK", 1)), 9
BLOBS, SNAPSHOTS_KEPT = 256, 8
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
    """Creates a snapshot that users can read."""
    run(*mount.command("snapshot", "create", "--public", mount.at, name))


@contextlib.contextmanager
def mounted(mount: Host, name: object, at: Path) -> Iterator[Path]:
    """Mounts a snapshot."""
    at.mkdir(exist_ok=True)
    run(*mount.command("snapshot", "mount", mount.at, name, at))
    try:
        yield at
    finally:
        run(*mount.command("umount", at))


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
            with mounted(far, "backup", cluster.dir / "snap") as snap:
                run(*command, "backup", ".", cwd=snap)
        run(*command, "restore", "latest", "--target", cluster.dir / "restored")
        run("diff", "-r", cluster.dir / "restored", near.at / ".snapshots/backup")
        found = sorted(path.read_bytes() for path in (cluster.dir / "restored/0").iterdir())
        first = int(found[0][:8])
        assert found == [b"%8d" % count * 8192 for count in range(first, first + files)]
        assert done[0] > first + files
        print(f"the backup is the state after write {first + files} of {done[0]}")
        empty(cluster)


def nights() -> None:
    """Of 100 files two change: one before the first backup runs, with its old size and mtime."""
    page = (Path(__file__).resolve().parents[2] / "docs/protect/backup.md").read_text()
    blocks = page.split("## Incremental backup")[1].split("```")
    (tar, borg, backup), rewind = blocks[1].strip().splitlines(), blocks[3].strip()
    with Cluster(1, 2, 256, MKFS) as cluster:
        (near, far), snap = cluster.mounts, cluster.dir / "snap"
        settings = {"RESTIC_PASSWORD": "test", "HOME": str(cluster.dir), "PATH": os.environ["PATH"]}

        def sh(script: str) -> str:
            for old, new in (("/var/lib/", ""), (" /snap", " snap"), ("-r /", "-r restic-"),
                             ("/backup", "borg"), ("$(date +%F)", "night")):
                script = script.replace(old, new)
            return run("sh", "-ec", script, cwd=cluster.dir, env=settings)

        populate(near.at, range(100), os.urandom(20_000))
        sh("borg init -e none /backup; restic -r /backup init")
        # Borg always reads the newest file again.
        (near.at / "0/0").touch()
        time.sleep(2)
        for night, wanted in enumerate((100, 2)):
            began = int(time.time())
            create(near, night)
            sh(f"f={near.at}/0/5; touch -r $f time; echo {night} 1<>$f; touch -r time $f")
            with mounted(far, night, snap):
                counts = [sh(it) for it in (
                    f"{tar}; began={began}; {rewind}; tar -tf night.tar | grep -vc /$",
                    f"{borg} --list 2>list; grep -c '^[AM] ' list",
                    f"{backup} >list; awk '/^Files:/ {{ print $2 + $4 }}' list")]
                assert counts == [str(wanted)] * 3, counts
                sh("""mkdir -p tar; tar -C tar -xf night.tar; diff -r snap tar; mkdir out; cd out
                    borg extract ../borg::$(borg list --short --last 1 ../borg); cd ..
                    diff -r snap out/snap; rm -r out
                    restic -r /backup restore latest -t out; diff -r snap out/snap; rm -r out""")
            (near.at / "0/0").write_text("new")
        print("tar, borg and restic have each read 2 of 100 files, and restore all")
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


def keep_committing(path: Path, commits: c_long) -> None:
    """Replaces the oldest row and reads all, for ever. The file's name is its journal mode."""
    base = sqlite3.connect(path)
    assert base.execute("pragma mmap_size = 268435456").fetchone()[0] > 0
    base.executescript(f"""pragma auto_vacuum = full; pragma journal_mode = {path.name};
        pragma wal_autocheckpoint = 50; create table blobs(id integer primary key, crc, data)""")
    for number in itertools.count(1):
        data = os.urandom(number * 7919 % 16384)
        with base:
            base.execute("insert into blobs values (?, ?, ?)", (number, zlib.crc32(data), data))
            base.execute("delete from blobs where id = ?", (number - BLOBS,))
        assert last_commit(base) == number
        commits.value = number


def last_commit(base: sqlite3.Connection) -> int:
    """Verifies the rows of `keep_committing`, and returns the number of the last."""
    rows = base.execute("select * from blobs order by id").fetchall()
    assert all(crc == zlib.crc32(data) for _, crc, data in rows)
    assert [row[0] for row in rows] == list(range(1, rows[-1][0] + 1)[-BLOBS:])
    return int(rows[-1][0])


def verify_database(path: Path, commits: int) -> None:
    """The database must be sound, and have at least these commits."""
    with contextlib.closing(sqlite3.connect(path)) as base:
        assert base.execute("pragma integrity_check").fetchall() == [("ok",)], path
        assert last_commit(base) >= commits, path


def start_sqlite(running: contextlib.ExitStack, path: Path) -> Callable[[], int]:
    """Starts SQLite, and returns the counter of its commits."""
    commits = multiprocessing.RawValue(c_long)
    process = multiprocessing.Process(target=keep_committing, args=(path, commits))
    process.start()
    running.callback(process.join, 10)
    running.callback(process.kill)

    def progress() -> int:
        assert process.is_alive(), f"SQLite has failed on {path}"
        return int(commits.value)
    return progress


def start_fsx(running: contextlib.ExitStack, path: Path) -> Callable[[], int]:
    """Starts fsx, which exits if it reads wrong data, and returns the counter of its writes."""
    scratch = Path(running.enter_context(tempfile.TemporaryDirectory()))
    (scratch / "fsx.toml").write_text(FSX_CONFIG)
    process = subprocess.Popen(
        [os.environ.get("FSX", "fsx"), "-f", scratch / "fsx.toml", "-P", scratch, path])
    running.callback(process.wait, 10)
    running.callback(process.kill)

    def progress() -> int:
        assert process.poll() is None, f"fsx has failed on {path}"
        return int(Path(f"/proc/{process.pid}/io").read_text().split("syscw:")[1].split()[0])
    return progress


def mapped(count: int, mounts: list[Path]) -> None:
    """Each program goes on after each snapshot, which has the commits from before its creation."""
    starts = {"fsx": start_fsx, "delete": start_sqlite, "wal": start_sqlite}
    counters: dict[tuple[int, str], Callable[[], int]] = {}
    snapshot = partial(run, OUTRIDER, "snapshot")

    def await_progress(when: str) -> dict[tuple[int, str], int]:
        # The first step may have been complete, but not yet counted.
        goals = {key: counter() + 2 for key, counter in counters.items()}
        for (host, name), goal in goals.items():
            until(f"{name} on mount {host} goes on {when}", lambda: counters[host, name]() >= goal)
        return {key: counter() for key, counter in counters.items()}

    with contextlib.ExitStack() as running:
        for host, mount in enumerate(mounts):
            (mount / f"mapped{host}").mkdir()
            for name, start in starts.items():
                counters[host, name] = start(running, mount / f"mapped{host}" / name)
        done = await_progress("at first")
        for number in range(count):
            host = number % 2
            snapshot("create", mounts[host], f"mapped{number}")
            before, done = done, await_progress(f"after snapshot {number + 1}")
            with tempfile.TemporaryDirectory() as copy:
                run("cp", "-rT", mounts[1 - host] / f".snapshots/mapped{number}/mapped{host}", copy)
                for name in "delete", "wal":
                    verify_database(Path(copy, name), before[host, name])
            if number >= SNAPSHOTS_KEPT:
                snapshot("delete", mounts[host], f"mapped{number - SNAPSHOTS_KEPT}")
        done = await_progress("at the end")
    for host, mount in enumerate(mounts):
        run("cmp", *(it / f"mapped{host}/fsx" for it in mounts))
        for name in "delete", "wal":
            verify_database(mounts[1 - host] / f"mapped{host}" / name, done[host, name])
        print(f"mount {host}: {done[host, 'fsx']} writes of fsx, {done[host, 'delete']} commits "
              f"with a rollback journal, {done[host, 'wal']} with a write-ahead log")
        shutil.rmtree(mount / f"mapped{host}")
    print(run(OUTRIDER, "check", "--snapshots", mounts[0]))
    for number in range(count)[-SNAPSHOTS_KEPT:]:
        snapshot("delete", "--wait", mounts[0], f"mapped{number}")
    print(f"all programs went on after each of {count} snapshots, and the databases are sound")


if __name__ == "__main__":
    if len(sys.argv) == 5 and sys.argv[1] == "mapped":
        mapped(int(sys.argv[2]), [Path(word) for word in sys.argv[3:]])
        sys.exit()
    commands = {it.__name__: it for it in (postgres, restic, nights, samba, pause, read)}
    if not sys.argv[1:] or not commands.keys() >= set(sys.argv[1:]):
        sys.exit(__doc__)
    for word in sys.argv[1:]:
        commands[word]()
