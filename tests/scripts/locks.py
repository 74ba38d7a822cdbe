"""The cost of file locks and ACLs, on the mounts MNT0 and MNT1 of one volume."""

import fcntl
import multiprocessing
import os
import sqlite3
import statistics
import struct
import time

MOUNTS = os.environ["MNT0"], os.environ["MNT1"]
SECONDS = 2


def counted(prefix):
    """The sum of the first mount's counters with this prefix."""
    lines = os.getxattr(MOUNTS[0], "system.outrider.counters").decode().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(prefix))


def rounds():
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        yield


def on_both(work):
    with multiprocessing.get_context("fork").Pool(2) as pool:
        return pool.map(work, MOUNTS)


def alone(name, lock):
    with open(f"{MOUNTS[0]}/{name}", "w") as file:
        lock(file, fcntl.LOCK_EX)
        pairs, before = 0, counted("sent.file_lock_messages")
        for _ in rounds():
            lock(file, fcntl.LOCK_UN)
            lock(file, fcntl.LOCK_EX)
            pairs += 1
        messages = counted("sent.file_lock_messages") - before
    print(f"{name}, one host: {pairs // SECONDS} pairs a second, {messages} messages")


def contend(at):
    """The times at which this host took and released the lock, held until the other waits."""
    turns = []
    with open(f"{at}/contended", "a") as file:
        for _ in rounds():
            fcntl.flock(file, fcntl.LOCK_EX)
            got = time.monotonic()
            time.sleep(0.0005)
            turns.append((got, time.monotonic(), at))
            fcntl.flock(file, fcntl.LOCK_UN)
    return turns


def contended():
    one, two = on_both(contend)
    turns = sorted(one + two)
    gaps = [new[0] - old[1] for old, new in zip(turns, turns[1:]) if old[2] != new[2]]
    assert min(gaps) > 0, "both held it"
    cuts = statistics.quantiles((1000 * gap for gap in gaps), n=100)
    print(f"flock, two hosts: handed over in {cuts[49]:.2f} ms (99 %: {cuts[98]:.2f}), "
          f"{len(one) // SECONDS} and {len(two) // SECONDS} turns a second")


def database(at):
    return sqlite3.connect(f"{at}/database", timeout=60, isolation_level=None)


def insert(at):
    rows = database(at)
    return sum(rows.execute("insert into rows values (?)", [at]).rowcount for _ in rounds())


def commits():
    database(MOUNTS[0]).execute("create table rows (host)").connection.close()
    began = time.monotonic()
    one, two = on_both(insert)
    took, rows = time.monotonic() - began, database(MOUNTS[1])
    assert rows.execute("select count(*) from rows").fetchone() == (one + two,)
    assert rows.execute("pragma integrity_check").fetchone() == ("ok",)
    print(f"SQLite, two hosts: {(one + two) / took:.0f} commits a second, "
          f"all {one} + {two} rows, sound")


def requests(name, entries):
    """How many requests it takes user 1234 to open a file with this access control list."""
    opens = 2000
    os.chdir(MOUNTS[0])
    open(name, "w").close()
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(name, "system.posix_acl_access", value)
    # TTLs are short under a newly granted lock.
    time.sleep(2)
    before = counted("fuse.")
    os.seteuid(1234)
    for _ in range(opens):
        os.close(os.open(name, os.O_RDONLY))
    os.seteuid(0)
    return (counted("fuse.") - before) / opens


# A call that the mount rejects at once measures the FUSE overhead.
alone("nothing", lambda file, _: os.isatty(file.fileno()))
alone("flock", fcntl.flock)
alone("fcntl", fcntl.lockf)
contended()
commits()
plain = requests("plain", [(1, 6, -1), (4, 4, -1), (32, 4, -1)])
listed = requests("listed", [(1, 6, -1), (2, 4, 1234), (4, 0, -1), (16, 4, -1), (32, 0, -1)])
print(f"open and close: {listed:.2f} requests by an access control list, {plain:.2f} by the mode")
