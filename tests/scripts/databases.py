"""Kills SQLite and PostgreSQL with their mount and recovers them on another host; runs pgbench.

    OUTRIDER=PROGRAM python3 -B tests/scripts/databases.py [SECONDS]

All acknowledged commits must survive. pgbench runs for SECONDS, three times each on the mount and
on ext4 over the same kind of device. Needs Debian's postgresql package.
"""

import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

from hosts import Cluster, family, run, send, until

BIN = max(Path("/usr/lib/postgresql").glob("*/bin"), default=Path("/usr/bin"))
AS_POSTGRES = {"user": "postgres", "group": "postgres", "cwd": "/"}
ROWS = 100_000
SQLITE = f"""
import sqlite3, sys
base = sqlite3.connect(sys.argv[1], isolation_level=None)
base.executescript(f"pragma journal_mode={{sys.argv[2]}}; pragma synchronous=extra")
base.executescript("create table t(n)")
for number in range(1, {ROWS}):
    base.execute("insert into t values (?)", [number])
    print(number, flush=True)
"""


class Postgres:
    """A server on a data directory, created if needed. It listens only on a Unix socket."""

    def __init__(self, cluster: Cluster, data: Path) -> None:
        self.sockets = cluster.dir / "sockets"
        for path in self.sockets, data:
            path.mkdir(0o700, exist_ok=True)
            shutil.chown(path, "postgres")
        if not any(data.iterdir()):
            run(BIN / "initdb", "--data-checksums", data, **AS_POSTGRES)
        command = [BIN / "postgres", "-D", data, "-h", "", "-k", self.sockets]
        with (cluster.dir / "log-postgres").open("ab") as log:
            self.process = subprocess.Popen(command, stderr=log, **AS_POSTGRES)
        cluster.callback(self.stop)
        until("it is ready", lambda: subprocess.call(self.client("pg_isready", "-q")) == 0)

    def client(self, program: str, *words: object) -> list[str]:
        """The command line of one of its clients."""
        return [str(word) for word in (BIN / program, "-h", self.sockets, "-U", "postgres", *words)]

    def stop(self) -> None:
        """Shuts it down cleanly."""
        self.process.send_signal(signal.SIGINT)
        self.process.wait(90)


def kill_at_work(cluster: Cluster, client: list[str], server: list[int]) -> int:
    """Kills a client that prints its commits, and its host; returns the last one printed."""
    said = cluster.dir / "acknowledged"
    with said.open("wb") as out, subprocess.Popen(client, stdout=out) as process:
        time.sleep(3.5)
        pids = [process.pid] + [each for pid in server for each in family(pid)]
        send(pids, signal.SIGKILL)
        cluster.mounts[0].lose_power()
    return int(said.read_text().split()[-1])


def tell(what: str, acknowledged: int, found: int) -> None:
    """Reports the result."""
    print(f"{what}: {acknowledged} commits acknowledged, {found} of them on the other host")
    if found != acknowledged:
        sys.exit("commits are lost")


def survive(cluster: Cluster) -> None:
    """Runs the crash test for both databases."""
    one, other = cluster.mounts
    for mode in "delete", "wal":
        last = kill_at_work(cluster, [sys.executable, "-c", SQLITE, str(one.at / mode), mode], [])
        base = sqlite3.connect(other.at / mode)
        sound = base.execute("pragma integrity_check").fetchone()[0]
        found = base.execute(f"select count(*) from t where n <= {last}").fetchone()[0]
        tell(f"SQLite ({mode}; integrity {sound})", last, found if sound == "ok" else 0)
        base.close()
        one.start()
    server, script = Postgres(cluster, one.at / "data"), cluster.dir / "script"
    inserts = "".join(f"insert into t values ({n}) returning n;\n" for n in range(1, ROWS))
    script.write_text(f"create table t(n int primary key);\n{inserts}")
    last = kill_at_work(cluster, server.client("psql", "-qAtf", script), [server.process.pid])
    server.stop()
    server = Postgres(cluster, other.at / "data")
    found = run(*server.client("psql", "-Atc", f"select count(*) from t where n <= {last}"))
    tell("PostgreSQL", last, int(found))
    server.stop()


def race(cluster: Cluster, seconds: str) -> None:
    """TPC-B at scale 10 with four clients."""
    ext4, device = cluster.dir / "ext4", cluster.loop(cluster.file("other disk", 2048))
    ext4.mkdir()
    run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_itable_init=0", device)
    run("mount", device, ext4)
    cluster.callback(run, "umount", ext4)
    for turn in range(3):
        rates = []
        for at in cluster.mounts[1].at, ext4:
            server = Postgres(cluster, at / "data")
            if turn == 0:
                run(*server.client("pgbench", "-i", "-s", 10, "postgres"))
            said = run(*server.client("pgbench", "-c", 4, "-T", seconds, "postgres"))
            rates.append(float(re.findall(r"tps = ([0-9.]+)", said)[0]))
            server.stop()
        ours, local = rates
        print(f"pgbench: {ours:.0f} a second, on ext4 {local:.0f}: {ours / local:.2f}")


def main(seconds: str = "10") -> None:
    """Runs the crash tests and the benchmark."""
    with Cluster(servers=1, mounts=2, mib=2048) as cluster:
        survive(cluster)
        race(cluster, seconds)
        print(cluster.check())


if __name__ == "__main__":
    main(*sys.argv[1:])
