"""Reads of resting files through the page cache: paged_reads.py PROGRAM HERE THERE CASE

HERE is the readers' mount, and THERE another host's. A kernel may reclaim pages at any time, so
a check that they have stayed is tried several times. Wrong contents fail at once.
"""

import mmap
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing

PROGRAM, HERE, THERE, CASE = sys.argv[1:]
PAGE = mmap.PAGESIZE
MIB = 1 << 20
# The access and modification times of a resting file.
LONG_AGO = (1_000_000_000, 1_000_000_000)
ATTEMPTS = range(5)
TIMEOUT = 20


def outrider(*arguments):
    subprocess.run([PROGRAM, *arguments], check=True, timeout=TIMEOUT)


def counter(name):
    lines = os.getxattr(HERE, "outrider.counters").decode().splitlines()
    return int(dict(line.split() for line in lines)[name])


def reads_during(action):
    """The number of READ requests that an action causes."""
    before = counter("fuse.read")
    action()
    return counter("fuse.read") - before


def until(what, condition):
    end = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < end, f"timed out waiting until {what}"
        time.sleep(0.01)


def await_release():
    """RELEASE arrives after close(2) has returned."""
    time.sleep(0.05)


class File:
    """A file that the other host writes, with the contents that it must have."""

    def __init__(self, name, size=3 * PAGE + 99):
        self.here, self.there = f"{HERE}/{name}", f"{THERE}/{name}"
        self.data = bytes(size)
        open(self.there, "wb").close()
        self.overwrite()

    def overwrite(self):
        """Changes the contents, but neither the size nor the times."""
        self.data = random.randbytes(len(self.data))
        with open(self.there, "r+b") as file:
            file.write(self.data)
        os.utime(self.there, LONG_AGO)

    def append(self):
        self.data += b"more"
        with open(self.there, "ab") as file:
            file.write(b"more")

    def open(self, flags=0):
        # An open that has to wait for its lock is not paged.
        os.stat(self.here)
        return open(os.open(self.here, os.O_RDONLY | flags), "rb", buffering=0)

    def open_paged(self):
        file = self.open()
        assert is_cached(lambda: self.check(file)), f"{self.here} is not paged"
        return file

    def check(self, file):
        # The buffer suits O_DIRECT.
        with mmap.mmap(-1, (len(self.data) // PAGE + 2) * PAGE) as room:
            length = os.preadv(file.fileno(), [room], 0)
            assert length == len(self.data), (self.here, length, len(self.data))
            assert room[:length] == self.data, f"{self.here} has wrong contents"

    def read(self, flags=0):
        with self.open(flags) as file:
            self.check(file)

    def read_mapped(self):
        with self.open() as file, map_file(file) as mapping:
            assert mapping[:] == self.data, f"the mapping of {self.here} has wrong contents"


def map_file(file):
    return mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)


def is_cached(read):
    """Whether a repeated read needs no request."""
    read()
    return any(reads_during(read) == 0 for _ in ATTEMPTS)


def upload_beside(file):
    """The other host writes a neighbour, which takes the lock that the two files share."""
    file_ino = os.stat(file.here).st_ino
    await_release()
    with tempfile.NamedTemporaryFile(dir=THERE, delete=False) as upload:
        upload.write(b"upload")
        assert os.fstat(upload.fileno()).st_ino // 1024 == file_ino // 1024


def policy():
    """Only ordinary opens of resting files are paged."""
    assert is_cached(File("read").read)
    assert is_cached(File("mapped").read_mapped)

    direct = File("direct")
    assert not is_cached(lambda: direct.read(os.O_DIRECT))

    written = File("written")
    with open(written.here, "ab"):
        assert not is_cached(written.read)

    # A file with a recent mtime rests once it is opened again without a change.
    fresh = File("fresh")
    for _ in range(3):
        fresh.overwrite()
        os.utime(fresh.there)
        with fresh.open() as reader:
            assert not is_cached(lambda: fresh.check(reader))
        await_release()
    assert is_cached(fresh.read)


def never_paged():
    """With -o nopagecache, or without privileges."""
    assert not is_cached(File("resting").read)


def always_paged():
    """With -o pagecache."""
    fresh = File("fresh")
    os.utime(fresh.there)
    with fresh.open() as reader:
        assert is_cached(lambda: fresh.check(reader))


def closed():
    """A closed file keeps its pages through uploads beside it, but not through its own change."""
    file = File("closed")

    def keeps_pages():
        file.read()
        upload_beside(file)
        return reads_during(file.read) == 0

    for read in [file.read, file.read_mapped]:
        assert any(keeps_pages() for _ in ATTEMPTS)

        await_release()
        file.overwrite()
        read()


def staged():
    """A release on this host drops the pages, so that a read shows what is staged."""
    file = File("staged")
    assert is_cached(file.read)
    version = subprocess.check_output([PROGRAM, "seal", file.here], text=True).strip()
    outrider("release", file.here, "-V", version)

    file.data = random.randbytes(len(file.data))
    with tempfile.NamedTemporaryFile() as copy:
        copy.write(file.data)
        copy.flush()
        outrider("stage", copy.name, file.here, "-V", version)
    file.read()


def changed_by_descriptor():
    """Calls that the kernel cannot repeat succeed after the other host's append and chmod."""
    file = File("changed")
    with file.open_paged() as reader:
        file.append()
        os.chmod(file.there, 0o640)
        os.fstat(reader.fileno())
        os.fchmod(reader.fileno(), 0o600)
        os.utime(reader.fileno())


def held_open():
    """An open file loses its pages to one upload at most."""

    def losses(file):
        count = 0
        with file.open_paged() as reader:
            for _ in range(4):
                upload_beside(file)
                count += reads_during(lambda: file.check(reader)) > 0

            file.overwrite()
            file.check(reader)
        return count

    assert any(losses(File(f"open{attempt}", 4 * MIB)) <= 1 for attempt in ATTEMPTS)


def tailed():
    """tail -F prints each line, and nothing else, through appends and rotations on both hosts."""
    lines = []

    def append(host, count):
        with open(f"{host}/log", "ab", buffering=0) as log:
            for _ in range(count):
                lines.append(b"%d %s\n" % (len(lines), b"x" * random.randrange(300)))
                log.write(lines[-1])
                time.sleep(0.002)

    def rename(host):
        os.rename(f"{host}/log", f"{host}/log.{len(lines)}")
        # The next log rests too when tail finds it.
        open(f"{host}/next", "wb").close()
        os.utime(f"{host}/next", LONG_AGO)
        await_release()
        os.rename(f"{host}/next", f"{host}/log")

    def copy_and_truncate(host):
        with open(f"{host}/log", "r+b") as log, open(f"{host}/log.{len(lines)}", "wb") as copy:
            copy.write(log.read())
            log.truncate(0)

    def await_lines():
        def has_all():
            printed = os.pread(output.fileno(), 16 * MIB, 0)
            assert 0 not in printed, f"tail has printed a zero at {printed.index(0)}"
            assert b"".join(lines).startswith(printed), printed[-400:]
            return printed == b"".join(lines)

        until(f"tail has printed {len(lines)} lines", has_all)

    append(THERE, 20)
    os.utime(f"{THERE}/log", LONG_AGO)
    os.stat(f"{HERE}/log")

    # inotify reports no change by another host.
    command = ["tail", "-F", "-n", "+1", "-s", "0.005", "---disable-inotify", f"{HERE}/log"]
    with tempfile.TemporaryFile() as output, subprocess.Popen(command, stdout=output) as tail:
        try:
            await_lines()
            with open(f"{HERE}/log", "rb", buffering=0) as log:
                assert is_cached(lambda: os.pread(log.fileno(), PAGE, 0))

            for rotate in [copy_and_truncate, rename]:
                for host, other in [(THERE, HERE), (HERE, THERE)]:
                    for appender in [host, other, host]:
                        append(appender, 10)
                    await_lines()

                    # tail sees a truncation only while the log is shorter than before.
                    rotate(host)
                    append(other, 1)
                    await_lines()
        finally:
            tail.kill()


def database():
    """A read-only SQLite connection sees each commit of another host, and none in part."""
    writer = sqlite3.connect(f"{THERE}/db", TIMEOUT, isolation_level=None, check_same_thread=False)
    writer.execute("PRAGMA journal_mode = DELETE")
    writer.execute("CREATE TABLE rows (data)")
    os.utime(f"{THERE}/db", LONG_AGO)
    os.stat(f"{HERE}/db")
    reader = sqlite3.connect(f"file:{HERE}/db?mode=ro", TIMEOUT, uri=True)
    with open(f"{HERE}/db", "rb", buffering=0) as file:
        assert is_cached(lambda: os.pread(file.fileno(), PAGE, 0))

    committed = 0

    def commit(count):
        nonlocal committed
        for _ in range(count):
            writer.execute("INSERT INTO rows VALUES (randomblob(3000)), (randomblob(3000))")
            committed += 2
            time.sleep(0.005)

    def checked_count():
        assert reader.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return reader.execute("SELECT count(*) FROM rows").fetchall()[0][0]

    with closing(writer), closing(reader):
        for _ in range(15):
            assert checked_count() == committed
            commit(1)

        committer = threading.Thread(target=commit, args=[30])
        committer.start()
        while committer.is_alive():
            least, count = committed, checked_count()
            assert count >= least and count % 2 == 0, (count, least)
            time.sleep(0.005)
        assert checked_count() == 2 * 45

        # This shrinks the file.
        writer.execute("DELETE FROM rows WHERE rowid > 10")
        writer.execute("VACUUM")
        assert checked_count() == 10


def restarted():
    """A mapping from before a crash still counts as open. The caller crashes the mount."""
    file = File("mapped")
    with file.open_paged() as reader, map_file(reader) as mapping:
        assert mapping[:] == file.data
        print("ready for the crash", file=sys.stderr, flush=True)
        sys.stdin.readline()

        for _ in range(2):
            printed = subprocess.run(["cat", file.here], check=True, stdout=subprocess.PIPE).stdout
            assert printed == file.data
            await_release()
            assert mapping[:] == file.data

            file.overwrite()
            assert mapping[:] == file.data, "the mapping is stale"

        file.append()
        file.check(reader)


def frozen():
    """Page reads do not wait behind an append that waits for the thaw."""
    file = File("frozen", 4 * MIB + 99)

    def read_uncached():
        os.posix_fadvise(reader.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert reads_during(lambda: file.check(reader)) > 0

    with file.open_paged() as reader, open(file.here, "ab", buffering=0) as writer:
        appender = threading.Thread(target=writer.write, args=[b"more"])

        # Reads that wait end with the freeze, and so does the append.
        outrider("freeze", "--timeout", "10s", HERE)
        appender.start()
        # These reads meet the append before and after its grace period.
        for _ in range(5):
            time.sleep(0.2)
            read_uncached()
            assert appender.is_alive(), "the reads have waited for the thaw"

        outrider("thaw", HERE)
        appender.join()
        file.data += b"more"
        file.check(reader)


def reloaded():
    """Open and closed files show the changes from before and after a reload."""
    held, before, after, unchanged = files = [File(f"file{number}") for number in range(4)]

    with held.open_paged() as reader, map_file(reader) as mapping:
        for _ in range(2):
            # Small files are opened directly for a while after an append under a paged reader.
            until("all are paged", lambda: all(is_cached(file.read) for file in files[1:]))
            await_release()

            # This takes the lock of all four.
            before.overwrite()
            held.overwrite()
            held.check(reader)

            outrider("reload", HERE)
            before.read()
            assert is_cached(lambda: held.check(reader))

            after.overwrite()
            held.overwrite()
            assert mapping[:] == held.data[: len(mapping)]
            held.append()
            held.check(reader)
            after.read()
            unchanged.read()


def accessed():
    """With -o relatime, a paged open is an access, even if all pages are cached."""
    file = File("accessed")

    assert is_cached(lambda: file.read(os.O_NOATIME))
    await_release()
    assert os.stat(file.there).st_atime == LONG_AGO[0]

    file.read()
    until("the access time is new", lambda: os.stat(file.there).st_atime > LONG_AGO[0])
    assert os.stat(file.there).st_mtime == LONG_AGO[1]


globals()[CASE]()
